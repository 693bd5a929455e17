package machinecmd

import (
	"context"
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
)

// nodeReachesPolicy waits until the state of *n matches the policy that it has now,
// and keeps *n up to date.
func nodeReachesPolicy(f api.Fleet, n *api.Node) cmdutil.Condition {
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
			return cmdutil.WithBlocker(ctx, f, api.SubjectNode, n.ID, fmt.Sprintf("node %s to become %s", n.Title(), want))
		}
		return "", nil
	}
}

// commandIsDone waits until the agent of node n has carried out a command.
func commandIsDone(f api.Fleet, n api.Node, kind api.CommandKind) cmdutil.Condition {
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
			return cmdutil.WithBlocker(ctx, f, api.SubjectNode, n.ID, fmt.Sprintf("node %s to %s", n.Title(), kind.Describe()))
		case pending:
			return fmt.Sprintf("node %s to %s", n.Title(), kind.Describe()), nil
		}
		return "", nil
	}
}

// generationIsApplied waits until the agent of a node has reported on a generation of
// its declaration, or on a later one.
func generationIsApplied(f api.Fleet, nodeID, name string, generation int64) cmdutil.Condition {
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
			return "", fmt.Errorf("node %s: %s", name, explain.Reverted(own.Generation, display.Clean(own.Reason)))
		}
		if err := applyFailure(name, r.Report.Outcome); err != nil {
			return "", cmdutil.WithHint(err, "muster node report "+nodeID)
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

// grantIsSettled waits until the database provider has created or dropped the node's
// login role *g, and keeps *g up to date.
func grantIsSettled(f api.Fleet, g *api.Grant) cmdutil.Condition {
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
