package delivery

import (
	"context"
	"reflect"
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/planning"
)

// A newMeaning is a way to declare a resource that an older agent decodes without an error, but takes
// for something else. A new field or kind is none, because an agent fails a resource that it cannot decode.
type newMeaning struct {
	name       string // appears in the older agent's report
	capability int    // the first api.Capability that has the meaning
	isUsedBy   func(*resource.Resource) bool
}

var newMeanings = []newMeaning{
	{"file_without_contents", 15, (*resource.Resource).KeepsContent}, // an older agent empties the file
}

// guardNewMeanings replaces each resource of d that the polling agent would misread with one that the agent
// fails and leaves alone. The agent still gets everything else, such as a revocation or its own upgrade.
//
// A resource that the agent already applies is sent as it is. That changes nothing on the node, whereas
// failing the resource would fail a placement that works.
func (q *Poll) guardNewMeanings(ctx context.Context, d *resource.Declaration) error {
	misread := map[int]string{} // the name of the meaning, by the index of the resource
	for _, m := range newMeanings {
		if q.request.Capability >= m.capability {
			continue
		}
		for i := range d.Resources {
			if m.isUsedBy(&d.Resources[i]) {
				misread[i] = m.name
			}
		}
	}
	if len(misread) == 0 {
		return nil
	}
	applied, err := db.Load(ctx, q.service.Snapshot, "reading what an older agent has applied", q.findApplied)
	if err != nil {
		return err
	}
	d.Resources = slices.Clone(d.Resources)
	for i, name := range misread {
		if r := d.Resources[i]; !reflect.DeepEqual(r, applied[r.Ref()]) {
			d.Resources[i] = r.Requiring(name)
		}
	}
	return nil
}

// findApplied returns the resources that the polling agent has accepted, according to its last report.
// It returns none if that is uncertain.
func (q *Poll) findApplied(from *db.ReadTx) (map[resource.Ref]resource.Resource, error) {
	stored, err := planning.FindReport(from, q.by.NodeID, planning.NewestReportSlot)
	if err != nil {
		return nil, err
	}
	report := stored.Report
	if report.Version != q.request.Version {
		return nil, nil // there is no report, or it is from another agent
	}
	if len(report.Reverts) > 0 {
		return nil, nil // some of the lines are about an earlier declaration
	}
	d, err := q.service.FindDeclarationAt(from, q.by.NodeID, report.Generation)
	if err != nil {
		return nil, err
	}
	accepted := map[resource.Ref]bool{}
	for _, line := range report.Lines {
		accepted[line.Ref] = line.Outcome != resource.OutcomeFailed
	}
	applied := map[resource.Ref]resource.Resource{}
	for _, r := range d.Resources {
		if accepted[r.Ref()] {
			applied[r.Ref()] = r
		}
	}
	return applied, nil
}

// dropPauseFields leaves out of d what only a paused agent needs, if the polling agent cannot be paused. Such an
// agent rejects the whole declaration if a part has a field that it does not know.
func (q *Poll) dropPauseFields(d *resource.Declaration) {
	if q.request.Capability >= api.PauseCapability {
		return
	}
	d.Parts = slices.Clone(d.Parts)
	for i := range d.Parts {
		d.Parts[i].Moving = false
	}
}
