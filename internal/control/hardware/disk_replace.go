package hardware

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

var (
	placementsOnDiskQuery = db.Define("placements/on-disk", `
SELECT name, module, placement_id FROM placements
WHERE node_id = $1 AND state <> 'removed' AND state IN ('reserved', 'placed', 'moving')
 AND (disk_id = $2 OR transient_id = $2)
ORDER BY placement_id`)
	SetDiskReplacedQuery = db.Define("disks/replaced", `UPDATE disks SET replaced_by = $2, seq = $3 WHERE disk_id = $1`)
	SetPoolMemberQuery   = db.Define("disks/member", `UPDATE disks SET member = true, replaces = $2, seq = $3 WHERE disk_id = $1`)
)

// ReplaceDisk starts replacing a pool member with another disk of the same node,
// adopting that disk if necessary. A disk that has dropped out of a mirror can replace itself. It is idempotent.
func (op Operations) ReplaceDisk(ctx context.Context, diskID string, r api.ReplaceDiskRequest) (d api.NodeDisk, err error) {
	err = op.Write(ctx, "replacing a disk", op.Now(), op.by, func(t *store.Tx) error {
		old, m, diskIndex, err := t.LoadDisk(diskID)
		if err != nil {
			return err
		}
		d = old
		// An error in finding the new disk is returned only later. A repeated request succeeds even if
		// that disk is not attached now, and a problem with the old disk is the more useful message.
		attached, reportErr := FindReportedDisks(t, m.Node)
		replacement, lookupErr := findNamedDisk(m, attached, r.By)
		lookupErr = cmp.Or(reportErr, lookupErr)
		// If the requested disk is already the replacement, this is a repeated request, and changes nothing.
		if d.ReplacedBy != "" {
			current, err := store.FindDiskByID(t, d.ReplacedBy)
			if err != nil {
				return err
			}
			isRepeated := replacement.Record.ID == current.ID
			if lookupErr != nil {
				isRepeated = diskHasName(current, r.By)
			}
			if isRepeated {
				return nil
			}
		}
		if err := checkReplaceable(t, m, d); err != nil {
			return err
		}
		if lookupErr != nil {
			return lookupErr
		}
		if replacement.Identity() == d.Disk.Identity() {
			return startRejoin(t, m, &d, replacement, attached)
		}
		if err := checkReplacementDisk(t, m, d, replacement, attached); err != nil {
			return err
		}
		return startReplacement(t, m, diskIndex, &d, replacement)
	})
	return d, err
}

// diskHasName reports whether name identifies an adopted disk, whether or not the disk is
// attached.
func diskHasName(d api.NodeDisk, name string) bool {
	names := []string{d.ID, d.Disk.Name(), d.Disk.WWN, d.Disk.Identity()}
	return name != "" && slices.ContainsFunc(names, func(id string) bool { return strings.EqualFold(id, name) })
}

// checkReplaceable returns an error if the disk cannot be replaced.
func checkReplaceable(t *store.Tx, m *store.Machine, d api.NodeDisk) error {
	refused := func(reason string) error {
		p := api.Problemf(api.CodeConflict, "disk %s cannot be replaced: %s", d.Disk.Name(), reason)
		p.State = string(d.State)
		return p
	}
	if !d.Member {
		return refused("it is not in its node's pool; to move its placements, use muster disk remove")
	}
	if reason := describePendingReplacement(t, d); reason != "" {
		return refused(reason)
	}
	if m.Node.State == api.NodeDecommissioned {
		return refused("its node " + m.Node.Title() + " is decommissioned")
	}
	if m.Node.Policy == api.PolicyExpunged || m.Node.Policy == api.PolicyGracefulRemove {
		return refused("its node " + m.Node.Title() + " " + m.Node.Policy.Describe())
	}
	pool, unknown, err := FindPool(t, d.NodeID)
	if err != nil {
		return err
	}
	if unknown != "" {
		return refused("its pool cannot be checked or changed: " + unknown)
	}
	if reason := pool.ReplacementBlocker(d.Disk.Identity()); reason != "" {
		return refused(reason)
	}
	if pool.IsLastOfMirror(d.Disk.Identity()) {
		return refused("it is the only disk that its mirror still uses; first replace the disk that the mirror lacks, which muster status names")
	}
	return nil
}

// findNamedDisk finds the attached disk that an operator named. It also accepts a disk's ID
// or short ID.
func findNamedDisk(m *store.Machine, attached []disklayout.Attached, name string) (d disklayout.Attached, err error) {
	var found []string
	for _, k := range m.Disks {
		if k.ID != "" && len(name) >= api.ShortIDLength && api.MatchesID(k.ID, strings.ToLower(name)) {
			found = append(found, k.Identity)
		}
	}
	switch len(found) {
	case 0:
		return FindAttachedDisk(m.Node, attached, name)
	case 1:
		return FindAttachedDisk(m.Node, attached, found[0])
	}
	return d, api.Problemf(api.CodeConflict,
		"the IDs of %d disks of node %s begin with %s; use a longer prefix or the serial number",
		len(found), m.Node.Title(), name)
}

// checkReplacementDisk returns an error if the attached disk d cannot replace the pool member old.
func checkReplacementDisk(t *store.Tx, m *store.Machine, old api.NodeDisk, d disklayout.Attached, attached []disklayout.Attached) error {
	pool, _, err := FindPool(t, old.NodeID)
	if err != nil {
		return err
	}
	refused := func(reason string) error { return replacementRefusal(m, old, d, reason) }
	if dropped := pool.FindDropped(d.Identity()); dropped != nil && dropped.Reason != inventory.DropDiverged {
		d.Contents = nil // the disk holds only an older copy of the mirror, which may be overwritten
	}
	// Each check returns the reason why d cannot be used, or "".
	checks := []func() (string, error){
		func() (string, error) {
			if d.Record.ID == old.ID && old.Policy == api.DiskPolicyInService {
				return "", nil // the disk rejoins its mirror
			}
			return describeDiskUse(t, d.Record)
		},
		func() (string, error) { return t.DescribeOwnUse(m.Node.ID, d.Disk) },
		func() (string, error) { return adoptionBlocker(t, m, d) },
		func() (string, error) { return poolMembershipBlocker(t, pool, old, d, attached) },
		func() (string, error) {
			health, _, err := inspectDisk(t, m.Node.ID, d)
			if health.Failing() {
				return "it is failing (" + health.Reason + "); use another disk", err
			}
			return "", err
		},
	}
	for _, check := range checks {
		reason, err := check()
		if err != nil {
			return err
		}
		if reason != "" {
			return refused(reason)
		}
	}
	if reason := pool.FitBlocker(old.Disk, d.Disk); reason != "" {
		return refused(reason)
	}
	return nil
}

func replacementRefusal(m *store.Machine, old api.NodeDisk, d disklayout.Attached, reason string) error {
	return api.Problemf(api.CodeConflict, "disk %s of node %s cannot replace disk %s: %s",
		d.Disk.Name(), m.Node.Title(), old.Disk.Name(), reason)
}

// poolMembershipBlocker returns the reason why d cannot take the place of old in the pool, or "". The
// agent must be able to tell d from every current and former member, and d must not be on the same
// physical device as another member of old's redundancy group.
func poolMembershipBlocker(
	t *store.Tx, pool *inventory.Pool, old api.NodeDisk, d disklayout.Attached, attached []disklayout.Attached,
) (string, error) {
	members, err := store.FindPoolMembers(t, old.NodeID)
	if err != nil {
		return "", err
	}
	for _, k := range members {
		if identity := k.Disk.Identity(); identity != d.Identity() && d.AnswersTo(identity) {
			return fmt.Sprintf("the pool knows disk %s as %q, which this disk reports too; use a disk with another WWN", k.Title(), identity), nil
		}
	}
	if pool == nil {
		return "", nil
	}
	disks := make([]api.Disk, len(attached))
	for i, a := range attached {
		disks[i] = a.Disk
	}
	return pool.SharedDeviceBlocker(old.Disk.Identity(), d.Disk, disks), nil
}

// describeDiskUse returns a description of how an adopted disk is in use, or "" if it is free.
func describeDiskUse(t *store.Tx, d api.NodeDisk) (reason string, err error) {
	switch {
	case d.State != api.DiskInService:
		return "", nil
	case d.Member && d.Replaces != "" && !store.IsWithdrawnReplacement(d):
		return "it is already in the pool, or joining it, as the replacement for disk " + d.Replaces, nil
	case d.Member && !store.IsWithdrawnReplacement(d):
		return "it is already in the pool, or joining it", nil
	case d.Policy != api.DiskPolicyInService:
		return "it is being removed; wait until it is decommissioned", nil
	}
	claims, err := store.FindClaims(t, store.NodeClaimsQuery, d.NodeID)
	if err != nil {
		return "", err
	}
	if blocking := store.BlockingClaims(claims, d.ID, false); len(blocking) > 0 {
		return "it is claimed by " + blocking[0].Holder + " (muster module claim ls)", nil
	}
	err = t.Each(placementsOnDiskQuery, []any{d.NodeID, d.ID}, func(scan db.Scan) error {
		var name, module, id string
		err := scan(&name, &module, &id)
		reason = "module " + module + " is placed on it (" + id + "); evacuate it first (muster disk remove)"
		return err
	})
	return reason, err
}

// startReplacement starts to replace the pool member d, which is m.Disks[at], and updates d. It adopts
// the replacement if necessary, and cancels any earlier replacement of d. The caller has validated both disks.
func startReplacement(t *store.Tx, m *store.Machine, at int, d *api.NodeDisk, replacement disklayout.Attached) error {
	if err := cancelReplacement(t, m, *d); err != nil {
		return err
	}
	if err := cancelRejoin(t, m, d); err != nil {
		return err
	}
	id := "" // of the replacement
	isReplacement := func(k *store.Disk) bool { return k.Identity == replacement.Identity() && k.State == api.DiskInService }
	if i := slices.IndexFunc(m.Disks, isReplacement); i >= 0 {
		id = m.Disks[i].ID
	}
	if id == "" {
		var err error
		if id, err = adoptDisk(t, m, replacement); err != nil {
			return err
		}
	}
	seq, err := t.Audit(ActionReplaceDisk, "disk/"+d.ID, db.Detail{
		"node_id": d.NodeID, "server_uuid": m.UUID, "serial": d.Disk.Serial, "by": id, "by_serial": replacement.Serial,
	})
	if err != nil {
		return err
	}
	if _, err := t.Exec(SetPoolMemberQuery, id, d.ID, seq); err != nil {
		return err
	}
	if _, err := t.Exec(SetDiskReplacedQuery, d.ID, id, seq); err != nil {
		return err
	}
	d.ReplacedBy = id
	if d.State == api.DiskInService && d.Policy == api.DiskPolicyInService {
		if err := TransitionPoolMember(t, m, at, lifecycle.RemoveDisk); err != nil {
			return err
		}
		d.Policy = m.Disks[at].Policy
	}
	// Give the agent a new declaration with the pool's changed members.
	return t.RedeclarePool(m)
}

// describePendingReplacement describes the unfinished replacement in which d is the new
// disk, and the operator's options. It returns "" if there is none.
func describePendingReplacement(from db.Querier, d api.NodeDisk) string {
	switch {
	case d.Replaces == "", d.IsRejoining():
		return ""
	case store.IsWithdrawnReplacement(d):
		return "it was to replace disk " + DiskTitle(from, d.Replaces) +
			", and the agent has not confirmed the cancellation yet; wait for it (muster disk explain)"
	}
	return "it is replacing disk " + DiskTitle(from, d.Replaces) +
		", which you can keep (muster disk keep) or replace with a different disk (muster disk replace)"
}

// cancelReplacement cancels the replacement of d, if there is one. It returns a conflict if the
// replacement is complete, or if the pool's state is unknown. The last report of the pool may be minutes
// old, so the agent has the last word on whether the replacement can still be canceled.
func cancelReplacement(t *store.Tx, m *store.Machine, d api.NodeDisk) error {
	if LiveDiskIndex(m, d.ReplacedBy) < 0 {
		return nil
	}
	replacement, err := store.FindDiskByID(t, d.ReplacedBy)
	if err != nil {
		return err
	}
	pool, unknown, err := FindPool(t, d.NodeID)
	if err != nil {
		return err
	}
	poolHasReplaced := pool != nil && pool.HasReplaced(replacement.Disk.Identity(), d.Disk.Identity())
	// The replacement is complete if either the new disk's record or the agent's report shows that.
	if replacement.Replaces != d.ID || poolHasReplaced {
		return api.Problemf(api.CodeConflict, "cannot cancel the replacement: disk %s has already replaced disk %s in its pool; "+
			"to use a different disk, replace %[1]s", replacement.Disk.Name(), d.Disk.Name())
	}
	if unknown != "" {
		return api.Problemf(api.CodeConflict, "cannot cancel the replacement: disk %s may already have replaced disk %s, "+
			"and its pool cannot be checked or changed: %s", replacement.Disk.Name(), d.Disk.Name(), unknown)
	}
	return WithdrawReplacement(t, m, d)
}

// LiveDiskIndex returns the index of an in-service disk in the machine's disk list, or -1.
func LiveDiskIndex(m *store.Machine, id string) int {
	return slices.IndexFunc(m.Disks, func(k *store.Disk) bool { return id != "" && k.ID == id && k.State == api.DiskInService })
}

// WithdrawReplacement cancels the replacement of d and starts removing the new disk. It does not
// check whether the replacement is already complete.
func WithdrawReplacement(t *store.Tx, m *store.Machine, d api.NodeDisk) error {
	at := LiveDiskIndex(m, d.ReplacedBy)
	if at < 0 {
		return nil
	}
	seq, err := t.Audit(actionReplaceCanceled, "disk/"+d.ID, db.Detail{"node_id": d.NodeID, "server_uuid": m.UUID, "by": d.ReplacedBy})
	if err != nil {
		return err
	}
	if _, err := t.Exec(SetDiskReplacedQuery, d.ID, "", seq); err != nil {
		return err
	}
	return TransitionPoolMember(t, m, at, lifecycle.RemoveDisk)
}

// Audit actions for starting and canceling a disk replacement.
const (
	ActionReplaceDisk     = "replace_disk"
	actionReplaceCanceled = "cancel_replace_disk"
)

// TransitionPoolMember applies a remove or keep event to the pool member m.Disks[at], and audits it. It
// does not check that the pool can spare the disk, so the caller must know that no data is lost.
func TransitionPoolMember(t *store.Tx, m *store.Machine, at int, e api.Event) error {
	old := m.State()
	next, err := lifecycle.Apply(old, e, at, lifecycle.Facts{PoolSpares: true})
	if err != nil {
		return store.RefusalProblem(err, "disk "+m.Disks[at].ID)
	}
	if next.Equal(old) {
		return nil
	}
	d := m.Disks[at]
	seq, err := t.Audit(string(e), "disk/"+d.ID, db.Detail{
		"node_id": m.Node.ID, "server_uuid": m.UUID, "from": d.Policy, "to": next.Disks[at].Policy,
	})
	if err != nil {
		return err
	}
	return t.PutDisks(m, next, seq)
}
