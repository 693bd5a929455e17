package presence

import (
	"testing"
	"time"

	"muster.internal/api"
)

func TestNodesOfAnotherProcess(t *testing.T) {
	contact := time.Date(2026, 3, 1, 0, 0, 0, 0, time.UTC)
	at := func(seconds int) time.Time { return contact.Add(time.Duration(seconds) * time.Second) }
	running := Replica{ID: "a", StartedAt: at(-900), LastSeen: at(0)}
	silent := Replica{ID: "a", StartedAt: at(-900), LastSeen: at(0), Silent: true}
	restarted := Replica{ID: "a", StartedAt: at(30), LastSeen: at(30)}
	for _, c := range []struct {
		name                string
		opened, now         int
		reports             []Replica
		linked, unconfirmed bool
	}{
		{"its replica runs", -900, 10, []Replica{running}, true, false},
		{"only this replica has restarted", 5, 10, []Replica{running}, true, false},
		{"the only replica has restarted", 5, 60, nil, true, true},
		{"its replica is silent", -900, 49, []Replica{silent}, true, true},
		{"it has not polled another", -900, 50, []Replica{silent}, false, false},
		{"its replica has restarted", -900, 40, []Replica{running, restarted}, true, true},
		{"its replica has returned without it", -900, 50, []Replica{silent, restarted, restarted}, false, false},
		{"all replicas were down", 40, 110, []Replica{silent}, true, true},
	} {
		p := NewTracker(at(c.opened))
		for _, r := range c.reports {
			p.SetReplicas([]Replica{r})
		}
		n := api.Node{ID: "n", Link: &api.NodeLink{LastLinked: contact, Replica: "a"}}
		p.FillLink(at(c.now), &n)
		if n.Link.Linked != c.linked || n.Link.Unconfirmed != c.unconfirmed {
			t.Errorf("%s: got %+v", c.name, n.Link)
		}
		if _, err := p.BeginPoll(func() time.Time { return at(c.now) }, "n", api.LinkPoll{}, 0); err != nil {
			t.Fatal(err)
		}
		p.FillLink(at(c.now), &n)
		if !n.Link.Linked || n.Link.Unconfirmed {
			t.Errorf("%s, after a poll: got %+v", c.name, n.Link)
		}
	}
}
