package machines_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/domain/lifecycle"
)

func TestFactoryReset(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		b, other := MachineNo(1), MachineNo(2)
		k := SetUpNode(t, s, b, StartTime)
		SetUpNode(t, s, other, StartTime)
		// Add a second, decommissioned record of the machine. It and all unrelated
		// records must stay unchanged.
		second := "52:54:00:00:99:01"
		Must[api.BootRecord](t)(s.At(StartTime, Ada).TransitionBootRecord(ctx, second, lifecycle.Enroll))
		Must[api.BootRecord](t)(s.At(StartTime, Ada).TransitionBootRecord(ctx, second, lifecycle.Decommission))
		ExecSQL(t, s, "UPDATE boot_records SET server_uuid = '"+b.UUID+"' WHERE mac = '"+second+"'")
		Must[[]api.MachineSettings](t)(s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{
			IDs: []string{b.UUID}, RootPassword: &api.RootPassword{Password: "a root password"},
		}))
		before, m := LoadMachine(t, s, b.UUID)
		InsertPlacement(t, s, m.Node.ID, "p-base", "base", "placed")
		InsertPlacement(t, s, m.Node.ID, "p-disk", "per_disk", "placed")
		records := Must[[]api.BootRecord](t)(api.All(ctx, s.Netboot.BootRecords, api.BootFilter{}))
		_, otherBefore := LoadMachine(t, s, other.UUID)

		r := Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, b.UUID, lifecycle.FactoryReset))
		WantLifecycleState(t, s, before, b.UUID, NoBlockers, lifecycle.FactoryReset)
		if r.State != api.AwaitingSetup || r.ApprovedAt != nil || r.AssignedImage != nil || r.DiskLayout != nil || r.SetupDeadline != nil ||
			r.OperationID != "" || r.BoundKeyID != "" || r.NodeID != "" || r.SurveyedAt != nil || r.RootPassword != nil {
			t.Errorf("setup state remains after the reset: %+v", r)
		}
		if g := Must[registration.SetupInputs](t)(s.Registration.SetupInputs(ctx, b.UUID)); g.Registration.DisconnectReason == "" {
			t.Error("no disconnect reason, although the machine must announce itself before approval")
		}
		_, err := s.CallerOf(ctx, StartTime, k.APIKey, "")
		WantCode(t, err, api.CodeUnauthenticated)
		_, err = s.Registration.TicketKey(ctx, StartTime, Ada, b.UUID, api.TicketLog)
		WantCode(t, err, api.CodeConflict)

		for i, now := range Must[[]api.BootRecord](t)(api.All(ctx, s.Netboot.BootRecords, api.BootFilter{})) {
			want := records[i]
			if want.MAC == b.MAC {
				want.State, want.AssignedImage, want.Seq = api.Enrolling, nil, now.Seq
			}
			if diff := cmp.Diff(want, now); diff != "" {
				t.Errorf("record %s (-want +have):\n%s", want.MAC, diff)
			}
		}
		if _, after := LoadMachine(t, s, other.UUID); after.Node.State != otherBefore.Node.State || after.Node.Policy != otherBefore.Node.Policy || after.Registration.Seq != otherBefore.Registration.Seq {
			t.Error("another machine was modified")
		}
		d := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, m.Node.ID))
		if d.State != api.NodeDecommissioned || len(d.Disks) != 2 || d.Disks[0].State != api.DiskDecommissioned || d.Disks[1].State != api.DiskDecommissioned || len(d.Placements) != 0 {
			t.Errorf("its node: %+v", d)
		}
		seq := Must[int64](t)(s.Head(ctx))
		_, err = s.At(StartTime, Ada).TransitionRegistration(ctx, b.UUID, lifecycle.FactoryReset) // it already awaits setup
		WantCode(t, err, api.CodeConflict)
		if now := Must[int64](t)(s.Head(ctx)); now != seq {
			t.Errorf("a rejected reset wrote %d entries", now-seq)
		}
		// The machine returns as a new node.
		later := StartTime.Add(time.Hour)
		a := b.Announcement("s2")
		Must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, later, BooterCaller, a))
		if err := s.Registration.RecordSurvey(ctx, later, BooterCaller, b.UUID, api.Survey{Session: "s2", Disks: b.Disks()}); err != nil {
			t.Fatal(err)
		}
		g := Must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, later, Ada, b.UUID, BuildApproval(t.Context(), s, b, later)))
		if g.Attempt != 2 {
			t.Errorf("attempt %d: an attempt must not be reused", g.Attempt)
		}
		Must[api.TakenBundle](t)(s.Registration.IssueBundle(ctx, later, BooterCaller, b.UUID, api.TakeRequest{Attempt: g.Attempt, Session: "s2"}, k.Seal))
		if err := s.At(later, BooterCaller).SetupComplete(ctx, b.UUID, api.SetupOutcome{Attempt: g.Attempt, Proof: k.Proof(b, g.Attempt), MACs: []string{b.MAC}}); err != nil {
			t.Fatal(err)
		}
		if _, again := LoadMachine(t, s, b.UUID); again.Node.ID == m.Node.ID || again.Node.State != api.NodeInitializing {
			t.Errorf("node after the second setup: %+v", again.Node)
		}
		CheckStore(t, s)
	})
}

// TestFactoryResetBlockers checks that each blocker is reported on its own, with its
// name and remedy.
func TestFactoryResetBlockers(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		b, other := MachineNo(1), MachineNo(2)
		SetUpNode(t, s, b, StartTime)
		SetUpNode(t, s, other, StartTime)
		before, m := LoadMachine(t, s, b.UUID)
		_, o := LoadMachine(t, s, other.UUID)
		for _, c := range []struct{ name, write, undo, message, names string }{
			{"a service is placed", "INSERT INTO placements (placement_id, node_id, disk_id, module, kind, state, created_at, seq) VALUES ('p1', '" + m.Node.ID + "', '', 'web', 'service', 'placed', 1, 1)", "DELETE FROM placements",
				"its node still has placements; move or remove them, or expunge the node", "web (p1)"},
			{"a service is moving", "INSERT INTO placements (placement_id, node_id, disk_id, module, kind, state, created_at, seq) VALUES ('p1', '" + m.Node.ID + "', '', 'web', 'service', 'moving', 1, 1)", "DELETE FROM placements", "still has placements", "web (p1)"},
			{"a reservation is in flight", "INSERT INTO placements (placement_id, node_id, disk_id, module, kind, state, created_at, seq) VALUES ('p2', '" + m.Node.ID + "', '', 'db', 'service', 'reserved', 1, 1)", "DELETE FROM placements",
				"(after a drain: muster machine uncordon), move it (muster module move), or else remove its module (muster module rm)", "db (p2)"},
			{"it is the source of a move", "INSERT INTO moves (move_id, placement_id, from_node, to_node, outcome, started_at, ended_at) VALUES ('m1', 'p3', '" + m.Node.ID + "', '" + o.Node.ID + "', '', 1, NULL)", "DELETE FROM moves",
				"its node has a move in progress; wait for the move or cancel it", "m1"},
			{"it is the target of a move", "INSERT INTO moves (move_id, placement_id, from_node, to_node, outcome, started_at, ended_at) VALUES ('m2', 'p3', '" + o.Node.ID + "', '" + m.Node.ID + "', '', 1, NULL)", "DELETE FROM moves", "a move in progress", "m2"},
			{"a foreign workload runs", "INSERT INTO foreign_workloads VALUES ('" + b.UUID + "', 'vm', 'theirs', 1, NULL, '')", "DELETE FROM foreign_workloads",
				"acknowledge them (muster machine acknowledge MACHINE --foreign NAME)", "vm theirs"},
			{"no enrollment image is set", "", "", "the boot policy has no enrollment image", ""},
			{"the enrollment image is unknown", "UPDATE images SET digest = 'sha256:else' WHERE name = 'enroll'", "UPDATE images SET digest = '" + DigestNo(1) + "' WHERE name = 'enroll'",
				"the boot policy has no enrollment image", ""},
		} {
			if c.write == "" {
				p := SitePolicy()
				p.EnrollmentImage = nil
				Must[api.BootPolicy](t)(s.At(StartTime, Ada).SetBootPolicy(ctx, p))
			} else {
				ExecSQL(t, s, c.write)
			}
			_, err := s.At(StartTime, Ada).TransitionRegistration(ctx, b.UUID, lifecycle.FactoryReset)
			WantCode(t, err, api.CodeConflict)
			if !strings.Contains(err.Error(), c.message) || !strings.Contains(err.Error(), c.names) {
				t.Errorf("%s: got\n%v", c.name, err)
			}
			// One reason has three parts: the cause, the remedy and the blocking objects.
			if n := strings.Count(err.Error(), "; "); c.names != "" && n != 2 {
				t.Errorf("%s: more than one reason: %v", c.name, err)
			}
			if c.write == "" {
				Must[api.BootPolicy](t)(s.At(StartTime, Ada).SetBootPolicy(ctx, SitePolicy()))
			} else {
				ExecSQL(t, s, c.undo)
			}
			if now, _ := LoadMachine(t, s, b.UUID); !now.Equal(before) {
				t.Errorf("%s: the rejected reset changed the machine", c.name)
			}
		}
		// These do not block a reset: per-node placements, ended placements and moves,
		// and acknowledged workloads.
		InsertPlacement(t, s, m.Node.ID, "p-base", "base", "placed")
		InsertPlacement(t, s, m.Node.ID, "p-node", "per_node", "reserved")
		InsertPlacement(t, s, m.Node.ID, "p-old", "service", "removed")
		InsertPlacement(t, s, m.Node.ID, "p-lost", "service", "lost")
		InsertPlacement(t, s, o.Node.ID, "p-other", "service", "placed")
		ExecSQL(t, s, "INSERT INTO moves (move_id, placement_id, from_node, to_node, outcome, started_at, ended_at) VALUES ('m3', 'p-old', '"+m.Node.ID+"', '"+o.Node.ID+"', 'done', 1, 2)")
		ExecSQL(t, s, "INSERT INTO foreign_workloads VALUES ('"+b.UUID+"', 'vm', 'theirs', 1, NULL, '')")
		theirs := api.AcknowledgeForeignRequest{Workloads: []api.ForeignName{{Kind: "vm", Name: "theirs"}}}
		d := Must[api.NodeDetail](t)(s.At(StartTime, Ada).AcknowledgeForeign(ctx, m.Node.ID, theirs))
		if len(d.Foreign) != 1 || d.Foreign[0].AcknowledgedBy != "operator:ada" {
			t.Errorf("acknowledged: %+v", d.Foreign)
		}
		Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, b.UUID, lifecycle.FactoryReset))
		WantLifecycleState(t, s, before, b.UUID, NoBlockers, lifecycle.FactoryReset)
	})
}

// TestDeleteRegistration checks the preconditions and effects of deleting a registration.
func TestDeleteRegistration(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		b := MachineNo(1)
		if err := s.At(StartTime, Ada).DeleteRegistration(ctx, b.UUID, b.UUID); err != nil {
			t.Errorf("deleting an unknown registration: %v", err)
		}
		k := SetUpNode(t, s, b, StartTime)
		_, m := LoadMachine(t, s, b.UUID)
		err := s.At(StartTime, Ada).DeleteRegistration(ctx, b.UUID, b.UUID)
		WantCode(t, err, api.CodeConflict)
		if p := err.(*api.Problem); p.State != "approved" || !slices.Contains(p.Allowed, "disable") {
			t.Errorf("rejection: %+v", p)
		}
		Must[[]api.MachineSettings](t)(s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{
			IDs: []string{b.UUID}, RootPassword: &api.RootPassword{Password: "a root password"},
		}))
		InsertPlacement(t, s, m.Node.ID, "p-base", "base", "placed")
		InsertPlacement(t, s, m.Node.ID, "p1", "service", "placed")
		ExecSQL(t, s, "INSERT INTO foreign_workloads VALUES ('"+b.UUID+"', 'vm', 'theirs', 1, NULL, '')")
		ExecSQL(t, s, "INSERT INTO moves (move_id, placement_id, from_node, to_node, outcome, started_at, ended_at) VALUES ('m1', 'p1', '"+m.Node.ID+"', 'n2', 'failed', 1, 2)")
		Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, b.UUID, lifecycle.Disable))
		err = s.At(StartTime, Ada).DeleteRegistration(ctx, b.UUID, b.UUID)
		WantCode(t, err, api.CodeConflict)
		if !strings.Contains(err.Error(), "web (p1)") || !strings.Contains(err.Error(), "expunge the node") {
			t.Errorf("got %v", err)
		}
		ExecSQL(t, s, "DELETE FROM placements WHERE placement_id = 'p1'")
		WantCode(t, s.At(StartTime, Ada).DeleteRegistration(ctx, b.UUID, ""), api.CodeConflict) // it has a node
		WantCode(t, s.At(StartTime, Ada).DeleteRegistration(ctx, b.UUID, "ANOTHER"), api.CodeInvalid)
		before, _ := LoadMachine(t, s, b.UUID)
		for range 2 {
			if err := s.At(StartTime, Ada).DeleteRegistration(ctx, b.UUID, m.Registration.Serial); err != nil {
				t.Fatal(err)
			}
		}
		_, err = s.Registration.Registration(ctx, b.UUID)
		WantCode(t, err, api.CodeNotFound)
		_, err = s.CallerOf(ctx, StartTime, k.APIKey, "")
		WantCode(t, err, api.CodeUnauthenticated)
		text := DumpDB(t, RawDB(t, s))
		for _, table := range []string{"sysinfos", "ticket_keys", "root_passwords", "foreign_workloads", "revoked_keys"} {
			if strings.Contains(text, "\n"+table+" ") {
				t.Errorf("%s has a row left", table)
			}
		}
		if !strings.Contains(text, "m1") || !strings.Contains(text, "p-base") {
			t.Error("the move or placement history was deleted")
		}
		// The audit history is still found by the deleted UUID.
		es := Must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{Subject: "registration/" + b.UUID}))
		if n := len(es); n == 0 || es[n-1].Action != "delete" {
			t.Errorf("audit entries of the deleted machine: %+v", es)
		}
		rec := Must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, b.MAC))
		if rec.State != api.BootDecommissioned || rec.Address == "" {
			t.Errorf("its record: %+v", rec)
		}
		want, err := lifecycle.Apply(before, lifecycle.Delete, -1, NoBlockers)
		if err != nil || want.NodeState != api.NodeDecommissioned {
			t.Fatal(want, err)
		}
		if d := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, m.Node.ID)); d.State != want.NodeState || d.Policy != want.NodePolicy {
			t.Errorf("its node: %+v", d)
		}
		CheckStore(t, s)
	})
}
