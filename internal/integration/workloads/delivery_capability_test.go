package workloads_test

import (
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
)

// An agent of 0.1.0 empties a file without contents, so it gets only those that it already applies.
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
		const old, empty, noLongerEmpty = `{file: {path: /old}}, `, `{file: {path: /empty, content: ""}}, `, `{file: {path: /empty}}, `
		for _, step := range []struct {
			capability int
			resources  string
			want       []resource.Ref
		}{
			{api.Capability, old, nil}, // stands for what the musterd of 0.1.0 has delivered
			{14, old + empty + `{file: {path: /gone}, absent: true}`, nil},
			{14, old + noLongerEmpty + `{file: {path: /new}}`, []resource.Ref{"file:/empty", "file:/new"}},
			{14, old + noLongerEmpty, []resource.Ref{"file:/empty"}},
			{14, `{file: {path: /old}, adopt: true, resolve: take}`, []resource.Ref{"file:/old"}},
			{api.Capability, old + noLongerEmpty, nil},
		} {
			if diff := cmp.Diff(step.want, deliver(step.capability, step.resources)); diff != "" {
				p.Errorf("capability %d, %s: other resources are unknown (-want +got):\n%s", step.capability, step.resources, diff)
			}
		}
	})
}
