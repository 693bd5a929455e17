package presence

import (
	"testing"
	"time"

	"muster.internal/api"
)

// Nodes are saved in batches. A disconnected node in the second batch is dropped when
// the first is saved, which must not break the second.
func TestPresenceSavesInBatches(t *testing.T) {
	now := time.Date(2026, 3, 1, 0, 0, 0, 0, time.UTC)
	p := NewTracker(time.Time{})
	reported := api.LinkPoll{}
	for _, node := range []string{"here", "gone"} {
		poll, err := p.BeginPoll(func() time.Time { return now }, node, reported, 0)
		if err != nil {
			t.Fatal(err)
		}
		if node == "gone" {
			poll.End()
		}
	}
	now = now.Add(api.NodeSilence + time.Minute)
	seen := p.UnsavedNodes(now)
	if len(seen) != 2 {
		t.Fatalf("%d unsaved nodes, want 2", len(seen))
	}
	if seen[0].NodeID == "gone" {
		seen[0], seen[1] = seen[1], seen[0]
	}
	p.MarkSaved(now, seen[:1])
	p.MarkSaved(now, []NodeSeen{seen[1]})
	if len(p.nodes) != 1 || p.nodes["here"] == nil {
		t.Errorf("tracked nodes = %v, want only the connected one", p.nodes)
	}
}

// A timestamp written while the clock was a day ahead must not keep a dead node
// connected or hide its agent's current state.
func TestPresenceIgnoresFutureTimestamps(t *testing.T) {
	now := time.Date(2026, 3, 1, 0, 0, 0, 0, time.UTC)
	p := NewTracker(time.Time{})
	if _, err := p.BeginPoll(func() time.Time { return now }, "here", api.LinkPoll{CurrentGeneration: 7}, 0); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		node       string
		ahead      time.Duration
		linked     bool
		generation int64
	}{
		{"here", 24 * time.Hour, true, 7},
		{"gone", 24 * time.Hour, false, 3},
		{"elsewhere", time.Minute, true, 3}, // connected to a replica with a small clock skew
		{"gone", -24 * time.Hour, false, 3},
	} {
		n := api.Node{ID: c.node, Link: &api.NodeLink{LastLinked: now.Add(c.ahead), CurrentGeneration: 3}}
		if p.FillLink(now, &n); n.Link.Linked != c.linked || n.Link.CurrentGeneration != c.generation {
			t.Errorf("%s, %v ahead: linked %v, generation %d", c.node, c.ahead, n.Link.Linked, n.Link.CurrentGeneration)
		}
	}
}

// A poll that the agent has abandoned can stay open for a minute, which must not delay a withdrawal from DNS.
func TestAbandonedPollHidesNoAcknowledgement(t *testing.T) {
	now := time.Date(2026, 3, 1, 0, 0, 0, 0, time.UTC)
	p := NewTracker(time.Time{})
	if _, err := p.BeginPoll(func() time.Time { return now }, "n", api.LinkPoll{}, 0); err != nil {
		t.Fatal(err)
	}
	now = now.Add(time.Second)
	n := api.Node{ID: "n", Link: &api.NodeLink{LastLinked: now, PolledAt: now, Shared: api.SharedStatus{Zone: 2}}}
	if p.FillLink(now, &n); n.Link.Shared.Zone != 2 {
		t.Errorf("the node has loaded %+v, want the version that another replica saved", n.Link.Shared)
	}
}
