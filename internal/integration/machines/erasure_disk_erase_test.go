package machines_test

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/expiry"
	"muster.internal/internal/control/recovery"
	"muster.internal/internal/domain/lifecycle"
)

// An erasureFixture has two nodes. The first has disk X1 with old contents, and the blank disk X2.
type erasureFixture struct {
	*DiskFixture
	old, blank api.HardwareDisk
}

func newErasureFixture(t *testing.T, s *Fixture) *erasureFixture {
	g := &erasureFixture{NewDiskFixture(t, s), DiskInSlot("sdx", "X1", api.Content{Kind: "ext4"}), DiskInSlot("sdy", "X2")}
	g.ReportDisks(0, g.old, g.blank)
	ReportPool(t, s, g.Nodes[0], 1, Must[api.NodeDetail](t)(s.Nodes.LoadNode(t.Context(), g.Nodes[0])).Disks...)
	return g
}

func (g *erasureFixture) request(serial string) api.EraseDiskRequest {
	g.T.Helper()
	p := Must[api.ErasurePlan](g.T)(g.Fixture.Erasure.PlanErasure(g.T.Context(), g.Nodes[0], serial))
	return api.EraseDiskRequest{Disk: serial, Plan: p.Digest, Confirm: serial}
}

func (g *erasureFixture) erase(r api.EraseDiskRequest) (api.Erasure, error) {
	g.Now = g.Now.Add(time.Second)
	return g.Fixture.Erasure.ApproveDiskErasure(g.T.Context(), g.Now, Ada, g.Nodes[0], r)
}

func (g *erasureFixture) approve(serial string) api.Erasure {
	g.T.Helper()
	return Must[api.Erasure](g.T)(g.erase(g.request(serial)))
}

// report sends a report as the agent of a node, and returns whether it may proceed.
func (g *erasureFixture) report(node int, r api.ErasureReport) bool {
	g.T.Helper()
	return Must[api.ErasureReceipt](g.T)(g.Fixture.At(g.Now, api.Caller{NodeID: g.Nodes[node]}).LinkErasure(g.T.Context(), r)).Proceed
}

func (g *erasureFixture) start(e api.Erasure) bool {
	g.T.Helper()
	return g.report(0, api.ErasureReport{ID: e.ID, Start: &e.Disk})
}

func (g *erasureFixture) want(e api.Erasure, state api.ErasureState, problem string) {
	g.T.Helper()
	if e = Must[api.Erasure](g.T)(g.Fixture.Erasure.Erasure(g.T.Context(), e.ID)); e.State != state || !strings.Contains(e.Problem, problem) {
		g.T.Fatalf("the erasure is %s (%s), want %s (%s)", e.State, e.Problem, state, problem)
	}
	offered := false
	for _, r := range Must[delivery.PendingUpdates](g.T)(g.Fixture.Delivery.PendingUpdates(g.T.Context(), g.Nodes[0], 99)).Erasures {
		offered = offered || r.ID == e.ID
	}
	if offered != (state == api.ErasurePending || state == api.ErasureRunning) {
		g.T.Fatalf("in state %s, offered to the agent: %v", state, offered)
	}
}

func verifiedResult(e api.Erasure) *api.ErasureResult {
	return &api.ErasureResult{ID: e.ID, Disk: e.Disk, Method: api.ErasureOverwrite, Category: api.ErasureClear, Bytes: e.Disk.Size,
		Verification: api.ErasureVerification{Passed: true, BytesRead: e.Disk.Size}}
}

func TestErasureApproval(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, g := t.Context(), newErasureFixture(t, s)
		refused := func(r api.EraseDiskRequest, text string) {
			t.Helper()
			_, err := g.erase(r)
			WantErrorText(t, err, text)
		}
		r := g.request("X1")
		_, err := s.Erasure.ApproveDiskErasure(ctx, g.Now, api.Caller{KeyID: "k", Scope: api.ScopeFull}, g.Nodes[0], r)
		WantCode(t, err, api.CodeForbidden)
		refused(api.EraseDiskRequest{Disk: "X1", Plan: r.Plan, Confirm: "X2"}, "not the serial number")
		refused(api.EraseDiskRequest{Disk: "X2", Plan: r.Plan, Confirm: "X2"}, "not the disk that was reviewed")
		refused(g.request(PoolDisks(MachineNo(1))[0].Serial), "it is in service")

		swapped := []api.HardwareDisk{DiskInSlot("sdx", "X2"), DiskInSlot("sdy", "X1", api.Content{Kind: "xfs"})}
		g.ReportDisks(0, swapped...)
		refused(api.EraseDiskRequest{Disk: "sdx", Plan: r.Plan, Confirm: "X1"}, "not the disk that was reviewed")
		refused(r, "has changed since")
		g.ReportDisks(0, g.old, g.blank)

		g.ReportDisks(1, DiskInSlot("sdz", "X3"))
		Must[api.AdoptedDisk](t)(g.Adopt(1, "X3"))
		g.ReportDisks(0, g.old, g.blank, DiskInSlot("sdz", "X3"))
		refused(g.request("X3"), "still in service on node")

		ExecSQL(t, s, "UPDATE registrations SET enrollment_method = 'token'")
		refused(r, "shared")
		ExecSQL(t, s, "UPDATE registrations SET enrollment_method = 'netboot'")

		e := Must[api.Erasure](t)(g.erase(r))
		refused(g.request("X1"), "is being erased")
		Must[api.Erasure](t)(s.At(g.Now, Ada).CancelErasure(ctx, e.ID, api.CancelErasureRequest{}))
		if g.start(e) {
			t.Error("a canceled erasure may start")
		}
		g.want(e, api.ErasureCanceled, "not touched")
		refused(r, "has changed since") // an approval works once
	})
}

func TestErasureExcludesUse(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, g := t.Context(), newErasureFixture(t, s)
		e := g.approve("X2")
		_, err := g.Adopt(0, "X2")
		WantErrorText(t, err, "is being erased")
		_, err = s.At(g.Now, Ada).ReplaceDisk(ctx, g.DiskBySerial(0, PoolDisks(MachineNo(1))[0].Serial).ID, api.ReplaceDiskRequest{By: "X2"})
		WantErrorText(t, err, "is being erased")
		g.ReportDisks(1, g.blank) // a disk with two ports
		_, err = g.Adopt(1, "X2")
		WantErrorText(t, err, "is being erased")
		g.ReportDisks(1)
		if g.report(1, api.ErasureReport{ID: e.ID, Start: &e.Disk}) || !g.start(e) || !g.start(e) {
			t.Fatal("only the disk's node may start and resume")
		}
		_, err = s.At(g.Now, Ada).CancelErasure(ctx, e.ID, api.CancelErasureRequest{})
		WantErrorText(t, err, "it has started")
		g.report(0, api.ErasureReport{ID: e.ID, Result: verifiedResult(e)})
		g.want(e, api.ErasureErased, "")

		policy := Must[api.BootPolicy](t)(s.Netboot.BootPolicy(ctx))
		policy.AdoptDisks = api.AdoptAuto
		Must[api.BootPolicy](t)(s.At(g.Now, Ada).SetBootPolicy(ctx, policy))
		if g.ReportDisks(0, g.blank, DiskInSlot("sdz", "X3")); g.DiskBySerial(0, "X2").ID != "" || g.DiskBySerial(0, "X3").ID == "" {
			t.Error("the policy must adopt the new disk, and not the erased one")
		}

		disk := Must[api.AdoptedDisk](t)(g.Adopt(0, "X2"))
		r := g.request("X2")
		r.Removal = lifecycle.RemoveDisk
		waiting := Must[api.Erasure](t)(g.erase(r))
		if g.start(waiting) {
			t.Error("an erasure may start before the disk is decommissioned")
		}
		g.want(waiting, api.ErasureWaiting, "")
		Must[api.NodeDisk](t)(s.Hardware.ChangeDisk(ctx, g.Now, Ada, disk.ID, lifecycle.KeepDisk, nil))
		g.want(waiting, api.ErasureCanceled, "removal was canceled")

		g.ReportDisks(0, g.old, g.blank)
		running := g.approve("X1")
		g.start(running)
		Must[api.Node](t)(s.At(g.Now, Ada).TransitionNode(ctx, g.Nodes[0], lifecycle.GracefulRemove))
		Must[expiry.Expired](t)(s.Expiry.Expire(ctx, g.Now))
		g.want(running, api.ErasureRunning, "")
		Must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, g.Now, Ada, g.Nodes[0], api.ExpungeRequest{Confirm: MachineNo(1).UUID, Reason: "stolen"}))
		g.want(running, api.ErasureFailed, "partly erased")
		g.want(e, api.ErasureErased, "")
	})
}

func TestErasureEndsWithoutCertificate(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, g := t.Context(), newErasureFixture(t, s)
		for problem, falsify := range map[string]func(*api.ErasureResult){
			"another disk": func(r *api.ErasureResult) { r.Disk = g.blank.Disk },
			"only 0 of":    func(r *api.ErasureResult) { r.Bytes = 0 },
			"not verified": func(r *api.ErasureResult) { r.Verification.Passed = false },
			"larger than":  func(r *api.ErasureResult) { r.Notes = []string{strings.Repeat("x", 1<<20)} },
			"malformed":    func(r *api.ErasureResult) { r.StartedAt = StartTime.In(time.FixedZone("", 24*60*60)) },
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
		g.Now = g.Now.Add(time.Hour)
		g.start(e) // before the expiry pass
		g.want(e, api.ErasureExpired, "not touched")

		e = g.approve("X1")
		g.start(e)
		for _, state := range []api.ErasureState{api.ErasureRunning, api.ErasureRunning, api.ErasureFailed} {
			if g.Now = g.Now.Add(23 * time.Hour); state == api.ErasureRunning {
				g.report(0, api.ErasureReport{ID: e.ID, Progress: &api.ErasureProgress{}})
			}
			Must[expiry.Expired](t)(s.Expiry.Expire(ctx, g.Now.Add(2*time.Hour)))
			g.want(e, state, "")
		}

		running, pending := g.approve("X1"), g.approve("X2")
		g.start(running)
		Must[bool](t)(s.Recovery.EnterRecovery(ctx, g.Now, api.SystemCaller, recovery.Evidence{Cause: "the database was restored"}))
		if err := s.Recovery.SaveResumption(ctx, g.Now, Ada); err != nil {
			t.Fatal(err)
		}
		if g.start(running) || g.start(pending) {
			t.Error("a restored database lets an erasure start")
		}
		g.want(running, api.ErasureFailed, "went back in time")
		g.want(pending, api.ErasureCanceled, "went back in time")
		g.want(pending, api.ErasureCanceled, "the disk may have been erased")
	})
}

func TestErasureResultNamesTheApprovedDisk(t *testing.T) {
	s := NewFixture(t, SQLiteURL(t))
	g := newErasureFixture(t, s)
	g.old.WWN = "0x5000c500aabbcc01"
	g.ReportDisks(0, g.old)
	e := g.approve("X1")
	g.start(e)
	result := verifiedResult(e)
	result.Disk.Serial, result.Disk.Model = "", "another model"
	g.report(0, api.ErasureReport{ID: e.ID, Result: result})
	g.want(e, api.ErasureErased, "")
	if got := Must[api.Erasure](t)(s.Erasure.Erasure(t.Context(), e.ID)).Result.Disk; got.Describe() != e.Disk.Describe() {
		t.Errorf("the certificate would name %s, not %s", got.Describe(), e.Disk.Describe())
	}
}

func TestMarkingSharedEndsErasures(t *testing.T) {
	s := NewFixture(t, SQLiteURL(t))
	g := newErasureFixture(t, s)
	running, pending := g.approve("X1"), g.approve("X2")
	g.start(running)
	Must[[]api.MachineSettings](t)(s.At(g.Now, Ada).ChangeMachines(t.Context(), api.MachineChange{
		IDs: []string{running.ServerUUID}, Ownership: api.SharedMachine,
	}))
	if g.report(0, api.ErasureReport{ID: running.ID, Progress: &api.ErasureProgress{}}) {
		t.Error("a shared machine goes on erasing")
	}
	g.want(running, api.ErasureFailed, "shared")
	g.want(pending, api.ErasureCanceled, "shared")
}

func TestErasureDoesNotFollowTakeover(t *testing.T) {
	s := NewFixture(t, SQLiteURL(t))
	g, other := newErasureFixture(t, s), MachineNo(7)
	e := g.approve("X1")
	token, secret := IssueToken(t, s, api.IssueEnrollmentTokenRequest{AsNode: g.Nodes[0]})
	Must[api.EnrollReply](t)(s.Registration.RedeemToken(t.Context(), StartTime, Anonymous, other.EnrollRequest(token, secret, 1)))
	Must[[]api.MachineSettings](t)(s.At(StartTime, Ada).ChangeMachines(t.Context(), api.MachineChange{IDs: []string{other.UUID}, Ownership: api.FleetOwned}))
	if g.start(e) {
		t.Error("an approval for one machine erases a disk in another")
	}
	g.want(e, api.ErasureFailed, "other hardware")
}
