package machines_test

import (
	"maps"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/module"
	. "muster.internal/internal/control/controltest"
)

// Labels, notes and reservoirs are stored, audited once, and not inherited by a new
// node.
func TestLabels(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		SetUpNode(t, s, MachineNo(1), StartTime)
		node := Must[api.Registration](t)(s.Registration.Registration(ctx, MachineNo(1).UUID)).NodeID
		auditLength := func() int64 {
			return Must[api.AuditVerdict](t)(s.VerifyAudit(ctx)).VerifiedTo
		}
		// Repeating a change has no effect and is not audited.
		twice := func(name string, change func() error) {
			t.Helper()
			before := auditLength()
			for range 2 {
				if err := change(); err != nil {
					t.Fatalf("%s: %v", name, err)
				}
			}
			if n := auditLength() - before; n != 1 {
				t.Errorf("%s: %d entries in the audit, want 1", name, n)
			}
		}
		disks := Must[[]api.NodeDisk](t)(api.All(ctx, s.Hardware.ListDisks, api.DiskFilter{}))
		if len(disks) == 0 || !disks[0].Member || disks[0].NodeID != node {
			t.Fatalf("disks: %+v", disks)
		}
		machines := Must[[]api.Machine](t)(api.All(ctx, s.Registration.Machines, api.MachineFilter{}))
		twice("labels", func() error {
			_, err := s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{
				IDs: []string{node}, Labels: api.LabelChange{Set: map[string]string{"rack": "r1", "row": "2"}, Remove: []string{"power"}},
			})
			return err
		})
		twice("label removal", func() error {
			_, err := s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{IDs: []string{node}, Labels: api.LabelChange{Remove: []string{"row"}}})
			return err
		})
		twice("a disk's label", func() error {
			_, err := s.At(StartTime, Ada).LabelDisks(ctx, api.BulkLabelChange{
				IDs: []string{disks[0].ID}, LabelChange: api.LabelChange{Set: map[string]string{"class": "fast"}},
			})
			return err
		})
		held := module.Capacity{CPUMillis: 1500, MemoryMiB: 8192, DiskMiB: 1}
		for _, c := range []api.ReservoirChange{{CPUMillis: &held.CPUMillis}, {MemoryMiB: &held.MemoryMiB, DiskMiB: &held.DiskMiB}} {
			twice("a part of a reservoir", func() error {
				return ErrorOf(s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{
					IDs: []string{node}, Reservoir: c,
				}))
			})
		}
		twice("a note", func() error {
			_, err := s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{IDs: []string{node}, Note: new(" fan 3\nwas changed ")})
			return err
		})
		if m := Must[api.Machine](t)(s.Registration.Machine(ctx, machines[0].ID)); m.Note != "fan 3\nwas changed" {
			t.Errorf("the note that was set by the node's ID: %q", m.Note)
		}
		twice("a machine's note", func() error {
			_, err := s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{IDs: []string{machines[0].ID}, Note: new("lent")})
			return err
		})
		n := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node))
		if !maps.Equal(n.Labels, map[string]string{"rack": "r1"}) || n.Reservoir != held || n.Disks[0].Labels["class"] != "fast" {
			t.Errorf("%+v", n)
		}
		Must[api.Node](t)(s.At(StartTime, Ada).TransitionNode(ctx, node, "no_provision"))
		if all := Must[[]api.Node](t)(api.All(ctx, s.Nodes.ListNodes, api.NodeFilter{})); all[0].Labels["rack"] != "r1" || all[0].Reservoir != held {
			t.Errorf("%+v", all)
		}
		if m := Must[api.Machine](t)(s.Registration.Machine(ctx, machines[0].ID)); m.Note != "lent" {
			t.Errorf("%+v", m)
		}
		Must[[]api.MachineSettings](t)(s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{
			IDs: []string{node}, Reservoir: api.ReservoirChange{CPUMillis: new(int64), MemoryMiB: new(int64), DiskMiB: new(int64)},
		}))
		if n := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)); n.Reservoir != (module.Capacity{}) {
			t.Errorf("the reservoir was not cleared: %+v", n.Reservoir)
		}
		CheckStore(t, s)

		for name, err := range map[string]error{
			"invalid label": ErrorOf(s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{
				IDs: []string{node}, Labels: api.LabelChange{Set: map[string]string{"a b": "c"}},
			})),
			"negative reservoir": ErrorOf(s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{
				IDs: []string{node}, Reservoir: api.ReservoirChange{MemoryMiB: new(int64(-1))},
			})),
			"a long note": ErrorOf(s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{
				IDs: []string{node}, Note: new(strings.Repeat("x", api.MaxNoteBytes+1)),
			})),
			"note with an escape sequence": ErrorOf(s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{IDs: []string{node}, Note: new("\x1b[31m")})),
			"note with a bidi override":    ErrorOf(s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{IDs: []string{node}, Note: new("a\u202eb")})),
			"holder with a bidi isolate":   ErrorOf(s.At(StartTime, Ada).AddClaim(ctx, api.CreateClaimRequest{NodeID: node, Holder: "a\u2066b"})),
			"reason with a line separator": ErrorOf(s.At(StartTime, Ada).AddClaim(ctx, api.CreateClaimRequest{NodeID: node, Holder: "a", Reason: "a\u2028b"})),
		} {
			if !api.IsCode(err, api.CodeInvalid) {
				t.Errorf("%s: %v", name, err)
			}
		}
		_, err := s.At(StartTime, Ada).LabelDisks(ctx, api.BulkLabelChange{IDs: []string{"no-such-disk"}, LabelChange: api.LabelChange{}})
		WantCode(t, err, api.CodeNotFound)
		_, err = s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{IDs: []string{"no-such-machine"}, Note: new("")})
		WantCode(t, err, api.CodeNotFound)

		// The machine returns as a new node, with the labels of its plan and without those of its disks.
		Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, MachineNo(1).UUID, "factory_reset"))
		_, err = s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{
			IDs: []string{node}, Labels: api.LabelChange{Set: map[string]string{"rack": "r9"}},
		})
		WantCode(t, err, api.CodeConflict)
		_, err = s.At(StartTime, Ada).LabelDisks(ctx, api.BulkLabelChange{
			IDs: []string{disks[0].ID}, LabelChange: api.LabelChange{Set: map[string]string{"class": "slow"}},
		})
		WantCode(t, err, api.CodeConflict)
		SetUpNode(t, s, MachineNo(1), StartTime)
		again := Must[api.Registration](t)(s.Registration.Registration(ctx, MachineNo(1).UUID)).NodeID
		if n := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, again)); again == node || n.Labels["rack"] != "r1" || len(n.Disks[0].Labels) != 0 {
			t.Errorf("%+v", n)
		}
	})
}
