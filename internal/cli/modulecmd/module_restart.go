package modulecmd

import (
	"cmp"
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/work"
)

// findRestartTarget resolves the argument of "muster module restart" to a module or a placement. An operator
// who is limited by a label selector must name a single placement, because a module may also have
// placements on nodes outside that selector.
func findRestartTarget(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet, ref string) (find.Workload, error) {
	if !a.IsLimited(ctx) {
		return find.ModuleOrPlacement(ctx, f, ref)
	}
	p, err := find.Placement(ctx, f, ref)
	return find.Workload{Placement: p}, err
}

// restartModule requests a rolling restart of all of a module's placements, or cancels that request.
func restartModule(a *cmdutil.App, c *cobra.Command, f cmdutil.Fleet, module string, req api.RestartRequest) error {
	change := cmdutil.Change{Action: "restart the placements of module " + module + " in turn"}
	verb := "requested"
	if req.Cancel {
		change.Action = "cancel the restart of module " + module
		verb = "canceled"
	}
	r, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.ModuleRestart, error) {
		return f.RestartModule(ctx, module, req)
	})
	if err != nil {
		return err
	}
	for _, p := range r.Skipped {
		a.Warn(a.Stderr, "%s is not restarted: %s", p.Name, p.Reason)
	}
	a.WarnIfPlanningStopped(c.Context(), f)
	return a.PrintResultAndWait(c.Context(), r, moduleIsRestarted(f, r), func(w io.Writer) {
		var names []string
		for _, p := range r.Placements {
			names = append(names, p.Name)
		}
		fmt.Fprintf(w, "%s the restart of module %s: %s\n", verb, module, display.Clean(api.ListSome(names)))
		if !req.Cancel && !a.Flags.Wait {
			fmt.Fprintf(a.Stderr, "progress: muster module explain %s\n", module)
		}
	})
}

// moduleIsRestarted returns the condition for which --wait waits: every placement listed in r has
// restarted and come up again. Until then, the condition names one placement that it waits for.
func moduleIsRestarted(f api.Fleet, r api.ModuleRestart) cmdutil.Condition {
	return func(ctx context.Context) (string, error) {
		cmdutil.NoteExit(ctx, work.Exit{Purpose: "to cancel the rest", Command: "module restart " + r.Module + " --cancel"})
		target, err := f.Blueprint(ctx, "target")
		if err != nil {
			return "", err
		}
		// Index the module's placements by ID. A virtual machine is indexed by its guest ID instead, because
		// a live migration keeps that ID but gives the guest a new placement.
		current := map[string]*api.BlueprintPlacement{}
		for _, n := range target.Blueprint.Nodes {
			for i := range n.Placements {
				if p := &n.Placements[i]; p.Module == r.Module && !p.HasEnded() && !p.IsIncoming() {
					current[cmp.Or(p.Guest, p.ID)] = p
				}
			}
		}

		var next *api.BlueprintPlacement // the placement to name in the progress message
		finished := 0
		for _, asked := range r.Placements {
			p := current[cmp.Or(asked.Guest, asked.ID)]
			if reason := restartFailure(asked, p); reason != "" {
				err := fmt.Errorf("the restart of module %s has not succeeded for %s: %s", r.Module, display.Clean(asked.Name), display.Clean(reason))
				return "", cmdutil.WithHint(err, "muster module explain "+r.Module)
			}
			switch {
			case !p.RestartRequested && isVerified(p):
				finished++
			case next == nil, next.RestartRequested && !p.RestartRequested:
				// Prefer a placement whose restart has begun, because the queued placements wait for it.
				next = p
			}
		}
		if next == nil {
			return "", nil
		}
		pending := fmt.Sprintf("%s to restart (%d of %d done)", next.Name, finished, len(r.Placements))
		return cmdutil.WithBlocker(ctx, f, api.SubjectPlacement, next.ID, pending)
	}
}

// restartFailure returns why a placement will not complete its restart, or "" if it has or still may.
// whenRequested describes the placement as it was when the restart was requested. p is its current
// state, or nil if the placement has ended.
func restartFailure(whenRequested api.RestartTarget, p *api.BlueprintPlacement) string {
	if p == nil {
		return "it has ended"
	}
	if p.ID != whenRequested.ID {
		// The placement is a virtual machine that has migrated to another node. whenRequested.RestartedIn is a
		// generation of the old node's declaration, and cannot be compared with those of the new node.
		whenRequested.RestartedIn = 0
	}
	switch {
	case p.RestartRequested:
		return ""
	case p.IsSuspended():
		return "it has been stopped"
	case p.RestartedIn <= whenRequested.RestartedIn: // no declaration has ordered a restart since the request
		return "the request was withdrawn"
	}
	return cmdutil.OrZero(p.Progress).Overdue
}
