package fleet

import (
	"maps"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/module"
)

// Labels, notes and reservoirs are stored, audited once, and not inherited by a new
// node.
func TestLabels(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		setUpNode(t, s, machineNo(1), startTime)
		node := must[api.Registration](t)(s.Registration.Registration(ctx, machineNo(1).uuid)).NodeID
		auditLength := func() int64 {
			return must[api.AuditVerdict](t)(s.VerifyAudit(ctx)).VerifiedTo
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
		disks := must[[]api.NodeDisk](t)(api.All(ctx, s.Hardware.ListDisks, api.DiskFilter{}))
		if len(disks) == 0 || !disks[0].Member || disks[0].NodeID != node {
			t.Fatalf("disks: %+v", disks)
		}
		machines := must[[]api.Machine](t)(api.All(ctx, s.Machines, api.MachineFilter{}))
		twice("labels", func() error {
			_, err := s.At(startTime, ada).LabelNode(ctx, node, api.LabelChange{Set: map[string]string{"rack": "r1", "row": "2"}, Remove: []string{"power"}})
			return err
		})
		twice("label removal", func() error {
			_, err := s.At(startTime, ada).LabelNode(ctx, node, api.LabelChange{Remove: []string{"row"}})
			return err
		})
		twice("a disk's label", func() error {
			_, err := s.At(startTime, ada).LabelDisk(ctx, disks[0].ID, api.LabelChange{Set: map[string]string{"class": "fast"}})
			return err
		})
		held := module.Capacity{CPUMillis: 1500, MemoryMiB: 8192, DiskMiB: 1}
		twice("a reservoir", func() error { _, err := s.At(startTime, ada).SetReservoir(ctx, node, held); return err })
		twice("a note", func() error {
			_, err := s.At(startTime, ada).NoteNode(ctx, node, api.Note{Note: " fan 3\nwas changed "})
			return err
		})
		twice("a machine's note", func() error {
			_, err := s.At(startTime, ada).NoteMachine(ctx, machines[0].ID, api.Note{Note: "lent"})
			return err
		})
		n := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node))
		if !maps.Equal(n.Labels, map[string]string{"rack": "r1"}) || n.Reservoir != held || n.Note != "fan 3\nwas changed" || n.Disks[0].Labels["class"] != "fast" {
			t.Errorf("%+v", n)
		}
		must[api.Node](t)(s.At(startTime, ada).TransitionNode(ctx, node, "no_provision"))
		if all := must[[]api.Node](t)(api.All(ctx, s.Nodes.ListNodes, api.NodeFilter{})); all[0].Labels["rack"] != "r1" || all[0].Reservoir != held {
			t.Errorf("%+v", all)
		}
		if m := must[api.Machine](t)(s.Registration.Machine(ctx, machines[0].ID)); m.Note != "lent" {
			t.Errorf("%+v", m)
		}
		must[api.Node](t)(s.At(startTime, ada).SetReservoir(ctx, node, module.Capacity{}))
		if n := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)); n.Reservoir != (module.Capacity{}) {
			t.Errorf("the reservoir was not cleared: %+v", n.Reservoir)
		}
		checkStore(t, s)

		for name, err := range map[string]error{
			"invalid label":                errorOf(s.At(startTime, ada).LabelNode(ctx, node, api.LabelChange{Set: map[string]string{"a b": "c"}})),
			"a reservoir of disks":         errorOf(s.At(startTime, ada).SetReservoir(ctx, node, module.Capacity{DurableMiB: 1})),
			"negative reservoir":           errorOf(s.At(startTime, ada).SetReservoir(ctx, node, module.Capacity{MemoryMiB: -1})),
			"a long note":                  errorOf(s.At(startTime, ada).NoteNode(ctx, node, api.Note{Note: strings.Repeat("x", api.MaxNoteBytes+1)})),
			"note with an escape sequence": errorOf(s.At(startTime, ada).NoteNode(ctx, node, api.Note{Note: "\x1b[31m"})),
			"note with a bidi override":    errorOf(s.At(startTime, ada).NoteNode(ctx, node, api.Note{Note: "a\u202eb"})),
			"holder with a bidi isolate":   errorOf(s.At(startTime, ada).AddClaim(ctx, api.CreateClaimRequest{NodeID: node, Holder: "a\u2066b"})),
			"reason with a line separator": errorOf(s.At(startTime, ada).AddClaim(ctx, api.CreateClaimRequest{NodeID: node, Holder: "a", Reason: "a\u2028b"})),
		} {
			if !api.IsCode(err, api.CodeInvalid) {
				t.Errorf("%s: %v", name, err)
			}
		}
		_, err := s.At(startTime, ada).LabelDisk(ctx, "no-such-disk", api.LabelChange{})
		wantCode(t, err, api.CodeNotFound)
		_, err = s.At(startTime, ada).NoteMachine(ctx, "no-such-machine", api.Note{})
		wantCode(t, err, api.CodeNotFound)

		// The machine returns as a new node, without labels or notes.
		must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, machineNo(1).uuid, "factory_reset"))
		_, err = s.At(startTime, ada).LabelNode(ctx, node, api.LabelChange{Set: map[string]string{"rack": "r9"}})
		wantCode(t, err, api.CodeConflict)
		_, err = s.At(startTime, ada).LabelDisk(ctx, disks[0].ID, api.LabelChange{Set: map[string]string{"class": "slow"}})
		wantCode(t, err, api.CodeConflict)
		setUpNode(t, s, machineNo(1), startTime)
		again := must[api.Registration](t)(s.Registration.Registration(ctx, machineNo(1).uuid)).NodeID
		if n := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, again)); again == node || len(n.Labels) != 0 || n.Note != "" || len(n.Disks[0].Labels) != 0 {
			t.Errorf("%+v", n)
		}
	})
}

func errorOf[T any](_ T, err error) error { return err }
