package modulecmd

import (
	"context"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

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

// findGuestToStop resolves ref like find.Placement. If ref names a module that runs no virtual machines, the
// error gets a hint on how to stop that module. The usual advice, to name one placement, would not help,
// because only virtual machines can be stopped individually.
func findGuestToStop(ctx context.Context, f api.Fleet, ref string) (api.PlacementDetail, error) {
	d, findErr := find.Placement(ctx, f, ref)
	if !find.IsOtherKind(findErr) {
		return d, findErr
	}
	w, err := find.ModuleOrPlacement(ctx, f, ref)
	if err != nil {
		return d, findErr
	}
	if len(w.Placements) == 0 {
		return d, findErr
	}
	first, err := f.Placement(ctx, w.Placements[0].ID)
	if err != nil {
		return d, err
	}
	if first.Guest != nil {
		return d, findErr
	}
	return d, cmdutil.WithHint(findErr, "only guests are stopped one by one; to stop all of this module: muster module rm "+w.Module+" --dry-run")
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
