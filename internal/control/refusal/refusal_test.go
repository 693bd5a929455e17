package refusal

import (
	"fmt"
	"slices"
	"testing"
	"time"
)

var start = time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)

func anonymous(n int) Refusal {
	return Refusal{Class: Anonymous, Actor: "anonymous", Source: fmt.Sprintf("10.%d.%d.%d", n>>16&255, n>>8&255, n&255), Operation: "login", Code: "unauthenticated"}
}

func total(entries []Entry) (n int64) {
	for _, e := range entries {
		n += e.Count
	}
	return n
}

func TestRepeatsAreCountedAtGrowingIntervals(t *testing.T) {
	a := NewAggregator()
	var minutes []int
	var entries []Entry
	for minute := range 200 {
		now := start.Add(time.Duration(minute) * time.Minute)
		a.Add(now, anonymous(1))
		for _, e := range a.TakeDue(now) {
			minutes, entries = append(minutes, minute), append(entries, e)
		}
	}
	if want := []int{0, 1, 3, 7, 15, 31, 63, 123, 183}; !slices.Equal(minutes, want) {
		t.Errorf("entries at minutes %v, want %v", minutes, want)
	}
	if e := entries[3]; e.Count != 4 || e.Last.Sub(e.First) != 3*time.Minute || e.Refusal != anonymous(1) {
		t.Errorf("fourth entry: %+v", e)
	}
	if n := total(append(entries, a.TakeAll(start.Add(200*time.Minute))...)); n != 200 {
		t.Errorf("counted %d refusals, want 200", n)
	}
}

func TestFloodIsBounded(t *testing.T) {
	for name, source := range map[string]func(n int) int{
		"new sources":     func(n int) int { return n },
		"returning ones":  func(n int) int { return n % 3000 },
		"each for a time": func(n int) int { return n/2000*100 + n%100 },
	} {
		a := NewAggregator()
		var entries []Entry
		const minutes, perMinute = 120, 1000
		now := start
		for n := range minutes * perMinute {
			now = now.Add(time.Minute / perMinute)
			if a.Add(now, anonymous(source(n))); n%20 == 0 {
				entries = append(entries, a.TakeDue(now)...)
			}
			if len(a.series) > 51 || len(a.owners) > 60 {
				t.Fatalf("%s: %d series and %d owners in memory", name, len(a.series), len(a.owners))
			}
		}
		entries = append(entries, a.TakeAll(now)...)
		if len(entries) > 10*minutes || total(entries) != minutes*perMinute {
			t.Errorf("%s: %d entries count %d refusals", name, len(entries), total(entries))
		}
		for _, e := range entries {
			if e.Summary != nil && len(e.Summary.Sources) > maxSummaryKeys+1 {
				t.Fatalf("%s: a summary lists %d sources", name, len(e.Summary.Sources))
			}
		}
		if a.TakeDue(now.Add(2 * maxInterval)); len(a.series)+len(a.owners) != 0 {
			t.Errorf("%s: %d series and %d owners remain after the flood", name, len(a.series), len(a.owners))
		}
	}
}

func TestFloodHidesNoOtherCaller(t *testing.T) {
	a := NewAggregator()
	for n := range 5000 {
		a.Add(start, anonymous(n))
		a.Add(start, Refusal{Class: Machine, Actor: fmt.Sprint("node:", n), Operation: "link-next"})
		a.Add(start, Refusal{Class: Login, Actor: "anonymous", Claimed: "operator:admin", Source: anonymous(n).Source, Operation: "login"})
		a.Add(start, Refusal{Class: Operator, Actor: "key:noisy", Operation: "create-key", Request: fmt.Sprint(n)})
	}
	quiet := []Refusal{
		{Class: Operator, Actor: "key:quiet", Operation: "approve-setup"},
		{Class: Login, Actor: "anonymous", Claimed: "operator:ada", Operation: "login"},
	}
	for _, r := range quiet {
		a.Add(start, r)
	}
	a.Add(start, Refusal{Class: Operator, Actor: "key:noisy", Operation: "expunge-node"})
	entries := a.TakeDue(start)
	for _, r := range quiet {
		if !slices.ContainsFunc(entries, func(e Entry) bool { return e.Refusal == r }) {
			t.Errorf("no entry for %+v", r)
		}
	}
	if !slices.ContainsFunc(entries, func(e Entry) bool {
		return e.Summary != nil && e.Summary.Operations["expunge-node"] == 1 && e.Summary.Actors["key:noisy"] == e.Count
	}) {
		t.Error("no summary shows what the flooding key tried last")
	}
}
