package workloads_test

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/expiry"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

// A command is queued, delivered once, and deleted when a report completes it.
func TestNodeCommands(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		SetUpNode(t, s, MachineNo(1), StartTime)
		node := Must[api.Registration](t)(s.Registration.Registration(ctx, MachineNo(1).UUID)).NodeID
		by := api.Caller{NodeID: node, Scope: api.ScopeAgent}
		_, err := s.Delivery.EnqueueCommand(ctx, StartTime, Ada, node, api.CommandReportNow)
		WantCode(t, err, api.CodeConflict) // the agent has never connected
		ExerciseLink(t, s, node)
		_, err = s.Delivery.EnqueueCommand(ctx, StartTime, Ada, node, "run")
		WantCode(t, err, api.CodeInvalid)
		for range 2 { // repeating it queues no second command
			if o := Must[api.NodeCommand](t)(s.Delivery.EnqueueCommand(ctx, StartTime, Ada, node, api.CommandReportNow)); !o.RequestedAt.Equal(StartTime) || o.RequestedBy != "operator:ada" {
				t.Fatalf("%+v", o)
			}
		}
		if got := PendingCommands(t, s, node); got != "report_now" {
			t.Fatalf("pending commands: %q", got)
		}
		if err := s.Delivery.MarkCommandsDelivered(ctx, StartTime.Add(time.Second), by, "b1", api.CommandKinds); err != nil {
			t.Fatal(err)
		}
		if d := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)); len(d.Commands) != 1 || d.Commands[0].DeliveredAt == nil || !d.Commands[0].DeliveredAt.Equal(StartTime.Add(time.Second)) {
			t.Fatalf("%+v", d.Commands)
		}
		// A periodic report does not complete the command. The requested report is
		// stored even though its content is the same.
		r := SampleReport(time.Minute, resource.OutcomeOK)
		if err := s.At(StartTime.Add(time.Minute), by).LinkReport(ctx, r); err != nil {
			t.Fatal(err)
		}
		if got := PendingCommands(t, s, node); got != "report_now" {
			t.Errorf("pending commands after a periodic report: %q", got)
		}
		r.Trigger = resource.TriggerRequested
		for range 2 { // duplicated in transit
			if err := s.At(StartTime.Add(2*time.Minute), by).LinkReport(ctx, r); err != nil {
				t.Fatal(err)
			}
		}
		if k := Must[api.NodeReport](t)(s.Delivery.LoadReport(ctx, node)); PendingCommands(t, s, node) != "" || k.Report.Trigger != resource.TriggerRequested || !k.ReportedAt.Equal(StartTime.Add(2*time.Minute)) {
			t.Errorf("pending commands %q, stored report %+v", PendingCommands(t, s, node), k)
		}
		CheckStore(t, s)
	})
}

// A node is retired only once its agent reports success. The retirement can be canceled
// until the command is delivered.
func TestRetire(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		k := SetUpNode(t, s, MachineNo(1), StartTime)
		node := Must[api.Registration](t)(s.Registration.Registration(ctx, MachineNo(1).UUID)).NodeID
		ExerciseLink(t, s, node)
		by := nodeCaller(t, s, k.APIKey, node)
		retire := func() {
			t.Helper()
			Must[api.NodeCommand](t)(s.Delivery.EnqueueCommand(ctx, StartTime, Ada, node, api.CommandRetire))
			Must[expiry.Expired](t)(s.Expiry.Expire(ctx, StartTime.Add(time.Hour)))
			if d := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)); d.Policy != api.PolicyGracefulRemove || d.State == api.NodeDecommissioned || len(d.Commands) != 1 {
				t.Fatalf("%+v", d)
			}
		}
		undeclarable := func(remedy string) {
			t.Helper()
			_, err := s.Delivery.SaveOwnDeclaration(ctx, StartTime, Ada, node, resource.Declaration{Resources: []resource.Resource{}})
			if !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), remedy) {
				t.Errorf("declaring it: %v", err)
			}
		}
		retire()
		undeclarable("muster machine uncordon")
		Must[api.Node](t)(s.At(StartTime, Ada).TransitionNode(ctx, node, lifecycle.Resume))
		if got := PendingCommands(t, s, node); got != "" {
			t.Errorf("pending commands after resume: %q", got)
		}
		retire()
		if err := s.Delivery.MarkCommandsDelivered(ctx, StartTime, by, "b1", api.CommandKinds); err != nil {
			t.Fatal(err)
		}
		undeclarable("as a new node")
		_, err := s.At(StartTime, Ada).TransitionNode(ctx, node, lifecycle.Resume)
		WantCode(t, err, api.CodeConflict)
		for _, k := range []struct {
			trigger string
			outcome resource.Outcome
			state   api.NodeState
		}{
			{"timer", resource.OutcomeOK, ""},
			{resource.TriggerRetire, resource.OutcomeFailed, ""}, // a resource could not be removed
			{resource.TriggerRetire, resource.OutcomeUnknown, ""},
			{resource.TriggerRetire, resource.OutcomeKept, api.NodeDecommissioned},
		} {
			r := SampleReport(time.Minute, k.outcome)
			r.Trigger = k.trigger
			if err := s.At(StartTime.Add(time.Minute), by).LinkReport(ctx, r); err != nil {
				t.Fatal(err)
			}
			if d := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)); (d.State == api.NodeDecommissioned) != (k.state != "") {
				t.Errorf("after %s %s the state is %s", k.trigger, k.outcome, d.State)
			}
		}
		_, err = s.CallerOf(ctx, StartTime, k.APIKey, "")
		WantCode(t, err, api.CodeUnauthenticated)
		_, err = s.Delivery.EnqueueCommand(ctx, StartTime, Ada, node, api.CommandRekey)
		WantCode(t, err, api.CodeConflict)
		if got := strings.Join(NodeAuditActions(t, s, node, 0), " "); !strings.HasSuffix(got, "retired decommission_node") {
			t.Errorf("audit actions: %s", got)
		}
		CheckStore(t, s)
	})
}

// A pending key can only obtain a certificate, and the old key stays valid until then.
// Disabling the registration revokes both.
func TestRekey(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		k := SetUpNode(t, s, MachineNo(1), StartTime)
		node := Must[api.Registration](t)(s.Registration.Registration(ctx, MachineNo(1).UUID)).NodeID
		ExerciseLink(t, s, node)
		by := nodeCaller(t, s, k.APIKey, node)
		_, err := s.At(StartTime, by).LinkKey(ctx)
		WantCode(t, err, api.CodeConflict) // no rekey was requested
		Must[api.NodeCommand](t)(s.Delivery.EnqueueCommand(ctx, StartTime, Ada, node, api.CommandRekey))
		lost := Must[api.LinkKey](t)(s.At(StartTime, by).LinkKey(ctx)).APIKey // this response is lost
		second := Must[api.LinkKey](t)(s.At(StartTime, by).LinkKey(ctx)).APIKey
		_, err = s.CallerOf(ctx, StartTime, lost, "")
		WantCode(t, err, api.CodeUnauthenticated)
		c := Must[api.Caller](t)(s.CallerOf(ctx, StartTime, second, ""))
		for _, a := range api.Actions() {
			if c.May(a) != (a == api.ActLinkCertificate) && !(api.Caller{}).May(a) {
				t.Errorf("the pending key may %s: %v", a, c.May(a))
			}
		}
		nodeCaller(t, s, k.APIKey, node) // still valid
		for range 2 {                    // the first response is lost too
			if err := s.Delivery.ActivatePendingKey(ctx, StartTime, c); err != nil {
				t.Fatal(err)
			}
		}
		_, err = s.CallerOf(ctx, StartTime, k.APIKey, "")
		WantCode(t, err, api.CodeUnauthenticated)
		_, err = s.Auth.AuthenticateNode(ctx, StartTime, node, by.KeyID, "")
		WantCode(t, err, api.CodeUnauthenticated)
		if now := nodeCaller(t, s, second, node); now.Expired || now.KeyID != c.KeyID || PendingCommands(t, s, node) != "" {
			t.Errorf("%+v, pending commands %q", now, PendingCommands(t, s, node))
		}
		CheckStore(t, s)

		Must[api.NodeCommand](t)(s.Delivery.EnqueueCommand(ctx, StartTime, Ada, node, api.CommandRekey))
		third := Must[api.LinkKey](t)(s.At(StartTime, nodeCaller(t, s, second, node)).LinkKey(ctx)).APIKey
		if text := DumpDB(t, RawDB(t, s)); strings.Contains(text, third[len(third)-20:]) {
			t.Error("the key is in the database, in the clear")
		}
		Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, MachineNo(1).UUID, lifecycle.Disable))
		for _, dead := range []string{second, third} {
			_, err = s.CallerOf(ctx, StartTime, dead, "")
			WantCode(t, err, api.CodeUnauthenticated)
		}
		CheckStore(t, s)
	})
}

// A reboot command completes when the boot ID changes, and a node that was drained for
// it returns to its previous policy.
func TestReboot(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		PausePlanning(t, s)
		SetUpNode(t, s, MachineNo(1), StartTime)
		node := Must[api.Registration](t)(s.Registration.Registration(ctx, MachineNo(1).UUID)).NodeID
		ExerciseLink(t, s, node)
		by := api.Caller{NodeID: node, KeyID: "k", Scope: api.ScopeAgent}
		deliver := func(boot string) {
			t.Helper()
			if err := s.Delivery.MarkCommandsDelivered(ctx, StartTime, by, boot, api.CommandKinds); err != nil {
				t.Fatal(err)
			}
		}
		back := func(boot string, want bool) {
			t.Helper()
			if got := Must[bool](t)(s.Delivery.HasRebooted(ctx, node, boot)); got != want {
				t.Errorf("rebooted with boot ID %q: %v", boot, got)
			}
			if err := s.Delivery.RecordReboot(ctx, StartTime, by, boot); err != nil {
				t.Fatal(err)
			}
		}
		policy := func() api.NodePolicy { return Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)).Policy }

		Must[api.NodeCommand](t)(s.Delivery.EnqueueCommand(ctx, StartTime, Ada, node, api.CommandReboot))
		back("b1", false) // not delivered yet
		deliver("b1")
		back("b1", false) // delivered, but not rebooted yet
		back("", false)   // an agent that reports no boot ID
		if got := PendingCommands(t, s, node); got != "reboot" {
			t.Errorf("pending commands: %q", got)
		}
		back("b2", true)
		if got := PendingCommands(t, s, node); got != "" || policy() != api.PolicyInService {
			t.Errorf("pending commands %q, policy %s", got, policy())
		}

		for _, before := range []api.NodePolicy{api.PolicyInService, api.PolicyNoProvision, api.PolicyQuiesce} {
			if before != policy() {
				Must[api.Node](t)(s.At(StartTime, Ada).TransitionNode(ctx, node, map[api.NodePolicy]api.Event{api.PolicyNoProvision: lifecycle.NoProvision, api.PolicyQuiesce: lifecycle.Quiesce}[before]))
			}
			InsertPlacement(t, s, node, "p-"+string(before), "service", "placed")
			GiveOrder(t, s, node, api.OrderReboot)
			if AskPermission(t, s, node, "b2") {
				t.Errorf("%s: the reboot was permitted while a placement runs", before)
			}
			back("b3", false)
			ExecSQL(t, s, "UPDATE placements SET state = 'removed' WHERE node_id = '"+node+"'")
			s.MustExpire(t, StartTime.Add(time.Minute))
			for _, boot := range []string{"b2", "b2", "b3"} { // asking twice gives the same answer, but not after the reboot
				if got, want := AskPermission(t, s, node, boot), boot == "b2"; got != want {
					t.Errorf("%s: the permission in boot %s is %v, want %v", before, boot, got, want)
				}
			}
			back("b2", false)
			back("b3", true)
			if d := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)); len(d.Commands) > 0 || d.Policy != before {
				t.Errorf("%s: pending commands %+v, policy %s", before, d.Commands, d.Policy)
			}
			s.MustExpire(t, StartTime.Add(time.Hour))
			if before == api.PolicyQuiesce {
				Must[api.Node](t)(s.At(StartTime, Ada).TransitionNode(ctx, node, lifecycle.Resume))
			}
		}

		CheckStore(t, s)
	})
}

// TestRemovalCancelsDrainedReboot checks that removing a node cancels its undelivered drained
// reboot. Either way the node is removed and no command remains.
func TestRemovalCancelsDrainedReboot(t *testing.T) {
	for _, c := range []struct {
		name               string
		delivered, expunge bool
		voids              int
	}{{"removed", false, false, 1}, {"removed, delivered", true, false, 0}, {"expunged", false, true, 1}, {"expunged, delivered", true, true, 1}} {
		t.Run(c.name, func(t *testing.T) {
			ctx := t.Context()
			s := NewFixture(t, SQLiteURL(t))
			SetUpSite(t, s)
			PausePlanning(t, s)
			SetUpNode(t, s, MachineNo(1), StartTime)
			node := Must[api.Registration](t)(s.Registration.Registration(ctx, MachineNo(1).UUID)).NodeID
			ExerciseLink(t, s, node)
			by := api.Caller{NodeID: node, KeyID: "k", Scope: api.ScopeAgent}
			GiveOrder(t, s, node, api.OrderReboot)
			if c.delivered {
				s.MustExpire(t, StartTime.Add(time.Minute))
				AskPermission(t, s, node, "b1")
			}
			if c.expunge {
				Must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, StartTime, Ada, node, api.ExpungeRequest{Confirm: MachineNo(1).Serial, Reason: "burned out"}))
			} else {
				Must[api.Node](t)(s.At(StartTime, Ada).TransitionNode(ctx, node, lifecycle.GracefulRemove))
				if err := s.Delivery.RecordReboot(ctx, StartTime, by, "b2"); err != nil {
					t.Fatal(err)
				}
			}
			if got := CountAuditEntries(t, s, store.NodeSubject(node), store.ActionCommandCanceled); got != c.voids {
				t.Errorf("%d command cancellations in the audit log", got)
			}
			if got := PendingCommands(t, s, node); got != "" {
				t.Errorf("pending commands: %q", got)
			}
			s.MustExpire(t, StartTime.Add(time.Hour))
			if !c.expunge {
				ReportRetired(t, s, node)
			}
			if d := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)); d.State != api.NodeDecommissioned || len(d.Commands) != 0 {
				t.Errorf("%s, %+v", d.State, d.Commands)
			}
			CheckStore(t, s)
		})
	}
}
