package controlplane_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
)

func TestFiltersResolveNamesOrFail(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := p.Context()
		p.AddBootImage()
		h := p.NewAgent(1)
		labeled, err := p.Admin.ChangeMachines(ctx, api.MachineChange{IDs: []string{h.Node}, Labels: api.LabelChange{Set: map[string]string{"rack": "r1"}}})
		p.OK(err)
		n := labeled[0]
		p.OK(ErrorOf(p.Admin.CreateOperator(ctx, api.CreateOperatorRequest{Name: "gone", Role: api.Viewer, Password: "a long enough password"})))
		p.OK(ErrorOf(p.Admin.RemoveOperator(ctx, "gone", api.RemoveOperatorRequest{})))

		for f, want := range map[api.AuditFilter]string{
			{Subject: n.Hostname, Kind: "node.label"}:                            "node/" + h.Node,
			{Subject: "node/" + n.Hostname, Kind: "node.label"}:                  "node/" + h.Node,
			{Subject: "registration/" + n.Hostname}:                              "registration/" + h.UUID,
			{Subject: n.Serial, Kind: "registration", People: true, Since: "1d"}: "registration/" + h.UUID,
			{Subject: "gone"}: "operator/gone",
			{Actor: p.FirstLogin.Name, Kind: "node.label"}: "node/" + h.Node,
		} {
			if page, err := p.Admin.Audit(ctx, f); err != nil || len(page.Items) == 0 || page.Items[0].Subject != want {
				p.Errorf("%+v: got %+v, %v; want entries about %s", f, page.Items, err, want)
			}
		}
		for _, f := range []api.AuditFilter{{Subject: "nobody"}, {Subject: "node/nobody"}, {Subject: "nodes/" + h.Node},
			{Actor: "nobody"}, {Actor: "operator:nobody"}, {Kind: "label"}, {Kind: "node.lable"},
			{Since: "yesterday"}, {Since: "2999-01-01"}, {Since: "1h", Until: "2h"}, {People: true, Actor: "system"}, {Subject: n.Hostname, Kind: "module"}} {
			p.WantProblem(ErrorOf(p.Admin.Audit(ctx, f)), api.CodeInvalid)
		}
		for _, q := range []api.EventQuery{{Subject: "nobody"}, {Kind: "nodes"}, {Kind: "node.lable"}} {
			p.WantProblem(p.Admin.Events(ctx, q, func(api.FeedEvent) error { return context.Canceled }), api.CodeInvalid)
		}
		found := errors.New("found")
		if err := p.Admin.Events(ctx, api.EventQuery{Subject: n.Hostname, Kind: "node.lab"}, func(e api.FeedEvent) error {
			if e.Kind == "node.label" {
				return found
			}
			return context.Canceled
		}); !errors.Is(err, found) {
			p.Errorf("the events of %s: %v", n.Hostname, err)
		}

		p.OK(ErrorOf(p.Admin.ChangeMachines(ctx, api.MachineChange{IDs: []string{h.Node}, Hostname: new("former")})))
		p.OK(ErrorOf(p.Admin.ChangeMachines(ctx, api.MachineChange{IDs: []string{h.Node}, Hostname: new("current")})))
		if page, err := p.Admin.Audit(ctx, api.AuditFilter{Subject: "former", Kind: "node.rename"}); err != nil || len(page.Items) != 2 {
			p.Errorf("by its former name: got %+v, %v", page.Items, err)
		}

		if page, err := p.Admin.Audit(ctx, api.AuditFilter{Subject: h.UUID, WithNames: true}); err != nil || slices.ContainsFunc(page.Items, func(e api.AuditEntry) bool {
			return e.SubjectName == "" && !strings.HasPrefix(e.Subject, "boot-record/")
		}) {
			p.Errorf("with names: got %+v, %v", page.Items, err)
		}
		for scope, want := range map[api.Scope]bool{api.ScopeFull: true, api.ScopeReadOnly: false} {
			page, err := p.Control.As(api.Caller{KeyID: "k", Scope: scope}).RegistrationHistory(ctx, h.UUID, api.HistoryFilter{})
			if p.OK(err); strings.HasPrefix(page.Items[0].Text, "renamed from former to current by ") != want {
				p.Errorf("the history for the scope %s: %+v", scope, page.Items)
			}
		}

		p.WantProblem(ErrorOf(p.Admin.Placements(ctx, api.PlacementFilter{Module: "nothing"})), api.CodeNotFound)
		p.WantProblem(ErrorOf(p.Admin.Disks(ctx, api.DiskFilter{NodeID: "nobody"})), api.CodeNotFound)
		p.WantProblem(ErrorOf(p.Admin.NodeEndpoints(ctx, "rakc!=r1")), api.CodeInvalid)
		p.WantProblem(ErrorOf(p.Admin.MachineViews(ctx, api.MachineViewFilter{Selector: "rakc!=r1"})), api.CodeInvalid)
	})
}
