package controlplane_test

import (
	"context"
	"slices"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/domain/lifecycle"
)

// dryRunExpunge returns what the expunge of a node would do.
func dryRunExpunge(ctx context.Context, admin api.Fleet, nodeID string) (api.DryRunResult, error) {
	n, err := admin.Node(ctx, nodeID)
	if err != nil {
		return api.DryRunResult{}, err
	}
	return DryRun(ctx, admin, func(ctx context.Context) error {
		_, err := admin.ExpungeNode(ctx, nodeID, api.ExpungeRequest{Confirm: n.ServerUUID, Reason: "lost"})
		return err
	})
}

// addingModule returns a function that requests a new version of a module.
func addingModule(admin api.Fleet, r api.AddModuleRequest) func(context.Context) error {
	return func(ctx context.Context) error {
		_, err := admin.AddModule(ctx, r)
		return err
	}
}

func TestDryRunOfSeveralRequests(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	f, ctx := newWorkers(p), t.Context()
	a, b := f.add(nil), f.add(nil)
	transition := func(events map[string]api.Event) (api.DryRunResult, error) {
		return DryRun(ctx, p.Admin, func(ctx context.Context) (err error) {
			for id, e := range events {
				_, err = p.Admin.TransitionNode(ctx, id, e)
			}
			return err
		})
	}

	result, err := transition(map[string]api.Event{a.node: lifecycle.NoProvision, b.node: lifecycle.NoProvision, "nobody": lifecycle.NoProvision})
	f.ok(err)
	if len(result.Impact.Nodes) != 2 || len(result.Impact.Notes) != 1 {
		t.Errorf("two cordons and a refusal have the impact %+v", result.Impact)
	}
	nodes, err := api.All(ctx, p.Admin.Nodes, api.NodeFilter{})
	f.ok(err)
	if slices.ContainsFunc(nodes, func(n api.Node) bool { return n.Policy != api.PolicyInService }) {
		t.Errorf("the dry run changed a node: %+v", nodes)
	}

	_, err = transition(map[string]api.Event{"nobody": lifecycle.NoProvision})
	p.WantProblem(err, api.CodeNotFound)
	_, err = transition(map[string]api.Event{a.node: lifecycle.NoProvision, b.node: lifecycle.Resume})
	p.WantProblem(err, api.CodeInvalid)
	for _, o := range api.Operations() {
		if !o.DryRun {
			_, err := p.Admin.DryRun(ctx, api.DryRunRequest{Requests: []api.Request{{Method: o.Method(), Path: o.Path()}}})
			p.WantProblem(err, api.CodeInvalid)
		}
	}
}
