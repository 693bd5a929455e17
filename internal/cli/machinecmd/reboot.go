package machinecmd

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/rolloutcmd"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

func machineReboot(a *cmdutil.App) *cobra.Command {
	var selector, image string
	var deadline cmdutil.DurationFlag
	var now bool
	var order []string
	c := &cobra.Command{
		Use:   "reboot [MACHINE...]",
		Short: "Reboot nodes or upgrade their image, within the disruption budget",
		Long: `Start a rollout that drains each node, reboots it, and checks its image, services and health.
One node goes first, as the canary; the rest follow as the disruption budget allows. A node
that was cordoned or drained returns to that state. Disconnected nodes are deferred.
If a node finds that it could not boot again, the rollout halts before the node is drained.

With --image, the nodes boot that image, and those that already run it are left alone.
If a node does not return within the deadline, or returns with another image or
unhealthy, the rollout halts and the node is assigned its previous image again. Use
"muster rollout" to follow, pause, resume or undo the rollout.

A node with EFI partitions falls back to the image on its disks if the new one does not
link. The command refuses a node that needs the network and that no booter would serve.

--now is the emergency override. It reboots all the nodes at once without checking or
draining them, and is recorded in the audit log. If this interrupts placements, it asks
first. A disconnected agent reboots if it reconnects within 20 minutes.`,
		Example: `  muster machine reboot 8CX2P53 --reason "kernel update" --wait
  muster machine reboot --selector rack=r1 --image debian-13-3 --wait
  muster machine reboot 8CX2P53 --now --reason "kernel is stuck"`,
		Annotations: trait.Set(trait.Async | trait.Disruptive),
		Args: func(_ *cobra.Command, args []string) error {
			switch {
			case (selector == "") == (len(args) == 0):
				return cmdutil.Usagef("specify either machines or --selector")
			case now && len(order) > 0:
				return cmdutil.Usagef("--now reboots all the nodes at once, so it cannot be used with --order")
			case now && (image != "" || deadline != 0):
				return cmdutil.Usagef("--now does not verify the nodes, so it cannot be used with --image or --deadline")
			}
			return nil
		},
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			nodes, err := findRebootNodes(a, c, f, args, selector, func(ctx context.Context, ids []string) error {
				if now {
					return cmdutil.ErrorOf(f.ForceReboot(ctx, api.ForceRebootRequest{NodeIDs: ids}))
				}
				return cmdutil.ErrorOf(f.RebootNodes(ctx, api.RebootRequest{NodeIDs: ids, Image: image}))
			})
			if err != nil {
				return err
			}
			ids, subject := describeNodes(nodes)
			if now {
				return forceReboot(a, c, f, nodes, subject, api.ForceRebootRequest{NodeIDs: ids})
			}
			return startReboot(a, c, f, subject, api.RebootRequest{NodeIDs: ids, Order: order, Image: image, DeadlineSeconds: int(deadline)})
		}),
	}
	f := c.Flags()
	cmdutil.SelectorVar(c, &selector, "instead of MACHINE: select")
	f.StringVar(&image, "image", "", "name or digest of the image to boot (default: each node's assigned image)")
	cmdutil.DurationVar(f, &deadline, "deadline", time.Second, 24*time.Hour,
		"how long a node may take to return, and then to become healthy (default: 20m)")
	f.StringArrayVar(&order, "order", nil, orderUsage)
	f.BoolVar(&now, "now", false, "emergency override: reboot at once, ignoring the disruption budget")
	return c
}

const orderUsage = "`selector` of the nodes that must be verified before the others begin; repeat it for the next group"

// describeOrder returns the words that a rollout's order adds to its action, or "".
func describeOrder(order []string) string {
	if len(order) == 0 {
		return ""
	}
	return ", first on " + strings.Join(order, ", then on ")
}

// describeNodes returns the IDs of nodes, and a phrase for messages, such as "node web1" or "3 nodes".
func describeNodes(nodes []api.Node) (ids []string, subject string) {
	for _, n := range nodes {
		ids = append(ids, n.ID)
	}
	if len(nodes) == 1 {
		return ids, "node " + nodes[0].Name()
	}
	return ids, api.Count(len(nodes), "node")
}

// A nodesRequest sends a command's request for the nodes with the given IDs.
type nodesRequest func(ctx context.Context, ids []string) error

// leaveOutUnable sends the request as a dry run, to find the nodes for which the control plane would refuse
// it. It warns about those nodes and returns the rest, or fails if no node is left.
// It ignores errors that are not about a particular node, because the real request reports them.
func leaveOutUnable(ctx context.Context, a *cmdutil.App, nodes []api.Node, request nodesRequest) ([]api.Node, error) {
	ids, _ := describeNodes(nodes)
	refused, _ := api.LeaveOutUnable(ids, func(ids []string) error { return request(api.WithDryRun(ctx), ids) })
	for _, unable := range refused {
		nodes = slices.DeleteFunc(nodes, func(n api.Node) bool { return n.ID == unable.NodeID })
		if len(nodes) == 0 {
			return nil, api.Problemf(api.CodeConflict, "%s", unable.Detail)
		}
		a.Warn(a.Stderr, "left out: %s", unable.Detail)
	}
	return nodes, nil
}

// findRebootNodes returns the nodes to reboot or patch: those with the given names, or those that match
// the selector. With a selector, it leaves out the nodes for which the control plane refuses a dry run
// of the given request.
func findRebootNodes(a *cmdutil.App, c *cobra.Command, f cmdutil.Fleet, names []string, selector string,
	request nodesRequest) (nodes []api.Node, err error) {
	if selector != "" {
		matches, err := a.SelectTargets(c, "MACHINE", selector, find.Nodes.Finder().BySelector)
		if err != nil {
			return nil, err
		}
		selected := map[string]bool{}
		for _, t := range matches {
			selected[t.ID] = true
		}
		nodes, err = api.All(c.Context(), f.Nodes, api.NodeFilter{Live: true})
		if err != nil {
			return nil, err
		}
		return leaveOutUnable(c.Context(), a, slices.DeleteFunc(nodes, func(n api.Node) bool { return !selected[n.ID] }), request)
	}
	for _, name := range names {
		n, err := find.Node(c.Context(), f, name)
		if err != nil {
			return nil, err
		}
		if !slices.ContainsFunc(nodes, func(o api.Node) bool { return o.ID == n.ID }) {
			nodes = append(nodes, n)
		}
	}
	return nodes, nil
}

func startReboot(a *cmdutil.App, c *cobra.Command, f cmdutil.Fleet, subject string, req api.RebootRequest) error {
	action := "drain and reboot " + subject
	if req.Image != "" {
		action += " into image " + req.Image
	}
	action += describeOrder(req.Order)
	change := cmdutil.Change{Action: action, GivesUp: true}
	r, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.Rollout, error) {
		req.GiveUp, req.Remove = change.Agreed.GiveUp, change.Agreed.Remove // what the user has agreed to lose
		return f.RebootNodes(ctx, req)
	})
	if err != nil {
		return err
	}
	return a.PrintResultAndWait(c.Context(), &r, rolloutcmd.WaitForRollout(a, f, &r), func(w io.Writer) {
		fmt.Fprintf(w, "rollout %s will %s\n", r.ID, display.Clean(action))
		rolloutcmd.PrintRolloutHint(a, r.ID)
	})
}

func forceReboot(a *cmdutil.App, c *cobra.Command, f cmdutil.Fleet, nodes []api.Node, subject string, req api.ForceRebootRequest) error {
	change := cmdutil.Change{Action: "reboot " + subject + " at once", Forced: true}
	impact, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.RebootImpact, error) {
		req.Confirm = change.Agreed.Modules
		return f.ForceReboot(ctx, req)
	})
	if err != nil {
		return err
	}
	rebooted := make([]cmdutil.Condition, len(nodes))
	for i, n := range nodes {
		rebooted[i] = commandIsDone(f, n, api.CommandReboot)
	}
	return a.PrintResultAndWait(c.Context(), impact, cmdutil.WaitForAll(rebooted), func(w io.Writer) {
		for _, n := range nodes {
			printQueuedCommand(w, n, "will reboot the machine")
		}
	})
}
