package planning

import (
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/planner"
)

// readAnswers times a pass that reads answers to the given requests in readTime, and has its input at now.
// It returns which are fresh.
func readAnswers(e *evidenceTimer, now time.Time, readTime time.Duration, askedAt ...time.Time) (fresh string, expires time.Time, late []string) {
	in, nodes := planner.Input{CreatedAt: now.Add(-readTime)}, make([]FleetNode, len(askedAt))
	for i, at := range askedAt {
		nodes[i].Link = &api.NodeLink{ProbedAt: at}
		in.Nodes = append(in.Nodes, planner.Node{ID: string(rune('a' + i)), Seen: &planner.Seen{Age: in.CreatedAt.Sub(at)}})
	}
	expires, late = e.setLeeways(&in, nodes, now)
	for _, n := range in.Nodes {
		if n.HasAnswered() {
			fresh += n.ID
		}
	}
	return fresh, expires, late
}

func TestEvidenceOutlastsOnlyARepeatedDelay(t *testing.T) {
	for _, c := range []struct {
		name   string
		delays []time.Duration // in seconds, of consecutive answers
		lasts  time.Duration   // the last of them, or 0 if it comes too late
	}{
		{"prompt answers", []time.Duration{1, 1}, 5},
		{"a freeze", []time.Duration{1, 20}, 0},
		{"a freeze at the start", []time.Duration{20}, 0},
		{"after a freeze", []time.Duration{20, 1}, 5},
		{"overload", []time.Duration{8, 9}, 24},
		{"a freeze during overload", []time.Duration{8, 8, 30}, 0},
		{"after overload", []time.Duration{8, 8, 1}, 5},
		{"severe overload", []time.Duration{40, 40}, 60},
		{"more than the limit", []time.Duration{61, 61, 61}, 0},
	} {
		var e evidenceTimer
		now := time.Unix(1e9, 0)
		e.setAsking(true, now)
		for i, d := range c.delays {
			asked := now
			now = now.Add(d * time.Second)
			fresh, expires, late := readAnswers(&e, now, d*time.Second/2, asked)
			if i < len(c.delays)-1 {
				continue
			}
			if (fresh != "") != (c.lasts > 0) || (len(late) > 0) == (c.lasts > 0) || c.lasts > 0 && expires.Sub(asked) != c.lasts*time.Second {
				t.Errorf("%s: fresh %q, late %q, expires after %v", c.name, fresh, late, expires.Sub(asked))
			}
			if fresh, _, _ := readAnswers(&e, asked.Add(c.lasts*time.Second+time.Millisecond), 0, asked); c.lasts > 0 && fresh != "" {
				t.Errorf("%s: the answer is fresh after it has expired", c.name)
			}
		}
	}
}

func TestSlowReplicaExtendsOnlyItsOwnNodesEvidence(t *testing.T) {
	var e evidenceTimer
	at := func(s int64) time.Time { return time.Unix(1e9+s, 0) }
	e.setAsking(true, at(0))
	for _, c := range []struct {
		now, askedA, askedB int64
		fresh               string
	}{{7, 6, 0, "a"}, {14, 13, 7, "ab"}, {21, 13, 14, "b"}} {
		if fresh, _, _ := readAnswers(&e, at(c.now), 0, at(c.askedA), at(c.askedB)); fresh != c.fresh {
			t.Errorf("after %d s: %q are fresh, want %q", c.now, fresh, c.fresh)
		}
	}
}

func TestUnreadAnswersAreNoDelay(t *testing.T) {
	var e evidenceTimer
	for now, i := time.Unix(1e9, 0), 0; i < 3; now, i = now.Add(30*time.Second), i+1 {
		e.setAsking(false, now)
		e.setAsking(true, now)
		if fresh, _, _ := readAnswers(&e, now, 0, now.Add(-20*time.Second)); fresh != "" {
			t.Fatal("an answer that no pass had waited for is fresh after 20 seconds")
		}
	}
}
