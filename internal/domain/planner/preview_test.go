package planner_test

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/planner"
)

// doneText returns the changes in a report, one per line.
func doneText(r api.PlanReport) string {
	var all []string
	for _, l := range r.Done {
		all = append(all, l.Text)
	}
	return strings.Join(all, "\n")
}

// TestPreview checks that a preview matches the real plans step by step and does not
// modify its input.
func TestPreview(t *testing.T) {
	for _, c := range []struct {
		name   string
		change planner.WhatIf
		does   func(f *fleet)
		least  int // minimum number of steps
	}{
		{"nothing", planner.WhatIf{}, func(*fleet) {}, 0},
		{"a graceful removal", planner.WhatIf{Event: "graceful_remove", Nodes: []string{"n1"}}, func(f *fleet) { f.node("n1").Policy = api.PolicyGracefulRemove }, 3},
		{"an expunge", planner.WhatIf{Event: "expunge", Nodes: []string{"n2"}}, func(f *fleet) {
			f.node("n2").Policy = api.PolicyExpunged
			for i := range f.node("n2").Disks {
				f.node("n2").Disks[i].Policy = api.DiskPolicyExpunged
			}
		}, 2},
		{"a quiesce", planner.WhatIf{Event: "quiesce", Nodes: []string{"n3"}}, func(f *fleet) { f.node("n3").Policy = api.PolicyQuiesce }, 2},
		{"a disk removal", planner.WhatIf{Event: "graceful_remove", Disks: []string{"n1d1"}}, func(f *fleet) { f.disk("n1d1").Policy = api.DiskPolicyGracefulRemove }, 2},
		{"a module removal", planner.WhatIf{RemoveModules: []string{"db"}}, func(f *fleet) { f.unwant("db") }, 2},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := newFleet(t)
			for _, m := range []string{timeModule, diskModule, dbModule, oneModule} {
				f.want(m)
			}
			for i := range 4 {
				f.add(fmt.Sprintf("n%d", i+1), 2, fmt.Sprintf("rack=r%d", i))
			}
			f.converge()
			in := f.input()
			if err := planner.Assume(&in, c.change); err != nil {
				t.Fatal(err)
			}
			before, _ := json.Marshal(f.input())
			d := planner.Preview(in)
			if after, _ := json.Marshal(f.input()); string(before) != string(after) {
				t.Fatalf("the preview modified its input:\n%s\n%s", before, after)
			}
			if d.Final == nil || len(d.Final.Done) > 0 {
				t.Fatalf("did not converge: %+v", d.Final)
			}
			foreseen := []string{doneText(d.Report)}
			for _, s := range d.LaterSteps {
				foreseen = append(foreseen, doneText(s.Report))
			}
			c.does(f)
			var came []string
			for still := 0; still < 3; {
				if f.plan() {
					came, still = append(came, doneText(f.report)), 0
				} else {
					still++
				}
				f.deploy()
			}
			if len(came) == 0 {
				came = []string{""}
			}
			if !slices.Equal(foreseen, came) || len(d.LaterSteps)+1 < c.least {
				t.Errorf("preview:\n%s\n\nactual:\n%s", strings.Join(foreseen, "\n--\n"), strings.Join(came, "\n--\n"))
			}
		})
	}
}

// A disconnected node applies nothing, and the preview's final report lists the
// resulting waits.
func TestPreviewReportsWaits(t *testing.T) {
	f := newFleet(t)
	f.want(timeModule)
	f.want(dbModule)
	for i := range 4 {
		f.add(fmt.Sprintf("n%d", i+1), 2, fmt.Sprintf("rack=r%d", i))
	}
	f.converge()
	on := f.where("db")[0]
	f.node(on).Disconnected = true
	in := f.input()
	if err := planner.Assume(&in, planner.WhatIf{Event: "graceful_remove", Nodes: []string{on}}); err != nil {
		t.Fatal(err)
	}
	d := planner.Preview(in)
	if d.Final == nil || len(d.Final.Waits) == 0 || !strings.Contains(fmt.Sprint(d.Final.Waits), on) {
		t.Errorf("%+v", d)
	}
}
