package cli

import (
	"context"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/trait"
)

func (a *app) nodeReboot() *cobra.Command {
	var selector, image, reason string
	var deadline durationFlag
	var now bool
	c := &cobra.Command{
		Use:   "reboot [NODE...]",
		Short: "Reboot nodes or upgrade their image, within the disruption budget",
		Long: `Start a rollout that drains each node, reboots it, and checks its image and health. One
node goes first, as the canary; the rest follow as the disruption budget allows. A node
that was cordoned or drained returns to that state. Disconnected nodes are deferred.

With --image, the nodes boot that image, and those that already run it are left alone.
If a node does not return within the deadline, or returns with another image or
unhealthy, the rollout halts and the node is assigned its previous image again. Use
"muster rollout" to follow, pause, resume or undo the rollout.

A node with EFI partitions falls back to the image on its disks if the new one does not
link. The command refuses a node that needs the network and that no booter would serve.

--now is the emergency override. It reboots all the nodes at once without draining
them, and is recorded in the audit log. If this interrupts placements, it asks
first. A disconnected agent reboots when it reconnects.`,
		Example: `  muster node reboot 8CX2P53 --wait
  muster node reboot --selector rack=r1 --image debian-12-3 --wait
  muster node reboot 8CX2P53 --now --reason "kernel is stuck"`,
		Annotations: trait.Set(trait.Async | trait.Disruptive),
		Args: func(_ *cobra.Command, args []string) error {
			switch {
			case (selector == "") == (len(args) == 0):
				return usagef("specify either nodes or --selector")
			case now && (image != "" || deadline != 0):
				return usagef("--now does not verify the nodes, so it cannot be used with --image or --deadline")
			}
			return nil
		},
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			nodes, err := a.findRebootNodes(c, f, args, selector)
			if err != nil {
				return err
			}
			ids, subject := make([]string, len(nodes)), api.Count(len(nodes), "node")
			for i, n := range nodes {
				ids[i] = n.ID
			}
			if len(nodes) == 1 {
				subject = "node " + nodes[0].Title()
			}
			if now {
				return a.forceReboot(c, f, nodes, subject, api.ForceRebootRequest{NodeIDs: ids, Reason: reason})
			}
			return a.startReboot(c, f, subject, api.RebootRequest{NodeIDs: ids, Image: image, DeadlineSeconds: int(deadline)})
		}),
	}
	f := c.Flags()
	f.StringVar(&selector, "selector", "", "instead of NODE: select "+selectorExample)
	f.StringVar(&image, "image", "", "name of the image to boot (default: each node's assigned image)")
	durationVar(f, &deadline, "deadline", time.Second, 24*time.Hour, "how long a node may take to return, and then to become healthy (default: 20m)")
	f.BoolVar(&now, "now", false, "emergency override: reboot at once, ignoring the disruption budget")
	f.StringVar(&reason, "reason", "", "with --now, a one-line reason for the audit log")
	flagRequires(c, "reason", "now")
	return c
}

// findRebootNodes returns the named nodes, or the matches of selector.
func (a *app) findRebootNodes(c *cobra.Command, f fleet, names []string, selector string) (nodes []api.Node, err error) {
	if selector != "" {
		matches, err := a.selectTargets(c, "NODE", selector, nodeTargets)
		if err != nil {
			return nil, err
		}
		selected := map[string]bool{}
		for _, t := range matches {
			selected[t.id] = true
		}
		nodes, err = api.All(c.Context(), f.Nodes, api.NodeFilter{Live: true, Selector: selector})
		return slices.DeleteFunc(slices.Clone(nodes), func(n api.Node) bool { return !selected[n.ID] }), err
	}
	for _, name := range names {
		n, err := findNode(c.Context(), f, name)
		if err != nil {
			return nil, err
		}
		if !slices.ContainsFunc(nodes, func(o api.Node) bool { return o.ID == n.ID }) {
			nodes = append(nodes, n)
		}
	}
	return nodes, nil
}

func (a *app) startReboot(c *cobra.Command, f fleet, subject string, req api.RebootRequest) error {
	action := "drain and reboot " + subject
	if req.Image != "" {
		action += " into image " + req.Image
	}
	change := pendingChange{action: action, whatIf: &api.WhatIf{Event: api.WhatIfReboot, Nodes: req.NodeIDs, Image: req.Image}}
	change.request = func(ctx context.Context) error { return errorOf(f.RebootNodes(ctx, req)) }
	if err := a.confirmChange(c, change); err != nil {
		return err
	}
	r, err := f.RebootNodes(c.Context(), req)
	if err != nil {
		return err
	}
	return a.printResultAndWait(c.Context(), &r, a.waitForRollout(f, &r), func(w io.Writer) {
		fmt.Fprintf(w, "rollout %s will %s\n", r.ID, sanitize(action))
		a.printRolloutHint(r.ID)
	})
}

// checkCompletedReboot warns about the nodes that a completed reboot rollout left out,
// and fails if that is all of them.
func (a *app) checkCompletedReboot(r api.Rollout) error {
	for _, n := range r.Nodes {
		if n.Step != api.RebootDone && n.Step != api.RebootUnchanged {
			a.warn(a.stderr, "node %s was not verified: %s", sanitize(n.Title), sanitize(n.Reason))
		}
	}
	if r.Verified == 0 {
		return withHint(fmt.Errorf("the %s verified no node", r.Title()), "muster rollout status "+r.ID)
	}
	return nil
}

// waitForRebootRollback returns the condition that the nodes of an undone reboot rollout
// run their previous images.
func (a *app) waitForRebootRollback(f api.Fleet, undone api.Rollout) waitCondition {
	return func(ctx context.Context) (string, error) {
		if !undone.ChangedImages() {
			return "", nil
		}
		all, err := api.All(ctx, f.Rollouts, api.RolloutFilter{})
		if err != nil {
			return "", err
		}
		if i := slices.IndexFunc(all, func(r api.Rollout) bool { return r.RollbackOf == undone.ID }); i >= 0 {
			return a.waitForRollout(f, &all[i])(ctx)
		}
		d, err := f.Rollout(ctx, undone.ID)
		if err == nil && d.Stopped != "" {
			err = planningStoppedError(d.Stopped)
		}
		return "the rollback to start", err
	}
}

// printRebootNodes prints the nodes of a reboot rollout, those that need attention first.
func (a *app) printRebootNodes(w io.Writer, all []api.RolloutNode) {
	order := []api.RebootStep{api.RebootFailed, api.RebootVerifying, api.RebootRebooting, api.RebootDraining, api.RebootSkipped, api.RebootPending, api.RebootDone, api.RebootUnchanged}
	var rows [][]string
	for _, n := range slices.SortedStableFunc(slices.Values(all), func(x, y api.RolloutNode) int {
		return slices.Index(order, x.Step) - slices.Index(order, y.Step)
	}) {
		if n.Step == api.RebootPending && n.Reason != "" {
			n.Step = "deferred"
		}
		rows = append(rows, []string{sanitize(n.Title), sanitize(string(n.Step)), orDash(n.Image.Name), orDash(n.Previous.Name), sanitize(n.Reason)})
	}
	a.printRolloutTable(w, []string{"NODE", "STEP", "IMAGE", "PREVIOUS", "REASON"}, rows)
}

func (a *app) forceReboot(c *cobra.Command, f fleet, nodes []api.Node, subject string, req api.ForceRebootRequest) error {
	change := pendingChange{action: "reboot " + subject + " at once", whatIf: &api.WhatIf{Event: api.WhatIfReboot, Nodes: req.NodeIDs, Force: true}}
	change.request = func(ctx context.Context) error { return errorOf(f.ForceReboot(ctx, req)) }
	agreed, err := a.confirm(c, change)
	if err != nil {
		return err
	}
	req.Confirm = agreed.modules
	impact, err := f.ForceReboot(c.Context(), req)
	if err != nil {
		return err
	}
	rebooted := make([]waitCondition, len(nodes))
	for i, n := range nodes {
		rebooted[i] = commandIsDone(f, n, api.CommandReboot)
	}
	return a.printResultAndWait(c.Context(), impact, waitForAll(rebooted), func(w io.Writer) {
		for _, n := range nodes {
			printQueuedCommand(w, n, "will reboot the machine")
		}
	})
}
