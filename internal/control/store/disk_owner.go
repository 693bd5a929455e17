package store

import (
	"fmt"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

var disksInServiceQuery = db.DefineLookup("disks/in-service", `SELECT `+NodeNameOf("disks.node_id")+` AS node_name, `+DiskColumns+`
FROM disks WHERE identity IN %s AND state = 'in_service' ORDER BY node_id`)

// FindNodeDisks returns a node's current and former disks, oldest first.
func FindNodeDisks(from db.Querier, nodeID string) ([]api.NodeDisk, error) {
	return db.Collect(from, NodeDisksQuery, []any{nodeID}, ScanNodeDisk)
}

// DisksInService holds disks that are in service anywhere in the fleet, keyed by api.Disk.Identity.
type DisksInService map[string][]api.NodeDisk

// A BatchQuerier runs batch queries. Both write transactions and reads implement it.
type BatchQuerier interface {
	EachBatch(q *db.BatchQuery, keys []any, f func(scan db.Scan) error) error
}

// FindDisksInService takes the disks that are attached to a machine, and returns the records of the
// in-service disks, on any node, that share a hardware identifier with one of them.
func FindDisksInService(from BatchQuerier, attached ...api.Disk) (DisksInService, error) {
	var identities []string
	for _, d := range attached {
		identities = append(identities, d.Identities()...)
	}
	all := DisksInService{}
	err := from.EachBatch(disksInServiceQuery, db.ColumnOf(identities, func(id string) string { return id }), func(scan db.Scan) error {
		d, err := ScanNodeDisk(scan)
		all[d.Disk.Identity()] = append(all[d.Disk.Identity()], d)
		return err
	})
	return all, err
}

// Elsewhere returns the record of the attached disk d if d is in service on a node other than nodeID.
func (all DisksInService) Elsewhere(d api.Disk, nodeID string) (api.NodeDisk, bool) {
	for _, identity := range d.Identities() {
		for _, k := range all[identity] {
			if k.NodeID != nodeID && k.Disk.Matches(d) {
				return k, true
			}
		}
	}
	return api.NodeDisk{}, false
}

// DescribeMisplaced returns a message about disk k, which belongs to one node but was found in
// another machine. The message names the node that owns the disk, and says what to do.
func DescribeMisplaced(k api.NodeDisk) string {
	node := api.NodeTitle(k.NodeID, k.NodeName, "")
	whose := fmt.Sprintf("it is still in service on node %s, as disk %s", node, k.Title())
	if k.MissingSince != nil {
		whose = fmt.Sprintf("it is the missing disk %s of node %s", k.Title(), node)
	}
	return whose + "; put it back, or expunge it there if its data is no longer needed"
}
