package fleet

import (
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

// A new board with the old one's NIC and disk becomes the node, using a token that
// names it.
func TestTakeover(t *testing.T) {
	t.Parallel()
	for name, policy := range map[string]api.Event{"in service": "", "no provision": lifecycle.NoProvision, "quiesce": lifecycle.Quiesce, "graceful remove": lifecycle.GracefulRemove} {
		t.Run(name, func(t *testing.T) {
			forEachEngine(t, func(t *testing.T, s *Fleet) { testTakeover(t, s, policy) })
		})
	}
}

func testTakeover(t *testing.T, s *Fleet, policy api.Event) {
	ctx := t.Context()
	setUpSite(t, s)
	a, b := machineNo(1), machineNo(2)
	k := setUpNode(t, s, a, startTime)
	node := must[api.Registration](t)(s.Registration.Registration(ctx, a.uuid)).NodeID
	insertPlacement(t, s, node, "p-web", "service", "placed")
	must[api.RootPasswordSet](t)(s.At(startTime, ada).SetRootPassword(ctx, a.uuid, api.RootPassword{Password: "a root password"}))
	if policy != "" {
		must[api.Node](t)(s.At(startTime, ada).TransitionNode(ctx, node, policy))
	}
	had := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node))
	before, _ := loadMachine(t, s, a.uuid)
	tok, secret := issueToken(t, s, api.IssueEnrollmentTokenRequest{AsNode: node})
	if tok.EnrollmentOutcome == nil || !strings.Contains(tok.EnrollmentOutcome.Reason, a.uuid) || !strings.Contains(tok.EnrollmentOutcome.Reason, "other hardware") {
		t.Errorf("the token does not describe the outcome: %+v", tok.EnrollmentOutcome)
	}
	b.mac = a.mac // the NIC moved to the new board
	q := b.enrollRequest(tok, secret, 1)
	reply := must[api.EnrollReply](t)(s.Registration.RedeemToken(ctx, startTime, anonymous, q))
	if reply.NodeID != node || reply.EnrollmentOutcome.Outcome != "replaces_hardware" || reply.ServerUUID != b.uuid {
		t.Fatalf("%+v", reply)
	}
	f := lifecycle.Facts{TokenValid: true, MayReplace: true}
	want, err := lifecycle.Apply(before, lifecycle.Supersede, -1, f)
	if err != nil {
		t.Fatal(err)
	}
	after, old := loadMachine(t, s, a.uuid)
	after.Boots, want.Boots, want.Disks = nil, nil, nil // the NIC and the disks moved to the new machine
	if diff := cmp.Diff(want, after); diff != "" {
		t.Errorf("the old hardware (-want +stored):\n%s", diff)
	}
	if len(old.Registration.MACs) != 0 || old.Registration.NodeID != "" {
		t.Errorf("the old hardware still has %v, node %q", old.Registration.MACs, old.Registration.NodeID)
	}
	if r := must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, a.mac)); r.State != api.Discovered || r.ServerUUID != "" || r.Address == "" {
		t.Errorf("the NIC's record: %+v", r)
	}
	_, err = s.Auth.VerifySecret(ctx, startTime, k.APIKey, "")
	wantCode(t, err, api.CodeUnauthenticated)
	// The node is unchanged, except for its hardware.
	now := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node))
	if now.Node.ServerUUID != b.uuid || now.Policy != had.Policy || now.State != api.NodeInitializing {
		t.Errorf("%+v, was %+v", now.Node, had.Node)
	}
	if diff := cmp.Diff(had.Disks, now.Disks); diff != "" || len(now.Placements) != 1 || len(had.Disks) == 0 {
		t.Errorf("disks %s, placements %+v", diff, now.Placements)
	}
	checkStore(t, s)
	// Its key works, and its inventory confirms the node.
	c := must[api.Caller](t)(s.Auth.VerifySecret(ctx, startTime, reply.APIKey, ""))
	must[api.Registration](t)(s.At(startTime, c).Refresh(ctx, api.RefreshRequest{Sysinfo: b.sysinfo(), Version: "1"}))
	if n := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)); policy == "" && n.State != api.NodeInService {
		t.Errorf("after its inventory: %+v", n.Node)
	}
	// From then on, the old hardware is told to stop. Its key does not speak for the node.
	wantCode(t, errorOf(s.Auth.VerifySecret(ctx, startTime, k.APIKey, "")), api.CodeGone)
	if by := must[api.Caller](t)(s.Auth.AuthenticateExpunged(ctx, k.APIKey, "")); by.NodeID != "" {
		t.Errorf("the old key could fence node %s", by.NodeID)
	}
	// A retry after a lost response works as usual, and the old hardware has no node.
	again := must[api.EnrollReply](t)(s.Registration.RedeemToken(ctx, startTime.Add(time.Minute), anonymous, q))
	if again.NodeID != node || again.APIKey == reply.APIKey {
		t.Errorf("%+v", again)
	}
	for _, who := range []string{store.RegistrationSubject(a.uuid), store.NodeSubject(node)} {
		if n := countAuditEntries(t, s, who, lifecycle.Supersede); n != 1 {
			t.Errorf("%d entries about %s", n, who)
		}
	}
	if n := countAuditEntries(t, s, store.RegistrationSubject(b.uuid), lifecycle.TakeOver); n != 1 {
		t.Errorf("%d entries about the new hardware", n)
	}
	a.mac = "52:54:00:00:77:01" // its spare NIC
	predicted := must[api.Registration](t)(s.Registration.Registration(ctx, a.uuid)).EnrollmentOutcome
	r := must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, startTime.Add(time.Minute), anonymous, a.registerRequest()))
	back := must[api.Registration](t)(s.Registration.ApproveCode(ctx, startTime.Add(time.Minute), ada, r.ClaimCode))
	if predicted == nil || predicted.Outcome != "new_node" || back.NodeID == node {
		t.Errorf("predicted %+v, enrolled as %+v", predicted, back)
	}
	checkStore(t, s)
}

// A machine that was a node itself can take over an older node, which then counts as
// its node.
func TestTakeoverByFormerNode(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, a, b := t.Context(), machineNo(1), machineNo(2)
		enroll := func(at time.Duration, b testMachine, n api.IssueEnrollmentTokenRequest) (api.EnrollReply, error) {
			tok, secret, err := s.Registration.CreateEnrollmentToken(ctx, startTime, ada, n)
			if err != nil {
				return api.EnrollReply{}, err
			}
			return s.Registration.RedeemToken(ctx, startTime.Add(at), anonymous, b.enrollRequest(tok, secret, 1))
		}
		node := must[api.EnrollReply](t)(enroll(0, a, api.IssueEnrollmentTokenRequest{})).NodeID
		own := must[api.EnrollReply](t)(enroll(time.Second, b, api.IssueEnrollmentTokenRequest{})).NodeID
		_, err := enroll(time.Minute, b, api.IssueEnrollmentTokenRequest{AsNode: node})
		wantCode(t, err, api.CodeConflict)
		if !strings.Contains(err.Error(), "live node node-1-ser0002 ("+api.ShortID(own)+")") || !strings.Contains(err.Error(), "--as "+own) || !strings.Contains(err.Error(), "decommission node node-1") {
			t.Errorf("takeover by a live node: %v", err)
		}
		must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, b.uuid, lifecycle.Disable))
		_, err = enroll(time.Minute, b, api.IssueEnrollmentTokenRequest{AsNode: node})
		wantCode(t, err, api.CodeConflict) // disabled, but its node still exists
		if err := s.At(startTime, ada).DeleteRegistration(ctx, b.uuid); err != nil {
			t.Fatal(err)
		}
		if r := must[api.EnrollReply](t)(enroll(time.Minute, b, api.IssueEnrollmentTokenRequest{AsNode: node})); r.NodeID != node {
			t.Fatalf("%+v", r)
		}
		if _, m := loadMachine(t, s, b.uuid); m.Node.ID != node || m.Registration.NodeID != node {
			t.Errorf("the machine is node %s, but its registration has %s", m.Node.ID, m.Registration.NodeID)
		}
		must[api.Node](t)(s.At(startTime, ada).TransitionNode(ctx, node, lifecycle.NoProvision))
		checkStore(t, s)
		// An expunged node cannot be taken over.
		tok, secret := issueToken(t, s, api.IssueEnrollmentTokenRequest{AsNode: node})
		must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, startTime, ada, node, api.ExpungeRequest{Confirm: b.uuid, Reason: "gone"}))
		_, err = s.Registration.RedeemToken(ctx, startTime, anonymous, machineNo(3).enrollRequest(tok, secret, 1))
		wantCode(t, err, api.CodeConflict)
		if !strings.Contains(err.Error(), "expunged") {
			t.Errorf("%v", err)
		}
		_, err = enroll(0, machineNo(3), api.IssueEnrollmentTokenRequest{AsNode: node})
		wantCode(t, err, api.CodeConflict)
		checkStore(t, s)
	})
}

// New hardware that reports a third machine's NIC is a conflict, even with a token.
func TestTakeoverDetectsConflicts(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, a, third, b := t.Context(), machineNo(1), machineNo(2), machineNo(3)
		var node string
		for _, x := range []testMachine{third, a} {
			tok, secret := issueToken(t, s, api.IssueEnrollmentTokenRequest{})
			node = must[api.EnrollReply](t)(s.Registration.RedeemToken(ctx, startTime, anonymous, x.enrollRequest(tok, secret, 1))).NodeID
		}
		b.mac = third.mac
		tok, secret := issueToken(t, s, api.IssueEnrollmentTokenRequest{AsNode: node})
		_, err := s.Registration.RedeemToken(ctx, startTime, anonymous, b.enrollRequest(tok, secret, 1))
		wantCode(t, err, api.CodeConflict)
		ms := must[[]api.Machine](t)(api.All(ctx, s.Machines, api.MachineFilter{State: api.MachineConflict}))
		if len(ms) != 1 || ms[0].Incumbent != third.uuid || !strings.Contains(err.Error(), "move-nic") {
			t.Fatalf("%+v, %v", ms, err)
		}
		if st := tokenState(t, s, tok.ID, 0); st != api.TokenUnused {
			t.Errorf("the token is %s", st)
		}
		must[api.Machine](t)(s.At(startTime, ada).TransitionMachine(ctx, ms[0].ID, lifecycle.MoveNIC))
		if r := must[api.EnrollReply](t)(s.Registration.RedeemToken(ctx, startTime, anonymous, b.enrollRequest(tok, secret, 1))); r.NodeID != node {
			t.Errorf("%+v", r)
		}
		checkStore(t, s)
	})
}

// When many machines race to take over one node, one ends up as the node and all
// earlier keys are revoked.
func TestConcurrentTakeovers(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		first, secret := issueToken(t, s, api.IssueEnrollmentTokenRequest{})
		r := must[api.EnrollReply](t)(s.Registration.RedeemToken(ctx, startTime, anonymous, machineNo(0).enrollRequest(first, secret, 1)))
		const n = 12
		keys := make([]string, n)
		var toks [n]api.EnrollRequest
		for i := range toks {
			tok, secret := issueToken(t, s, api.IssueEnrollmentTokenRequest{AsNode: r.NodeID})
			toks[i] = machineNo(i+1).enrollRequest(tok, secret, i)
		}
		var won atomic.Int64
		for _, err := range runConcurrently(n, func(i int) error {
			reply, err := s.Registration.RedeemToken(ctx, startTime, anonymous, toks[i])
			if keys[i] = reply.APIKey; err == nil {
				won.Add(1)
			}
			return err
		}) {
			if err != nil {
				t.Fatal(err)
			}
		}
		live := 0
		for _, k := range append(keys, r.APIKey) {
			if _, err := s.Auth.VerifySecret(ctx, startTime, k, ""); err == nil {
				live++
			}
		}
		t.Logf("%d of %d took the node over, one after the other; %d key is live", won.Load(), n, live)
		if ns := must[[]api.Node](t)(api.All(ctx, s.Nodes.ListNodes, api.NodeFilter{})); live != 1 || len(ns) != 1 {
			t.Errorf("%d live keys, %d nodes", live, len(ns))
		}
		checkStore(t, s)
	})
}
