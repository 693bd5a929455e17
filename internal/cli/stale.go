package cli

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/explain"
)

// warnHeld says that a node hears nothing, whatever is wanted of it.
func (a *app) warnHeld(n api.Node) {
	if n.Held != "" {
		a.warn(a.stderr, "the node is %s; the ways back and out: muster explain machine %s", said(explain.Held(n.Held)), n.ServerUUID)
	}
}

// warnStale says why what a host reported of a generation may not be how things stand.
func (a *app) warnStale(ctx context.Context, f api.Fleet, n api.Node, generation int64) {
	if n.State == api.NodeDecommissioned {
		a.warn(a.stderr, "the node is decommissioned: this is the last that its host said")
		return
	}
	switch d, err := f.Declaration(ctx, n.ID); {
	case api.IsCode(err, api.CodeNotFound):
	case err != nil:
		a.warn(a.stderr, "it is not known whether this is of the newest generation: %s", said(err.Error()))
	case d.Generation == takenBack(ctx, f, n):
		a.warn(a.stderr, "%s", explain.TakenBack(d.Generation))
	case d.Generation > generation:
		a.warn(a.stderr, "this is of generation %d; generation %d is declared, and its host has not reported on that", generation, d.Generation)
	}
	a.warnHeld(n)
}

// takenBack is the generation that a node's host is known to have taken back, or 0.
func takenBack(ctx context.Context, f api.Fleet, n api.Node) int64 {
	r, _ := f.NodeReport(ctx, n.ID) // it is for a warning, and most new nodes have none
	return r.Report.TakenBack
}
