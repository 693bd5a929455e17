package controlplane_test

import (
	"fmt"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
)

// Previews change nothing, subjects can be explained, and an older blueprint restored
// while planning is stopped reaches the agents.
func TestPreviewExplainAndRestore(t *testing.T) {
	t.Parallel()
	p := NewServer(t, NewPostgresURL(t))
	f := newWorkers(p)
	ctx := t.Context()
	a := f.add(nil)
	one, err := module.Parse("test", []byte(OneModule))
	f.ok(err)
	f.waitFor("preview shows a placement before the first blueprint", func() bool {
		d, err := DryRun(ctx, p.Admin, addingModule(p.Admin, api.AddModuleRequest{Module: one}))
		f.ok(err)
		return len(d.Plan.Diff.Nodes) == 1 && len(d.Plan.Diff.Nodes[0].Placements) == 1
	})
	f.waitFor("preview without modules is empty", func() bool {
		d, err := p.Admin.Plan(ctx)
		f.ok(err)
		return len(d.Diff.Nodes) == 0
	})

	f.addModules(OneModule)
	f.waitFor("module is placed", func() bool { return f.namesRunning("one") == "w1" })
	b := f.add(nil)
	f.waitFor("both nodes are in service", func() bool {
		_, s := b.state()
		return s == api.NodeInService && len(f.target().Nodes) == 2 && b.targetNode().State == api.NodeInService &&
			a.targetNode().Address != "" && b.targetNode().Address != "" && a.targetNode().Placements[0].State == api.PlacementPlaced
	})
	before, err := p.Admin.Target(ctx)
	f.ok(err)

	d, err := dryRunExpunge(ctx, p.Admin, a.node)
	f.ok(err)
	if text := fmt.Sprint(d.Plan.Report.Done); !strings.Contains(text, "is lost with its node") || !strings.Contains(text, "is reserved on") {
		t.Errorf("preview of an expunge = %s", text)
	}
	if text := fmt.Sprint(d.Plan.Report.Waits); !strings.Contains(text, "muster machine fence") {
		t.Errorf("the preview does not say that the replacement waits for fencing: %s", text)
	}
	_, err = dryRunExpunge(ctx, p.Admin, "nobody")
	p.WantProblem(err, api.CodeNotFound)
	if now, err := p.Admin.Target(ctx); err != nil || now.Number != before.Number || f.namesRunning("one") != "w1" {
		t.Errorf("a preview changed the target: got %+v, want %+v", now, before)
	}

	placed, err := api.All(ctx, p.Admin.Placements, api.PlacementFilter{Module: "one"})
	f.ok(err)
	x, err := p.Admin.Explain(ctx, api.SubjectPlacement, placed[0].ID)
	f.ok(err)
	if x.LastChange == nil || !strings.Contains(fmt.Sprint(x.LastChange.Lines), "is up") || !strings.Contains(x.Status[0], "has been placed since") || len(x.Next) != 0 {
		t.Errorf("explanation of the placement: %+v", x)
	}
	// Reported health appears on the placement and on its node.
	_, err = f.s.Delivery.SaveHealth(ctx, p.Now, api.Caller{NodeID: a.node}, []api.PlacementHealth{{ID: placed[0].ID, Reason: "port 80 refuses", Since: p.Now}}, true)
	f.ok(err)
	shown, err := p.Admin.Placement(ctx, placed[0].ID)
	f.ok(err)
	whole, err := p.Admin.Node(ctx, a.node)
	f.ok(err)
	x, err = p.Admin.Explain(ctx, api.SubjectPlacement, placed[0].ID)
	f.ok(err)
	if shown.Health == nil || shown.Health.Reason != "port 80 refuses" || len(whole.Health) != 1 || !strings.Contains(fmt.Sprint(x.Status), "the agent reports it unhealthy since") {
		t.Errorf("health: %+v, %+v, %v", shown.Health, whole.Health, x.Status)
	}
	// A conflict on a module's resource must be resolved in the module or on the
	// machine.
	declared, err := p.Admin.Declaration(ctx, a.node)
	f.ok(err)
	ref := declared.Declaration.Resources[0].Ref()
	f.ok(f.s.At(p.Now, api.Caller{NodeID: a.node}).SetLinkOwnedJSON(ctx, `[{"ref":"`+string(ref)+`","origin":"adopted","conflict":true}]`, 1))
	_, err = p.Admin.ResolveConflict(ctx, a.node, api.ConflictResolution{Ref: ref, Resolve: resource.ResolveTake})
	if c := p.WantProblem(err, api.CodeConflict); !strings.Contains(c.Detail, "resolve: take next to adopt: true in the module") || !strings.Contains(c.Detail, "muster-host adopt resolve "+string(ref)+" take") {
		t.Errorf("unexpected error: %v", c)
	}
	for kind, id := range map[api.Subject]string{api.SubjectNode: "nobody", api.SubjectDisk: "nothing", api.SubjectPlacement: "nothing"} {
		_, err := p.Admin.Explain(ctx, kind, id)
		p.WantProblem(err, api.CodeNotFound)
	}
	_, err = p.Admin.Explain(ctx, "fleet", "x")
	p.WantProblem(err, api.CodeInvalid)

	// Roll out the next version, then restore the previous blueprint manually.
	f.addModules(strings.Replace(OneModule, `"content": "x"`, `"content": "y"`, 1))
	version := func(want int64) func() bool {
		return func() bool {
			ps, err := api.All(ctx, p.Admin.Placements, api.PlacementFilter{Module: "one", State: api.PlacementPlaced})
			f.ok(err)
			return len(ps) == 1 && ps[0].Version == want
		}
	}
	f.waitFor("version 2 is placed", version(2))
	old := api.SetTargetRequest{Blueprint: fmt.Sprint(before.Number), Reason: "version 2 is broken"}
	if c := p.WantProblem(func() error { _, err := p.Admin.SetTarget(ctx, old); return err }(), api.CodeConflict); !strings.Contains(c.Detail, "muster admin blueprint disable") {
		t.Errorf("the error gives no next step: %v", c)
	}
	_, err = p.Admin.SetPlanning(ctx, api.PlanningChange{Reason: "version 2 is broken"})
	f.ok(err)
	if _, err = p.Admin.SetTarget(ctx, old); len(api.ImpactsOf(err)) != 1 {
		t.Fatalf("restoring without confirmation: %v", err)
	}
	old.Confirm = []string{"one"}
	set, err := p.Admin.SetTarget(ctx, old)
	f.ok(err)
	f.waitFor("agent has version 1 again", func() bool {
		n, err := p.Admin.Node(ctx, a.node)
		f.ok(err)
		return a.targetNode().Placements[0].Version == 1 && n.Link != nil && n.Link.CurrentGeneration == a.targetNode().Generation
	})
	_, err = p.Admin.SetTarget(ctx, api.SetTargetRequest{Blueprint: set.ID, Reason: "again"})
	f.ok(err) // already the target
	diff, err := p.Admin.BlueprintDiff(ctx, "", set.ID)
	f.ok(err)
	if len(diff.Nodes) != 1 || diff.Nodes[0].Placements[0].Fields[0] != (api.FieldChange{Field: "version", From: "2", To: "1"}) {
		t.Errorf("diff = %+v", diff)
	}
	_, err = p.Admin.SetPlanning(ctx, api.PlanningChange{Planning: true})
	f.ok(err)
	f.waitFor("planning returns to the desired version", version(2))
}
