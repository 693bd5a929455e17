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
			w, err := findRestarted(c.Context(), a, f, args[0])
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

func guestStop(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "stop PLACEMENT",
		Short: "Shut a guest down until it is started",
		Long: `Shut a guest down, once the disruption budget allows it. It is killed if it has not powered
off within its shutdown_timeout.

It stays stopped until "muster module start", also through drains, reboots and new versions
of its module. It keeps its disks, and its CPUs and memory stay reserved.`,
		Example:     "  muster module stop mail-1 --wait",
		Annotations: trait.Set(trait.Async | trait.Disruptive | trait.Prompting),
		RunE: cmdutil.WithResolved(a, findGuestToStop, func(c *cobra.Command, f cmdutil.Fleet, d api.PlacementDetail) error {
			return sendRequest(a, c, f, d, api.RequestStop, false, func(ctx context.Context) (api.PlacementDetail, error) {
				return f.StopGuest(ctx, d.ID)
			})
		}),
	}
}

// findGuestToStop is find.Placement. For a module without guests it says how to stop that, since naming
// one of its placements would be refused too.
func findGuestToStop(ctx context.Context, f api.Fleet, ref string) (api.PlacementDetail, error) {
	d, notOne := find.Placement(ctx, f, ref)
	if !find.IsOtherKind(notOne) {
		return d, notOne
	}
	w, err := find.ModuleOrPlacement(ctx, f, ref)
	if err != nil {
		return d, notOne
	}
	if len(w.Placements) == 0 {
		return d, notOne
	}
	first, err := f.Placement(ctx, w.Placements[0].ID)
	if err != nil {
		return d, err
	}
	if first.Guest != nil {
		return d, notOne
	}
	return d, cmdutil.WithHint(notOne, "only guests are stopped one by one; to stop all of this module: muster module rm "+w.Module+" --dry-run")
}

func guestStart(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "start PLACEMENT",
		Short: "Start a guest that was stopped",
		Long: `Start a guest that "muster module stop" has stopped, or withdraw a stop that is waiting.
On a drained node, the guest starts when the node is uncordoned.`,
		Example:     "  muster module start mail-1 --wait",
		Annotations: trait.Set(trait.Async | trait.Previewable),
		RunE: cmdutil.WithResolved(a, find.Placement, func(c *cobra.Command, f cmdutil.Fleet, d api.PlacementDetail) error {
			return sendRequest(a, c, f, d, api.RequestStart, false, func(ctx context.Context) (api.PlacementDetail, error) {
				return f.StartGuest(ctx, d.ID)
			})
		}),
	}
}

func guestConsole(a *cmdutil.App) *cobra.Command {
	var r api.SerialConsoleRequest
	c := &cobra.Command{
		Use:   "console PLACEMENT",
		Short: "Connect to a guest's serial console",
		Long: `Connect to a guest's serial console, through the control plane and the agent of its node.
Press Ctrl-] to disconnect. The session also ends when the guest stops or moves.

It works like "muster machine console": only admins can connect, one at a time, and that is
audited. What the guest prints, including the keys that it echoes, is also in its log.`,
		Example: "  muster module console mail-1",
		RunE: cmdutil.WithResolved(a, find.Placement, func(c *cobra.Command, f cmdutil.Fleet, d api.PlacementDetail) error {
			return a.AttachConsole(c.Context(), f, display.Clean(d.Name), func(ctx context.Context, output func(api.SerialOutput) error) error {
				return f.OpenGuestConsole(ctx, d.ID, r, output)
			})
		}),
	}
	c.Flags().BoolVar(&r.TakeOver, "take-over", false, "end another operator's session")
	return c
}

// sendRequest previews and sends a request for placement d, or its cancellation, and waits for it.
func sendRequest(
	a *cmdutil.App, c *cobra.Command, f cmdutil.Fleet, d api.PlacementDetail, what api.PlacementRequest, cancel bool,
	send func(context.Context) (api.PlacementDetail, error),
) error {
	name := display.Clean(d.Name)
	change, done := cmdutil.Change{Action: fmt.Sprint(what, " ", name)}, "requested"
	switch {
	case cancel && a.Flags.Wait:
		return cmdutil.Usagef("--wait cannot be used with --cancel")
	case cancel:
		change.Action, done = fmt.Sprintf("cancel the %s of %s", what, name), "canceled"
	}
	d, err := cmdutil.Perform(a, c, &change, send)
	if err != nil {
		return err
	}
	a.WarnIfPlanningStopped(c.Context(), f)
	return a.PrintResultAndWait(c.Context(), &d, isCarriedOut(f, &d, what), func(w io.Writer) {
		fmt.Fprintf(w, "%s the %s of %s\n", done, what, name)
		if !cancel && !a.Flags.Wait {
			fmt.Fprintf(a.Stderr, "progress: muster module explain %s\n", d.ID)
		}
	})
}

// isCarriedOut returns the condition that a request for *d has taken effect, and keeps *d up to date.
func isCarriedOut(f cmdutil.Fleet, d *api.PlacementDetail, what api.PlacementRequest) cmdutil.Condition {
	restartedIn := cmdutil.OrZero(d.Target).RestartedIn
	if !cmdutil.OrZero(d.Target).RestartRequested { // the planner was faster than the response
		restartedIn--
	}
	return func(ctx context.Context) (string, error) {
		if d.Target != nil {
			cmdutil.NoteExit(ctx, work.RequestExit(d.Target))
		}
		now, err := f.Placement(ctx, d.ID)
		if g := now.Guest; err == nil && what != api.RequestMove && g != nil && g.Placement != "" && g.Placement != now.ID {
			now, err = f.Placement(ctx, g.Placement) // it has moved meanwhile
			restartedIn = min(restartedIn, 0)
		}
		if err != nil {
			return "", err
		}
		*d = now
		p, stopped := cmdutil.OrZero(d.Target), cmdutil.OrZero(d.Guest).Stopped
		ended, reason := d.Target == nil || p.HasEnded(), ""
		switch {
		case what == api.RequestMove && ended && d.State != api.PlacementLost:
			return awaitReplacement(ctx, f, d)
		case ended:
			reason = "it has ended"
		case stopped != (what == api.RequestStop), what == api.RequestMove && !p.MoveRequested,
			what == api.RequestRestart && !p.RestartRequested && p.RestartedIn <= restartedIn:
			reason = "the request was withdrawn"
		case what == api.RequestStop && p.IsSuspended() && !p.IsStopping(),
			what == api.RequestStart && isVerified(&p), what == api.RequestRestart && !p.RestartRequested && isVerified(&p):
			return "", nil
		case !p.RestartRequested && what != api.RequestMove:
			reason = cmdutil.OrZero(p.Progress).Overdue
		}
		if reason != "" {
			err := fmt.Errorf("the %s of %s has not succeeded: %s", what, display.Clean(d.Name), display.Clean(reason))
			return "", cmdutil.WithHint(err, "muster module explain "+d.ID)
		}
		return cmdutil.WithBlocker(ctx, f, api.SubjectPlacement, d.ID, fmt.Sprintf("%s to %s", d.Name, what))
	}
}

func isVerified(p *api.BlueprintPlacement) bool {
	return p.Declared() && p.State != api.PlacementReserved && p.Unverified == nil
}

// awaitReplacement waits until the module of a placement that has left its node has none that is starting.
func awaitReplacement(ctx context.Context, f cmdutil.Fleet, old *api.PlacementDetail) (string, error) {
	all, err := api.All(ctx, f.Placements, api.PlacementFilter{Module: old.Module, State: api.PlacementReserved, WithStatus: true})
	for _, p := range all {
		if old.Guest != nil && p.Name != old.Name || !p.CreatedAt.After(old.CreatedAt) {
			continue
		}
		switch s := cmdutil.OrZero(p.Status); s.Health {
		case api.HealthStopped:
		case api.Unhealthy:
			return "", cmdutil.WithHint(errors.New(display.Clean(p.Name+" is unhealthy: "+s.Reason)), "muster module explain "+p.ID)
		default:
			return cmdutil.WithBlocker(ctx, f, api.SubjectPlacement, p.ID, p.Name+" to come up")
		}
	}
	return "", err
}
