package machines_test

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/expiry"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

// newClaimedNode creates a node with a scheduler's claim on it.
func newClaimedNode(t *testing.T, s *Fixture) (node string, c api.Claim) {
	t.Helper()
	SetUpSite(t, s)
	SetUpNode(t, s, MachineNo(1), StartTime)
	_, m := LoadMachine(t, s, MachineNo(1).UUID)
	return m.Node.ID, Must[api.Claim](t)(s.At(StartTime, Scheduler).AddClaim(t.Context(), api.CreateClaimRequest{NodeID: m.Node.ID, Holder: "kubernetes/prod", Reason: "12 pods"}))
}

// TestClaims checks that only its creator can renew or release a claim, that it blocks
// removal, and that it reflects drain requests.
func TestClaims(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		node, c := newClaimedNode(t, s)
		if c.State != api.ClaimActive || c.Lease != 600 || !c.ExpiresAt.Equal(StartTime.Add(10*time.Minute)) || c.CreatedBy != "key:kube" {
			t.Errorf("%+v", c)
		}
		again := Must[api.Claim](t)(s.At(StartTime.Add(time.Minute), Scheduler).AddClaim(ctx, api.CreateClaimRequest{NodeID: node, Holder: "kubernetes/prod", Lease: 60}))
		if again.ID != c.ID || again.Lease != 60 || !again.ExpiresAt.Equal(StartTime.Add(2*time.Minute)) {
			t.Errorf("claiming again did not renew: %+v", again)
		}
		head := Must[int64](t)(s.Head(ctx))
		renewed := Must[api.Claim](t)(s.At(StartTime.Add(2*time.Minute), Scheduler).RenewClaim(ctx, c.ID, api.ClaimRenewal{Reason: "3 pods"}))
		if renewed.Lease != 60 || renewed.Reason != "3 pods" || !renewed.ExpiresAt.Equal(StartTime.Add(3*time.Minute)) || Must[int64](t)(s.Head(ctx)) != head {
			t.Errorf("a renewal must keep the lease length and write no audit entry: %+v", renewed)
		}
		for name, err := range map[string]error{
			"another's claim":           ErrorOf(s.At(StartTime, Ada).AddClaim(ctx, api.CreateClaimRequest{NodeID: node, Holder: "kubernetes/prod"})),
			"renewal by another caller": ErrorOf(s.At(StartTime, Ada).RenewClaim(ctx, c.ID, api.ClaimRenewal{})),
			"release by another caller": ErrorOf(s.At(StartTime, Ada).ReleaseClaim(ctx, c.ID)),
		} {
			if !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), "key:kube") || !strings.Contains(err.Error(), "claim release --force") {
				t.Errorf("%s: %v", name, err)
			}
		}
		Must[api.Claim](t)(s.At(StartTime, Ada).AddClaim(ctx, api.CreateClaimRequest{NodeID: node, Holder: "nomad"})) // a second holder
		if all := Must[[]api.Claim](t)(api.All(ctx, s.Nodes.Claims, api.ClaimFilter{Holder: "kubernetes/prod"})); len(all) != 1 || all[0].ID != c.ID {
			t.Errorf("%+v", all)
		}

		state := func(want api.ClaimState, reason string) {
			t.Helper()
			if c := Must[api.Claim](t)(s.Nodes.LoadClaim(ctx, c.ID)); c.State != want || !strings.Contains(c.StateReason, reason) {
				t.Errorf("%+v, want %s: %s", c, want, reason)
			}
		}
		raise := func(e api.Event) {
			t.Helper()
			Must[api.Node](t)(s.At(StartTime, Ada).TransitionNode(ctx, node, e))
		}
		check := func(want api.NodeState) {
			t.Helper()
			s.MustExpire(t, StartTime)
			if n := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)); n.State != want {
				t.Errorf("the node is %s, want %s", n.State, want)
			}
		}
		raise(lifecycle.NoProvision)
		state(api.ClaimActive, "")
		raise(lifecycle.Quiesce)
		state(api.ClaimDraining, "drained")
		check(api.NodeInService)
		raise(lifecycle.Resume)
		state(api.ClaimActive, "")
		raise(lifecycle.GracefulRemove)
		state(api.ClaimDraining, "being removed from the fleet")
		check(api.NodeInService)
		_, err := s.At(StartTime, Scheduler).AddClaim(ctx, api.CreateClaimRequest{NodeID: node, Holder: "another"})
		WantCode(t, err, api.CodeConflict) // a draining node accepts no new claim
		_, err = s.At(StartTime, Ada).TransitionRegistration(ctx, MachineNo(1).UUID, lifecycle.FactoryReset)
		if !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), "kubernetes/prod ("+c.ID+")") {
			t.Errorf("a factory reset must wait for claims too: %v", err)
		}
		Must[api.Claim](t)(s.At(StartTime, Scheduler).ReleaseClaim(ctx, c.ID))
		check(api.NodeInService) // the second claim remains
		nomad := Must[[]api.Claim](t)(api.All(ctx, s.Nodes.Claims, api.ClaimFilter{}))[0]
		_, err = s.At(StartTime, Ada).BreakClaim(ctx, nomad.ID, api.ClaimBreak{Reason: " "})
		WantCode(t, err, api.CodeInvalid)
		broken := Must[api.Claim](t)(s.At(StartTime, Ada).BreakClaim(ctx, nomad.ID, api.ClaimBreak{Reason: "its cluster is gone"}))
		if broken.Ended != api.ClaimBroken || broken.StateReason != "its cluster is gone" {
			t.Errorf("%+v", broken)
		}
		check(api.NodeDecommissioned)
		_, err = s.At(StartTime, Scheduler).RenewClaim(ctx, c.ID, api.ClaimRenewal{})
		WantCode(t, err, api.CodeConflict)
		if again := Must[api.Claim](t)(s.At(StartTime, Ada).ReleaseClaim(ctx, c.ID)); again.Ended != api.ClaimReleasedByOwner {
			t.Errorf("%+v", again) // anyone may release an ended claim
		}
		if all := Must[[]api.Claim](t)(api.All(ctx, s.Nodes.Claims, api.ClaimFilter{NodeID: node, Ended: true})); len(all) != 2 {
			t.Errorf("ended claims were not retained: %+v", all)
		}
		CheckStore(t, s)
		if done := Must[expiry.Expired](t)(s.Expiry.Expire(ctx, StartTime.Add(store.EndedRetention))); done.PurgedClaims == 0 || done.PurgedTokens != 0 {
			t.Errorf("purging claims was counted as %+v", done)
		}
		_, err = s.Nodes.LoadClaim(ctx, c.ID)
		WantCode(t, err, api.CodeNotFound) // purged after the retention period
	})
}

// TestDiskClaims checks that removing a disk or its node waits for a claim on the
// disk, and that an expunge ends the claim with a reason.
func TestDiskClaims(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		node, onNode := newClaimedNode(t, s)
		disk := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)).Disks[0].ID
		c := Must[api.Claim](t)(s.At(StartTime, Scheduler).AddClaim(ctx, api.CreateClaimRequest{DiskID: disk, Holder: "ceph"}))
		if c.NodeID != node || c.DiskID != disk {
			t.Errorf("%+v", c)
		}
		if all := Must[[]api.NodeDisk](t)(api.All(ctx, s.Hardware.ListDisks, api.DiskFilter{})); len(all) == 0 || all[0].ID != disk || len(all[0].Claims) != 1 || all[0].Claims[0].ID != c.ID {
			t.Errorf("%+v", all)
		}
		ReportPool(t, s, node, 1, Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)).Disks...)
		d := Must[api.NodeDisk](t)(s.Hardware.ChangeDisk(ctx, StartTime, Ada, disk, lifecycle.RemoveDisk, nil))
		if len(d.Claims) != 1 || d.Claims[0].State != api.ClaimDraining {
			t.Errorf("%+v", d)
		}
		_, err := s.At(StartTime, Scheduler).AddClaim(ctx, api.CreateClaimRequest{DiskID: disk, Holder: "another"})
		WantCode(t, err, api.CodeConflict)
		Must[api.NodeDisk](t)(s.Hardware.ChangeDisk(ctx, StartTime, Ada, disk, lifecycle.KeepDisk, nil))
		Must[api.Node](t)(s.At(StartTime, Ada).TransitionNode(ctx, node, lifecycle.GracefulRemove))
		Must[api.Claim](t)(s.At(StartTime, Scheduler).ReleaseClaim(ctx, onNode.ID))
		s.MustExpire(t, StartTime)
		n := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node))
		if n.State != api.NodeInService || len(n.Claims) != 0 || len(n.Disks[0].Claims) != 1 || n.Disks[0].Claims[0].State != api.ClaimDraining {
			t.Errorf("%+v", n)
		}
		d = Must[api.NodeDisk](t)(s.Hardware.ChangeDisk(ctx, StartTime, Ada, disk, lifecycle.ExpungeDisk, &api.ExpungeRequest{Confirm: disk, Reason: "burnt"}))
		if len(d.Claims) != 1 || d.Claims[0].Ended != api.ClaimGone || !strings.Contains(d.Claims[0].StateReason, "does not wait for claims") {
			t.Errorf("%+v", d)
		}
		CheckStore(t, s)
	})
}

func TestExpungeIgnoresClaims(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		node, c := newClaimedNode(t, s)
		d := Must[api.NodeDetail](t)(s.Nodes.SaveExpunge(t.Context(), StartTime, Ada, node, api.ExpungeRequest{Confirm: MachineNo(1).UUID, Reason: "burnt"}))
		if len(d.Claims) != 1 || d.Claims[0].ID != c.ID || d.Claims[0].Ended != api.ClaimGone {
			t.Errorf("%+v", d.Claims)
		}
		_, err := s.At(StartTime, Scheduler).AddClaim(t.Context(), api.CreateClaimRequest{NodeID: node, Holder: "kubernetes/prod"})
		WantCode(t, err, api.CodeConflict)
		CheckStore(t, s)
	})
}

// TestClaimsExpire checks that expiry is audited, and never happens before the holder
// had a full lease period in which to renew.
func TestClaimsExpire(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, now := t.Context(), StartTime
		// Unlike At, this keeps one replica, which has the grace period in memory.
		s.Features = control.NewFeatures(s.Store, control.Config{Now: func() time.Time { return now }})
		_, c := newClaimedNode(t, s)
		expire := func(after time.Duration) int {
			t.Helper()
			now = StartTime.Add(after)
			return Must[expiry.Expired](t)(s.Expiry.Expire(ctx, now)).Claims
		}
		for at := time.Duration(0); at < 10*time.Minute; at += time.Minute {
			if expire(at) != 0 {
				t.Fatalf("the claim expired after %s", at)
			}
			if c := Must[api.Claim](t)(s.Nodes.LoadClaim(ctx, c.ID)); c.GraceUntil != nil {
				t.Fatalf("the claim has a grace period without an outage: %+v", c)
			}
		}
		// The control plane is down for an hour.
		for at := time.Hour; at < time.Hour+10*time.Minute; at += time.Minute {
			if expire(at) != 0 {
				t.Fatalf("the claim expired %s after a restart, within its ten-minute lease", at-time.Hour)
			}
			all := Must[[]api.Claim](t)(api.All(ctx, s.Nodes.Claims, api.ClaimFilter{}))
			if c := Must[api.Claim](t)(s.Nodes.LoadClaim(ctx, c.ID)); !c.Deadline(StartTime.Add(at)).Equal(StartTime.Add(70*time.Minute)) || !all[0].Deadline(StartTime.Add(at)).Equal(StartTime.Add(70*time.Minute)) || !c.Deadline(StartTime).Equal(StartTime.Add(10*time.Minute)) {
				t.Fatalf("the grace period until %s is not reported: %+v", StartTime.Add(70*time.Minute), c)
			}
			if err := ErrorOf(s.As(Ada).ReleaseClaim(ctx, c.ID)); !strings.Contains(err.Error(), "expires at "+StartTime.Add(70*time.Minute).Format(time.RFC3339)) {
				t.Fatal(err)
			}
		}
		if expire(70*time.Minute) != 1 {
			t.Fatal("the claim did not expire")
		}
		if c = Must[api.Claim](t)(s.Nodes.LoadClaim(ctx, c.ID)); c.State != api.ClaimReleased || c.Ended != api.ClaimExpired || c.GraceUntil != nil {
			t.Errorf("%+v", c)
		}
		es := Must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{Subject: "claim/" + c.ID}))
		if last := es[len(es)-1]; len(es) != 2 || last.Action != store.ActionClaimExpire || last.Actor != "system" {
			t.Errorf("%+v", es)
		}
		CheckStore(t, s)
	})
}

// TestClaimValidation checks the validation of claims and renewals.
func TestClaimValidation(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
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
			if _, err := s.At(StartTime, Scheduler).AddClaim(t.Context(), n); !api.IsCode(err, api.CodeInvalid) {
				t.Errorf("%s: %v", name, err)
			}
		}
		for _, n := range []api.CreateClaimRequest{{NodeID: "none", Holder: "x"}, {DiskID: "none", Holder: "x"}} {
			_, err := s.At(StartTime, Scheduler).AddClaim(t.Context(), n)
			WantCode(t, err, api.CodeNotFound)
		}
		_, err := s.At(StartTime, Scheduler).RenewClaim(t.Context(), c.ID, api.ClaimRenewal{Lease: 86401})
		WantCode(t, err, api.CodeInvalid)
		_, err = s.At(StartTime, Scheduler).RenewClaim(t.Context(), c.ID, api.ClaimRenewal{Reason: "a\nb"})
		WantCode(t, err, api.CodeInvalid)
		_, err = s.At(StartTime, Scheduler).RenewClaim(t.Context(), "none", api.ClaimRenewal{})
		WantCode(t, err, api.CodeNotFound)
	})
}
