package workloads_test

import (
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/domain/inventory"
)

// A disk that the agent failed to remove is still in the pool, regardless of an older
// pool report.
func TestReportOverridesOlderPoolState(t *testing.T) {
	d := api.NodeDisk{Member: true, Policy: api.DiskPolicyGracefulRemove, Disk: api.Disk{WWN: "naa.5001"}}
	for outcome, stays := range map[resource.Outcome]bool{resource.OutcomeOK: false, resource.OutcomeFailed: true, resource.OutcomeUnknown: true} {
		n := new(planning.FleetNode)
		n.System.Pool = new(inventory.Pool)
		n.Report = &resource.Report{Lines: []resource.Line{{Ref: resource.NewRef(resource.KindFormerMember, d.Disk.Identity()), Outcome: outcome}}}
		if refs := planning.PendingPoolChanges(n, d); (refs != nil) != stays {
			t.Errorf("%s: %v", outcome, refs)
		}
		if n.DeclaredGeneration++; planning.PendingPoolChanges(n, d) == nil {
			t.Errorf("outcome %s for an older declaration released the disk", outcome)
		}
	}
}
