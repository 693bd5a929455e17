package store

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

var (
	setReplaced = define("disks/replaced", `UPDATE disks SET replaced_by = $2, seq = $3 WHERE disk_id = $1`)
	setMember   = define("disks/member", `UPDATE disks SET member = true, instead_of = $2, seq = $3 WHERE disk_id = $1`)
	servesOn    = define("placements/on-disk", `
SELECT name, module, placement_id FROM placements
WHERE node_id = $1 AND state <> 'removed' AND state IN ('reserved', 'placed', 'moving') AND (disk_id = $2 OR transient_id = $2) ORDER BY placement_id`)
)

// Audit actions for starting, canceling and completing a disk replacement.
const (
	ActionReplaceDisk = "replace_disk"
	ActionReplaceOver = "cancel_replace_disk"
	ActionReplaced    = "disk_replaced"
)

// ReplaceDisk starts replacing a pool member with another disk of the same node,
// adopting that disk if necessary. It is idempotent.
func (s *Store) ReplaceDisk(ctx context.Context, now time.Time, by api.Caller, diskID string, r api.ReplaceDiskRequest) (d api.NodeDisk, err error) {
	err = s.write(ctx, "replacing a disk", now, by, func(t *tx) error {
		old, m, at, err := t.disk(diskID)
		if err != nil {
			return err
		}
		d = old
		other, unknown := t.namedDisk(m, r.By)
		if d.ReplacedBy != "" {
			was, err := diskOf(t, d.ReplacedBy)
			if err != nil || goesBy(was, r.By) || unknown == nil && other.Identity() == was.Disk.Identity() {
				return err
			}
		}
		if err := cmp.Or(t.replaceable(m, d), unknown); err != nil {
			return err
		}
		if err := t.fits(m, d, other); err != nil {
			return err
		}
		return t.replace(m, at, &d, other)
	})
	return d, err
}

// goesBy reports whether name identifies an adopted disk, whether or not the disk is
// attached.
func goesBy(d api.NodeDisk, name string) bool {
	return name != "" && slices.ContainsFunc([]string{d.ID, d.Disk.Serial, d.Disk.WWN, d.Disk.Identity()}, func(own string) bool { return strings.EqualFold(own, name) })
}

// replaceable returns an error if the disk cannot be replaced.
func (t *tx) replaceable(m *machine, d api.NodeDisk) error {
	refused := func(why string) error {
		p := api.Problemf(api.CodeConflict, "disk %s cannot be replaced: %s", d.Title(), why)
		p.State = string(d.State)
		return p
	}
	if !d.Member {
		return refused("it is not in its node's pool; to move its placements, use muster disk graceful-remove")
	}
	if why := takesPlace(t, d); why != "" {
		return refused(why)
	}
	leaves := m.node.Policy.Describe()
	if m.node.State == api.NodeDecommissioned {
		leaves = "is decommissioned"
	}
	if m.node.State == api.NodeDecommissioned || m.node.Policy == api.PolicyExpunged || m.node.Policy == api.PolicyGracefulRemove {
		return refused("its node " + m.node.Title() + " " + leaves)
	}
	link, err := findLink(t, d.NodeID)
	if err != nil {
		return err
	}
	if why := link.DiskReplaceBlocker(); why != "" {
		return refused("its pool cannot be checked or changed: " + why)
	}
	pool, unknown, err := findPool(t, d.NodeID)
	if err != nil {
		return err
	}
	if unknown != "" {
		return refused("its pool cannot be checked or changed: " + unknown)
	}
	if why := pool.Replaceable(d.Disk.Identity()); why != "" {
		return refused(why)
	}
	return nil
}

// namedDisk finds the attached disk that an operator named. It also accepts a disk ID
// prefix at least as long as the short ID.
func (t *tx) namedDisk(m *machine, name string) (d api.HardwareDisk, err error) {
	last, err := findNewest(t, m.uuid)
	if err != nil {
		return d, err
	}
	if last.source != api.SourceHost {
		return d, api.Problemf(api.CodeConflict, "node %s has not reported its disks yet; wait for its agent to connect", m.node.Title())
	}
	h, err := last.hardware()
	if err != nil {
		return d, err
	}
	var found []string
	for _, k := range m.disks {
		if k.id != "" && len(name) >= len(api.ShortID(k.id)) && strings.HasPrefix(k.id, strings.ToLower(name)) {
			found = append(found, k.identity)
		}
	}
	switch len(found) {
	case 0:
		return pluggedAs(m.node, h, name)
	case 1:
		return pluggedAs(m.node, h, found[0])
	}
	return d, api.Problemf(api.CodeConflict, "the IDs of %d disks of node %s begin with %s; use a longer prefix or the serial number", len(found), m.node.Title(), name)
}

// fits returns an error if d cannot replace old.
func (t *tx) fits(m *machine, old api.NodeDisk, d api.HardwareDisk) error {
	refused := func(why string) error {
		return api.Problemf(api.CodeConflict, "disk %s of node %s cannot replace disk %s: %s", d.Describe(), m.node.Title(), old.Title(), why)
	}
	if d.Identity() == old.Disk.Identity() {
		return refused("it is the same disk")
	}
	for _, k := range m.disks {
		if k.identity != d.Identity() || k.state != api.DiskInService {
			continue
		}
		why, err := t.serving(k.id)
		if err != nil {
			return err
		}
		if why != "" {
			return refused(why)
		}
	}
	switch why := inventory.Occupied(d.Disk); {
	case why != "":
		return refused(why)
	case d.Size < old.Disk.Size:
		return refused(fmt.Sprintf("it is too small: it has %d bytes and needs %d", d.Size, old.Disk.Size))
	}
	return nil
}

// serving returns a description of how an adopted disk is in use, or "" if it is free.
func (t *tx) serving(diskID string) (why string, err error) {
	d, err := diskOf(t, diskID)
	switch {
	case err != nil:
		return "", err
	case d.Member && d.Replaces != "" && !withdrawn(d):
		return "it is already in the pool, or joining it, as the replacement for disk " + d.Replaces, nil
	case d.Member && !withdrawn(d):
		return "it is already in the pool, or joining it", nil
	case d.Policy != api.DiskPolicyInService:
		return "it is being removed; wait until it is decommissioned", nil
	}
	claims, err := findClaims(t, claimsOf, d.NodeID)
	if err != nil {
		return "", err
	}
	for _, c := range waitedFor(claims, diskID, false) {
		return "it is claimed by " + c.Holder + " (muster claim ls)", nil
	}
	err = t.each(servesOn, []any{d.NodeID, diskID}, func(scan func(...any) error) error {
		var name, module, id string
		err := scan(&name, &module, &id)
		why = "module " + module + " is placed on it (" + id + "); drain it first (muster disk graceful-remove)"
		return err
	})
	return why, err
}

// replace starts a validated disk replacement, canceling any earlier one for the same
// disk.
func (t *tx) replace(m *machine, at int, d *api.NodeDisk, other api.HardwareDisk) error {
	if err := t.takeBack(m, *d); err != nil {
		return err
	}
	id := ""
	if i := slices.IndexFunc(m.disks, func(k *disk) bool { return k.identity == other.Identity() && k.state == api.DiskInService }); i >= 0 {
		id = m.disks[i].id
	}
	if id == "" {
		var err error
		if id, err = t.adopt(m, other); err != nil {
			return err
		}
	}
	seq, err := t.record(ActionReplaceDisk, "disk/"+d.ID, detail{"node_id": d.NodeID, "server_uuid": m.uuid, "serial": d.Disk.Serial, "by": id, "by_serial": other.Serial})
	if err != nil {
		return err
	}
	if _, err := t.exec(setMember, id, d.ID, seq); err != nil {
		return err
	}
	if _, err := t.exec(setReplaced, d.ID, id, seq); err != nil {
		return err
	}
	if d.ReplacedBy = id; d.State == api.DiskInService && d.Policy == api.DiskPolicyInService {
		if err := t.raiseMember(m, at, lifecycle.RemoveDisk); err != nil {
			return err
		}
		d.Policy = m.disks[at].policy
	}
	return t.tellPool(m)
}

// raiseMember removes or keeps a pool member when the pool is known not to lose data.
func (t *tx) raiseMember(m *machine, at int, e api.Event) error {
	old := m.look()
	next, err := lifecycle.Apply(old, e, at, lifecycle.Facts{PoolSpares: true})
	if err != nil || next.Equal(old) {
		return refusal(err, "disk "+m.disks[at].id)
	}
	k := m.disks[at]
	seq, err := t.record(string(e), "disk/"+k.id, detail{"node_id": m.node.ID, "server_uuid": m.uuid, "from": k.policy, "to": next.Disks[at].Policy})
	if err != nil {
		return err
	}
	return t.putDisks(m, next, seq)
}
