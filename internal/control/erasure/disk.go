package erasure

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/hardware"
	"muster.internal/internal/control/power"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
	"muster.internal/internal/domain/work"
)

var (
	erasureList = db.DefineList(&db.List{
		Name:       "erasures/list",
		Key:        []db.Key{db.IntKey("created_at"), db.TextKey("erasure_id")},
		Descending: true,
		Select:     `SELECT document FROM erasures`,
	})
	countErasuresQuery   = db.Define("erasures/count", `SELECT state, COUNT(*) FROM erasures GROUP BY state`)
	OverdueErasuresQuery = db.Define("expiry/erasures", `SELECT erasure_id FROM erasures WHERE deadline <= $1 ORDER BY deadline`)
)

// PlanErasure returns the plan for erasing one attached disk of a node, for a person to review. The
// argument name is the disk's ID, serial number, WWN or path.
func (s *Service) PlanErasure(ctx context.Context, nodeID, name string) (p api.ErasurePlan, err error) {
	err = s.Snapshot(ctx, "planning an erasure", func(r *db.ReadTx) error {
		n, err := store.FindNodeByID(r, nodeID)
		if err != nil {
			return err
		}
		p, _, err = planErasure(r, n, name)
		return err
	})
	return p, err
}

func planErasure(from db.Querier, n api.Node, name string) (p api.ErasurePlan, d disklayout.Attached, err error) {
	attached, err := hardware.FindReportedDisks(from, n)
	if err != nil {
		return p, d, err
	}
	hasNameAsID := func(a disklayout.Attached) bool { return name != "" && a.Record.ID == name }
	if i := slices.IndexFunc(attached, hasNameAsID); i >= 0 {
		d = attached[i]
	} else if d, err = hardware.FindAttachedDisk(n, attached, name); err != nil {
		return p, d, err
	}
	p, err = planDiskErasure(from, n, d)
	return p, d, err
}

// planDiskErasure returns the plan for erasing d. The plan's digest covers the disk's contents, and a
// number that grows with each erasure of this disk on this node. An approval must quote the digest, so
// it can be used only once, and only for the disk as it was reviewed.
func planDiskErasure(from db.Querier, n api.Node, d disklayout.Attached) (api.ErasurePlan, error) {
	p := api.ErasurePlan{NodeID: n.ID, NodeName: cmp.Or(n.Hostname, n.Serial), Disk: d.Disk, DiskID: d.Record.ID}
	if _, err := from.Get(hardware.ErasureAttemptQuery, []any{d.PreciseIdentity(), n.ID}, &p.Attempt); err != nil {
		return p, err
	}
	var err error
	p.Digest, err = erasurePlanDigest(p.NodeID, p.DiskID, p.Attempt, d.PreciseIdentity(), d.Size, d.Contents)
	return p, err
}

// erasurePlanDigest returns the digest of an erasure plan. The given values are those that must not
// change between the review of the plan and its approval.
func erasurePlanDigest(values ...any) (string, error) {
	text, err := json.Marshal(values)
	sum := sha256.Sum256(text)
	return hex.EncodeToString(sum[:]), err
}

// EraseDisk approves the erasure of a disk. The request may also expunge the disk, which gives up its
// data without moving it. Such a request is refused if the disk has the last copy of a module's data,
// unless r.AbandonData names the module.
func (op Operations) EraseDisk(ctx context.Context, nodeID string, r api.EraseDiskRequest) (api.Erasure, error) {
	if err := op.History.CheckNotRecovering(ctx); err != nil {
		return api.Erasure{}, err
	}
	if r.Removal != lifecycle.ExpungeDisk {
		return op.ApproveDiskErasure(ctx, op.Now(), op.by, nodeID, r)
	}
	plan, err := op.PlanErasure(ctx, nodeID, r.Disk)
	if err != nil {
		return api.Erasure{}, err
	}
	guarded, err := op.planning.GuardLoss(ctx, nil, []string{plan.DiskID}, r.AbandonData)
	if err != nil {
		return api.Erasure{}, err
	}
	return op.ApproveDiskErasure(guarded, op.Now(), op.by, nodeID, r)
}

// ApproveDiskErasure records a person's approval to erase a disk. If the disk is still in service, it
// also starts the removal of the disk that r.Removal asks for.
func (s *Service) ApproveDiskErasure(
	ctx context.Context, now time.Time, by api.Caller, nodeID string, r api.EraseDiskRequest,
) (e api.Erasure, err error) {
	if err := cmp.Or(by.Require(api.ActErase, "erase a disk"), validateErasure(r)); err != nil {
		return e, err
	}
	err = s.Write(ctx, "approving an erasure", now, by, func(t *store.Tx) error {
		m, err := t.LoadMachineByNode(nodeID)
		if err != nil {
			return err
		}
		plan, d, err := planErasure(t, m.Node, r.Disk)
		if err != nil {
			return err
		}
		kind := work.DiskErasure
		if d.InService() {
			kind = work.PlannedErasure
		}
		if err := store.CheckWork(t, m, kind, "erase disk "+d.Disk.Name()+" of node "+m.Node.Title()); err != nil {
			return err
		}
		reason, err := approvalBlocker(t, m, d, r)
		if err != nil {
			return err
		}
		if reason != "" {
			return api.Problemf(api.CodeConflict, "cannot erase disk %s of node %s: %s", d.Disk.Name(), m.Node.Title(), reason)
		}
		if r.Plan != plan.Digest {
			return api.Problemf(api.CodeConflict,
				"cannot erase disk %s of node %s: this is not the disk that was reviewed, or it has changed since; review it again",
				d.Disk.Name(), m.Node.Title())
		}
		if want, name := plan.Confirmation(); r.Confirm != want {
			return api.Invalid("confirm", "this is not the %s of the disk", name)
		}

		e = api.Erasure{
			State: api.ErasurePending, ErasurePlan: plan, ServerUUID: m.UUID, MachineSerial: m.Registration.Serial,
			Method: r.Method, Reason: r.Reason, ApprovedBy: by.String(), ApprovedAt: t.Now.UTC(),
		}
		// A disk that is in service has to be removed or expunged first, and the erasure waits for that.
		if d.InService() {
			e.State, e.Removal = api.ErasureWaiting, r.Removal
			var confirm *api.ExpungeRequest
			loss := lifecycle.GracefulRemove
			if r.Removal == lifecycle.ExpungeDisk {
				confirm = &api.ExpungeRequest{Confirm: e.DiskID, Reason: r.Reason}
				loss = lifecycle.Expunge
			}
			// Describe the removal, so that a dry run can preview its impact on workloads.
			core.Assume(ctx, planner.WhatIf{Event: loss, Disks: []string{e.DiskID}})
			if _, err := hardware.ApplyDiskEvent(t, e.DiskID, r.Removal, confirm); err != nil {
				return err
			}
		}
		if e.ID, err = t.Store.NewUUID(t.Now.UnixMilli()); err != nil {
			return err
		}
		return t.AddErasure(&e)
	})
	return e, err
}

// validateErasure checks those of the optional fields of r that are set.
func validateErasure(r api.EraseDiskRequest) error {
	if r.Method != "" {
		if err := api.OneOf("method", r.Method, api.ErasureMethods); err != nil {
			return err
		}
	}
	if r.Removal != "" {
		if err := api.OneOf("removal", r.Removal, []api.Event{lifecycle.RemoveDisk, lifecycle.ExpungeDisk}); err != nil {
			return err
		}
	}
	if r.Reason != "" {
		return store.ValidateReason(r.Reason)
	}
	return nil
}

// approvalBlocker returns the reason why the erasure of d cannot be approved, or "".
func approvalBlocker(t *store.Tx, m *store.Machine, d disklayout.Attached, r api.EraseDiskRequest) (string, error) {
	removing := r.Removal != "" && d.InService()
	reason, err := erasureBlocker(t, m, d, removing)
	if err != nil {
		return "", err
	}
	if reason != "" {
		return reason, nil
	}
	// No resource that is declared directly on the node may use the disk. If the disk is to be removed
	// before the erasure, the removal checks this instead.
	if !removing {
		reason, err := t.DescribeOwnUse(m.Node.ID, d.Disk)
		if err != nil {
			return "", err
		}
		if reason != "" {
			return reason, nil
		}
	}
	link, err := store.FindLink(t, m.Node.ID)
	if err != nil {
		return "", err
	}
	if link == nil {
		return "the node's agent has never connected", nil
	}
	open, err := store.FindOpenErasures(t, m.Node.ID)
	if err != nil {
		return "", err
	}
	if len(open) >= api.MaxOpenErasures {
		return fmt.Sprintf("the node already has %d erasures; wait until one has ended", len(open)), nil
	}
	// The last possible reason is that the disk already has an open erasure, on any node.
	erasing, err := hardware.DescribeErasures(t, d.Disk)
	return erasing[d.PreciseIdentity()], err
}

// erasureBlocker returns the reason why d must not be erased, or "". It runs at the approval, and again
// whenever the agent starts or resumes the erasure. alsoRemoves is true if the approval also removes the
// disk from service; it is then no obstacle that d is still in service.
func erasureBlocker(t *store.Tx, m *store.Machine, d disklayout.Attached, alsoRemoves bool) (string, error) {
	if m.CheckNodeActive() != nil {
		return "the node has left the fleet, so no agent can erase it; " +
			"to erase all disks of its machine, run muster machine erase " + m.Node.ID, nil
	}
	ownership, err := power.FindOwnership(t, m.UUID)
	if err != nil {
		return "", err
	}
	if ownership != api.FleetOwned {
		return reasonShared, nil
	}
	retire, err := store.FindCommand(t, m.Node.ID, api.CommandRetire)
	if err != nil {
		return "", err
	}
	if retire != nil && retire.DeliveredAt != nil {
		return "the node's agent is retiring", nil
	}
	reason, err := diskBlocker(t, m, d)
	if err != nil {
		return "", err
	}
	if reason != "" {
		return reason, nil
	}
	switch {
	case d.Reserved != "":
		return d.Reserved, nil
	case alsoRemoves:
		return "", nil
	case d.InService() && d.Record.Policy == api.DiskPolicyInService:
		return "it is in service; to remove it and then erase it, use muster disk remove --erase", nil
	case d.InService():
		return "the agent has not confirmed that it stopped using the disk; " +
			"wait until it is decommissioned, or repeat its removal with --erase", nil
	}
	_, target, err := t.Store.FindTargetBlueprint(t)
	if err != nil {
		return "", err
	}
	data := blueprint.LeftOn(target, m.Node.ID)
	if i := slices.IndexFunc(data, func(o api.PlacementData) bool { return o.MayBeOn(d.Record.ID) && o.Reported }); i >= 0 {
		return data[i].Summary() + "; to give it up, run muster " + api.ReleaseCommand(data[i].Placement), nil
	}
	pool, _, err := hardware.FindPool(t, m.Node.ID)
	if err != nil {
		return "", err
	}
	if pool != nil && slices.ContainsFunc(d.Identities(), pool.Uses) {
		return "the node's pool uses it; the pool is erased only with the whole machine, by muster machine remove --erase", nil
	}
	return "", nil
}

const reasonShared = "the machine is shared, and muster never erases a shared machine; " +
	"if the fleet owns it, mark it with muster machine set MACHINE --ownership fleet"

// diskBlocker returns the reason why erasing d in m could destroy another disk or another node's data, or "".
func diskBlocker(from store.BatchQuerier, m *store.Machine, d disklayout.Attached) (string, error) {
	if d.Problem != "" || d.PreciseIdentity() == "" {
		return cmp.Or(d.Problem, "it cannot be identified reliably: it has no WWN or serial number"), nil
	}
	fleet, err := store.FindDisksInService(from, d.Disk)
	if err != nil {
		return "", err
	}
	if record, found := fleet.Elsewhere(d.Disk, m.Node.ID); found {
		return store.DescribeMisplaced(record), nil
	}
	return "", nil
}

// CancelErasure ends an erasure that has not started. With r.Force it also abandons a running erasure.
// If the disk is being erased with its whole machine, the erasures of the other disks end too.
func (op Operations) CancelErasure(ctx context.Context, id string, r api.CancelErasureRequest) (e api.Erasure, err error) {
	err = op.Write(ctx, "canceling an erasure", op.Now(), op.by, func(t *store.Tx) error {
		if e, err = store.FindErasure(t, id); err != nil {
			return err
		}
		switch {
		case e.WholeMachine && !e.State.Ended():
			if err := cancelMachineErasure(t, e, r.Force); err != nil {
				return err
			}
			e, err = store.FindErasure(t, id)
			return err
		case e.State != api.ErasureRunning:
			return t.TransitionErasure(&e, lifecycle.CancelErasure, "canceled by "+op.by.String())
		case r.Force:
			return t.TransitionErasure(&e, lifecycle.AbandonErasure, "abandoned by "+op.by.String())
		}
		return alreadyStarted(e)
	})
	return e, err
}

func alreadyStarted(e api.Erasure) error {
	p := api.Problemf(api.CodeConflict, "cannot cancel erasure %s: it has started, so the data cannot be saved; "+
		"to abandon it and leave the disk partly erased, use --force", e.ID)
	p.State = string(e.State)
	return p
}

// ExpireErasure ends an erasure if its deadline has passed.
func ExpireErasure(t *store.Tx, id string) (expired bool, err error) {
	e, err := store.FindErasure(t, id)
	if err != nil {
		return false, err
	}
	return expireIfOverdue(t, &e)
}

func expireIfOverdue(t *store.Tx, e *api.Erasure) (expired bool, err error) {
	if e.Deadline == nil || e.Deadline.After(t.Now) {
		return false, nil
	}
	problem := map[api.ErasureState]string{
		api.ErasureWaiting: "the disk's removal was not complete in time",
		api.ErasurePending: "the agent did not start in time",
		api.ErasureRunning: "the agent stopped reporting",
	}[e.State]
	if e.WholeMachine && e.State == api.ErasureWaiting {
		problem = "the machine did not leave the fleet and boot to erase its disks in time"
	}
	return true, t.TransitionErasure(e, lifecycle.ExpireErasure, problem)
}

// Erasure returns one erasure.
func (s *Service) Erasure(ctx context.Context, id string) (api.Erasure, error) {
	return db.Load(ctx, s.Read, "reading an erasure", func(r *db.ReadTx) (api.Erasure, error) {
		return store.FindErasure(r, id)
	})
}

// Erasures returns one page of erasures, newest first.
func (s *Service) Erasures(ctx context.Context, f api.ErasureFilter) (api.Page[api.Erasure], error) {
	q := erasureList.Page(f.Paging)
	q.EqualReference("node_id", f.NodeID, store.NodeReference)
	db.EqualOneOf(q, "state", "state", f.State, api.ErasureStates)
	q.Search(strings.TrimSpace(f.Search), "erasure_id", "names")
	return db.QueryPage(ctx, s.DB, "listing erasures", q, db.Document[api.Erasure])
}

// countErasures returns the number of erasures in each state.
func (s *Service) countErasures(ctx context.Context) (map[string]int, error) {
	return db.Load(ctx, s.Read, "counting erasures", func(r *db.ReadTx) (map[string]int, error) {
		return db.Map[string, int](r, countErasuresQuery)
	})
}
