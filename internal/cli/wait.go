package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/sys/ctxtime"
)

// Polling for --wait starts quickly, because most changes take effect at once, and
// then slows down.
const (
	minWaitInterval = 100 * time.Millisecond
	maxWaitInterval = 2 * time.Second
)

// A waitCondition returns what a change is still waiting for, or "" once it has
// taken effect. It returns an error if the change failed.
type waitCondition func(ctx context.Context) (pending string, err error)

// waitForAll waits for each condition in turn. One that has been met is not checked again.
func waitForAll(conditions []waitCondition) waitCondition {
	return func(ctx context.Context) (string, error) {
		for ; len(conditions) > 0; conditions = conditions[1:] {
			if pending, err := conditions[0](ctx); pending != "" || err != nil {
				return pending, err
			}
		}
		return "", nil
	}
}

// printResultAndWait prints the result of an asynchronous change and, with --wait, waits for
// done. JSON and YAML are printed after the wait, so done may update *result.
func (a *app) printResultAndWait(ctx context.Context, result any, done waitCondition, printText func(io.Writer)) error {
	if !a.shared.wait {
		return a.printResult(result, printText)
	}
	if !a.structuredOutput() {
		printText(a.stdout)
	}
	if err := a.waitUntil(ctx, done); err != nil {
		return err
	}
	return a.printResult(result, func(w io.Writer) { fmt.Fprintln(w, "done") })
}

// waitUntil polls done until it holds, fails, or --timeout passes. It keeps waiting
// while the control plane is unreachable.
func (a *app) waitUntil(ctx context.Context, done waitCondition) error {
	limited := ctx
	if a.shared.timeout != 0 {
		var cancel context.CancelFunc
		limited, cancel = context.WithTimeout(ctx, time.Duration(a.shared.timeout)*time.Second)
		defer cancel()
	}
	last := ""
	for interval := minWaitInterval; limited.Err() == nil; interval = min(2*interval, maxWaitInterval) {
		pending, err := done(limited)
		switch {
		case err != nil && limited.Err() != nil:
			continue
		case err != nil && isTransient(err):
			pending = "the control plane to be reachable"
		case err != nil || pending == "":
			return err
		}
		if pending != last && !a.structuredOutput() {
			fmt.Fprintf(a.stderr, "waiting for %s\n", sanitize(pending))
		}
		last = pending
		_ = ctxtime.Sleep(limited, interval) // the loop condition handles cancellation
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return withHint(
		fmt.Errorf("timed out after %s waiting for %s", &a.shared.timeout, cmp.Or(last, "the control plane")),
		"the change was not canceled; check it with muster status",
	)
}

// withBlocker appends to pending the planner's reason why a node or disk is not making
// progress, if there is one.
func withBlocker(ctx context.Context, f api.Fleet, kind api.Subject, id, pending string) (string, error) {
	x, err := f.Explain(ctx, kind, id)
	if err != nil {
		return "", err
	}
	if len(x.Next) > 0 {
		target, err := f.Target(ctx)
		if err != nil {
			return "", err
		}
		if !target.Planning {
			return pending + ": planning is paused (muster blueprint enable)", nil
		}
	}
	reasons := slices.Concat(x.Refused, x.Waits)
	if len(reasons) > 0 {
		pending += ": " + reasons[0].Text
	}
	if len(reasons) > 1 {
		pending += fmt.Sprintf(" (and %d more: muster explain %s %s)", len(reasons)-1, kind, id)
	}
	return pending, nil
}

// nodeReachesPolicy waits until the state of *n matches the policy that it has now,
// and keeps *n up to date.
func nodeReachesPolicy(f api.Fleet, n *api.Node) waitCondition {
	policy, want := n.Policy, api.NodeDecommissioned
	switch policy {
	case api.PolicyQuiesce:
		want = api.NodeQuiesced
	case api.PolicyInService, api.PolicyNoProvision:
		want = api.NodeInService
	}
	return func(ctx context.Context) (string, error) {
		d, err := f.Node(ctx, n.ID)
		if err != nil {
			return "", err
		}
		*n = d.Node
		if n.Policy != policy {
			return "", fmt.Errorf("stopped waiting for node %s: its policy was changed to %s", n.Title(), n.Policy)
		}
		if n.State != want {
			return withBlocker(ctx, f, api.SubjectNode, n.ID, fmt.Sprintf("node %s to become %s", n.Title(), want))
		}
		return "", nil
	}
}

// diskIsDecommissioned waits until *d has left the fleet, and keeps *d up to date.
func diskIsDecommissioned(f api.Fleet, d *api.NodeDisk) waitCondition {
	return func(ctx context.Context) (string, error) {
		n, err := f.Node(ctx, d.NodeID)
		if err != nil {
			return "", err
		}
		if i := slices.IndexFunc(n.Disks, func(k api.NodeDisk) bool { return k.ID == d.ID }); i >= 0 {
			*d = n.Disks[i]
		}
		name := cmp.Or(d.Disk.Serial, d.ID)
		switch {
		case d.State == api.DiskDecommissioned:
			return "", nil
		case d.Policy == api.DiskPolicyInService:
			return "", fmt.Errorf("stopped waiting for disk %s: its removal was canceled", name)
		}
		return withBlocker(ctx, f, api.SubjectDisk, d.ID, "disk "+name+" to become decommissioned")
	}
}

// commandIsDone waits until the agent of node n has carried out a command.
func commandIsDone(f api.Fleet, n api.Node, kind api.CommandKind) waitCondition {
	return func(ctx context.Context) (string, error) {
		d, err := f.Node(ctx, n.ID)
		if err != nil {
			return "", err
		}
		pending := slices.ContainsFunc(d.Commands, func(c api.NodeCommand) bool { return c.Kind == kind })
		switch gone := d.State == api.NodeDecommissioned; {
		case kind == api.CommandRetire && gone:
			return "", nil
		case gone || d.Policy == api.PolicyExpunged:
			return "", fmt.Errorf("stopped waiting for node %s: it was removed", n.Title())
		case kind == api.CommandRetire && !pending && d.Policy != api.PolicyGracefulRemove:
			return "", fmt.Errorf("stopped waiting for node %s: its retirement was canceled", n.Title())
		case kind == api.CommandRetire:
			return withBlocker(ctx, f, api.SubjectNode, n.ID, fmt.Sprintf("node %s to %s", n.Title(), kind.Describe()))
		case pending:
			return fmt.Sprintf("node %s to %s", n.Title(), kind.Describe()), nil
		}
		return "", nil
	}
}

// generationIsApplied waits until the agent of a node has reported on a generation of
// its declaration, or on a later one.
func generationIsApplied(f api.Fleet, nodeID, name string, generation int64) waitCondition {
	return func(ctx context.Context) (string, error) {
		r, err := f.NodeReport(ctx, nodeID)
		switch {
		case err != nil && !api.IsCode(err, api.CodeNotFound):
			return "", err
		case err != nil || r.Report.Generation < generation:
			return fmt.Sprintf("node %s to apply generation %d", name, generation), nil
		}
		if own := r.Report.RevertOf(resource.OwnPart); own != nil && own.Retrying {
			return fmt.Sprintf("node %s to try generation %d again", name, generation), nil
		} else if own != nil && own.Generation >= generation {
			return "", fmt.Errorf("node %s: %s", name, explain.Reverted(own.Generation, sanitize(own.Reason)))
		}
		if err := applyFailure(name, r.Report.Outcome); err != nil {
			return "", withHint(err, "muster node report "+nodeID)
		}
		return "", nil
	}
}

// applyFailure returns an error unless outcome means that the node matches its
// declaration.
func applyFailure(node string, outcome resource.Outcome) error {
	if outcome == resource.OutcomeOK || outcome == resource.OutcomeChanged {
		return nil
	}
	return fmt.Errorf("node %s does not match its declaration: the outcome of the last apply is %q", node, outcome)
}

// moduleIsRemoved waits until a module has no placements left, and the agents have confirmed that.
func moduleIsRemoved(f api.Fleet, name string) waitCondition {
	return func(ctx context.Context) (string, error) {
		left, err := api.All(ctx, f.Placements, api.PlacementFilter{Module: name})
		if err != nil {
			return "", err
		}
		if len(left) > 0 {
			return fmt.Sprintf("%s of module %s to be removed", api.Count(len(left), "placement"), name), nil
		}
		target, err := f.Blueprint(ctx, "target")
		if api.IsCode(err, api.CodeNotFound) { // nothing was ever planned
			return "", nil
		}
		for _, n := range target.Blueprint.Nodes {
			for _, p := range n.Placements {
				if p.Module == name && p.State == api.PlacementRemoved && !p.Gone() {
					return fmt.Sprintf("node %s to remove %s", sanitize(api.NodeTitle(n.ID, n.Hostname, "")), p.Name), nil
				}
			}
		}
		return "", err
	}
}

// grantIsSettled waits until the database provider has created or dropped the node's
// login role *g, and keeps *g up to date.
func grantIsSettled(f api.Fleet, g *api.Grant) waitCondition {
	return func(ctx context.Context) (string, error) {
		grants, err := f.NodeGrants(ctx, g.NodeID)
		if err != nil {
			return "", err
		}
		for _, now := range grants {
			if now.Provider == g.Provider && now.Name == g.Name {
				*g = now
			}
		}
		switch {
		case g.State == api.GrantLive || g.State == api.GrantRevoked:
			return "", nil
		case g.Error != "":
			return fmt.Sprintf("provider %s; the last attempt failed: %s", g.Provider, g.Error), nil
		}
		return "provider " + g.Provider, nil
	}
}
