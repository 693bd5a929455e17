package fleet

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

var scheduler = api.Caller{KeyID: "kube", Scope: api.ScopeFull}

// claimed is a store with one node and a claim of another scheduler on it.
func claimed(t *testing.T, s *Fleet) (node string, c api.Claim) {
	t.Helper()
	site(t, s)
	member(t, s, boxNo(1), start)
	_, m := lookAt(t, s, boxNo(1).uuid)
	return m.Node.ID, must[api.Claim](t)(s.AddClaim(t.Context(), start, scheduler, api.CreateClaimRequest{NodeID: m.Node.ID, Holder: "kubernetes/prod", Reason: "12 pods"}))
}

// TestClaims: a claim is its maker's; what it is on does not go before it is
// over, and its holder is told.
func TestClaims(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		node, c := claimed(t, s)
		if c.State != api.ClaimHeld || c.Lease != 600 || !c.ExpiresAt.Equal(start.Add(10*time.Minute)) || c.CreatedBy != "key:kube" {
			t.Errorf("%+v", c)
		}
		again := must[api.Claim](t)(s.AddClaim(ctx, start.Add(time.Minute), scheduler, api.CreateClaimRequest{NodeID: node, Holder: "kubernetes/prod", Lease: 60}))
		if again.ID != c.ID || again.Lease != 60 || !again.ExpiresAt.Equal(start.Add(2*time.Minute)) {
			t.Errorf("to claim again renews: %+v", again)
		}
		head := must[int64](t)(s.Head(ctx))
		renewed := must[api.Claim](t)(s.RenewClaim(ctx, start.Add(2*time.Minute), scheduler, c.ID, api.ClaimRenewal{Reason: "3 pods"}))
		if renewed.Lease != 60 || renewed.Reason != "3 pods" || !renewed.ExpiresAt.Equal(start.Add(3*time.Minute)) || must[int64](t)(s.Head(ctx)) != head {
			t.Errorf("a renewal is as long as the lease, and nobody's event: %+v", renewed)
		}
		for name, err := range map[string]error{
			"another's claim":  second(s.AddClaim(ctx, start, ada, api.CreateClaimRequest{NodeID: node, Holder: "kubernetes/prod"})),
			"another renews":   second(s.RenewClaim(ctx, start, ada, c.ID, api.ClaimRenewal{})),
			"another gives up": second(s.ReleaseClaim(ctx, start, ada, c.ID)),
		} {
			if !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), "key:kube") || !strings.Contains(err.Error(), "claim break") {
				t.Errorf("%s: %v", name, err)
			}
		}
		must[api.Claim](t)(s.AddClaim(ctx, start, ada, api.CreateClaimRequest{NodeID: node, Holder: "nomad"})) // beside it
		if all := must[[]api.Claim](t)(s.Claims(ctx, api.ClaimFilter{Holder: "kubernetes/prod"})); len(all) != 1 || all[0].ID != c.ID {
			t.Errorf("%+v", all)
		}

		state := func(want api.ClaimState, why string) {
			t.Helper()
			if c := must[api.Claim](t)(s.Claim(ctx, c.ID)); c.State != want || !strings.Contains(c.StateReason, why) {
				t.Errorf("%+v, want %s: %s", c, want, why)
			}
		}
		raise := func(e api.Event) {
			t.Helper()
			must[api.Node](t)(s.RaiseNode(ctx, start, ada, node, e))
		}
		is := func(want api.NodeState) {
			t.Helper()
			s.mustTick(t, start)
			if n := must[api.NodeDetail](t)(s.Node(ctx, node)); n.State != want {
				t.Errorf("the node is %s, want %s", n.State, want)
			}
		}
		raise(lifecycle.NoProvision)
		state(api.ClaimHeld, "")
		raise(lifecycle.Quiesce)
		state(api.ClaimDraining, "quiesced")
		is(api.NodeInService)
		raise(lifecycle.Resume)
		state(api.ClaimHeld, "")
		raise(lifecycle.GracefulRemove)
		state(api.ClaimDraining, "leave the fleet")
		is(api.NodeInService)
		_, err := s.AddClaim(ctx, start, scheduler, api.CreateClaimRequest{NodeID: node, Holder: "another"})
		wantCode(t, err, api.CodeConflict) // what leaves takes no new one
		_, err = s.RaiseRegistration(ctx, start, ada, boxNo(1).uuid, lifecycle.FactoryReset)
		if !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), "kubernetes/prod ("+c.ID+")") {
			t.Errorf("a factory reset waits, too: %v", err)
		}
		must[api.Claim](t)(s.ReleaseClaim(ctx, start, scheduler, c.ID))
		is(api.NodeInService) // there is another
		nomad := must[[]api.Claim](t)(s.Claims(ctx, api.ClaimFilter{}))[0]
		_, err = s.BreakClaim(ctx, start, ada, nomad.ID, " ")
		wantCode(t, err, api.CodeInvalid)
		broken := must[api.Claim](t)(s.BreakClaim(ctx, start, ada, nomad.ID, "its cluster burnt"))
		if broken.Ended != api.ClaimBroken || broken.StateReason != "its cluster burnt" {
			t.Errorf("%+v", broken)
		}
		is(api.NodeDecommissioned)
		_, err = s.RenewClaim(ctx, start, scheduler, c.ID, api.ClaimRenewal{})
		wantCode(t, err, api.CodeConflict)
		if again := must[api.Claim](t)(s.ReleaseClaim(ctx, start, ada, c.ID)); again.Ended != api.ClaimReleasedByOwner {
			t.Errorf("%+v", again) // what is over can be said to be
		}
		if all := must[[]api.Claim](t)(s.Claims(ctx, api.ClaimFilter{NodeID: node, Ended: true})); len(all) != 2 {
			t.Errorf("what ended is kept: %+v", all)
		}
		healthy(t, s)
		must[Expired](t)(s.Expire(ctx, start.Add(store.EndedRetention)))
		_, err = s.Claim(ctx, c.ID)
		wantCode(t, err, api.CodeNotFound) // but not for ever
	})
}

// TestClaimsOfDisks: removing a disk, and its node, waits for a claim on it; an
// expunge of either does not, and says so.
func TestClaimsOfDisks(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		node, onNode := claimed(t, s)
		disk := must[api.NodeDetail](t)(s.Node(ctx, node)).Disks[0].ID
		c := must[api.Claim](t)(s.AddClaim(ctx, start, scheduler, api.CreateClaimRequest{DiskID: disk, Holder: "ceph"}))
		if c.NodeID != node || c.DiskID != disk {
			t.Errorf("%+v", c)
		}
		if all := must[[]api.NodeDisk](t)(s.Disks(ctx)); len(all) == 0 || all[0].ID != disk || len(all[0].Claims) != 1 || all[0].Claims[0].ID != c.ID {
			t.Errorf("%+v", all)
		}
		poolSays(t, s, node, 1, must[api.NodeDetail](t)(s.Node(ctx, node)).Disks...)
		d := must[api.NodeDisk](t)(s.RaiseDisk(ctx, start, ada, disk, lifecycle.RemoveDisk, nil))
		if len(d.Claims) != 1 || d.Claims[0].State != api.ClaimDraining {
			t.Errorf("%+v", d)
		}
		_, err := s.AddClaim(ctx, start, scheduler, api.CreateClaimRequest{DiskID: disk, Holder: "another"})
		wantCode(t, err, api.CodeConflict)
		must[api.NodeDisk](t)(s.RaiseDisk(ctx, start, ada, disk, lifecycle.KeepDisk, nil))
		must[api.Node](t)(s.RaiseNode(ctx, start, ada, node, lifecycle.GracefulRemove))
		must[api.Claim](t)(s.ReleaseClaim(ctx, start, scheduler, onNode.ID))
		s.mustTick(t, start)
		n := must[api.NodeDetail](t)(s.Node(ctx, node))
		if n.State != api.NodeInService || len(n.Claims) != 0 || len(n.Disks[0].Claims) != 1 || n.Disks[0].Claims[0].State != api.ClaimDraining {
			t.Errorf("%+v", n)
		}
		d = must[api.NodeDisk](t)(s.RaiseDisk(ctx, start, ada, disk, lifecycle.ExpungeDisk, &api.ExpungeRequest{Confirm: disk, Reason: "burnt"}))
		if len(d.Claims) != 1 || d.Claims[0].Ended != api.ClaimGone || !strings.Contains(d.Claims[0].StateReason, "waits for no claim") {
			t.Errorf("%+v", d)
		}
		healthy(t, s)
	})
}

func TestExpungeWaitsForNoClaim(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		node, c := claimed(t, s)
		d := must[api.NodeDetail](t)(s.ExpungeNode(t.Context(), start, ada, node, api.ExpungeRequest{Confirm: boxNo(1).uuid, Reason: "burnt"}))
		if len(d.Claims) != 1 || d.Claims[0].ID != c.ID || d.Claims[0].Ended != api.ClaimGone {
			t.Errorf("%+v", d.Claims)
		}
		_, err := s.AddClaim(t.Context(), start, scheduler, api.CreateClaimRequest{NodeID: node, Holder: "kubernetes/prod"})
		wantCode(t, err, api.CodeConflict)
		healthy(t, s)
	})
}

// TestClaimsExpire: by the clock, as an event, and never before the holder had
// the chance to renew for a whole lease.
func TestClaimsExpire(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		_, c := claimed(t, s)
		look := func(after time.Duration) int {
			t.Helper()
			return must[Expired](t)(s.Expire(ctx, start.Add(after))).Claims
		}
		for at := time.Duration(0); at < 10*time.Minute; at += time.Minute {
			if look(at) != 0 {
				t.Fatalf("it is over after %s", at)
			}
			if c := must[api.Claim](t)(s.Claim(ctx, c.ID)); c.GraceUntil != nil {
				t.Fatalf("it holds for its lease, and not longer: %+v", c)
			}
		}
		// No control plane runs for an hour; then there is one again.
		for at := time.Hour; at < time.Hour+10*time.Minute; at += time.Minute {
			if look(at) != 0 {
				t.Fatalf("it is over %s after a restart, and is good for ten minutes", at-time.Hour)
			}
			all := must[[]api.Claim](t)(s.Claims(ctx, api.ClaimFilter{}))
			if c := must[api.Claim](t)(s.Claim(ctx, c.ID)); !c.Deadline(start.Add(at)).Equal(start.Add(70*time.Minute)) || !all[0].Deadline(start.Add(at)).Equal(start.Add(70*time.Minute)) || !c.Deadline(start).Equal(start.Add(10*time.Minute)) {
				t.Fatalf("it is given until %s after the restart, and that is not said: %+v", start.Add(70*time.Minute), c)
			}
			if err := second(s.ReleaseClaim(ctx, start.Add(at), ada, c.ID)); !strings.Contains(err.Error(), "ends at "+start.Add(70*time.Minute).Format(time.RFC3339)) {
				t.Fatal(err)
			}
		}
		if look(70*time.Minute) != 1 {
			t.Fatal("it is not over")
		}
		if c = must[api.Claim](t)(s.Claim(ctx, c.ID)); c.State != api.ClaimReleased || c.Ended != api.ClaimExpired || c.GraceUntil != nil {
			t.Errorf("%+v", c)
		}
		es := must[[]api.AuditEntry](t)(s.Audit(ctx, api.AuditFilter{Subject: "claim/" + c.ID}))
		if last := es[len(es)-1]; len(es) != 2 || last.Action != store.ActionClaimExpire || last.Actor != "system" {
			t.Errorf("%+v", es)
		}
		healthy(t, s)
	})
}

// TestClaimsRefused: what is no claim.
func TestClaimsRefused(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		node, c := claimed(t, s)
		for name, n := range map[string]api.CreateClaimRequest{
			"on nothing":    {Holder: "x"},
			"on both":       {NodeID: node, DiskID: "d", Holder: "x"},
			"of nobody":     {NodeID: node, Holder: "  "},
			"of two lines":  {NodeID: node, Holder: "a\nb"},
			"long":          {NodeID: node, Holder: strings.Repeat("x", 65)},
			"long reason":   {NodeID: node, Holder: "x", Reason: strings.Repeat("x", 513)},
			"too short":     {NodeID: node, Holder: "x", Lease: 9},
			"too long":      {NodeID: node, Holder: "x", Lease: 86401},
			"before it was": {NodeID: node, Holder: "x", Lease: -1},
			"of centuries":  {NodeID: node, Holder: "x", Lease: 1<<64/1_000_000_000 + 11}, // in nanoseconds, ten seconds more than a number holds
		} {
			if _, err := s.AddClaim(t.Context(), start, scheduler, n); !api.IsCode(err, api.CodeInvalid) {
				t.Errorf("%s: %v", name, err)
			}
		}
		for _, n := range []api.CreateClaimRequest{{NodeID: "none", Holder: "x"}, {DiskID: "none", Holder: "x"}} {
			_, err := s.AddClaim(t.Context(), start, scheduler, n)
			wantCode(t, err, api.CodeNotFound)
		}
		_, err := s.RenewClaim(t.Context(), start, scheduler, c.ID, api.ClaimRenewal{Lease: 86401})
		wantCode(t, err, api.CodeInvalid)
		_, err = s.RenewClaim(t.Context(), start, scheduler, c.ID, api.ClaimRenewal{Reason: "a\nb"})
		wantCode(t, err, api.CodeInvalid)
		_, err = s.RenewClaim(t.Context(), start, scheduler, "none", api.ClaimRenewal{})
		wantCode(t, err, api.CodeNotFound)
	})
}
