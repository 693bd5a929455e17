package planner_test

import (
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
)

func TestReportedDataIsProtectedUntilReleased(t *testing.T) {
	const onDisk = `{"module": "other", "version": 1, "place": {"replicas": 1}, "asks": {"durable_mib": 1}, "resources": [{"service": {"name": "s"}}]}`
	const everywhere = `{"module": "db", "version": 1, "place": {"each_node": true}, "resources": [{"service": {"name": "s"}}]}`
	for _, tc := range []struct {
		name   string
		hasID  bool
		data   api.PlacementData
		change func(f *fleet)
		isDone func(f *fleet) bool
	}{
		{"a placement on its disk", true, api.PlacementData{},
			func(f *fleet) { f.want(onDisk) }, func(f *fleet) bool { return len(f.where("other")) > 0 }},
		{"a placement of its module", false, api.PlacementData{},
			func(f *fleet) { f.want(everywhere) }, func(f *fleet) bool { return len(f.where("db")) > 0 }},
		{"the removal of a disk", false, api.PlacementData{AnyDisk: true},
			func(f *fleet) { f.node("a").Disks[0].Policy = api.DiskPolicyGracefulRemove },
			func(f *fleet) bool { return f.node("a").Disks[0].State == api.DiskDecommissioned }},
		{"the removal of its node", false, api.PlacementData{},
			func(f *fleet) { f.node("a").Policy = api.PolicyGracefulRemove },
			func(f *fleet) bool { return f.node("a").State == api.NodeDecommissioned }},
	} {
		t.Run(tc.name, func(t *testing.T) {
			f := newFleet(t)
			f.add("a", 1, "")
			f.converge()
			abandon := func(all ...blueprint.Abandonment) {
				b, _ := blueprint.Abandon(f.target, f.target.ID+"+", f.target.CreatedAt, all)
				f.target = &b
				f.converge()
			}
			data := tc.data
			data.Placement, data.Module, data.Node, data.Ended, data.Reported = "left", "db", "a", true, true
			if tc.hasID {
				data.Disk = f.node("a").Disks[0].ID
			}
			abandon(blueprint.Abandonment{PlacementData: data, Record: true})
			if got := planner.LossImpacts(f.input(), []string{"a"}, nil); len(got) != 1 || !got[0].AbandonsData {
				t.Errorf("the impacts of expunging the node are %+v, want abandoned data", got)
			}

			tc.change(f)
			f.converge()
			if tc.isDone(f) || !strings.Contains(f.lastReport(), "left behind") {
				t.Fatalf("done is %v, want a wait for the data that was left behind:\n%s", tc.isDone(f), f.lastReport())
			}
			abandon(planner.Releasable(f.input(), "db", api.ReleaseDataRequest{})...)
			if !tc.isDone(f) {
				t.Errorf("not done after the release:\n%s", f.lastReport())
			}
		})
	}
}
