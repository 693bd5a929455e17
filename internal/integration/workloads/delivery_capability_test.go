package workloads_test

import (
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/testbed/expect"
)

// An agent of 0.1.0 empties a file that is declared without contents, so it gets only such files as it already applies. The
// others are sent as resources of an unknown kind, which it reports as failed.
func TestOlderAgentGetsNoNewFileWithoutContents(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		p.AddBootImage()
		a := p.NewAgent(1)
		var generation int64
		// deliver declares the resources, acts as an agent with the capability, and returns what that cannot decode.
		deliver := func(capability int, resources string) (unknown []resource.Ref) {
			d, err := resource.Parse("d", []byte("resources: ["+resources+"]"))
			p.OK(err)
			_, err = p.Full.Declare(p.Context(), a.Node, d)
			p.OK(err)
			poll := api.LinkPoll{CurrentGeneration: generation, Version: "1", Capability: capability, BootID: "b"}
			answer, err := a.Client.LinkNext(p.Context(), poll)
			p.OK(err)
			generation = answer.Generation
			now := time.Now()
			report := resource.Report{Generation: generation, Version: "1", Trigger: resource.TriggerRequested, Started: now, Finished: now}
			report.Outcome = resource.OutcomeOK
			for _, r := range answer.Declaration.Resources {
				line := resource.Line{Ref: r.Ref(), Outcome: resource.OutcomeOK}
				if r.Unknown != nil {
					line.Outcome, report.Outcome = resource.OutcomeFailed, resource.OutcomeFailed
					unknown = append(unknown, r.Ref())
				}
				report.Lines = append(report.Lines, line)
			}
			p.OK(a.Client.LinkReport(p.Context(), report))
			return unknown
		}
		const (
			oldAgent      = 14 // the capability of 0.1.0
			old           = `{file: {path: /old}}, `
			empty         = `{file: {path: /empty, content: ""}}, `
			noLongerEmpty = `{file: {path: /empty}}, `
		)
		// The steps build on each other. The first stands for what the musterd of 0.1.0 has delivered.
		for _, step := range []struct {
			name        string
			capability  int
			resources   string
			wantUnknown []resource.Ref
		}{
			{name: "the first delivery", capability: api.Capability, resources: old},
			{name: "an empty and an absent file", capability: oldAgent, resources: old + empty + `{file: {path: /gone}, absent: true}`},
			{
				name: "new files without contents", capability: oldAgent, resources: old + noLongerEmpty + `{file: {path: /new}}`,
				wantUnknown: []resource.Ref{"file:/empty", "file:/new"},
			},
			{
				name: "a file that was withheld before", capability: oldAgent, resources: old + noLongerEmpty,
				wantUnknown: []resource.Ref{"file:/empty"},
			},
			{
				name: "a change of the old file", capability: oldAgent, resources: `{file: {path: /old}, adopt: true, resolve: take}`,
				wantUnknown: []resource.Ref{"file:/old"},
			},
			{name: "an upgraded agent", capability: api.Capability, resources: old + noLongerEmpty},
		} {
			expect.Equal(p, step.name+": the unknown resources", deliver(step.capability, step.resources), step.wantUnknown)
		}
	})
}

// An agent of 0.1.0 rejects a declaration in which a part has an unknown field, such as the mark of a live hand-over.
func TestOlderAgentGetsNoMovingMark(t *testing.T) {
	forEachMixedNode(t, func(n *mixedNode) {
		n.plan(2, "v2")
		d := fileDeclaration("/etc/web", "v2")
		d.Generation = 2
		d.Parts = []resource.Part{{ID: "p1", Module: "web", Resources: []resource.Ref{"file:/etc/web"}, Moving: true}}
		expect.NoError(n, "PublishDeclaration", n.s.Planning.PublishDeclaration(n.Context(), StartTime, api.SystemCaller, n.id, n.target.ID, d))

		isMarked := func(capability int) bool {
			answer := pollWithoutWaiting(n, n.s.Delivery, api.Caller{NodeID: n.id}, api.LinkPoll{Capability: capability})
			return answer.Declaration.Parts[0].Moving
		}
		expect.Equal(n, "the mark for an agent of 0.1.0", isMarked(api.MinCapability), false)
		expect.Equal(n, "the mark for a current agent", isMarked(api.Capability), true)
	})
}
