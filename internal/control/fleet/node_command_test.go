package fleet

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/expiry"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

// pendingCommands returns the kinds of a node's due commands.
func pendingCommands(t testing.TB, s *Fleet, node string) string {
	t.Helper()
	var all []string
	for _, o := range must[delivery.PendingUpdates](t)(s.Delivery.PendingUpdates(t.Context(), node, 99)).Commands {
		all = append(all, string(o.Kind))
	}
	return strings.Join(all, " ")
}

// A command is queued, delivered once, and deleted when a report completes it.
func TestNodeCommands(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		setUpNode(t, s, machineNo(1), startTime)
		node := must[api.Registration](t)(s.Registration.Registration(ctx, machineNo(1).uuid)).NodeID
		by := api.Caller{NodeID: node, Scope: api.ScopeAgent}
		_, err := s.Delivery.EnqueueCommand(ctx, startTime, ada, node, api.CommandReportNow)
		wantCode(t, err, api.CodeConflict) // the agent has never connected
		exerciseLink(t, s, node)
		_, err = s.Delivery.EnqueueCommand(ctx, startTime, ada, node, "run")
		wantCode(t, err, api.CodeInvalid)
		for range 2 { // repeating it queues no second command
			if o := must[api.NodeCommand](t)(s.Delivery.EnqueueCommand(ctx, startTime, ada, node, api.CommandReportNow)); !o.RequestedAt.Equal(startTime) || o.RequestedBy != "operator:ada" {
				t.Fatalf("%+v", o)
			}
		}
		if got := pendingCommands(t, s, node); got != "report_now" {
			t.Fatalf("pending commands: %q", got)
		}
		if err := s.Delivery.MarkCommandsDelivered(ctx, startTime.Add(time.Second), by, "b1", api.CommandKinds); err != nil {
			t.Fatal(err)
		}
		if d := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)); len(d.Commands) != 1 || d.Commands[0].DeliveredAt == nil || !d.Commands[0].DeliveredAt.Equal(startTime.Add(time.Second)) {
			t.Fatalf("%+v", d.Commands)
		}
		// A periodic report does not complete the command. The requested report is
		// stored even though its content is the same.
		r := testReport(time.Minute, resource.OutcomeOK)
		if err := s.Delivery.SaveReport(ctx, startTime.Add(time.Minute), by, r); err != nil {
			t.Fatal(err)
		}
		if got := pendingCommands(t, s, node); got != "report_now" {
			t.Errorf("pending commands after a periodic report: %q", got)
		}
		r.Trigger = resource.TriggerRequested
		for range 2 { // duplicated in transit
			if err := s.Delivery.SaveReport(ctx, startTime.Add(2*time.Minute), by, r); err != nil {
				t.Fatal(err)
			}
		}
		if k := must[api.NodeReport](t)(s.Delivery.LoadReport(ctx, node)); pendingCommands(t, s, node) != "" || k.Report.Trigger != resource.TriggerRequested || !k.ReportedAt.Equal(startTime.Add(2*time.Minute)) {
			t.Errorf("pending commands %q, stored report %+v", pendingCommands(t, s, node), k)
		}
		checkStore(t, s)
	})
}

// A node is retired only once its agent reports success. The retirement can be canceled
// until the command is delivered.
func TestRetire(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		k := setUpNode(t, s, machineNo(1), startTime)
		node := must[api.Registration](t)(s.Registration.Registration(ctx, machineNo(1).uuid)).NodeID
		exerciseLink(t, s, node)
		by := nodeCaller(t, s, k.APIKey, node)
		retire := func() {
			t.Helper()
			must[api.NodeCommand](t)(s.Delivery.EnqueueCommand(ctx, startTime, ada, node, api.CommandRetire))
			must[expiry.Expired](t)(s.Expiry.Expire(ctx, startTime.Add(time.Hour)))
			if d := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)); d.Policy != api.PolicyGracefulRemove || d.State == api.NodeDecommissioned || len(d.Commands) != 1 {
				t.Fatalf("%+v", d)
			}
		}
		undeclarable := func(remedy string) {
			t.Helper()
			_, err := s.Delivery.SaveOwnDeclaration(ctx, startTime, ada, node, resource.Declaration{Resources: []resource.Resource{}})
			if !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), remedy) {
				t.Errorf("declaring it: %v", err)
			}
		}
		retire()
		undeclarable("muster node resume")
		must[api.Node](t)(s.At(startTime, ada).TransitionNode(ctx, node, lifecycle.Resume))
		if got := pendingCommands(t, s, node); got != "" {
			t.Errorf("pending commands after resume: %q", got)
		}
		retire()
		if err := s.Delivery.MarkCommandsDelivered(ctx, startTime, by, "b1", api.CommandKinds); err != nil {
			t.Fatal(err)
		}
		undeclarable("as a new node")
		_, err := s.At(startTime, ada).TransitionNode(ctx, node, lifecycle.Resume)
		wantCode(t, err, api.CodeConflict)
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
			r := testReport(time.Minute, k.outcome)
			r.Trigger = k.trigger
			if err := s.Delivery.SaveReport(ctx, startTime.Add(time.Minute), by, r); err != nil {
				t.Fatal(err)
			}
			if d := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)); (d.State == api.NodeDecommissioned) != (k.state != "") {
				t.Errorf("after %s %s the state is %s", k.trigger, k.outcome, d.State)
			}
		}
		_, err = s.Auth.VerifySecret(ctx, startTime, k.APIKey, "")
		wantCode(t, err, api.CodeUnauthenticated)
		_, err = s.Delivery.EnqueueCommand(ctx, startTime, ada, node, api.CommandRekey)
		wantCode(t, err, api.CodeConflict)
		if got := strings.Join(nodeAuditActions(t, s, node, 0), " "); !strings.HasSuffix(got, "retired decommission_node") {
			t.Errorf("audit actions: %s", got)
		}
		checkStore(t, s)
	})
}

// A pending key can only obtain a certificate, and the old key stays valid until then.
// Disabling the registration revokes both.
func TestRekey(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		k := setUpNode(t, s, machineNo(1), startTime)
		node := must[api.Registration](t)(s.Registration.Registration(ctx, machineNo(1).uuid)).NodeID
		exerciseLink(t, s, node)
		by := nodeCaller(t, s, k.APIKey, node)
		_, err := s.Delivery.IssuePendingKey(ctx, startTime, by)
		wantCode(t, err, api.CodeConflict) // no rekey was requested
		must[api.NodeCommand](t)(s.Delivery.EnqueueCommand(ctx, startTime, ada, node, api.CommandRekey))
		lost := must[string](t)(s.Delivery.IssuePendingKey(ctx, startTime, by)) // this response is lost
		second := must[string](t)(s.Delivery.IssuePendingKey(ctx, startTime, by))
		_, err = s.Auth.VerifySecret(ctx, startTime, lost, "")
		wantCode(t, err, api.CodeUnauthenticated)
		c := must[api.Caller](t)(s.Auth.VerifySecret(ctx, startTime, second, ""))
		for _, a := range api.Actions() {
			if c.May(a) != (a == api.ActLinkCertificate) && !(api.Caller{}).May(a) {
				t.Errorf("the pending key may %s: %v", a, c.May(a))
			}
		}
		nodeCaller(t, s, k.APIKey, node) // still valid
		for range 2 {                    // the first response is lost too
			if err := s.Delivery.ActivatePendingKey(ctx, startTime, c); err != nil {
				t.Fatal(err)
			}
		}
		_, err = s.Auth.VerifySecret(ctx, startTime, k.APIKey, "")
		wantCode(t, err, api.CodeUnauthenticated)
		_, err = s.Auth.AuthenticateNode(ctx, startTime, node, by.KeyID, "")
		wantCode(t, err, api.CodeUnauthenticated)
		if now := nodeCaller(t, s, second, node); now.Expired || now.KeyID != c.KeyID || pendingCommands(t, s, node) != "" {
			t.Errorf("%+v, pending commands %q", now, pendingCommands(t, s, node))
		}
		checkStore(t, s)

		must[api.NodeCommand](t)(s.Delivery.EnqueueCommand(ctx, startTime, ada, node, api.CommandRekey))
		third := must[string](t)(s.Delivery.IssuePendingKey(ctx, startTime, nodeCaller(t, s, second, node)))
		if text := dumpDB(t, rawDB(t, s)); strings.Contains(text, third[len(third)-20:]) {
			t.Error("the key is in the database, in the clear")
		}
		must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, machineNo(1).uuid, lifecycle.Disable))
		for _, dead := range []string{second, third} {
			_, err = s.Auth.VerifySecret(ctx, startTime, dead, "")
			wantCode(t, err, api.CodeUnauthenticated)
		}
		checkStore(t, s)
	})
}

// A reboot command completes when the boot ID changes, and a node that was drained for
// it returns to its previous policy.
func TestReboot(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		setUpNode(t, s, machineNo(1), startTime)
		node := must[api.Registration](t)(s.Registration.Registration(ctx, machineNo(1).uuid)).NodeID
		exerciseLink(t, s, node)
		by := api.Caller{NodeID: node, KeyID: "k", Scope: api.ScopeAgent}
		deliver := func(boot string) {
			t.Helper()
			if err := s.Delivery.MarkCommandsDelivered(ctx, startTime, by, boot, api.CommandKinds); err != nil {
				t.Fatal(err)
			}
		}
		back := func(boot string, want bool) {
			t.Helper()
			if got := must[bool](t)(s.Delivery.HasRebooted(ctx, node, boot)); got != want {
				t.Errorf("rebooted with boot ID %q: %v", boot, got)
			}
			if err := s.Delivery.RecordReboot(ctx, startTime, by, boot); err != nil {
				t.Fatal(err)
			}
		}
		policy := func() api.NodePolicy { return must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)).Policy }

		must[api.NodeCommand](t)(s.Delivery.EnqueueCommand(ctx, startTime, ada, node, api.CommandReboot))
		back("b1", false) // not delivered yet
		deliver("b1")
		back("b1", false) // delivered, but not rebooted yet
		back("", false)   // an agent that reports no boot ID
		if got := pendingCommands(t, s, node); got != "reboot" {
			t.Errorf("pending commands: %q", got)
		}
		back("b2", true)
		if got := pendingCommands(t, s, node); got != "" || policy() != api.PolicyInService {
			t.Errorf("pending commands %q, policy %s", got, policy())
		}

		for _, before := range []api.NodePolicy{api.PolicyInService, api.PolicyNoProvision, api.PolicyQuiesce} {
			if before != policy() {
				must[api.Node](t)(s.At(startTime, ada).TransitionNode(ctx, node, map[api.NodePolicy]api.Event{api.PolicyNoProvision: lifecycle.NoProvision, api.PolicyQuiesce: lifecycle.Quiesce}[before]))
			}
			insertPlacement(t, s, node, "p-"+string(before), "service", "placed")
			must[api.NodeCommand](t)(s.Delivery.EnqueueCommand(ctx, startTime, ada, node, api.CommandRebootDrained))
			deliver("b2")
			if got := pendingCommands(t, s, node); got != "" || policy() != api.PolicyQuiesce {
				t.Errorf("%s: pending commands %q while a placement runs, policy %s", before, got, policy())
			}
			back("b3", false)
			execSQL(t, s, "UPDATE placements SET state = 'removed' WHERE node_id = '"+node+"'")
			s.mustExpire(t, startTime.Add(time.Minute))
			if got := pendingCommands(t, s, node); got != "reboot_drained" {
				t.Errorf("%s: pending commands %q once quiesced", before, got)
			}
			deliver("b2")
			back("b2", false)
			back("b3", true)
			if got := pendingCommands(t, s, node); got != "" || policy() != before {
				t.Errorf("%s: pending commands %q, policy %s", before, got, policy())
			}
			s.mustExpire(t, startTime.Add(time.Hour))
			if before == api.PolicyQuiesce {
				must[api.Node](t)(s.At(startTime, ada).TransitionNode(ctx, node, lifecycle.Resume))
			}
		}

		// Resuming the node before delivery cancels the reboot.
		must[api.NodeCommand](t)(s.Delivery.EnqueueCommand(ctx, startTime, ada, node, api.CommandRebootDrained))
		must[api.Node](t)(s.At(startTime, ada).TransitionNode(ctx, node, lifecycle.Resume))
		if d := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)); len(d.Commands) != 0 || d.Policy != api.PolicyInService {
			t.Errorf("%+v", d)
		}
		checkStore(t, s)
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
			s := openFleet(t, sqliteURL(t))
			setUpSite(t, s)
			setUpNode(t, s, machineNo(1), startTime)
			node := must[api.Registration](t)(s.Registration.Registration(ctx, machineNo(1).uuid)).NodeID
			exerciseLink(t, s, node)
			by := api.Caller{NodeID: node, KeyID: "k", Scope: api.ScopeAgent}
			must[api.NodeCommand](t)(s.Delivery.EnqueueCommand(ctx, startTime, ada, node, api.CommandRebootDrained))
			if c.delivered {
				s.mustExpire(t, startTime.Add(time.Minute))
				if err := s.Delivery.MarkCommandsDelivered(ctx, startTime, by, "b1", api.CommandKinds); err != nil {
					t.Fatal(err)
				}
			}
			if c.expunge {
				must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, startTime, ada, node, api.ExpungeRequest{Confirm: machineNo(1).serial, Reason: "burned out"}))
			} else {
				must[api.Node](t)(s.At(startTime, ada).TransitionNode(ctx, node, lifecycle.GracefulRemove))
				if err := s.Delivery.RecordReboot(ctx, startTime, by, "b2"); err != nil {
					t.Fatal(err)
				}
			}
			if got := countAuditEntries(t, s, store.NodeSubject(node), store.ActionCommandCanceled); got != c.voids {
				t.Errorf("%d command cancellations in the audit log", got)
			}
			if got := pendingCommands(t, s, node); got != "" {
				t.Errorf("pending commands: %q", got)
			}
			s.mustExpire(t, startTime.Add(time.Hour))
			if !c.expunge {
				reportRetired(t, s, node)
			}
			if d := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)); d.State != api.NodeDecommissioned || len(d.Commands) != 0 {
				t.Errorf("%s, %+v", d.State, d.Commands)
			}
			checkStore(t, s)
		})
	}
}
