package hardware

import (
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// A machine that stopped reporting before the disk was adopted still lists it.
var laterDiskLocationsQuery = db.Define("disk-locations/later", `
SELECT server_uuid FROM disk_locations WHERE identity = $1 AND until IS NULL AND since >= $2 ORDER BY since DESC, server_uuid LIMIT 20`)

// findMissingDisk returns the other machine that reports a node's missing disk, or nil.
func findMissingDisk(from db.Querier, k api.NodeDisk) (*api.DiskLocation, error) {
	reported := k.Disk
	reported.KnownAs = ""
	machines, err := db.Select[string](from, laterDiskLocationsQuery, reported.Identity(), k.CreatedAt)
	if err != nil {
		return nil, err
	}
	for _, uuid := range machines {
		last, err := store.FindLatestCollection(from, uuid)
		if err != nil {
			return nil, err
		}
		h, err := last.Hardware()
		if err != nil {
			return nil, err
		}
		i := slices.IndexFunc(h.Disks, func(d api.HardwareDisk) bool { return k.Disk.Matches(d.Disk) })
		if i < 0 || last.NodeID == k.NodeID {
			continue
		}
		at := &api.DiskLocation{ServerUUID: uuid, Slot: h.Disks[i].Slot}
		if last.NodeID == "" {
			return at, nil
		}
		n, err := store.FindNodeByID(from, last.NodeID)
		at.NodeID, at.Hostname = n.ID, n.Hostname
		return at, err
	}
	return nil, nil
}
