package presence

import (
	"testing"
	"time"

	"muster.internal/api"
)

func TestLagDisconnectsNoNode(t *testing.T) {
	start := time.Unix(1e9, 0)
	after := func(d time.Duration) time.Time { return start.Add(d) }
	pass := func(l *Lag) { l.TimePass(func() time.Time { return start }) }
	for _, c := range []struct {
		name   string
		record func(*Lag)
		now    time.Duration
		linked bool
	}{
		{"one late flush", func(l *Lag) { l.Flushed(after(api.NodeSilence - 2*FlushInterval)); l.Flushed(after(api.NodeSilence)) }, api.NodeSilence, false},
		{"a stall that no flush has ended", func(l *Lag) { l.Flushed(start) }, time.Hour, true},
		{"after a stall", func(l *Lag) { l.Flushed(start); l.Flushed(after(time.Hour)) }, time.Hour + FlushInterval, true},
		{"a short queue", func(l *Lag) { l.Queued(after(api.NodeSilence), time.Second) }, api.NodeSilence, false},
		{"a long queue", func(l *Lag) { l.Queued(after(api.NodeSilence), 20*time.Second) }, api.NodeSilence, true},
		{"once it has had time to return", func(l *Lag) { l.Queued(after(api.NodeSilence), 20*time.Second) }, api.NodeSilence + time.Minute, false},
		{"slow planning", pass, api.NodeSilence, false},
	} {
		p, n := NewTracker(time.Time{}), api.Node{Link: &api.NodeLink{LastLinked: start}}
		c.record(&p.Lag)
		if p.FillLink(after(c.now), &n); n.Link.Linked != c.linked {
			t.Errorf("%s: linked is %v", c.name, n.Link.Linked)
		}
	}
}

// An agent whose reports get no turn does not poll, for however long the overload lasts.
func TestMissedTurnsKeepNodeConnected(t *testing.T) {
	p, now := NewTracker(time.Time{}), time.Unix(1e9, 0)
	for _, node := range []string{"waiting", "dead"} {
		poll, err := p.BeginPoll(func() time.Time { return now }, node, api.LinkPoll{}, 0)
		if err != nil {
			t.Fatal(err)
		}
		poll.MarkBroken()
		poll.End()
	}
	for i := range 360 {
		now = now.Add(10 * time.Second)
		p.Lag.Queued(now, 20*time.Second)
		if p.MarkSaved(now, p.UnsavedNodes(now)); i%18 == 17 { // less often than api.NodeSilence
			p.RecordMissedTurn(now, "waiting")
		}
	}
	for node, want := range map[string]bool{"waiting": true, "dead": false} {
		n := api.Node{ID: node, Link: &api.NodeLink{LastLinked: now.Add(-time.Hour)}}
		if p.FillLink(now, &n); n.Link.Linked != want || !n.Link.ProbedAt.IsZero() {
			t.Errorf("%s: linked is %v, and probed at %v", node, n.Link.Linked, n.Link.ProbedAt)
		}
	}
}

func TestSlowPassIsLagBeforeItEnds(t *testing.T) {
	var l Lag
	now := time.Unix(1e9, 0)
	end := l.TimePass(func() time.Time { return now })
	now = now.Add(time.Minute)
	if got := l.Periods(now); len(got) != 1 || got[0].Delay != time.Minute {
		t.Errorf("during the pass: %v", got)
	}
	end()
	if now = now.Add(time.Minute); len(l.Periods(now).Current(now)) != 0 {
		t.Error("still behind a minute after the pass")
	}
}
