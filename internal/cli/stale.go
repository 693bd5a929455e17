package cli

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/explain"
)

// warnHeld warns if a node's registration state prevents it from receiving changes.
func (a *app) warnHeld(n api.Node) {
	if n.Held != "" {
		a.warn(a.stderr, "the node is %s; for options, run muster explain machine %s", sanitize(explain.Held(n.Held)), n.ServerUUID)
	}
}

// warnStale warns if a report for the given generation may be out of date.
func (a *app) warnStale(ctx context.Context, f api.Fleet, n api.Node, generation int64) {
	if n.State == api.NodeDecommissioned {
		a.warn(a.stderr, "the node is decommissioned: this is its agent's last report")
		return
	}
	switch d, err := f.Declaration(ctx, n.ID); {
	case api.IsCode(err, api.CodeNotFound):
	case err != nil:
		a.warn(a.stderr, "cannot check whether this is the newest generation: %s", sanitize(err.Error()))
	case d.Generation == revertedGeneration(ctx, f, n):
		a.warn(a.stderr, "%s", explain.TakenBack(d.Generation))
	case d.Generation > generation:
		a.warn(a.stderr, "this report is for generation %d; the agent has not reported on generation %d yet", generation, d.Generation)
	}
	a.warnHeld(n)
}

// revertedGeneration returns the generation that a node's agent reported as reverted,
// or 0.
func revertedGeneration(ctx context.Context, f api.Fleet, n api.Node) int64 {
	r, _ := f.NodeReport(ctx, n.ID) // Only used for a warning, and most new nodes have no report.
	return r.Report.TakenBack
}
