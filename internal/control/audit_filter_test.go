package control_test

import (
	"context"
	"errors"
	"testing"

	"muster.internal/api"
)

func TestFiltersResolveNamesOrFail(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx := p.Context()
		p.addBootImage()
		h := p.newAgent(1)
		n, err := p.admin.LabelNode(ctx, h.node, api.LabelChange{Set: map[string]string{"rack": "r1"}})
		p.ok(err)
		p.ok(errorOf(p.admin.CreateOperator(ctx, api.CreateOperatorRequest{Name: "gone", Role: api.Viewer, Password: "a long enough password"})))
		p.ok(p.admin.RemoveOperator(ctx, "gone"))

		for f, want := range map[api.AuditFilter]string{
			{Subject: n.Hostname, Kind: "node.label"}:           "node/" + h.node,
			{Subject: "node/" + n.Hostname, Kind: "node.label"}: "node/" + h.node,
			{Subject: "registration/" + n.Hostname}:             "registration/" + h.uuid,
			{Subject: "gone"}:                                   "operator/gone",
			{Actor: p.firstLogin.Name, Kind: "node.label"}:      "node/" + h.node,
		} {
			if page, err := p.admin.Audit(ctx, f); err != nil || len(page.Items) == 0 || page.Items[0].Subject != want {
				p.Errorf("%+v: got %+v, %v; want entries about %s", f, page.Items, err, want)
			}
		}
		for _, f := range []api.AuditFilter{{Subject: "nobody"}, {Subject: "node/nobody"}, {Subject: "nodes/" + h.node},
			{Actor: "nobody"}, {Actor: "operator:nobody"}, {Kind: "label"}, {Kind: "node.lable"}} {
			p.wantProblem(errorOf(p.admin.Audit(ctx, f)), api.CodeInvalid)
		}
		for _, q := range []api.EventQuery{{Subject: "nobody"}, {Kind: "nodes"}, {Kind: "node.lable"}} {
			p.wantProblem(p.admin.Events(ctx, q, func(api.FeedEvent) error { return context.Canceled }), api.CodeInvalid)
		}
		found := errors.New("found")
		if err := p.admin.Events(ctx, api.EventQuery{Subject: n.Hostname, Kind: "node.lab"}, func(e api.FeedEvent) error {
			if e.Kind == "node.label" {
				return found
			}
			return context.Canceled
		}); !errors.Is(err, found) {
			p.Errorf("the events of %s: %v", n.Hostname, err)
		}

		p.ok(errorOf(p.admin.RenameNode(ctx, h.node, api.RenameRequest{Hostname: "former"})))
		p.ok(errorOf(p.admin.RenameNode(ctx, h.node, api.RenameRequest{Hostname: "current"})))
		if page, err := p.admin.Audit(ctx, api.AuditFilter{Subject: "former", Kind: "node.rename"}); err != nil || len(page.Items) != 2 {
			p.Errorf("by its former name: got %+v, %v", page.Items, err)
		}

		p.wantProblem(errorOf(p.admin.Placements(ctx, api.PlacementFilter{Module: "nothing"})), api.CodeNotFound)
		p.wantProblem(errorOf(p.admin.Disks(ctx, api.DiskFilter{NodeID: "nobody"})), api.CodeNotFound)
		p.wantProblem(errorOf(p.admin.NodeEndpoints(ctx, "rakc!=r1")), api.CodeInvalid)
		p.wantProblem(errorOf(p.admin.MachineViews(ctx, api.MachineViewFilter{Selector: "rakc!=r1"})), api.CodeInvalid)
	})
}
