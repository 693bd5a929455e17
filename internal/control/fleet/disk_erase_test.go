package fleet

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/expiry"
	"muster.internal/internal/control/recovery"
	"muster.internal/internal/domain/lifecycle"
)

// An erasureFixture has two nodes. The first has disk X1 with old contents, and the blank disk X2.
type erasureFixture struct {
	*diskFixture
	old, blank api.HardwareDisk
}

func newErasureFixture(t *testing.T, s *Fleet) *erasureFixture {
	g := &erasureFixture{newDiskFixture(t, s), diskInSlot("sdx", "X1", api.Content{Kind: "ext4"}), diskInSlot("sdy", "X2")}
	g.reportDisks(0, g.old, g.blank)
	reportPool(t, s, g.nodes[0], 1, must[api.NodeDetail](t)(s.Nodes.LoadNode(t.Context(), g.nodes[0])).Disks...)
	return g
}

func (g *erasureFixture) request(serial string) api.EraseDiskRequest {
	g.t.Helper()
	p := must[api.ErasurePlan](g.t)(g.s.Erasure.PlanErasure(g.t.Context(), g.nodes[0], serial))
	return api.EraseDiskRequest{Disk: serial, Plan: p.Digest, Confirm: serial}
}

func (g *erasureFixture) erase(r api.EraseDiskRequest) (api.Erasure, error) {
	g.now = g.now.Add(time.Second)
	return g.s.Erasure.ApproveDiskErasure(g.t.Context(), g.now, ada, g.nodes[0], r)
}

func (g *erasureFixture) approve(serial string) api.Erasure {
	g.t.Helper()
	return must[api.Erasure](g.t)(g.erase(g.request(serial)))
}

// report sends a report as the agent of a node, and returns whether it may proceed.
func (g *erasureFixture) report(node int, r api.ErasureReport) bool {
	g.t.Helper()
	return must[api.ErasureReceipt](g.t)(g.s.At(g.now, api.Caller{NodeID: g.nodes[node]}).LinkErasure(g.t.Context(), r)).Proceed
}

func (g *erasureFixture) start(e api.Erasure) bool {
	g.t.Helper()
	return g.report(0, api.ErasureReport{ID: e.ID, Start: &e.Disk})
}

func (g *erasureFixture) want(e api.Erasure, state api.ErasureState, problem string) {
	g.t.Helper()
	if e = must[api.Erasure](g.t)(g.s.Erasure.Erasure(g.t.Context(), e.ID)); e.State != state || !strings.Contains(e.Problem, problem) {
		g.t.Fatalf("the erasure is %s (%s), want %s (%s)", e.State, e.Problem, state, problem)
	}
	offered := false
	for _, r := range must[delivery.PendingUpdates](g.t)(g.s.Delivery.PendingUpdates(g.t.Context(), g.nodes[0], 99)).Erasures {
		offered = offered || r.ID == e.ID
	}
	if offered != (state == api.ErasurePending || state == api.ErasureRunning) {
		g.t.Fatalf("in state %s, offered to the agent: %v", state, offered)
	}
}

func verifiedResult(e api.Erasure) *api.ErasureResult {
	return &api.ErasureResult{ID: e.ID, Disk: e.Disk, Method: api.ErasureOverwrite, Category: api.ErasureClear, Bytes: e.Disk.Size,
		Verification: api.ErasureVerification{Passed: true, BytesRead: e.Disk.Size}}
}

func TestErasureApproval(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, g := t.Context(), newErasureFixture(t, s)
		refused := func(r api.EraseDiskRequest, text string) {
			t.Helper()
			_, err := g.erase(r)
			wantErrorText(t, err, text)
		}
		r := g.request("X1")
		_, err := s.Erasure.ApproveDiskErasure(ctx, g.now, api.Caller{KeyID: "k", Scope: api.ScopeFull}, g.nodes[0], r)
		wantCode(t, err, api.CodeForbidden)
		refused(api.EraseDiskRequest{Disk: "X1", Plan: r.Plan, Confirm: "X2"}, "not the serial number")
		refused(api.EraseDiskRequest{Disk: "X2", Plan: r.Plan, Confirm: "X2"}, "not the disk that was reviewed")
		refused(g.request(poolDisks(machineNo(1))[0].Serial), "it is in service")

		swapped := []api.HardwareDisk{diskInSlot("sdx", "X2"), diskInSlot("sdy", "X1", api.Content{Kind: "xfs"})}
		g.reportDisks(0, swapped...)
		refused(api.EraseDiskRequest{Disk: "sdx", Plan: r.Plan, Confirm: "X1"}, "not the disk that was reviewed")
		refused(r, "has changed since")
		g.reportDisks(0, g.old, g.blank)

		g.reportDisks(1, diskInSlot("sdz", "X3"))
		must[api.AdoptedDisk](t)(g.adopt(1, "X3"))
		g.reportDisks(0, g.old, g.blank, diskInSlot("sdz", "X3"))
		refused(g.request("X3"), "still in service on node")

		execSQL(t, s, "UPDATE registrations SET enrollment_method = 'token'")
		refused(r, "shared")
		execSQL(t, s, "UPDATE registrations SET enrollment_method = 'netboot'")

		e := must[api.Erasure](t)(g.erase(r))
		refused(g.request("X1"), "is being erased")
		must[api.Erasure](t)(s.At(g.now, ada).CancelErasure(ctx, e.ID, api.CancelErasureRequest{}))
		if g.start(e) {
			t.Error("a canceled erasure may start")
		}
		g.want(e, api.ErasureCanceled, "not touched")
		refused(r, "has changed since") // an approval works once
	})
}

func TestErasureExcludesUse(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, g := t.Context(), newErasureFixture(t, s)
		e := g.approve("X2")
		_, err := g.adopt(0, "X2")
		wantErrorText(t, err, "is being erased")
		_, err = s.At(g.now, ada).ReplaceDisk(ctx, g.diskBySerial(0, poolDisks(machineNo(1))[0].Serial).ID, api.ReplaceDiskRequest{By: "X2"})
		wantErrorText(t, err, "is being erased")
		g.reportDisks(1, g.blank) // a disk with two ports
		_, err = g.adopt(1, "X2")
		wantErrorText(t, err, "is being erased")
		g.reportDisks(1)
		if g.report(1, api.ErasureReport{ID: e.ID, Start: &e.Disk}) || !g.start(e) || !g.start(e) {
			t.Fatal("only the disk's node may start and resume")
		}
		_, err = s.At(g.now, ada).CancelErasure(ctx, e.ID, api.CancelErasureRequest{})
		wantErrorText(t, err, "it has started")
		g.report(0, api.ErasureReport{ID: e.ID, Result: verifiedResult(e)})
		g.want(e, api.ErasureErased, "")

		policy := must[api.BootPolicy](t)(s.Netboot.BootPolicy(ctx))
		policy.AdoptDisks = api.AdoptAuto
		must[api.BootPolicy](t)(s.At(g.now, ada).SetBootPolicy(ctx, policy))
		if g.reportDisks(0, g.blank, diskInSlot("sdz", "X3")); g.diskBySerial(0, "X2").ID != "" || g.diskBySerial(0, "X3").ID == "" {
			t.Error("the policy must adopt the new disk, and not the erased one")
		}

		disk := must[api.AdoptedDisk](t)(g.adopt(0, "X2"))
		r := g.request("X2")
		r.Removal = lifecycle.RemoveDisk
		waiting := must[api.Erasure](t)(g.erase(r))
		if g.start(waiting) {
			t.Error("an erasure may start before the disk is decommissioned")
		}
		g.want(waiting, api.ErasureWaiting, "")
		must[api.NodeDisk](t)(s.Hardware.ChangeDisk(ctx, g.now, ada, disk.ID, lifecycle.KeepDisk, nil))
		g.want(waiting, api.ErasureCanceled, "removal was canceled")

		g.reportDisks(0, g.old, g.blank)
		running := g.approve("X1")
		g.start(running)
		must[api.Node](t)(s.At(g.now, ada).TransitionNode(ctx, g.nodes[0], lifecycle.GracefulRemove))
		must[expiry.Expired](t)(s.Expiry.Expire(ctx, g.now))
		g.want(running, api.ErasureRunning, "")
		must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, g.now, ada, g.nodes[0], api.ExpungeRequest{Confirm: machineNo(1).uuid, Reason: "stolen"}))
		g.want(running, api.ErasureFailed, "partly erased")
		g.want(e, api.ErasureErased, "")
	})
}

func TestErasureEndsWithoutCertificate(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, g := t.Context(), newErasureFixture(t, s)
		for problem, falsify := range map[string]func(*api.ErasureResult){
			"another disk": func(r *api.ErasureResult) { r.Disk = g.blank.Disk },
			"only 0 of":    func(r *api.ErasureResult) { r.Bytes = 0 },
			"not verified": func(r *api.ErasureResult) { r.Verification.Passed = false },
			"larger than":  func(r *api.ErasureResult) { r.Notes = []string{strings.Repeat("x", 1<<20)} },
			"malformed":    func(r *api.ErasureResult) { r.StartedAt = startTime.In(time.FixedZone("", 24*60*60)) },
			"frozen":       func(r *api.ErasureResult) { r.Failure = &api.ErasureFailure{Message: "frozen"} },
		} {
			e := g.approve("X1")
			g.start(e)
			result := verifiedResult(e)
			falsify(result)
			g.report(0, api.ErasureReport{ID: e.ID, Result: result})
			g.report(0, api.ErasureReport{ID: e.ID, Result: verifiedResult(e)})
			g.want(e, api.ErasureFailed, problem)
		}

		e := g.approve("X1")
		g.report(0, api.ErasureReport{ID: e.ID, Result: verifiedResult(e)})
		g.want(e, api.ErasureFailed, "no permission")

		e = g.approve("X1")
		e.Disk.Contents = []api.Content{{Kind: "xfs", Name: "new"}}
		g.start(e)
		g.want(e, api.ErasureFailed, "it now contains xfs")

		e = g.approve("X1")
		g.report(0, api.ErasureReport{ID: e.ID, Start: &api.Disk{}})
		g.want(e, api.ErasureFailed, "not attached")

		e = g.approve("X1")
		g.now = g.now.Add(time.Hour)
		g.start(e) // before the expiry pass
		g.want(e, api.ErasureExpired, "not touched")

		e = g.approve("X1")
		g.start(e)
		for _, state := range []api.ErasureState{api.ErasureRunning, api.ErasureRunning, api.ErasureFailed} {
			if g.now = g.now.Add(23 * time.Hour); state == api.ErasureRunning {
				g.report(0, api.ErasureReport{ID: e.ID, Progress: &api.ErasureProgress{}})
			}
			must[expiry.Expired](t)(s.Expiry.Expire(ctx, g.now.Add(2*time.Hour)))
			g.want(e, state, "")
		}

		running, pending := g.approve("X1"), g.approve("X2")
		g.start(running)
		must[bool](t)(s.Recovery.EnterRecovery(ctx, g.now, api.SystemCaller, recovery.Evidence{Cause: "the database was restored"}))
		if err := s.Recovery.SaveResumption(ctx, g.now, ada); err != nil {
			t.Fatal(err)
		}
		if g.start(running) || g.start(pending) {
			t.Error("a restored database lets an erasure start")
		}
		g.want(running, api.ErasureFailed, "went back in time")
		g.want(pending, api.ErasureCanceled, "went back in time")
	})
}

func TestErasureResultNamesTheApprovedDisk(t *testing.T) {
	s := openFleet(t, sqliteURL(t))
	g := newErasureFixture(t, s)
	g.old.WWN = "0x5000c500aabbcc01"
	g.reportDisks(0, g.old)
	e := g.approve("X1")
	g.start(e)
	result := verifiedResult(e)
	result.Disk.Serial, result.Disk.Model = "", "another model"
	g.report(0, api.ErasureReport{ID: e.ID, Result: result})
	g.want(e, api.ErasureErased, "")
	if got := must[api.Erasure](t)(s.Erasure.Erasure(t.Context(), e.ID)).Result.Disk; got.Describe() != e.Disk.Describe() {
		t.Errorf("the certificate would name %s, not %s", got.Describe(), e.Disk.Describe())
	}
}

func TestMarkingSharedEndsErasures(t *testing.T) {
	s := openFleet(t, sqliteURL(t))
	g := newErasureFixture(t, s)
	running, pending := g.approve("X1"), g.approve("X2")
	g.start(running)
	must[api.MachinePower](t)(s.At(g.now, ada).SetOwnership(t.Context(), running.ServerUUID, api.OwnershipRequest{Ownership: api.SharedMachine}))
	if g.report(0, api.ErasureReport{ID: running.ID, Progress: &api.ErasureProgress{}}) {
		t.Error("a shared machine goes on erasing")
	}
	g.want(running, api.ErasureFailed, "shared")
	g.want(pending, api.ErasureCanceled, "shared")
}

func TestErasureDoesNotFollowTakeover(t *testing.T) {
	s := openFleet(t, sqliteURL(t))
	g, other := newErasureFixture(t, s), machineNo(7)
	e := g.approve("X1")
	token, secret := issueToken(t, s, api.IssueEnrollmentTokenRequest{AsNode: g.nodes[0]})
	must[api.EnrollReply](t)(s.Registration.RedeemToken(t.Context(), startTime, anonymous, other.enrollRequest(token, secret, 1)))
	must[api.MachinePower](t)(s.At(startTime, ada).SetOwnership(t.Context(), other.uuid, api.OwnershipRequest{Ownership: api.FleetOwned}))
	if g.start(e) {
		t.Error("an approval for one machine erases a disk in another")
	}
	g.want(e, api.ErasureFailed, "other hardware")
}
