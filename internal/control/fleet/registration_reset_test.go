package fleet

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/domain/lifecycle"
)

func TestFactoryReset(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		b, other := machineNo(1), machineNo(2)
		k := setUpNode(t, s, b, startTime)
		setUpNode(t, s, other, startTime)
		// Add a second, decommissioned record of the machine. It and all unrelated
		// records must stay unchanged.
		second := "52:54:00:00:99:01"
		must[api.BootRecord](t)(s.At(startTime, ada).TransitionBootRecord(ctx, second, lifecycle.Enroll))
		must[api.BootRecord](t)(s.At(startTime, ada).TransitionBootRecord(ctx, second, lifecycle.Decommission))
		execSQL(t, s, "UPDATE boot_records SET server_uuid = '"+b.uuid+"' WHERE mac = '"+second+"'")
		must[api.RootPasswordSet](t)(s.At(startTime, ada).SetRootPassword(ctx, b.uuid, api.RootPassword{Password: "a root password"}))
		before, m := loadMachine(t, s, b.uuid)
		insertPlacement(t, s, m.Node.ID, "p-base", "base", "placed")
		insertPlacement(t, s, m.Node.ID, "p-disk", "per_disk", "placed")
		records := must[[]api.BootRecord](t)(api.All(ctx, s.Netboot.BootRecords, api.BootFilter{}))
		_, otherBefore := loadMachine(t, s, other.uuid)

		r := must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, b.uuid, lifecycle.FactoryReset))
		wantLifecycleState(t, s, before, b.uuid, noBlockers, lifecycle.FactoryReset)
		if r.State != api.AwaitingSetup || r.ApprovedAt != nil || r.AssignedImage != nil || r.DiskLayout != nil || r.SetupDeadline != nil ||
			r.OperationID != "" || r.BoundKeyID != "" || r.NodeID != "" || r.SurveyedAt != nil || r.RootPassword != nil {
			t.Errorf("setup state remains after the reset: %+v", r)
		}
		if g := must[registration.SetupInputs](t)(s.Registration.SetupInputs(ctx, b.uuid)); g.Registration.DisconnectReason == "" {
			t.Error("no disconnect reason, although the machine must announce itself before approval")
		}
		_, err := s.Auth.VerifySecret(ctx, startTime, k.APIKey, "")
		wantCode(t, err, api.CodeUnauthenticated)
		_, err = s.Registration.TicketKey(ctx, startTime, ada, b.uuid, api.TicketConsole)
		wantCode(t, err, api.CodeConflict)

		for i, now := range must[[]api.BootRecord](t)(api.All(ctx, s.Netboot.BootRecords, api.BootFilter{})) {
			want := records[i]
			if want.MAC == b.mac {
				want.State, want.AssignedImage, want.Seq = api.Enrolling, nil, now.Seq
			}
			if diff := cmp.Diff(want, now); diff != "" {
				t.Errorf("record %s (-want +have):\n%s", want.MAC, diff)
			}
		}
		if _, after := loadMachine(t, s, other.uuid); after.Node.State != otherBefore.Node.State || after.Node.Policy != otherBefore.Node.Policy || after.Registration.Seq != otherBefore.Registration.Seq {
			t.Error("another machine was modified")
		}
		d := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, m.Node.ID))
		if d.State != api.NodeDecommissioned || len(d.Disks) != 2 || d.Disks[0].State != api.DiskDecommissioned || d.Disks[1].State != api.DiskDecommissioned || len(d.Placements) != 0 {
			t.Errorf("its node: %+v", d)
		}
		seq := must[int64](t)(s.Head(ctx))
		_, err = s.At(startTime, ada).TransitionRegistration(ctx, b.uuid, lifecycle.FactoryReset) // it already awaits setup
		wantCode(t, err, api.CodeConflict)
		if now := must[int64](t)(s.Head(ctx)); now != seq {
			t.Errorf("a rejected reset wrote %d entries", now-seq)
		}
		// The machine returns as a new node.
		later := startTime.Add(time.Hour)
		a := b.announcement("s2")
		must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, later, booterCaller, a))
		if err := s.Registration.RecordSurvey(ctx, later, booterCaller, b.uuid, api.Survey{Session: "s2", Disks: b.disks()}); err != nil {
			t.Fatal(err)
		}
		g := must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, later, ada, b.uuid, newApproval(t, s, b, later)))
		if g.Epoch != 2 {
			t.Errorf("epoch %d: an epoch must not be reused", g.Epoch)
		}
		must[api.TakenBundle](t)(s.Registration.IssueBundle(ctx, later, booterCaller, b.uuid, api.TakeRequest{Epoch: g.Epoch, Session: "s2"}, k.seal))
		if err := s.At(later, booterCaller).SetupComplete(ctx, b.uuid, api.SetupOutcome{Epoch: g.Epoch, Proof: k.proof(b, g.Epoch), MACs: []string{b.mac}}); err != nil {
			t.Fatal(err)
		}
		if _, again := loadMachine(t, s, b.uuid); again.Node.ID == m.Node.ID || again.Node.State != api.NodeInitializing {
			t.Errorf("node after the second setup: %+v", again.Node)
		}
		checkStore(t, s)
	})
}

// TestFactoryResetBlockers checks that each blocker is reported on its own, with its
// name and remedy.
func TestFactoryResetBlockers(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		b, other := machineNo(1), machineNo(2)
		setUpNode(t, s, b, startTime)
		setUpNode(t, s, other, startTime)
		before, m := loadMachine(t, s, b.uuid)
		_, o := loadMachine(t, s, other.uuid)
		for _, c := range []struct{ name, write, undo, message, names string }{
			{"a service is placed", "INSERT INTO placements (placement_id, node_id, disk_id, module, kind, state, created_at, seq) VALUES ('p1', '" + m.Node.ID + "', '', 'web', 'service', 'placed', 1, 1)", "DELETE FROM placements",
				"its node still has placements; move or remove them, or expunge the node", "web (p1)"},
			{"a service is moving", "INSERT INTO placements (placement_id, node_id, disk_id, module, kind, state, created_at, seq) VALUES ('p1', '" + m.Node.ID + "', '', 'web', 'service', 'moving', 1, 1)", "DELETE FROM placements", "still has placements", "web (p1)"},
			{"a reservation is in flight", "INSERT INTO placements (placement_id, node_id, disk_id, module, kind, state, created_at, seq) VALUES ('p2', '" + m.Node.ID + "', '', 'db', 'service', 'reserved', 1, 1)", "DELETE FROM placements",
				"reserved on its node; wait until it is placed, or remove its module (muster module rm)", "db (p2)"},
			{"it is the source of a move", "INSERT INTO moves (move_id, placement_id, from_node, to_node, outcome, started_at, ended_at) VALUES ('m1', 'p3', '" + m.Node.ID + "', '" + o.Node.ID + "', '', 1, NULL)", "DELETE FROM moves",
				"its node has a move in progress; wait for the move or cancel it", "m1"},
			{"it is the target of a move", "INSERT INTO moves (move_id, placement_id, from_node, to_node, outcome, started_at, ended_at) VALUES ('m2', 'p3', '" + o.Node.ID + "', '" + m.Node.ID + "', '', 1, NULL)", "DELETE FROM moves", "a move in progress", "m2"},
			{"a foreign workload runs", "INSERT INTO foreign_workloads VALUES ('" + b.uuid + "', 'vm', 'theirs', 1, NULL, '')", "DELETE FROM foreign_workloads",
				"acknowledge them (muster node acknowledge-foreign)", "vm theirs"},
			{"no enrollment image is set", "", "", "the boot policy has no enrollment image", ""},
			{"the enrollment image is unknown", "UPDATE images SET digest = 'sha256:else' WHERE name = 'enroll'", "UPDATE images SET digest = '" + digestNo(1) + "' WHERE name = 'enroll'",
				"the boot policy has no enrollment image", ""},
		} {
			if c.write == "" {
				p := testPolicy()
				p.EnrollmentImage = nil
				must[api.BootPolicy](t)(s.At(startTime, ada).SetBootPolicy(ctx, p))
			} else {
				execSQL(t, s, c.write)
			}
			_, err := s.At(startTime, ada).TransitionRegistration(ctx, b.uuid, lifecycle.FactoryReset)
			wantCode(t, err, api.CodeConflict)
			if !strings.Contains(err.Error(), c.message) || !strings.Contains(err.Error(), c.names) {
				t.Errorf("%s: got\n%v", c.name, err)
			}
			// One reason has three parts: the cause, the remedy and the blocking objects.
			if n := strings.Count(err.Error(), "; "); c.names != "" && n != 2 {
				t.Errorf("%s: more than one reason: %v", c.name, err)
			}
			if c.write == "" {
				must[api.BootPolicy](t)(s.At(startTime, ada).SetBootPolicy(ctx, testPolicy()))
			} else {
				execSQL(t, s, c.undo)
			}
			if now, _ := loadMachine(t, s, b.uuid); !now.Equal(before) {
				t.Errorf("%s: the rejected reset changed the machine", c.name)
			}
		}
		// These do not block a reset: per-node placements, ended placements and moves,
		// and acknowledged workloads.
		insertPlacement(t, s, m.Node.ID, "p-base", "base", "placed")
		insertPlacement(t, s, m.Node.ID, "p-node", "per_node", "reserved")
		insertPlacement(t, s, m.Node.ID, "p-old", "service", "removed")
		insertPlacement(t, s, m.Node.ID, "p-lost", "service", "lost")
		insertPlacement(t, s, o.Node.ID, "p-other", "service", "placed")
		execSQL(t, s, "INSERT INTO moves (move_id, placement_id, from_node, to_node, outcome, started_at, ended_at) VALUES ('m3', 'p-old', '"+m.Node.ID+"', '"+o.Node.ID+"', 'done', 1, 2)")
		execSQL(t, s, "INSERT INTO foreign_workloads VALUES ('"+b.uuid+"', 'vm', 'theirs', 1, NULL, '')")
		d := must[api.NodeDetail](t)(s.At(startTime, ada).AcknowledgeForeign(ctx, m.Node.ID))
		if len(d.Foreign) != 1 || d.Foreign[0].AcknowledgedBy != "operator:ada" {
			t.Errorf("acknowledged: %+v", d.Foreign)
		}
		must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, b.uuid, lifecycle.FactoryReset))
		wantLifecycleState(t, s, before, b.uuid, noBlockers, lifecycle.FactoryReset)
	})
}

// TestDeleteRegistration checks the preconditions and effects of deleting a registration.
func TestDeleteRegistration(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		b := machineNo(1)
		if err := s.At(startTime, ada).DeleteRegistration(ctx, b.uuid); err != nil {
			t.Errorf("deleting an unknown registration: %v", err)
		}
		k := setUpNode(t, s, b, startTime)
		_, m := loadMachine(t, s, b.uuid)
		err := s.At(startTime, ada).DeleteRegistration(ctx, b.uuid)
		wantCode(t, err, api.CodeConflict)
		if p := err.(*api.Problem); p.State != "approved" || !slices.Contains(p.Allowed, "disable") {
			t.Errorf("rejection: %+v", p)
		}
		must[api.RootPasswordSet](t)(s.At(startTime, ada).SetRootPassword(ctx, b.uuid, api.RootPassword{Password: "a root password"}))
		insertPlacement(t, s, m.Node.ID, "p-base", "base", "placed")
		insertPlacement(t, s, m.Node.ID, "p1", "service", "placed")
		execSQL(t, s, "INSERT INTO foreign_workloads VALUES ('"+b.uuid+"', 'vm', 'theirs', 1, NULL, '')")
		execSQL(t, s, "INSERT INTO moves (move_id, placement_id, from_node, to_node, outcome, started_at, ended_at) VALUES ('m1', 'p1', '"+m.Node.ID+"', 'n2', 'failed', 1, 2)")
		must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, b.uuid, lifecycle.Disable))
		err = s.At(startTime, ada).DeleteRegistration(ctx, b.uuid)
		wantCode(t, err, api.CodeConflict)
		if !strings.Contains(err.Error(), "web (p1)") || !strings.Contains(err.Error(), "expunge the node") {
			t.Errorf("got %v", err)
		}
		execSQL(t, s, "DELETE FROM placements WHERE placement_id = 'p1'")
		before, _ := loadMachine(t, s, b.uuid)
		for range 2 {
			if err := s.At(startTime, ada).DeleteRegistration(ctx, b.uuid); err != nil {
				t.Fatal(err)
			}
		}
		_, err = s.Registration.Registration(ctx, b.uuid)
		wantCode(t, err, api.CodeNotFound)
		_, err = s.Auth.VerifySecret(ctx, startTime, k.APIKey, "")
		wantCode(t, err, api.CodeUnauthenticated)
		text := dumpDB(t, rawDB(t, s))
		for _, table := range []string{"sysinfos", "ticket_keys", "root_passwords", "foreign_workloads", "revoked_keys"} {
			if strings.Contains(text, "\n"+table+" ") {
				t.Errorf("%s has a row left", table)
			}
		}
		if !strings.Contains(text, "m1") || !strings.Contains(text, "p-base") {
			t.Error("the move or placement history was deleted")
		}
		// The audit history is still found by the deleted UUID.
		es := must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{Subject: "registration/" + b.uuid}))
		if n := len(es); n == 0 || es[n-1].Action != "delete" {
			t.Errorf("audit entries of the deleted machine: %+v", es)
		}
		rec := must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, b.mac))
		if rec.State != api.BootDecommissioned || rec.Address == "" {
			t.Errorf("its record: %+v", rec)
		}
		want, err := lifecycle.Apply(before, lifecycle.Delete, -1, noBlockers)
		if err != nil || want.NodeState != api.NodeDecommissioned {
			t.Fatal(want, err)
		}
		if d := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, m.Node.ID)); d.State != want.NodeState || d.Policy != want.NodePolicy {
			t.Errorf("its node: %+v", d)
		}
		checkStore(t, s)
	})
}
