package planner

import (
	"testing"

	"muster.internal/api/resource"
)

func TestLeftoverThatFailedIsNamedFirst(t *testing.T) {
	o := &observer{lines: map[resource.Ref]*resource.Line{
		"service:a.service": {Outcome: resource.OutcomeUnknown, Reason: "waits"},
		"service:b.service": {Outcome: resource.OutcomeFailed, Reason: "process 7 is still running"},
	}}
	refs := []resource.Ref{"service:a.service", "service:b.service"}
	got, _ := o.findLeftover(refs, nil, map[resource.Ref]bool{refs[0]: true, refs[1]: true})
	if want := "service:b.service: process 7 is still running"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
