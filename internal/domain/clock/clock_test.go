package clock

import (
	"slices"
	"testing"
	"time"

	"muster.internal/api"
)

const (
	day  = 24 * time.Hour
	year = 365 * day
)

var start = time.Date(2027, 1, 1, 0, 0, 0, 0, time.UTC)

func nodes(skews ...time.Duration) Nodes { return Summarize(skews) }

func TestDoubt(t *testing.T) {
	type step struct {
		clock   time.Duration // after start
		nodes   Nodes
		replica string
		confirm bool
		want    Cause
		expires bool
	}
	awaited := Nodes{Awaited: true}
	for name, steps := range map[string][]step{
		"a long weekend": {{clock: 4 * day, nodes: awaited}, {clock: 4 * day, nodes: nodes(0), expires: true}},
		"a year ahead, and corrected": {
			{clock: year, want: Jumped}, {clock: year + time.Hour, nodes: nodes(0, 0), want: Jumped}, {clock: time.Hour, expires: true}},
		"a month of downtime": {{clock: 30 * day, want: Jumped}, {clock: 30 * day, confirm: true, expires: true}, {clock: 30 * day, expires: true}},
		"confirmed by mistake": {
			{clock: year, confirm: true, expires: true}, {nodes: awaited, want: Behind}, {nodes: nodes(0), expires: true}, {expires: true}},
		"behind": {{clock: -day, nodes: nodes(day, day), want: Behind}, {clock: time.Minute, expires: true}},
		"contradicted across a restart": {
			{clock: 2 * day, nodes: nodes(-2 * day), want: Contradicted}, {clock: 2 * day, nodes: awaited, want: Contradicted},
			{nodes: nodes(0), expires: true}},
		"the nodes are wrong": {
			{nodes: nodes(0, 3*time.Hour, 4*time.Hour), want: Contradicted}, {nodes: nodes(0, 3*time.Hour, 4*time.Hour), confirm: true, expires: true},
			{nodes: nodes(0, 3*time.Hour, 4*time.Hour), expires: true}},
		"the nodes alternate": {
			{nodes: nodes(2 * day), want: Contradicted}, {clock: time.Minute, nodes: nodes(0), want: Contradicted},
			{clock: 2 * time.Minute, nodes: nodes(2 * day), want: Contradicted}, {clock: SaveInterval, nodes: nodes(0), expires: true}},
		"a confirmation of another time does not excuse a replica": {
			{clock: 2 * day, replica: "b", nodes: nodes(-2 * day), want: Contradicted}, {replica: "a", confirm: true, expires: true},
			{clock: 2 * day, replica: "b", nodes: nodes(-2 * day), want: Contradicted}},
		"one node is wrong": {{nodes: nodes(day), expires: true}, {nodes: nodes(0, year), expires: true}},
		"one replica is wrong": {
			{clock: year, replica: "b", want: Jumped}, {replica: "a", nodes: nodes(0), want: Jumped}, {replica: "b", expires: true}},
	} {
		r := Record{SeenAt: start}
		for i, s := range steps {
			o := Observation{Replica: s.replica, Now: start.Add(s.clock), Nodes: s.nodes}
			if s.confirm {
				r = r.Confirm(o)
			} else {
				r = r.Next(o)
			}
			if got, expires := r.DoubtAt(o.Now).Cause, r.AllowsExpiry(o.Now); got != s.want || expires != s.expires {
				t.Errorf("%s, step %d: doubt %q and expiry %v, want %q and %v", name, i+1, got, expires, s.want, s.expires)
			}
		}
	}
}

func TestTimeInDoubtIsNoDowntime(t *testing.T) {
	r := Record{SeenAt: start}
	for elapsed := time.Duration(0); elapsed < 2*MaxDowntime; elapsed += time.Minute {
		r = r.Next(Observation{Now: start.Add(year + elapsed)})
	}
	if r.Doubt.Cause != Jumped {
		t.Fatalf("the doubt has ended by itself: %+v", r)
	}
	if r = r.Next(Observation{Now: start.Add(2 * MaxDowntime)}); r.Doubt.Exists() || !r.MustRewind {
		t.Errorf("after the correction: %+v", r)
	}
}

func TestFewNodesDoNotContradictAFleet(t *testing.T) {
	for _, c := range []struct {
		connected, total int
		want             Cause
	}{{1, 1, Contradicted}, {1, 2, ""}, {2, 3, Contradicted}, {2, 100, ""}, {3, 100, Contradicted}} {
		wrong := nodes(slices.Repeat([]time.Duration{2 * day}, c.connected)...)
		r := Record{SeenAt: start}.Next(Observation{Now: start, Nodes: wrong.Among(c.total)})
		if r.Doubt.Cause != c.want {
			t.Errorf("%d of %d nodes raise the doubt %q, want %q", c.connected, c.total, r.Doubt.Cause, c.want)
		}
	}
}

func TestLongDoubtOfAnyCauseEndsWithTheCorrection(t *testing.T) {
	for cause, wrong := range map[Cause]time.Duration{Behind: -year, Contradicted: 3 * time.Hour} {
		r := Record{SeenAt: start}
		for elapsed := time.Duration(0); elapsed < 2*MaxDowntime; elapsed += time.Minute {
			r = r.Next(Observation{Now: start.Add(wrong + elapsed), Nodes: nodes(-wrong, -wrong, -wrong)})
		}
		if r.Doubt.Cause != cause {
			t.Errorf("the doubt is %+v, want %s", r.Doubt, cause)
		}
		if r = r.Next(Observation{Now: start.Add(2 * MaxDowntime), Nodes: nodes(0, 0, 0)}); r.Doubt.Exists() {
			t.Errorf("after the correction of %s: %+v", cause, r)
		}
	}
}

func TestConfirmationCoversOnlyTheSameTime(t *testing.T) {
	for name, c := range map[string]struct {
		status  api.ReplicaStatus
		ahead   time.Duration
		refused bool
	}{
		"the same time": {api.ReplicaRunning, time.Minute, false},
		"ahead":         {api.ReplicaRunning, year, true},
		"behind":        {api.ReplicaRunning, -time.Hour, true},
		"stopped":       {api.ReplicaStopped, year, false},
		"silent":        {api.ReplicaSilent, year, false},
	} {
		err := Doubt{Cause: Jumped, Replica: "b"}.CheckConfirmable([]api.Replica{
			{ID: "a", Status: api.ReplicaRunning, Answering: true, ClockOffsetMillis: day.Milliseconds()},
			{ID: "b", Status: c.status, ClockOffsetMillis: (day + c.ahead).Milliseconds()},
		})
		if api.IsCode(err, api.CodeConflict) != c.refused {
			t.Errorf("%s: %v", name, err)
		}
	}
}
