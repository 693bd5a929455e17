package workloads_test

import (
	"context"
	"errors"
	"slices"
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
)

// A resolution reaches the agent in a new generation that is otherwise unchanged,
// including secrets.
func TestResolveConflict(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		h := p.NewAgent(1)
		d := MotdDeclaration(p, "ours")
		d.Resources[0].Adopt = true
		MustCall(p, func(ctx context.Context) (api.NodeDeclaration, error) { return p.Full.Declare(ctx, h.Node, d) })
		take := api.ConflictResolution{Ref: "file:/etc/motd", Resolve: resource.ResolveTake}
		_, err := p.Full.ResolveConflict(p.Context(), h.Node, take)
		p.WantProblem(err, api.CodeConflict) // the agent has not reported yet
		p.OK(h.Client.SetLinkOwned(p.Context(), []resource.Owned{
			{Ref: "file:/etc/motd", Origin: resource.OriginAdopted, Since: p.Clock(), Conflict: true},
			{Ref: "file:/etc/key", Origin: resource.OriginCreated, Since: p.Clock()},
			{Ref: "file:/etc/gone", Origin: resource.OriginAdopted, Since: p.Clock(), Conflict: true},
		}))
		for _, c := range []struct {
			r    api.ConflictResolution
			code api.Code
		}{
			{api.ConflictResolution{Ref: "file:/etc/motd", Resolve: "both"}, api.CodeInvalid},
			{api.ConflictResolution{Ref: "file:/etc/key", Resolve: resource.ResolveTake}, api.CodeConflict},
			{api.ConflictResolution{Ref: "file:/etc/gone", Resolve: resource.ResolveTake}, api.CodeConflict}, // not declared
		} {
			_, err := p.Full.ResolveConflict(p.Context(), h.Node, c.r)
			p.WantProblem(err, c.code)
			var problem *api.Problem
			if errors.As(err, &problem); c.code == api.CodeConflict && !slices.Contains(problem.Allowed, "resolve file:/etc/motd") {
				p.Errorf("%+v: the error does not list the allowed resolution: %v", c.r, problem.Allowed)
			}
		}
		n := MustCall(p, func(ctx context.Context) (api.NodeDeclaration, error) {
			return p.Full.ResolveConflict(ctx, h.Node, take)
		})
		a, err := h.PollLink(p, 1)
		p.OK(err)
		if n.Generation != 2 || a.Generation != 2 || a.Declaration == nil || a.Declaration.Resources[0].Resolve != resource.ResolveTake || a.Declaration.Resources[1].File.Content != PlantedSecret {
			p.Errorf("generation %d; agent received %+v", n.Generation, a)
		}
		_, err = p.Full.NodeReport(p.Context(), h.Node)
		p.WantProblem(err, api.CodeNotFound)
		p.OK(h.Client.LinkReport(p.Context(), resource.Report{Generation: 2, Trigger: "declaration", Version: "1", Outcome: resource.OutcomeChanged, Lines: []resource.Line{
			{Ref: "file:/etc/motd", Outcome: resource.OutcomeChanged, Action: "updated"}, {Ref: "file:/etc/key", Outcome: resource.OutcomeOK}}}))
		b := MustCall(p, func(ctx context.Context) (api.NodeReport, error) { return p.Full.NodeReport(ctx, h.Node) }).Report.Briefing()
		if b.Generation != 2 || b.Outcome != resource.OutcomeOK || b.Sum[resource.OutcomeOK] != 2 || b.Lines[0].Action != "updated" {
			p.Errorf("%+v", b)
		}
	})
}
