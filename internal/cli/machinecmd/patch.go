package machinecmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/rolloutcmd"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

func machinePatch(a *cmdutil.App) *cobra.Command {
	var selector string
	var deadline cmdutil.DurationFlag
	var req api.PatchRequest
	c := &cobra.Command{
		Use:   "patch [MACHINE...]",
		Short: "Install security updates and reboot, within the disruption budget",
		Long: `Start a rollout that installs the nodes' security updates with apt or dnf. Every node first
selects and downloads its updates, which fixes their versions. Then the nodes take turns,
beginning with a canary: each is drained, installs its updates, applies its declaration,
reboots, and is checked. A node with nothing to install is left alone, unless it needs a reboot.

With --no-reboot, services restart only as their package scripts and restart_on say. The node
is reported as needing a reboot until it has had one.

Only the old kernels that the preview names are removed, and changed configuration files are
kept. A package with a declared exact version is skipped and reported. A held package, a full
disk, a dead mirror, an interrupted dpkg or a node that could not boot again halts the rollout;
fix the cause, then run "muster rollout resume".

A node that runs one of muster's images keeps its updates until it gets another image, but
its kernel comes from the image. With --image, such nodes reboot into that image instead.

To patch in every maintenance window, see "muster maintenance set".`,
		Example: `  muster machine patch --selector state=in_service --dry-run
  muster machine patch --selector state=in_service --image debian-13-2 --wait
  muster machine patch --selector state=in_service --order env=staging --wait
  muster machine patch 8CX2P53 --package openssl --wait`,
		Annotations: trait.Set(trait.Async | trait.Disruptive),
		Args: func(_ *cobra.Command, args []string) error {
			switch {
			case (selector == "") == (len(args) == 0):
				return cmdutil.Usagef("specify either machines or --selector")
			case req.All && len(req.Packages) > 0:
				return cmdutil.Usagef("specify either --all-updates or --package")
			case req.NoReboot && req.Image != "":
				return cmdutil.Usagef("specify either --no-reboot or --image")
			}
			return nil
		},
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			// findRebootNodes uses the callback to leave out those matches of the selector that the control
			// plane would refuse to patch.
			nodes, err := findRebootNodes(a, c, f, args, selector, func(ctx context.Context, ids []string) error {
				req.NodeIDs = ids
				return cmdutil.ErrorOf(f.PatchNodes(ctx, req))
			})
			if err != nil {
				return err
			}
			ids, subject := describeNodes(nodes)
			req.NodeIDs, req.DeadlineSeconds = ids, int(deadline)
			return startPatch(a, c, f, subject, req)
		}),
	}
	f := c.Flags()
	cmdutil.SelectorVar(c, &selector, "instead of MACHINE: select")
	f.StringArrayVar(&req.Order, "order", nil, orderUsage)
	f.BoolVar(&req.All, "all-updates", false, "install all updates, not only security updates")
	f.StringSliceVar(&req.Packages, "package", nil, "update only this package or source package (repeatable)")
	f.BoolVar(&req.NoReboot, "no-reboot", false, "do not reboot; services may keep running the old code")
	f.StringVar(&req.Image, "image", "", "reboot the nodes that run one of muster's images into this image instead")
	cmdutil.DurationVar(f, &deadline, "deadline", time.Second, 24*time.Hour,
		"how long a node may take for each of download, installation, reboot and becoming healthy (default: 20m)")
	return c
}

// startPatch confirms and starts a patch rollout, and prints the result. The argument subject describes
// the selected nodes in messages.
func startPatch(a *cmdutil.App, c *cobra.Command, f cmdutil.Fleet, subject string, req api.PatchRequest) error {
	action := "install " + req.Describe() + " on " + subject
	if req.Image != "" {
		action += ", or boot image " + req.Image
	}
	if req.NoReboot {
		action += ", without a reboot"
	}
	action += describeOrder(req.Order)
	// GivesUp makes the confirmation ask the user to accept any workloads that would not come back after
	// a reboot. The accepted workloads are passed on in req.GiveUp.
	change := cmdutil.Change{Action: action, GivesUp: true}
	change.Details = func(w io.Writer) { printSelectedUpdates(c.Context(), a, w, f, req) }
	r, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.Rollout, error) {
		req.GiveUp, req.Remove = change.Agreed.GiveUp, change.Agreed.Remove
		return f.PatchNodes(ctx, req)
	})
	if err != nil {
		return err
	}
	return a.PrintResultAndWait(c.Context(), &r, rolloutcmd.WaitForRollout(a, f, &r), func(w io.Writer) {
		fmt.Fprintf(w, "rollout %s will %s\n", r.ID, display.Clean(action))
		rolloutcmd.PrintRolloutHint(a, r.ID)
	})
}

// printSelectedUpdates lists the updates that req would install on each node, for up to cmdutil.MaxRows
// nodes. It relies on the nodes' last reports, so the rollout itself may find newer updates.
func printSelectedUpdates(ctx context.Context, a *cmdutil.App, w io.Writer, f cmdutil.Fleet, req api.PatchRequest) {
	var rows [][]any
	for _, id := range req.NodeIDs[:min(len(req.NodeIDs), cmdutil.MaxRows)] {
		s, err := f.NodeSoftware(ctx, id)
		updates := "unknown"
		if err == nil && s.UpdatesChecked {
			names := req.Missing(s.PackageList) // begin with the requested packages that are not installed
			for _, u := range req.Select(s.PackageList) {
				if u.Blocked != "" {
					u.Name += " (blocked: " + display.UpdateBlocks(u.Blocked) + ")"
				}
				names = append(names, u.Name)
			}
			updates = cmp.Or(api.ListSome(names), "none")
		}
		rows = append(rows, []any{cmp.Or(s.Hostname, api.ShortID(id)), cmdutil.Plain(updates)})
	}
	a.PrintSection(w, []string{"NODE", "UPDATES, AS LAST REPORTED"}, rows)
	if more := len(req.NodeIDs) - len(rows); more > 0 {
		fmt.Fprintf(w, "and %d more; see muster machine software\n", more)
	}
}
