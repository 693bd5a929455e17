package control_test

import (
	"context"
	"errors"
	"slices"
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// A resolution reaches the agent in a new generation that is otherwise unchanged,
// including secrets.
func TestResolveConflict(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		h := p.newAgent(1)
		d := motdDeclaration(p, "ours")
		d.Resources[0].Adopt = true
		must(p, func(ctx context.Context) (api.NodeDeclaration, error) { return p.full.Declare(ctx, h.node, d) })
		take := api.ConflictResolution{Ref: "file:/etc/motd", Resolve: resource.ResolveTake}
		_, err := p.full.ResolveConflict(p.Context(), h.node, take)
		p.wantProblem(err, api.CodeConflict) // the agent has not reported yet
		p.ok(h.c.SetLinkOwned(p.Context(), []resource.Owned{
			{Ref: "file:/etc/motd", Origin: resource.OriginAdopted, Since: p.clock(), Conflict: true},
			{Ref: "file:/etc/key", Origin: resource.OriginCreated, Since: p.clock()},
			{Ref: "file:/etc/gone", Origin: resource.OriginAdopted, Since: p.clock(), Conflict: true},
		}))
		for _, c := range []struct {
			r    api.ConflictResolution
			code api.Code
		}{
			{api.ConflictResolution{Ref: "file:/etc/motd", Resolve: "both"}, api.CodeInvalid},
			{api.ConflictResolution{Ref: "file:/etc/key", Resolve: resource.ResolveTake}, api.CodeConflict},
			{api.ConflictResolution{Ref: "file:/etc/gone", Resolve: resource.ResolveTake}, api.CodeConflict}, // not declared
		} {
			_, err := p.full.ResolveConflict(p.Context(), h.node, c.r)
			p.wantProblem(err, c.code)
			var problem *api.Problem
			if errors.As(err, &problem); c.code == api.CodeConflict && !slices.Contains(problem.Allowed, "resolve file:/etc/motd") {
				p.Errorf("%+v: the error does not list the allowed resolution: %v", c.r, problem.Allowed)
			}
		}
		n := must(p, func(ctx context.Context) (api.NodeDeclaration, error) {
			return p.full.ResolveConflict(ctx, h.node, take)
		})
		a, err := h.pollLink(p, 1)
		p.ok(err)
		if n.Generation != 2 || a.Generation != 2 || a.Declaration == nil || a.Declaration.Resources[0].Resolve != resource.ResolveTake || a.Declaration.Resources[1].File.Content != planted {
			p.Errorf("generation %d; agent received %+v", n.Generation, a)
		}
		_, err = p.full.NodeBriefing(p.Context(), h.node)
		p.wantProblem(err, api.CodeNotFound)
		p.ok(h.c.LinkReport(p.Context(), resource.Report{Generation: 2, Trigger: "declaration", Version: "1", Outcome: resource.OutcomeChanged, Lines: []resource.Line{
			{Ref: "file:/etc/motd", Outcome: resource.OutcomeChanged, Action: "updated"}, {Ref: "file:/etc/key", Outcome: resource.OutcomeOK}}}))
		b := must(p, func(ctx context.Context) (resource.Briefing, error) { return p.full.NodeBriefing(ctx, h.node) })
		if b.Generation != 2 || b.Outcome != resource.OutcomeOK || b.Sum[resource.OutcomeOK] != 2 || b.Lines[0].Action != "updated" {
			p.Errorf("%+v", b)
		}
	})
}
