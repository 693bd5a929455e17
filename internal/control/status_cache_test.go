package control

import (
	"context"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/presence"
	"muster.internal/internal/control/status"
)

func (f *evidenceFixture) status() api.FleetStatus {
	f.Helper()
	s, err := f.a.As(root).FleetStatus(f.Context(), api.StatusFilter{})
	f.ok(err)
	return s
}

func (f *evidenceFixture) importMachine(serial string) {
	f.Helper()
	_, err := f.a.As(root).ImportMachines(f.Context(), api.MachineImport{Rows: []api.ExpectedRow{{Serial: serial}}})
	f.ok(err)
}

func TestStatusIsCachedWhileNothingChanges(t *testing.T) {
	f := newEvidenceFixture(t)
	// Every read below would wait forever if it needed the planner's lock.
	f.a.Planning.Pass.Lock()
	defer f.a.Planning.Pass.Unlock()
	read := f.now()
	f.status()
	f.advance(status.CurrentFor / 2)
	if s := f.status(); !s.AsOf.Equal(read) || !s.PlannedAt.IsZero() {
		t.Errorf("as of %v, planned at %v; want the first read and no plan", s.AsOf, s.PlannedAt)
	}
	_, err := f.a.As(root).FleetHealth(t.Context())
	f.ok(err)
	_, err = f.a.As(root).Nodes(t.Context(), api.NodeFilter{WithStatus: true})
	f.ok(err)
	_, err = f.a.As(root).Placements(t.Context(), api.PlacementFilter{WithStatus: true})
	f.ok(err)

	f.importMachine("LATER")
	if s := f.status(); s.Machines["expected"] != 1 || !s.AsOf.Equal(f.now()) {
		t.Errorf("after an import: %+v", s)
	}
	f.a.Planning.SetReport(api.PlanReport{Refused: []api.PlanLine{{Text: "no room"}, {Text: planning.PlanningStopped + "earlier"}}})
	if s := f.status(); s.AttentionTotals["plan_refused"] != 1 {
		t.Errorf("after a plan: %+v", s.Attention)
	}
	f.advance(-time.Hour)
	if s := f.status(); !s.AsOf.Equal(f.now()) {
		t.Errorf("after the clock was set back: as of %v, want %v", s.AsOf, f.now())
	}
}

// Connections come and go without a write to the database.
func TestStatusFollowsConnections(t *testing.T) {
	f := newEvidenceFixture(t)
	expect := func(when, state string) {
		t.Helper()
		if s := f.status(); s.Nodes[state] != 1 {
			t.Errorf("%s: nodes %v, want 1 %s", when, s.Nodes, state)
		}
	}
	connect := func() {
		poll, err := f.a.Presence.BeginPoll(f.a.Now, f.node.NodeID, api.LinkPoll{Capability: api.Capability}, 0)
		f.ok(err)
		poll.End()
		f.a.Presence.MarkSaved(f.now(), f.a.Presence.UnsavedNodes(f.now()))
	}
	expect("at first", "disconnected")
	connect()
	expect("after a poll", "connected")
	f.advance(2 * presence.Grace)
	expect("after a silence", "disconnected")
	connect()
	expect("after another poll", "connected")
}

func TestStatusOfLargeFleet(t *testing.T) {
	f := newEvidenceFixture(t)
	cache, admin, ctx := f.a.Status, f.a.As(root), t.Context()
	cache.SmallFleet, cache.Refreshing = 0, true // the test runs the background refresh itself
	read := f.now()
	f.status()

	// No build can run, and yet operators see their changes to a machine.
	cache.Building <- struct{}{}
	f.advance(10 * time.Second)
	brief, stop := context.WithTimeout(ctx, 20*time.Second)
	defer stop()
	if _, err := admin.MachineView(brief, "DELETED"); !api.IsCode(err, api.CodeNotFound) {
		t.Errorf("looking up a machine that does not exist waited for a build: %v", err)
	}
	f.importMachine("LATER")
	_, err := admin.LabelNode(ctx, f.node.NodeID, api.LabelChange{Set: map[string]string{"rack": "r7"}})
	f.ok(err)
	page, err := admin.MachineViews(ctx, api.MachineViewFilter{})
	if err != nil || len(page.Items) != 1 || page.Items[0].Rack != "r7" || !page.AsOf.Equal(read) {
		t.Errorf("got %+v, %v; want the new label, without the import, as of the first read", page, err)
	}
	_, err = admin.TransitionNode(ctx, f.node.NodeID, "no_provision")
	f.ok(err)
	if s := f.status(); s.Machines["no_provision"] != 1 || len(s.Machines) != 1 {
		t.Errorf("after a cordon: machines %v", s.Machines)
	}
	impatient, cancel := context.WithTimeout(ctx, 10*time.Millisecond)
	defer cancel()
	if _, err := cache.GetCurrent(impatient); err == nil {
		t.Error("got a current snapshot without a build")
	}
	<-cache.Building

	if d, err := admin.MachineView(ctx, "LATER"); err != nil || d.Status != api.MachineExpected {
		t.Errorf("a machine that is newer than the snapshot: %+v, %v", d, err)
	}
	f.importMachine("LATER2")
	f.advance(status.MaxStatusAge + time.Second)
	if s := f.status(); s.Machines["expected"] != 2 || !s.AsOf.Equal(f.now()) {
		t.Errorf("an old snapshot was served: %+v", s)
	}

	f.importMachine("LATER3")
	cache.Refreshing = false
	for deadline := time.Now().Add(time.Minute); f.status().Machines["expected"] != 3; {
		if time.Now().After(deadline) {
			t.Fatal("the background refresh never ran")
		}
		time.Sleep(20 * time.Millisecond)
	}
}
