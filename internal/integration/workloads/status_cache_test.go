package workloads_test

import (
	"context"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/status"
	"muster.internal/internal/testbed"
)

// Connections come and go without a write to the database.
func TestStatusFollowsConnections(t *testing.T) {
	f := NewReplicaPair(t)
	expect := func(when, state string) {
		t.Helper()
		if s := f.Status(); s.Nodes[state] != 1 {
			t.Errorf("%s: nodes %v, want 1 %s", when, s.Nodes, state)
		}
	}
	connect := func() {
		poll, err := f.A.Core.Presence.BeginPoll(f.A.Core.Now, f.Node.NodeID, api.LinkPoll{Capability: api.Capability}, 0)
		f.OK(err)
		poll.End()
		f.A.Core.Presence.MarkSaved(f.Now(), f.A.Core.Presence.UnsavedNodes(f.Now()))
	}
	expect("at first", "disconnected")
	connect()
	expect("after a poll", "connected")
	f.Advance(2 * api.NodeSilence)
	expect("after a silence", "disconnected")
	connect()
	expect("after another poll", "connected")
}

func TestPartsOfASnapshotAreKept(t *testing.T) {
	f := NewReplicaPair(t)
	cache, a, b := f.A.Status.CacheForTest(), db.NewLimit(map[string]bool{f.Node.NodeID: true}), db.NewLimit(map[string]bool{})
	snapshot, err := cache.Get(t.Context())
	f.OK(err)
	part := cache.Within(snapshot, a)
	if part.Len() != 1 || cache.Within(snapshot, b).Len() != 0 || cache.Within(snapshot, a) != part {
		t.Error("a part is wrong, or was computed again")
	}
	f.Advance(status.CurrentFor)
	snapshot, err = cache.Get(t.Context())
	if f.OK(err); cache.Within(snapshot, a) == part {
		t.Error("a part outlived its snapshot")
	}
}

func TestSlowStatusIsServedFromTheCache(t *testing.T) {
	f := NewReplicaPair(t)
	cache, read := f.A.Status.CacheForTest(), f.Now()
	cache.Refreshing = true // keeps the background refresh from starting
	f.Status()
	cache.MarkSlowForTest(time.Minute)
	f.Advance(2 * status.MaxStatusAge)
	if s := f.Status(); !s.AsOf.Equal(read) {
		t.Error("the request waited for another build")
	}
}

func TestStatusOfLargeFleet(t *testing.T) {
	f := NewReplicaPair(t)
	cache, admin, ctx := f.A.Status.CacheForTest(), f.A.As(Root), t.Context()
	cache.SmallFleet, cache.Refreshing = 0, true // the test runs the background refresh itself
	read := f.Now()
	f.Status()

	// No build can run, and yet operators see their changes to a machine.
	cache.Building <- struct{}{}
	f.Advance(10 * time.Second)
	brief, stop := context.WithTimeout(ctx, testbed.Patience)
	defer stop()
	if _, err := admin.MachineView(brief, "DELETED"); !api.IsCode(err, api.CodeNotFound) {
		t.Errorf("looking up a machine that does not exist waited for a build: %v", err)
	}
	f.ImportMachine("LATER")
	_, err := admin.ChangeMachines(ctx, api.MachineChange{IDs: []string{f.Node.NodeID}, Labels: api.LabelChange{Set: map[string]string{"rack": "r7"}}})
	f.OK(err)
	page, err := admin.MachineViews(ctx, api.MachineViewFilter{})
	if err != nil || len(page.Items) != 1 || page.Items[0].Rack != "r7" || !page.AsOf.Equal(read) {
		t.Errorf("got %+v, %v; want the new label, without the import, as of the first read", page, err)
	}
	_, err = admin.TransitionNode(ctx, f.Node.NodeID, "no_provision")
	f.OK(err)
	if s := f.Status(); s.Machines["disconnected"] != 1 || len(s.Machines) != 1 {
		t.Errorf("after a cordon: machines %v", s.Machines)
	}
	page, err = admin.MachineViews(ctx, api.MachineViewFilter{})
	f.OK(err)
	if got := page.Items[0].StatusText(); got != "disconnected (never connected, cordoned)" {
		t.Errorf("after a cordon: status %q", got)
	}
	byName := api.MachineViewFilter{Name: f.Node.NodeID, Current: true}
	if page, err := admin.MachineViews(brief, byName); err != nil || len(page.Items) != 1 {
		t.Errorf("resolving the name of an unchanged machine waited for a build: %+v, %v", page, err)
	}
	impatient, cancel := context.WithTimeout(ctx, 10*time.Millisecond)
	defer cancel()
	if _, err := cache.GetCurrent(impatient); err == nil {
		t.Error("got a current snapshot without a build")
	}
	<-cache.Building

	if d, err := admin.MachineView(ctx, "LATER"); err != nil || d.Status != api.StatusExpected {
		t.Errorf("a machine that is newer than the snapshot: %+v, %v", d, err)
	}
	f.ImportMachine("LATER2")
	if page, err := admin.MachineViews(ctx, api.MachineViewFilter{Current: true}); err != nil || page.Counts["expected"] != 2 {
		t.Errorf("a current list lacks a new machine: %+v, %v", page, err)
	}
	_, err = admin.ChangeMachines(ctx, api.MachineChange{IDs: []string{f.Node.NodeID}, Hostname: new("renamed")}) // no patch applies this
	f.OK(err)
	if page, err := admin.MachineViews(ctx, byName); err != nil || len(page.Items) != 1 || page.Items[0].Name != "renamed" {
		t.Errorf("a name was resolved from stale records: %+v, %v", page, err)
	}
	f.ImportMachine("LATER3")
	f.Advance(status.MaxStatusAge + time.Second)
	if s := f.Status(); s.Machines["expected"] != 3 || !s.AsOf.Equal(f.Now()) {
		t.Errorf("an old snapshot was served: %+v", s)
	}

	f.ImportMachine("LATER4")
	cache.Refreshing = false
	testbed.WaitFor(t, "the background refresh", func() bool { return f.Status().Machines["expected"] == 4 })
}
