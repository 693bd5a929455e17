package modulecmd

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/rolloutcmd"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/work"
)

func placementRestart(a *cmdutil.App) *cobra.Command {
	var req api.RestartRequest
	c := &cobra.Command{
		Use:   "restart MODULE|PLACEMENT",
		Short: "Restart a module's placements in turn, or one of them",
		Long: `Restart a placement on its node, once the disruption budget allows it. It leaves DNS first,
and its module's ok_to_stop command must agree. A guest is shut down and booted again.

With a module's name, all its running placements restart, in batches as in a rollout. The
control plane carries that out, also if this command ends. If a placement does not become
healthy again, the rest wait.

A service that another placement needs too, or that the agent does not manage, keeps running.
--wait returns once every restarted placement is verified.`,
		Example: `  muster module restart db --wait
  muster module restart db-2 --wait
  muster module restart db --cancel`,
		Annotations: trait.Set(trait.Async | trait.Disruptive),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			if req.Cancel && a.Flags.Wait {
				return cmdutil.Usagef("--wait cannot be used with --cancel")
			}
			w, err := findRestartTarget(c.Context(), a, f, args[0])
			if err != nil {
				return err
			}
			if w.Module != "" {
				return restartModule(a, c, f, w.Module, req)
			}
			return sendRequest(a, c, f, w.Placement, api.RequestRestart, req.Cancel, func(ctx context.Context) (api.PlacementDetail, error) {
				return f.RestartPlacement(ctx, w.Placement.ID, req)
			})
		}),
	}
	c.Flags().BoolVar(&req.Cancel, "cancel", false, "withdraw the request, unless the restart has begun")
	return c
}

func placementMove(a *cmdutil.App) *cobra.Command {
	var req api.MoveRequest
	c := &cobra.Command{
		Use:   "move PLACEMENT",
		Short: "Move a replica or a guest to another node",
		Long: `Ask the planner to replace a replica with one on the node that is best for its module's
spread. The move follows the module's "moves" setting and the disruption budget, like one
off a node that is being removed. A replica with data stays until the data has been copied.
A guest is migrated live. "muster module explain" shows what the move waits for.`,
		Example: `  muster module move web-3 --wait
  muster module move web-3 --cancel`,
		Annotations: trait.Set(trait.Async | trait.Disruptive),
		RunE: cmdutil.WithResolved(a, find.Placement, func(c *cobra.Command, f cmdutil.Fleet, d api.PlacementDetail) error {
			return sendRequest(a, c, f, d, api.RequestMove, req.Cancel, func(ctx context.Context) (api.PlacementDetail, error) {
				return f.MovePlacement(ctx, d.ID, req)
			})
		}),
	}
	c.Flags().BoolVar(&req.Cancel, "cancel", false, "withdraw the request, unless the replica has already left")
	return c
}

// sendRequest asks to restart, move, stop or start placement d, or cancels that request. It previews
// the change, and calls the function send to make it. With --wait, it then waits until the request
// has taken effect.
func sendRequest(
	a *cmdutil.App, c *cobra.Command, f cmdutil.Fleet, d api.PlacementDetail, request api.PlacementRequest, cancel bool,
	send func(context.Context) (api.PlacementDetail, error),
) error {
	name := display.Clean(d.Name)
	change := cmdutil.Change{Action: fmt.Sprint(request, " ", name)}
	verb := "requested"
	switch {
	case cancel && a.Flags.Wait:
		return cmdutil.Usagef("--wait cannot be used with --cancel")
	case cancel:
		change.Action = fmt.Sprintf("cancel the %s of %s", request, name)
		verb = "canceled"
	}
	d, err := cmdutil.Perform(a, c, &change, send)
	if err != nil {
		return err
	}
	a.WarnIfPlanningStopped(c.Context(), f)
	return a.PrintResultAndWait(c.Context(), &d, isCarriedOut(f, &d, request), func(w io.Writer) {
		fmt.Fprintf(w, "%s the %s of %s\n", verb, request, name)
		if !cancel && !a.Flags.Wait {
			fmt.Fprintf(a.Stderr, "progress: muster module explain %s\n", d.ID)
		}
	})
}

// isCarriedOut returns the condition that a request for *d has taken effect, and keeps *d up to date.
func isCarriedOut(f cmdutil.Fleet, d *api.PlacementDetail, request api.PlacementRequest) cmdutil.Condition {
	// The field RestartedIn is the generation of the node's declaration that last ordered a restart.
	// The planner has begun the requested restart once that field exceeds the value saved here.
	restartedIn := cmdutil.OrZero(d.Target).RestartedIn
	if !cmdutil.OrZero(d.Target).RestartRequested {
		// The planner began the restart before *d was read, so RestartedIn has already risen.
		restartedIn--
	}
	return func(ctx context.Context) (string, error) {
		if d.Target != nil {
			// If the wait gets long, the operator is shown the command that cancels the request.
			cmdutil.NoteExit(ctx, work.RequestExit(d.Target))
		}
		current, err := f.Placement(ctx, d.ID)
		if err != nil {
			return "", err
		}
		guestPlacement := cmdutil.OrZero(current.Guest).Placement
		hasMigrated := guestPlacement != "" && guestPlacement != current.ID
		if hasMigrated && request != api.RequestMove {
			// Follow the guest to its new placement. Each node counts its own generations, so the
			// saved one cannot be compared with the new placement's RestartedIn.
			restartedIn = min(restartedIn, 0)
			if current, err = f.Placement(ctx, guestPlacement); err != nil {
				return "", err
			}
		}
		*d = current

		p := d.Target
		ended := p == nil || p.HasEnded()
		var reason string // why the request has failed, if it has
		switch {
		case request == api.RequestMove && ended && d.State != api.PlacementLost:
			return awaitEndOfMove(ctx, f, d)
		case ended:
			reason = "it has ended"
		case isWithdrawn(request, d, restartedIn):
			reason = "the request was withdrawn"
		case hasTakenEffect(request, p):
			return "", nil
		case !p.RestartRequested && request != api.RequestMove:
			// The request is being carried out, and fails only if that has missed its deadline.
			reason = cmdutil.OrZero(p.Progress).Overdue
		}
		if reason != "" {
			err := fmt.Errorf("the %s of %s has not succeeded: %s", request, display.Clean(d.Name), display.Clean(reason))
			return "", cmdutil.WithHint(err, "muster module explain "+d.ID)
		}
		return cmdutil.WithBlocker(ctx, f, api.SubjectPlacement, d.ID, fmt.Sprintf("%s to %s", d.Name, request))
	}
}

// isWithdrawn reports whether a request for d has been canceled or overridden by another request.
// d.Target must not be nil. restartedIn is the placement's RestartedIn from before the request.
func isWithdrawn(request api.PlacementRequest, d *api.PlacementDetail, restartedIn int64) bool {
	isStopped := cmdutil.OrZero(d.Guest).Stopped
	switch p := d.Target; {
	case request == api.RequestStop:
		return !isStopped
	case isStopped:
		return true
	case request == api.RequestMove:
		return !p.MoveRequested
	case request == api.RequestRestart:
		return !p.RestartRequested && p.RestartedIn <= restartedIn
	}
	return false
}

// hasTakenEffect reports whether p is in the state that a stop, start or restart leads to. It is false for
// a move, which ends the placement.
func hasTakenEffect(request api.PlacementRequest, p *api.BlueprintPlacement) bool {
	switch request {
	case api.RequestStop:
		return p.IsSuspended() && !p.IsStopping()
	case api.RequestStart:
		return isVerified(p)
	case api.RequestRestart:
		return !p.RestartRequested && isVerified(p)
	}
	return false
}

// isVerified reports whether p is declared on its node, has come up, and has no change that awaits verification.
func isVerified(p *api.BlueprintPlacement) bool {
	return p.Declared() && p.State != api.PlacementReserved && p.Unverified == nil
}

// awaitEndOfMove returns what a move waits for once the planner has removed the placement old: first for its
// node to stop it, and then for its replacement.
func awaitEndOfMove(ctx context.Context, f cmdutil.Fleet, old *api.PlacementDetail) (string, error) {
	if old.Target != nil && !old.Target.Gone() {
		x, err := f.Explain(ctx, api.SubjectPlacement, old.ID)
		if err != nil {
			return "", err
		}
		if removal := rolloutcmd.PendingRemoval(x.Waits); removal != "" {
			return removal, nil
		}
	}
	return awaitReplacement(ctx, f, old)
}

// awaitReplacement is the last stage of waiting for a move, once the moved placement (the argument
// old) has left its node. It returns what to wait for while a replacement is still starting, an
// error if the replacement is unhealthy, and otherwise "".
func awaitReplacement(ctx context.Context, f cmdutil.Fleet, old *api.PlacementDetail) (string, error) {
	all, err := api.All(ctx, f.Placements, api.PlacementFilter{Module: old.Module, State: api.PlacementReserved, WithStatus: true})
	if err != nil {
		return "", err
	}
	for _, p := range all {
		// Any newer placement of the module may be the replacement, except that a guest keeps its name.
		isOtherGuest := old.Guest != nil && p.Name != old.Name
		if isOtherGuest || !p.CreatedAt.After(old.CreatedAt) {
			continue
		}
		switch s := cmdutil.OrZero(p.Status); s.Health {
		case api.HealthStopped:
			continue // a stopped placement will not come up, so do not wait for it
		case api.Unhealthy:
			return "", cmdutil.WithHint(errors.New(display.Clean(p.Name+" is unhealthy: "+s.Reason)), "muster module explain "+p.ID)
		default:
			return cmdutil.WithBlocker(ctx, f, api.SubjectPlacement, p.ID, p.Name+" to come up")
		}
	}
	return "", nil
}
