package store

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/condition"
	"muster.internal/internal/domain/inventory"
)

// The conditions of disks are derived from the tables disks and disk_health, and from the pool that the
// agent reported. They add only their age and acknowledgement.

var (
	// There is no row for a node that has left the fleet.
	storageOwnerQuery = db.Define("conditions/storage-owner", `
SELECT server_uuid, pool_degraded FROM nodes WHERE node_id = $1 AND state <> 'decommissioned' AND policy <> 'expunged'`)
	nodeOfDiskQuery = db.Define("conditions/node-of-disk", `SELECT node_id FROM disks WHERE disk_id = $1`)
)

// FindDiskConditions derives the conditions of a node's disks. pool is nil if it is unknown, or if there is none.
// uuid is the node's machine, or "" if the node has left the fleet.
func FindDiskConditions(
	from db.Querier, nodeID string, pool *inventory.Pool,
) (uuid string, r condition.Report, err error) {
	s := condition.Storage{Pool: pool}
	if found, err := from.Get(storageOwnerQuery, []any{nodeID}, &uuid, &s.Recovering); err != nil || !found {
		return "", r, err
	}
	disks, err := FindNodeDisks(from, nodeID)
	if err != nil {
		return "", r, err
	}
	rows, err := FindDiskHealth(from, nodeID)
	if err != nil {
		return "", r, err
	}
	for _, d := range disks {
		if d.State == api.DiskInService {
			row := rows.Of(nodeID, d.Disk)
			d.Health, d.Slot = row.DiskHealth, row.Slot
			s.Adopted, s.HasPool = append(s.Adopted, d), s.HasPool || d.Member
			delete(rows, DiskKey{nodeID, d.Disk.Identity()})
		}
	}
	for key, row := range rows {
		s.Unused = append(s.Unused, condition.UnusedDisk{Identity: key.Identity, Name: row.Name, Slot: row.Slot, Health: row.DiskHealth})
	}
	slices.SortFunc(s.Unused, func(a, b condition.UnusedDisk) int { return cmp.Compare(a.Identity, b.Identity) })
	if pool == nil && s.HasPool { // the system disk of a cloud image counts as a member
		reg, err := FindRegistration(from, uuid)
		if err != nil {
			return "", r, err
		}
		s.HasPool = reg == nil || reg.Install() == nil
	}
	s.HasPool = s.HasPool || s.Recovering
	return uuid, condition.OfStorage(s), nil
}

// restateDiskConditions derives the conditions of the disks that the transaction has changed. It finds those
// in the audit entries, so that no writer can forget it.
func (t *Tx) restateDiskConditions() error {
	nodes := map[string]bool{}
	for _, e := range t.Audited() {
		if id, isDisk := strings.CutPrefix(e.Subject, "disk/"); isDisk {
			var nodeID string
			if _, err := t.Get(nodeOfDiskQuery, []any{id}, &nodeID); err != nil {
				return err
			}
			nodes[nodeID] = true
		}
	}
	for _, nodeID := range slices.Sorted(maps.Keys(nodes)) {
		uuid, r, err := FindDiskConditions(t, nodeID, nil) // which leaves the pool's condition as it is
		if r.Restated = true; err == nil && uuid != "" {
			err = t.ReportConditions(uuid, r)
		}
		if err != nil {
			return err
		}
	}
	return nil
}
