package fleet

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/expiry"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

var scheduler = api.Caller{KeyID: "kube", Scope: api.ScopeFull}

// newClaimedNode creates a node with a scheduler's claim on it.
func newClaimedNode(t *testing.T, s *Fleet) (node string, c api.Claim) {
	t.Helper()
	setUpSite(t, s)
	setUpNode(t, s, machineNo(1), startTime)
	_, m := loadMachine(t, s, machineNo(1).uuid)
	return m.Node.ID, must[api.Claim](t)(s.At(startTime, scheduler).AddClaim(t.Context(), api.CreateClaimRequest{NodeID: m.Node.ID, Holder: "kubernetes/prod", Reason: "12 pods"}))
}

// TestClaims checks that only its creator can renew or release a claim, that it blocks
// removal, and that it reflects drain requests.
func TestClaims(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		node, c := newClaimedNode(t, s)
		if c.State != api.ClaimHeld || c.Lease != 600 || !c.ExpiresAt.Equal(startTime.Add(10*time.Minute)) || c.CreatedBy != "key:kube" {
			t.Errorf("%+v", c)
		}
		again := must[api.Claim](t)(s.At(startTime.Add(time.Minute), scheduler).AddClaim(ctx, api.CreateClaimRequest{NodeID: node, Holder: "kubernetes/prod", Lease: 60}))
		if again.ID != c.ID || again.Lease != 60 || !again.ExpiresAt.Equal(startTime.Add(2*time.Minute)) {
			t.Errorf("claiming again did not renew: %+v", again)
		}
		head := must[int64](t)(s.Head(ctx))
		renewed := must[api.Claim](t)(s.At(startTime.Add(2*time.Minute), scheduler).RenewClaim(ctx, c.ID, api.ClaimRenewal{Reason: "3 pods"}))
		if renewed.Lease != 60 || renewed.Reason != "3 pods" || !renewed.ExpiresAt.Equal(startTime.Add(3*time.Minute)) || must[int64](t)(s.Head(ctx)) != head {
			t.Errorf("a renewal must keep the lease length and write no audit entry: %+v", renewed)
		}
		for name, err := range map[string]error{
			"another's claim":           errorOf(s.At(startTime, ada).AddClaim(ctx, api.CreateClaimRequest{NodeID: node, Holder: "kubernetes/prod"})),
			"renewal by another caller": errorOf(s.At(startTime, ada).RenewClaim(ctx, c.ID, api.ClaimRenewal{})),
			"release by another caller": errorOf(s.At(startTime, ada).ReleaseClaim(ctx, c.ID)),
		} {
			if !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), "key:kube") || !strings.Contains(err.Error(), "claim break") {
				t.Errorf("%s: %v", name, err)
			}
		}
		must[api.Claim](t)(s.At(startTime, ada).AddClaim(ctx, api.CreateClaimRequest{NodeID: node, Holder: "nomad"})) // a second holder
		if all := must[[]api.Claim](t)(api.All(ctx, s.Nodes.Claims, api.ClaimFilter{Holder: "kubernetes/prod"})); len(all) != 1 || all[0].ID != c.ID {
			t.Errorf("%+v", all)
		}

		state := func(want api.ClaimState, reason string) {
			t.Helper()
			if c := must[api.Claim](t)(s.Nodes.LoadClaim(ctx, c.ID)); c.State != want || !strings.Contains(c.StateReason, reason) {
				t.Errorf("%+v, want %s: %s", c, want, reason)
			}
		}
		raise := func(e api.Event) {
			t.Helper()
			must[api.Node](t)(s.At(startTime, ada).TransitionNode(ctx, node, e))
		}
		check := func(want api.NodeState) {
			t.Helper()
			s.mustExpire(t, startTime)
			if n := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)); n.State != want {
				t.Errorf("the node is %s, want %s", n.State, want)
			}
		}
		raise(lifecycle.NoProvision)
		state(api.ClaimHeld, "")
		raise(lifecycle.Quiesce)
		state(api.ClaimDraining, "quiesced")
		check(api.NodeInService)
		raise(lifecycle.Resume)
		state(api.ClaimHeld, "")
		raise(lifecycle.GracefulRemove)
		state(api.ClaimDraining, "being removed from the fleet")
		check(api.NodeInService)
		_, err := s.At(startTime, scheduler).AddClaim(ctx, api.CreateClaimRequest{NodeID: node, Holder: "another"})
		wantCode(t, err, api.CodeConflict) // a draining node accepts no new claim
		_, err = s.At(startTime, ada).TransitionRegistration(ctx, machineNo(1).uuid, lifecycle.FactoryReset)
		if !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), "kubernetes/prod ("+c.ID+")") {
			t.Errorf("a factory reset must wait for claims too: %v", err)
		}
		must[api.Claim](t)(s.At(startTime, scheduler).ReleaseClaim(ctx, c.ID))
		check(api.NodeInService) // the second claim remains
		nomad := must[[]api.Claim](t)(api.All(ctx, s.Nodes.Claims, api.ClaimFilter{}))[0]
		_, err = s.At(startTime, ada).BreakClaim(ctx, nomad.ID, api.ClaimBreak{Reason: " "})
		wantCode(t, err, api.CodeInvalid)
		broken := must[api.Claim](t)(s.At(startTime, ada).BreakClaim(ctx, nomad.ID, api.ClaimBreak{Reason: "its cluster is gone"}))
		if broken.Ended != api.ClaimBroken || broken.StateReason != "its cluster is gone" {
			t.Errorf("%+v", broken)
		}
		check(api.NodeDecommissioned)
		_, err = s.At(startTime, scheduler).RenewClaim(ctx, c.ID, api.ClaimRenewal{})
		wantCode(t, err, api.CodeConflict)
		if again := must[api.Claim](t)(s.At(startTime, ada).ReleaseClaim(ctx, c.ID)); again.Ended != api.ClaimReleasedByOwner {
			t.Errorf("%+v", again) // anyone may release an ended claim
		}
		if all := must[[]api.Claim](t)(api.All(ctx, s.Nodes.Claims, api.ClaimFilter{NodeID: node, Ended: true})); len(all) != 2 {
			t.Errorf("ended claims were not retained: %+v", all)
		}
		checkStore(t, s)
		if done := must[expiry.Expired](t)(s.Expiry.Expire(ctx, startTime.Add(store.EndedRetention))); done.PurgedClaims == 0 || done.PurgedTokens != 0 {
			t.Errorf("purging claims was counted as %+v", done)
		}
		_, err = s.Nodes.LoadClaim(ctx, c.ID)
		wantCode(t, err, api.CodeNotFound) // purged after the retention period
	})
}

// TestDiskClaims checks that removing a disk or its node waits for a claim on the
// disk, and that an expunge ends the claim with a reason.
func TestDiskClaims(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		node, onNode := newClaimedNode(t, s)
		disk := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)).Disks[0].ID
		c := must[api.Claim](t)(s.At(startTime, scheduler).AddClaim(ctx, api.CreateClaimRequest{DiskID: disk, Holder: "ceph"}))
		if c.NodeID != node || c.DiskID != disk {
			t.Errorf("%+v", c)
		}
		if all := must[[]api.NodeDisk](t)(api.All(ctx, s.Hardware.ListDisks, api.DiskFilter{})); len(all) == 0 || all[0].ID != disk || len(all[0].Claims) != 1 || all[0].Claims[0].ID != c.ID {
			t.Errorf("%+v", all)
		}
		reportPool(t, s, node, 1, must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)).Disks...)
		d := must[api.NodeDisk](t)(s.Hardware.ChangeDisk(ctx, startTime, ada, disk, lifecycle.RemoveDisk, nil))
		if len(d.Claims) != 1 || d.Claims[0].State != api.ClaimDraining {
			t.Errorf("%+v", d)
		}
		_, err := s.At(startTime, scheduler).AddClaim(ctx, api.CreateClaimRequest{DiskID: disk, Holder: "another"})
		wantCode(t, err, api.CodeConflict)
		must[api.NodeDisk](t)(s.Hardware.ChangeDisk(ctx, startTime, ada, disk, lifecycle.KeepDisk, nil))
		must[api.Node](t)(s.At(startTime, ada).TransitionNode(ctx, node, lifecycle.GracefulRemove))
		must[api.Claim](t)(s.At(startTime, scheduler).ReleaseClaim(ctx, onNode.ID))
		s.mustExpire(t, startTime)
		n := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node))
		if n.State != api.NodeInService || len(n.Claims) != 0 || len(n.Disks[0].Claims) != 1 || n.Disks[0].Claims[0].State != api.ClaimDraining {
			t.Errorf("%+v", n)
		}
		d = must[api.NodeDisk](t)(s.Hardware.ChangeDisk(ctx, startTime, ada, disk, lifecycle.ExpungeDisk, &api.ExpungeRequest{Confirm: disk, Reason: "burnt"}))
		if len(d.Claims) != 1 || d.Claims[0].Ended != api.ClaimGone || !strings.Contains(d.Claims[0].StateReason, "does not wait for claims") {
			t.Errorf("%+v", d)
		}
		checkStore(t, s)
	})
}

func TestExpungeIgnoresClaims(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		node, c := newClaimedNode(t, s)
		d := must[api.NodeDetail](t)(s.Nodes.SaveExpunge(t.Context(), startTime, ada, node, api.ExpungeRequest{Confirm: machineNo(1).uuid, Reason: "burnt"}))
		if len(d.Claims) != 1 || d.Claims[0].ID != c.ID || d.Claims[0].Ended != api.ClaimGone {
			t.Errorf("%+v", d.Claims)
		}
		_, err := s.At(startTime, scheduler).AddClaim(t.Context(), api.CreateClaimRequest{NodeID: node, Holder: "kubernetes/prod"})
		wantCode(t, err, api.CodeConflict)
		checkStore(t, s)
	})
}

// TestClaimsExpire checks that expiry is audited, and never happens before the holder
// had a full lease period in which to renew.
func TestClaimsExpire(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		_, c := newClaimedNode(t, s)
		expire := func(after time.Duration) int {
			t.Helper()
			return must[expiry.Expired](t)(s.Expiry.Expire(ctx, startTime.Add(after))).Claims
		}
		for at := time.Duration(0); at < 10*time.Minute; at += time.Minute {
			if expire(at) != 0 {
				t.Fatalf("the claim expired after %s", at)
			}
			if c := must[api.Claim](t)(s.Nodes.LoadClaim(ctx, c.ID)); c.GraceUntil != nil {
				t.Fatalf("the claim has a grace period without an outage: %+v", c)
			}
		}
		// The control plane is down for an hour.
		for at := time.Hour; at < time.Hour+10*time.Minute; at += time.Minute {
			if expire(at) != 0 {
				t.Fatalf("the claim expired %s after a restart, within its ten-minute lease", at-time.Hour)
			}
			all := must[[]api.Claim](t)(api.All(ctx, s.Nodes.Claims, api.ClaimFilter{}))
			if c := must[api.Claim](t)(s.Nodes.LoadClaim(ctx, c.ID)); !c.Deadline(startTime.Add(at)).Equal(startTime.Add(70*time.Minute)) || !all[0].Deadline(startTime.Add(at)).Equal(startTime.Add(70*time.Minute)) || !c.Deadline(startTime).Equal(startTime.Add(10*time.Minute)) {
				t.Fatalf("the grace period until %s is not reported: %+v", startTime.Add(70*time.Minute), c)
			}
			if err := errorOf(s.At(startTime.Add(at), ada).ReleaseClaim(ctx, c.ID)); !strings.Contains(err.Error(), "expires at "+startTime.Add(70*time.Minute).Format(time.RFC3339)) {
				t.Fatal(err)
			}
		}
		if expire(70*time.Minute) != 1 {
			t.Fatal("the claim did not expire")
		}
		if c = must[api.Claim](t)(s.Nodes.LoadClaim(ctx, c.ID)); c.State != api.ClaimReleased || c.Ended != api.ClaimExpired || c.GraceUntil != nil {
			t.Errorf("%+v", c)
		}
		es := must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{Subject: "claim/" + c.ID}))
		if last := es[len(es)-1]; len(es) != 2 || last.Action != store.ActionClaimExpire || last.Actor != "system" {
			t.Errorf("%+v", es)
		}
		checkStore(t, s)
	})
}

// TestClaimValidation checks the validation of claims and renewals.
func TestClaimValidation(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		node, c := newClaimedNode(t, s)
		for name, n := range map[string]api.CreateClaimRequest{
			"no subject":        {Holder: "x"},
			"node and disk":     {NodeID: node, DiskID: "d", Holder: "x"},
			"blank holder":      {NodeID: node, Holder: "  "},
			"multi-line holder": {NodeID: node, Holder: "a\nb"},
			"long":              {NodeID: node, Holder: strings.Repeat("x", 65)},
			"long reason":       {NodeID: node, Holder: "x", Reason: strings.Repeat("x", 513)},
			"too short":         {NodeID: node, Holder: "x", Lease: 9},
			"too long":          {NodeID: node, Holder: "x", Lease: 86401},
			"negative lease":    {NodeID: node, Holder: "x", Lease: -1},
			"overflowing lease": {NodeID: node, Holder: "x", Lease: 1<<64/1_000_000_000 + 11}, // overflows to about ten seconds as a Duration
		} {
			if _, err := s.At(startTime, scheduler).AddClaim(t.Context(), n); !api.IsCode(err, api.CodeInvalid) {
				t.Errorf("%s: %v", name, err)
			}
		}
		for _, n := range []api.CreateClaimRequest{{NodeID: "none", Holder: "x"}, {DiskID: "none", Holder: "x"}} {
			_, err := s.At(startTime, scheduler).AddClaim(t.Context(), n)
			wantCode(t, err, api.CodeNotFound)
		}
		_, err := s.At(startTime, scheduler).RenewClaim(t.Context(), c.ID, api.ClaimRenewal{Lease: 86401})
		wantCode(t, err, api.CodeInvalid)
		_, err = s.At(startTime, scheduler).RenewClaim(t.Context(), c.ID, api.ClaimRenewal{Reason: "a\nb"})
		wantCode(t, err, api.CodeInvalid)
		_, err = s.At(startTime, scheduler).RenewClaim(t.Context(), "none", api.ClaimRenewal{})
		wantCode(t, err, api.CodeNotFound)
	})
}
