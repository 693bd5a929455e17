package planning

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// loadDisks fills in each node's disks that are in service or that the blueprint b still names. A disk's
// hardware description never changes, so it is read once and cached in f.disks.
func (f *FleetReader) loadDisks(r *nodeScope, all []FleetNode, indexByID map[string]int, b *api.Blueprint) error {
	failing, err := store.FindFailingDisks(r)
	if err != nil {
		return err
	}
	var toLoad []string // the IDs of the disks whose whole row must be read
	seen := map[string]bool{}
	add := func(d api.NodeDisk) {
		if i, exists := indexByID[d.NodeID]; exists {
			// Health is set only for failing disks, because the planner asks only whether a disk is failing.
			if len(failing) > 0 {
				d.Health = failing[store.DiskKey{NodeID: d.NodeID, Identity: d.Disk.Identity()}].DiskHealth
			}
			all[i].Disks = append(all[i].Disks, d)
		}
	}
	if err := r.Each(fleetDisksQuery, nil, func(scan db.Scan) error {
		var d api.NodeDisk
		var labels string
		err := scan(&d.ID, &d.NodeID, &d.Policy, &d.State, &labels, &d.Member, &d.MissingSince, &d.ReplacedBy, &d.Encrypted)
		if err != nil {
			return err
		}
		seen[d.ID] = true
		cached, isCached := f.disks[d.ID]
		if !isCached {
			toLoad = append(toLoad, d.ID)
			return nil
		}
		d.Disk, d.CreatedAt = cached.Disk, cached.CreatedAt
		if labels != "{}" {
			if err := json.Unmarshal([]byte(labels), &d.Labels); err != nil {
				return fmt.Errorf("disk %s: %w", d.ID, err)
			}
		}
		add(d)
		return nil
	}); err != nil {
		return err
	}

	// The query did not return decommissioned disks. They leave the cache, and are read again if the
	// blueprint still names them.
	for id, d := range f.disks {
		if r.includes(d.NodeID) && !seen[id] {
			delete(f.disks, id)
		}
	}
	if b != nil {
		for i := range b.Nodes {
			for _, d := range b.Nodes[i].Disks {
				if r.includes(b.Nodes[i].ID) && !seen[d.ID] {
					toLoad = append(toLoad, d.ID)
				}
			}
		}
	}
	for _, id := range toLoad {
		d, err := store.FindDiskByID(r, id)
		if err != nil {
			return err
		}
		f.disks[id] = d
		add(d)
	}
	if len(toLoad) > 0 {
		for i := range all {
			slices.SortFunc(all[i].Disks, func(a, b api.NodeDisk) int { return strings.Compare(a.ID, b.ID) })
		}
	}
	return nil
}
