package erasure

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/hardware"
	"muster.internal/internal/control/power"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/work"
)

var (
	newestErasureQuery = db.Define("erasures/erased", `
SELECT document FROM erasures
WHERE identity = $1 AND node_id = $2
ORDER BY created_at DESC LIMIT 1`)
	failedErasuresQuery = db.Define("erasures/failed", `
SELECT document FROM erasures e WHERE state IN ('failed', 'expired')
 AND NOT EXISTS (SELECT 1 FROM erasures later WHERE later.identity = e.identity AND later.created_at > e.created_at)`)
)

// A diskQuerier is a read or a write transaction.
type diskQuerier interface {
	db.Querier
	store.BatchQuerier
}

// failureShownFor is how long a failed erasure is shown as needing attention, unless its disk gets a
// newer erasure. The time is limited because the operator may have destroyed the disk instead, which
// muster cannot see.
const failureShownFor = 7 * 24 * time.Hour

// PlanMachineErasure returns the disks that the erasure of a node's machine would cover, or a
// conflict if the machine cannot be erased.
func (s *Service) PlanMachineErasure(ctx context.Context, nodeID, usbDisks string) (p api.MachineErasurePlan, err error) {
	err = s.Snapshot(ctx, "planning the erasure of a machine", func(r *db.ReadTx) error {
		n, err := store.FindNodeByID(r, nodeID)
		if err != nil {
			return err
		}
		m, err := store.FindMachine(r, n.ServerUUID)
		if err != nil {
			return err
		}
		if m.Node.ID != nodeID {
			return api.Problemf(api.CodeConflict, "cannot erase the machine of node %s: it is now node %s", n.Title(), m.Node.ID)
		}
		p, err = planMachineErasure(r, m, usbDisks)
		return err
	})
	return p, err
}

// machineErasureBlocker returns the reason why m cannot boot to erase its disks, or "".
func machineErasureBlocker(from db.Querier, m *store.Machine) (string, error) {
	if m.HasLeft() && m.StoredState != api.Disabled {
		return "it was deleted, reset or registered again after its node left; " +
			"if its registration is pending, disable that first, and otherwise set it up again and remove it with --erase", nil
	}
	ownership, err := power.FindOwnership(from, m.UUID)
	if err != nil {
		return "", err
	}
	if ownership != api.FleetOwned {
		return reasonShared, nil
	}
	if !m.BootsFromNetwork() {
		return "muster does not boot it from the network, so its agent runs from its system disk and cannot erase that; " +
			"erase its data disks with muster disk remove --erase, and its system disk in another node", nil
	}
	policy, err := store.FindBootPolicy(from)
	if err != nil {
		return "", err
	}
	image, found, err := store.FindImageByReference(from, store.ImageRefOrZero(policy.EnrollmentImage).Digest)
	if err != nil {
		return "", err
	}
	if !found || image.Kind != api.LinuxImage {
		return "erasing needs a Linux enrollment image, and none is set; set one with muster boot policy set --enrollment-image", nil
	}
	return "", nil
}

// planMachineErasure returns the disks that an erasure of m would cover, and those that it would skip.
// It returns a conflict if the machine cannot be erased, or has no disk to erase. usbDisks names the
// USB disks to include, separated by commas.
func planMachineErasure(from diskQuerier, m *store.Machine, usbDisks string) (p api.MachineErasurePlan, err error) {
	refuse := func(reason string) error {
		return api.Problemf(api.CodeConflict, "cannot erase the machine of node %s: %s", m.Node.Title(), reason)
	}
	reason, err := machineErasureBlocker(from, m)
	if err != nil {
		return p, err
	}
	if reason != "" {
		return p, refuse(reason)
	}
	attached, missing, err := findLastDisks(from, m)
	if err != nil {
		return p, err
	}
	isNamed := map[string]bool{} // by path
	for name := range strings.FieldsFuncSeq(usbDisks, func(r rune) bool { return r == ',' }) {
		d, err := hardware.FindAttachedDisk(m.Node, attached, name)
		if err != nil {
			return p, err
		}
		isNamed[d.Path] = true
	}
	// An approval must repeat the plan's digest, which proves that the operator has reviewed these disks.
	digestInputs := []any{m.Node.ID, m.UUID}
	for _, d := range attached {
		reason, err := skipReason(from, m, d)
		if err != nil {
			return p, err
		}
		// A USB disk may be somebody's backup that happens to be plugged in. Leaving it out makes the
		// erasure count as failed only if the node has stored data on it.
		isUnnamedUSB := d.USB && !isNamed[d.Path]
		wasUsed := d.Record.ID != ""
		if reason != "" {
			// Skipping a local disk that is unusable or cannot be identified makes the erasure count as
			// failed. A removable disk need not be identifiable, because a BMC's virtual media rarely are.
			isUnidentified := d.Problem != "" && !d.Removable
			isForeign := d.Remote || isUnnamedUSB && !wasUsed
			failure := !isForeign && (d.Unusable != "" || isUnidentified)
			p.Skipped = append(p.Skipped, api.SkippedDisk{Disk: d.Disk, Reason: reason, Failure: failure})
			continue
		}
		if isUnnamedUSB {
			p.Skipped = append(p.Skipped, api.SkippedDisk{Disk: d.Disk, Reason: reasonUSB(d, wasUsed), Failure: wasUsed})
			continue
		}
		diskPlan, err := planDiskErasure(from, m.Node, d)
		if err != nil {
			return p, err
		}
		p.Disks = append(p.Disks, diskPlan)
		digestInputs = append(digestInputs, d.PreciseIdentity(), d.Size, diskPlan.Attempt)
	}
	for _, d := range missing {
		p.Skipped = append(p.Skipped, api.SkippedDisk{Disk: d, Reason: reasonMissing, Missing: true})
	}
	hidden, err := findHiddenDisks(from, m)
	if err != nil {
		return p, err
	}
	p.Skipped = append(p.Skipped, hidden...)
	switch {
	case len(p.Disks) == 0 && len(p.Skipped) > 0:
		return p, refuse("no disk is left to erase; " + p.Skipped[0].Disk.Describe() + ": " + p.Skipped[0].Reason)
	case len(p.Disks) == 0:
		return p, refuse("it has reported no disks")
	case len(p.Disks) > api.MaxOpenErasures:
		return p, refuse(fmt.Sprintf("it has more than %d disks; detach some, or erase them one by one in a node", api.MaxOpenErasures))
	}
	p.Digest, err = erasurePlanDigest(digestInputs...)
	return p, err
}

func reasonUSB(d disklayout.Attached, wasUsed bool) string {
	reason := "it is attached by USB"
	if wasUsed {
		reason += ", although the node has used it"
	}
	return reason + "; to erase it too, name it with --usb-disk " + d.Name
}

const reasonMissing = "it was missing when the machine last reported its disks"

// findHiddenDisks returns an entry for each storage controller whose disks the machine cannot list.
func findHiddenDisks(from db.Querier, m *store.Machine) (all []api.SkippedDisk, _ error) {
	last, err := store.FindLatestCollection(from, m.UUID)
	if err != nil {
		return nil, err
	}
	h, err := last.Hardware()
	if err != nil {
		return nil, err
	}
	for _, c := range h.WithoutDriver {
		if c.Kind == "storage" {
			all = append(all, api.SkippedDisk{Disk: api.Disk{Path: "pci-" + c.Address}, Failure: true,
				Reason: "it is storage controller " + c.Part + ", which has no driver, so its disks are not listed"})
		}
	}
	return all, nil
}

// findLastDisks returns the disks that a machine last reported as attached. It also returns the disks
// that its node was using, but which that report lacks.
func findLastDisks(from db.Querier, m *store.Machine) (attached []disklayout.Attached, missing []api.Disk, err error) {
	last, err := store.FindLatestCollection(from, m.UUID)
	if err != nil {
		return nil, nil, err
	}
	h, err := last.Hardware()
	if err != nil {
		return nil, nil, err
	}
	// If the newest inventory is not from the node's agent, the node has just booted or runs from its
	// initrd. Use the disks in its registration instead, without their mounts and other current users.
	if last.Source != api.SourceHost {
		h.Disks = nil
		for _, d := range m.Registration.Disks {
			h.Disks = append(h.Disks, api.HardwareDisk{Disk: disklayout.AtRest(d)})
		}
	}
	records, err := store.FindNodeDisks(from, m.Node.ID)
	if err != nil {
		return nil, nil, err
	}
	attached = disklayout.Recognize(h.Disks, records)
	for i, d := range attached {
		// The agent erases only a disk that reports the approved identity, which a drive whose WWN has changed does not.
		if d.Unusable == "" && !d.AnswersTo(d.Identity()) {
			attached[i].KnownAs = ""
		}
	}
	for _, r := range records {
		wasInUse := r.State == api.DiskInService || (m.HasLeft() && r.Policy == api.DiskPolicyExpunged)
		matchesRecord := func(a disklayout.Attached) bool { return a.Record.ID == r.ID || r.Disk.Matches(a.Disk) }
		if wasInUse && !slices.ContainsFunc(attached, matchesRecord) {
			missing = append(missing, r.Disk)
		}
	}
	return attached, missing, nil
}

const reasonRemote = "it is on a storage network, and other machines may use it; erase it on the storage system"

// skipReason returns why the erasure of m leaves d out, or "".
func skipReason(from diskQuerier, m *store.Machine, d disklayout.Attached) (string, error) {
	if d.Remote {
		return reasonRemote, nil
	}
	reason, err := machineDiskBlocker(from, m, d)
	if err != nil {
		return "", err
	}
	if reason != "" {
		return reason, nil
	}
	newest, _, err := db.CollectOne(from, newestErasureQuery, []any{d.PreciseIdentity(), m.Node.ID}, db.Document[api.Erasure])
	if err != nil {
		return "", err
	}
	// No workload has run on the machine since it was erased as a whole, so the disk is still blank.
	if newest.WholeMachine && newest.State == api.ErasureErased {
		return "it is already erased; see muster disk erasure show " + newest.ID, nil
	}
	return "", nil
}

// machineDiskBlocker returns the reason why d must not be erased together with its machine, or "".
// Nobody has chosen the disk individually, so this is stricter than diskBlocker: it also protects a disk
// that is merely attached to another node, which may use it without muster's knowledge, such as a disk in
// a SAS enclosure with two hosts.
func machineDiskBlocker(from diskQuerier, m *store.Machine, d disklayout.Attached) (string, error) {
	reason, err := diskBlocker(from, m, d)
	if err != nil {
		return "", err
	}
	if reason != "" {
		return reason, nil
	}
	if d.RealWWN() == "" {
		// A serial number alone does not show that two machines share a disk, because virtual disks
		// of different machines can have the same serial number.
		return "", nil
	}

	var holders []string // the UUIDs of the machines that have reported the disk
	for _, identity := range d.Identities() {
		uuids, err := db.Select[string](from, store.EvidenceHoldersQuery, "disk", identity)
		if err != nil {
			return "", err
		}
		holders = append(holders, uuids...)
	}
	for _, uuid := range holders {
		other, err := store.FindMachine(from, uuid)
		if err != nil {
			return "", err
		}
		if uuid == m.UUID || !other.HasLiveNode() || other.HasLeft() {
			continue
		}
		attached, _, err := findLastDisks(from, other)
		if err != nil {
			return "", err
		}
		isSameDisk := func(a disklayout.Attached) bool { return a.PreciseIdentity() == d.PreciseIdentity() }
		if slices.ContainsFunc(attached, isSameDisk) {
			return "it is also attached to node " + other.Node.Title(), nil
		}
	}
	return "", nil
}

// EraseMachine approves the erasure of a machine whose node has left or is being removed.
func (op Operations) EraseMachine(ctx context.Context, nodeID string, r api.EraseMachineRequest) (api.NodeDetail, error) {
	if err := op.CheckMayErase(ctx, &r); err != nil {
		return api.NodeDetail{}, err
	}
	err := op.Write(ctx, "approving the erasure of a machine", op.Now(), op.by, func(t *store.Tx) error {
		m, err := t.LoadMachineByNode(nodeID)
		if err != nil {
			return err
		}
		return ApproveMachineErasure(t, m, &r)
	})
	if err != nil {
		return api.NodeDetail{}, err
	}
	return op.Views(op.by).Node(ctx, nodeID)
}

// ApproveMachineErasure records the approval to erase all disks of m. It does nothing if r is nil,
// or if an unfinished erasure of m was already approved with the same plan.
func ApproveMachineErasure(t *store.Tx, m *store.Machine, r *api.EraseMachineRequest) error {
	if r == nil {
		return nil
	}
	if err := cmp.Or(
		t.Caller.Require(api.ActErase, "erase a machine"),
		validateErasure(api.EraseDiskRequest{Reason: r.Reason}),
		m.CheckConfirmation(r.Confirm),
	); err != nil {
		return err
	}
	refuse := func(format string, args ...any) error {
		return api.Problemf(api.CodeConflict, "cannot erase the machine of node %s: %s", m.Node.Title(), fmt.Sprintf(format, args...))
	}
	open, err := store.FindOpenMachineErasure(t, m.UUID)
	if err != nil {
		return err
	}
	if open != nil && open.Plan == r.Plan {
		return nil
	}
	if err := store.CheckWork(t, m, work.MachineErasure, "erase the machine of node "+m.Node.Title()); err != nil {
		return err
	}
	if !m.HasLeft() && m.Node.Policy != api.PolicyGracefulRemove {
		return refuse("the node is in the fleet; use muster machine remove --erase, or muster machine expunge --erase")
	}
	plan, err := planMachineErasure(t, m, r.USBDisks)
	if err != nil {
		return err
	}
	if r.Plan != plan.Digest {
		return refuse("these are not the disks that were reviewed; review them again")
	}

	// Each disk gets an erasure of its own, which waits until the machine has booted to erase.
	x := &store.MachineErasure{MachineErasure: api.MachineErasure{
		NodeID: m.Node.ID, ServerUUID: m.UUID, Plan: plan.Digest, Skipped: plan.Skipped,
	}}
	for _, p := range plan.Disks {
		erasing, err := hardware.DescribeErasures(t, p.Disk)
		if err != nil {
			return err
		}
		if len(erasing) > 0 {
			return refuse("disk %s: %s", p.Disk.Describe(), erasing[p.Disk.PreciseIdentity()])
		}
		e := api.Erasure{
			State: api.ErasureWaiting, ErasurePlan: p, WholeMachine: true,
			ServerUUID: m.UUID, MachineSerial: m.Registration.Serial,
			Reason: r.Reason, ApprovedBy: t.Caller.String(), ApprovedAt: t.Now.UTC(),
		}
		if e.ID, err = t.Store.NewUUID(t.Now.UnixMilli()); err != nil {
			return err
		}
		if err := t.AddErasure(&e); err != nil {
			return err
		}
		x.ErasureIDs = append(x.ErasureIDs, e.ID)
	}
	if err := t.PutMachineErasure(x); err != nil {
		return err
	}
	return t.SyncMachineErasure(m, m.State())
}

// cancelMachineErasure cancels the erasures of all disks of e's machine, so that one command is enough
// if the wrong machine was approved. Unless force is set, it refuses if any of them is already running.
func cancelMachineErasure(t *store.Tx, e api.Erasure, force bool) error {
	open, err := store.FindOpenErasures(t, e.NodeID)
	if err != nil {
		return err
	}
	if i := slices.IndexFunc(open, func(e api.Erasure) bool { return e.State == api.ErasureRunning }); i >= 0 && !force {
		return alreadyStarted(open[i])
	}
	return t.WithdrawNodeErasures(e.NodeID, "canceled by "+t.Caller.String())
}

// MachineErasure returns the newest erasure of a node's machine with its steps, or nil.
func (s *Service) MachineErasure(ctx context.Context, n api.Node) (*api.MachineErasure, error) {
	x, behind, err := s.LoadMachineErasure(ctx, n.ID)
	if err != nil {
		return nil, err
	}
	if x == nil {
		return nil, nil
	}
	power, err := s.power.KnownPower(ctx, x.ServerUUID)
	if err != nil {
		return nil, err
	}
	x.Steps = explain.ErasureSteps(explain.ErasureInput{Node: n, Erasure: x, Power: power, BootersBehind: behind, Now: s.Now()})
	return x, nil
}

// LoadMachineErasure returns the newest erasure of a node's machine without its Steps, or nil. The
// second result names the booters that have not yet learned that the machine must boot to erase.
func (s *Service) LoadMachineErasure(ctx context.Context, nodeID string) (out *api.MachineErasure, behind []string, err error) {
	err = s.Snapshot(ctx, "reading the erasure of a machine", func(r *db.ReadTx) error {
		out, behind = nil, nil
		x, err := store.FindMachineErasure(r, nodeID)
		if err != nil {
			return err
		}
		if x == nil {
			return nil
		}
		out = &x.MachineErasure
		for _, id := range x.ErasureIDs {
			e, err := store.FindErasure(r, id)
			if err != nil {
				return err
			}
			out.Erasures = append(out.Erasures, e)
		}
		behind, err = power.FindBootersBehind(s.Store, r, x)
		return err
	})
	return out, behind, err
}

// FailedErasures returns the recent erasures that failed or expired, unless their disk has a
// newer one.
func (s *Service) FailedErasures(ctx context.Context, now time.Time) ([]api.Erasure, error) {
	failed, err := db.Load(ctx, s.Read, "listing failed erasures", func(r *db.ReadTx) ([]api.Erasure, error) {
		return db.Collect(r, failedErasuresQuery, nil, db.Document[api.Erasure])
	})
	failed = slices.DeleteFunc(failed, func(e api.Erasure) bool { return e.EndedAt == nil || now.Sub(*e.EndedAt) >= failureShownFor })
	slices.SortFunc(failed, func(a, b api.Erasure) int { return cmp.Compare(a.ID, b.ID) })
	return failed, err
}

// CheckMayErase returns an error if r asks for an erasure while the control plane is in recovery mode.
// r is nil if a node is removed without an erasure.
func (s *Service) CheckMayErase(ctx context.Context, r *api.EraseMachineRequest) error {
	if r == nil {
		return nil
	}
	return s.History.CheckNotRecovering(ctx)
}
