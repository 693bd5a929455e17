package store

import (
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

const selectDiskHealth = `SELECT node_id, identity, slot, verdict, reason, checked_at, name FROM disk_health`

var (
	diskHealthQuery   = db.Define("disk-health/node", selectDiskHealth+` WHERE node_id = $1`)
	diskHealthOfQuery = db.DefineLookup("disk-health/of-nodes", selectDiskHealth+` WHERE node_id IN %s`)
	failingDisksQuery = db.Define("disk-health/failing", selectDiskHealth+` WHERE verdict = 'failing'`)
	faultyDisksQuery  = db.Define("disk-health/faulty", selectDiskHealth+` h
WHERE verdict IN ('failing', 'warning') AND (verdict = 'failing' OR EXISTS (
SELECT 1 FROM disks d WHERE d.node_id = h.node_id AND d.identity = h.identity AND d.state = 'in_service'))`)
)

// A DiskKey identifies a disk of a node, whether or not muster manages (has adopted) the disk.
type DiskKey struct{ NodeID, Identity string }

// A DiskHealthRow is a disk's health and the slot in which it was last seen.
type DiskHealthRow struct {
	api.DiskHealth
	Name, Slot string
}

// DiskHealthRows holds rows of the table disk_health.
type DiskHealthRows map[DiskKey]DiskHealthRow

func (all DiskHealthRows) add(scan db.Scan) error {
	var k DiskKey
	var row DiskHealthRow
	var checked *time.Time
	err := scan(&k.NodeID, &k.Identity, &row.Slot, &row.Condition, &row.Reason, &checked, &row.Name)
	if checked != nil {
		row.CheckedAt = *checked
	}
	all[k] = row
	return err
}

// Of returns the health of a node's disk. If the disk has no row, its health is unknown.
func (all DiskHealthRows) Of(nodeID string, d api.Disk) DiskHealthRow {
	if row, found := all[DiskKey{nodeID, d.Identity()}]; found {
		return row
	}
	return DiskHealthRow{DiskHealth: api.DiskHealth{Condition: api.DiskUnknown, Reason: "its agent has not reported it"}}
}

// FindDiskHealth returns the stored health of a node's disks.
func FindDiskHealth(from db.Querier, nodeID string) (DiskHealthRows, error) {
	all := DiskHealthRows{}
	return all, from.Each(diskHealthQuery, []any{nodeID}, all.add)
}

// FindDiskHealthOf is like FindDiskHealth for several nodes.
func FindDiskHealthOf(from *db.ReadTx, nodeIDs []any) (DiskHealthRows, error) {
	all := DiskHealthRows{}
	return all, from.EachBatch(diskHealthOfQuery, nodeIDs, all.add)
}

// FindFailingDisks returns the stored health of all disks in the fleet that are failing.
func FindFailingDisks(from db.Querier) (DiskHealthRows, error) {
	all := DiskHealthRows{}
	return all, from.Each(failingDisksQuery, nil, all.add)
}

// FindFaultyDisks is FindFailingDisks plus the disks in service that have a warning.
func FindFaultyDisks(from db.Querier) (DiskHealthRows, error) {
	all := DiskHealthRows{}
	return all, from.Each(faultyDisksQuery, nil, all.add)
}
