package hardware

import (
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// laterDiskLocationsQuery selects the machines that have the disk with identity $1, and began to report it
// at or after $2, the time at which a node adopted the disk. Earlier locations are left out, because a
// machine that stopped reporting before the disk was taken out of it would still seem to have the disk.
var laterDiskLocationsQuery = db.Define("disk-locations/later", `
SELECT server_uuid FROM disk_locations
WHERE identity = $1 AND until IS NULL AND since >= $2
ORDER BY since DESC, server_uuid LIMIT 20`)

// findMissingDisk looks for a disk that is missing from its node in the inventories of other machines. It
// returns the machine and slot that have the disk now, or nil.
func findMissingDisk(from db.Querier, missing api.NodeDisk) (*api.DiskLocation, error) {
	// Locations are stored under the identity that machines report, not one that the control plane assigned.
	reported := missing.Disk
	reported.KnownAs = ""
	machines, err := db.Select[string](from, laterDiskLocationsQuery, reported.Identity(), missing.CreatedAt)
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
		i := slices.IndexFunc(h.Disks, func(d api.HardwareDisk) bool { return missing.Disk.Matches(d.Disk) })
		if i < 0 || last.NodeID == missing.NodeID {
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
