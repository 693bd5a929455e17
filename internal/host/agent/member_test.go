package agent

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"muster.internal/api/resource"
)

// A former member is detached every time the pool picks it up again. One that is
// already detached is also owned by the agent. Removing the declaration returns the
// disk to the pool.
func TestFormerMember(t *testing.T) {
	m, l := newFake(), newLedger(&powerSupply{1 << 30})
	const one, two = resource.Ref("former_member:wwn 1"), resource.Ref("former_member:wwn 2")
	out := resource.State{resource.FieldType: string(resource.KindFormerMember)}
	m.resources[two] = out // it was pulled
	apply := func(text string) string {
		t.Helper()
		d, err := resource.Parse("d", []byte(text))
		if err != nil {
			t.Fatal(err)
		}
		m.log, m.now = nil, m.now.Add(time.Minute)
		r, err := Apply(Work{Declaration: &d, Trigger: "timer"}, m, l)
		if err != nil {
			t.Fatal(err)
		}
		output := ""
		for _, line := range r.Lines {
			if line.Drift || line.RecurringDrift {
				t.Errorf("drift reported for %s", line.Ref)
			}
			output += fmt.Sprintf("%s %s %s; ", line.Outcome, line.Ref, line.Action)
		}
		return output + strings.Join(m.log, ", ")
	}
	check := func(what, got, want string) {
		t.Helper()
		if got != want {
			t.Errorf("%s:\n got: %s\nwant: %s", what, got, want)
		}
	}
	const both = "resources:\n- former_member: {identity: wwn 1}\n- former_member: {identity: wwn 2}\n"
	check("declared", apply(both), "changed former_member:wwn 1 taken out; ok former_member:wwn 2 ; create former_member:wwn 1")
	check("again", apply(both), "ok former_member:wwn 1 ; ok former_member:wwn 2 ; ")
	for range 4 { // each time the disk is plugged in or the machine boots
		delete(m.resources, two)
		check("the pool has it again", apply(both), "ok former_member:wwn 1 ; changed former_member:wwn 2 taken out; create former_member:wwn 2")
	}
	check("kept", apply("resources:\n- former_member: {identity: wwn 2}\n"), "changed former_member:wwn 1 taken back; ok former_member:wwn 2 ; remove former_member:wwn 1")
	delete(m.resources, two)
	check("the pool has it", apply("resources: []\n"), "ok former_member:wwn 2 forgotten; ")
}

// A disk being replaced is detached only after its data has been copied. An existing
// member is not added again, and an undeclared member stays in the pool.
func TestPoolMember(t *testing.T) {
	m, l := newFake(), newLedger(&powerSupply{1 << 30})
	apply := func(text string) string {
		t.Helper()
		d, err := resource.Parse("d", []byte(text))
		if err != nil {
			t.Fatal(err)
		}
		m.log, m.now = nil, m.now.Add(time.Minute)
		r, err := Apply(Work{Declaration: &d, Trigger: "timer"}, m, l)
		if err != nil {
			t.Fatal(err)
		}
		output := ""
		for _, line := range r.Lines {
			if line.Drift || line.RecurringDrift {
				t.Errorf("drift reported for %s", line.Ref)
			}
			output += fmt.Sprintf("%s %s %s; ", line.Outcome, line.Ref, line.Action)
		}
		return output + strings.Join(m.log, ", ")
	}
	const both = "resources:\n- pool_member: {identity: wwn 2, instead_of: wwn 1}\n- former_member: {identity: wwn 1}\n  after: [\"pool_member:wwn 2\"]\n"
	m.broken["pool_member:wwn 2"] = "data is being copied"
	if got, want := apply(both), "failed pool_member:wwn 2 ; unknown former_member:wwn 1 ; "; !strings.HasPrefix(got, want) || strings.Contains(got, "create former_member") {
		t.Errorf("while it is copied: %s", got)
	}
	delete(m.broken, "pool_member:wwn 2")
	if got, want := apply(both), "changed pool_member:wwn 2 put into the pool; changed former_member:wwn 1 taken out; create pool_member:wwn 2, create former_member:wwn 1"; got != want {
		t.Errorf("copied: %s", got)
	}
	if got, want := apply(both), "ok pool_member:wwn 2 ; ok former_member:wwn 1 ; "; got != want {
		t.Errorf("again: %s", got)
	}
	if got, want := apply("resources:\n- former_member: {identity: wwn 1}\n"), "ok pool_member:wwn 2 forgotten; ok former_member:wwn 1 ; "; got != want {
		t.Errorf("declared no longer: %s", got)
	}
}
