package dev

import (
	"reflect"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sim"
	"muster.internal/internal/testbed"
)

// TestNodesApplyDeclarations covers the rotation on a node that keeps its credential on a pool.
func TestInstalledSystemKeepsRotatedKey(t *testing.T) {
	t.Parallel()
	dir, uuid := t.TempDir(), sim.Hardware(1).UUID
	in := start(t, dir, 213, Config{Machines: 1, Linked: true})
	in.approve(uuid, api.SetupRequest{Image: cloudImage})
	testbed.WaitFor(t, "the agent to poll", func() bool {
		n, _ := in.d.Fleet().Node(t.Context(), in.registration(uuid).NodeID)
		return n.Link != nil
	})
	if _, err := in.d.Fleet().SendCommand(t.Context(), in.registration(uuid).NodeID, api.CommandRekey); err != nil {
		t.Fatal(err)
	}
	testbed.WaitFor(t, "the rotation", func() bool { return in.countEvents("", rotatedMessage) > 0 })
	in.stop()

	in = start(t, dir, 213, Config{Machines: 1, Linked: true})
	testbed.WaitFor(t, "the new key to be accepted", func() bool { return in.countEvents("", joinedMessage) > 0 })
}

func TestUnfinishedRotationIsKeptOnDisk(t *testing.T) {
	m := &machine{hw: &sim.Machine{Pools: []sim.Pool{{GUID: "1"}}}}
	if err := m.hw.Driver().Import(agent.Pool{GUID: "1"}); err != nil {
		t.Fatal(err)
	}
	newStore := func() diskStore { return diskStore{new(sim.Store), &linkedNode{m: m}} }
	for _, next := range []*setup.Credential{{APIKey: "next"}, nil} {
		if err := newStore().SaveNextCredential(next); err != nil {
			t.Fatal(err)
		}
		loaded, err := newStore().LoadCredentials()
		if err != nil {
			t.Fatal(err)
		}
		if !reflect.DeepEqual(loaded.Next, next) {
			t.Errorf("loaded the next credential %+v, want %+v", loaded.Next, next)
		}
	}
}
