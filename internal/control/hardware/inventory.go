package hardware

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/comparison"
	"muster.internal/internal/domain/inventory"
)

// inventoryTarget identifies the machine whose inventory is requested.
type inventoryTarget struct {
	uuid  string
	title string // how messages name the machine
}

// findInventoryTarget resolves a node ID, or the UUID of a machine that need not be a node.
func findInventoryTarget(from db.Querier, id string) (inventoryTarget, error) {
	n, err := store.FindNodeByID(from, id)
	uuid, parseErr := api.ParseUUID(id)
	isUUID := parseErr == nil
	if isUUID && api.IsCode(err, api.CodeNotFound) {
		r, err := store.FindRegistrationEitherOrder(from, uuid)
		if err != nil {
			return inventoryTarget{}, err
		}
		if r != nil {
			return inventoryTarget{r.ServerUUID, "machine " + r.ServerUUID}, nil
		}
	}
	return inventoryTarget{n.ServerUUID, "the machine of node " + n.Title()}, err
}

// NodeInventory returns one hardware snapshot (collection) of a node's machine. Number
// 0 selects the newest.
func (s *Service) NodeInventory(ctx context.Context, nodeID string, number int64) (c api.Collection, err error) {
	var minimums []api.FirmwareMinimum
	err = s.Snapshot(ctx, "reading an inventory", func(r *db.ReadTx) error {
		n, err := findInventoryTarget(r, nodeID)
		if err != nil {
			return err
		}
		if number == 0 {
			last, err := store.FindLatestCollection(r, n.uuid)
			if err != nil {
				return err
			}
			number = last.Number
		}
		if c, err = findCollection(r, n, number); err != nil {
			return err
		}
		minimums, err = store.FindFirmwareMinimums(r)
		return err
	})
	if err != nil {
		return c, err
	}
	c.Warnings = append(inventory.MissingDrivers(c.Hardware.WithoutDriver), inventory.BelowMinimum(*c.Hardware, minimums)...)
	return c, nil
}

func findCollection(from db.Querier, n inventoryTarget, number int64) (api.Collection, error) {
	c, found, err := db.CollectOne(from, collectionByNumberQuery, []any{n.uuid, number}, scanCollection)
	switch {
	case err != nil:
		return c, err
	case found:
		return c, nil
	case number == 0:
		return c, api.Problemf(api.CodeNotFound, "%s has no inventory yet; its agent reports one when it connects", n.title)
	}
	return c, api.Problemf(api.CodeNotFound, "%s has no collection %d: the newest %d are kept", n.title, number, store.MaxCollections)
}

func scanCollection(scan db.Scan) (c api.Collection, err error) {
	c.Hardware = new(api.Hardware)
	if err := scan(db.Fields(&c)); err != nil {
		return c, fmt.Errorf("inventory %d of %s: %w", c.Number, c.ServerUUID, err)
	}
	return c, nil
}

// NodeInventories returns the retained hardware snapshots, newest first and without
// their contents.
func (s *Service) NodeInventories(ctx context.Context, nodeID string) (cs []api.Collection, err error) {
	err = s.Snapshot(ctx, "listing inventories", func(r *db.ReadTx) error {
		n, err := findInventoryTarget(r, nodeID)
		if err != nil {
			return err
		}
		cs, err = db.OrEmpty(db.Select[api.Collection](r, machineCollectionsQuery, n.uuid))
		return err
	})
	return cs, err
}

// DiffInventory compares two hardware snapshots of a node's machine, given by their numbers. A
// number of 0 selects a default: the newest snapshot in place of the second number, and an earlier
// snapshot in place of the first (see defaultDiffRange).
func (s *Service) DiffInventory(ctx context.Context, nodeID string, from, to int64) (d api.HardwareDiff, err error) {
	if to == 0 || from == 0 {
		all, err := s.NodeInventories(ctx, nodeID)
		if err != nil {
			return d, err
		}
		// An operator who is limited to some nodes must not see snapshots from a time when the machine
		// was a different node, to which the operator has no access.
		limit := db.LimitOf(ctx)
		all = slices.DeleteFunc(all, func(c api.Collection) bool { return c.NodeID != "" && !limit.Allows(c.NodeID) })
		if from, to, err = defaultDiffRange(nodeID, all, from, to); err != nil {
			return d, err
		}
	}
	var n inventoryTarget
	err = s.Snapshot(ctx, "reading two inventories", func(r *db.ReadTx) (err error) {
		if n, err = findInventoryTarget(r, nodeID); err != nil {
			return err
		}
		if d.From, err = findCollection(r, n, from); err != nil {
			return err
		}
		d.To, err = findCollection(r, n, to)
		return err
	})
	if err != nil {
		return d, err
	}
	d.Changes = inventory.DiffCollections(d.From, d.To)
	d.From.Hardware, d.To.Hardware = nil, nil
	err = s.Snapshot(ctx, "finding the other locations of disks", func(r *db.ReadTx) (err error) {
		for i, c := range d.Changes {
			if c.Identity != "" && (c.Change == "added" || c.Change == "removed") {
				if d.Changes[i].OtherLocation, err = findOtherLocation(r, c.Identity, n.uuid); err != nil {
					return err
				}
			}
		}
		return nil
	})
	return d, err
}

// defaultDiffRange returns the two snapshot numbers to compare, with a default in place of each 0.
// The list of snapshots must be sorted newest first. The end of the range defaults to the newest
// snapshot. The start defaults to the latest snapshot before the end that has the same Source as the
// newest, or else to the second newest snapshot.
func defaultDiffRange(nodeID string, all []api.Collection, from, to int64) (int64, int64, error) {
	if len(all) == 0 || (from == 0 && len(all) < 2) {
		return 0, 0, api.Problemf(api.CodeNotFound, "%s has %s; a comparison needs two", nodeID, api.Count(len(all), "collection"))
	}
	last := all[0]
	if to == 0 {
		to = last.Number
	}
	for _, c := range all {
		if from == 0 && c.Number < to && c.Source == last.Source {
			from = c.Number
		}
	}
	if from == 0 {
		from = all[1].Number
	}
	return from, to, nil
}

// findOtherLocation returns the machine that has a disk now or had it most recently, or nil. It ignores
// the machine with the UUID exceptUUID.
func findOtherLocation(from db.Querier, identity, exceptUUID string) (*api.DiskLocation, error) {
	at, err := db.OrNil(db.Get[api.DiskLocation](from, otherDiskLocationsQuery, identity, exceptUUID))
	if err != nil {
		return nil, err
	}
	if at == nil {
		return nil, nil
	}
	n, err := store.FindNode(from, at.ServerUUID)
	at.NodeID, at.Hostname = n.ID, n.Hostname
	return at, err
}

var (
	addCollectionQuery = db.Define("collections/add", `
INSERT INTO collections (server_uuid, number, node_id, source, collected_at, digest, document)
VALUES ($1, $2, $3, $4, $5, $6, $7)`)
	amendCollectionQuery = db.Define("collections/amend", `UPDATE collections SET digest = $3, document = $4 WHERE server_uuid = $1 AND number = $2`)
	trimCollectionQuery  = db.Define("collections/trim", `DELETE FROM collections WHERE server_uuid = $1 AND number <= $2`)

	diskLocationsQuery = db.Define("disk-locations/machine", `
SELECT identity, slot, until IS NOT NULL AS removed
FROM disk_locations
WHERE server_uuid = $1`)
	setDiskLocationQuery = db.Define("disk-locations/set", `
INSERT INTO disk_locations (identity, server_uuid, slot, since, until) VALUES ($1, $2, $3, $4, NULL)
ON CONFLICT (identity, server_uuid) DO UPDATE SET slot = excluded.slot, since = excluded.since, until = NULL`)
	endDiskLocationQuery   = db.Define("disk-locations/leave", `UPDATE disk_locations SET until = $3 WHERE identity = $1 AND server_uuid = $2`)
	trimDiskLocationsQuery = db.Define("disk-locations/trim", `
DELETE FROM disk_locations WHERE server_uuid = $1 AND until IS NOT NULL AND identity NOT IN
 (SELECT identity FROM disk_locations WHERE server_uuid = $1 AND until IS NOT NULL ORDER BY until DESC, identity LIMIT $2)`)
	addForeignWorkloadQuery = db.Define("foreign/add", `
INSERT INTO foreign_workloads (server_uuid, kind, name, first_seen, acknowledged_at, acknowledged_by)
VALUES ($1, $2, $3, $4, NULL, '')
ON CONFLICT DO NOTHING`)
	dropForeignWorkloadQuery = db.Define("foreign/drop-one", `DELETE FROM foreign_workloads WHERE server_uuid = $1 AND kind = $2 AND name = $3`)
)

// SaveCollection adds a hardware snapshot if it differs from the previous one. Once a
// node's agent has reported, the less detailed data from enrollment is ignored.
func SaveCollection(t *store.Tx, m *store.Machine, from api.CollectionSource, h api.Hardware) error {
	document, digest, err := store.EncodeHardware(h)
	if err != nil {
		return err
	}
	last, err := store.FindLatestCollection(t, m.UUID)
	if err != nil {
		return err
	}
	nodeID := m.Node.ID
	if m.Node.State == api.NodeDecommissioned {
		nodeID = ""
	}
	limit := int64(store.MaxCollections)
	if nodeID == "" {
		limit = store.MaxUnadoptedCollections
	}
	if nodeID != "" && last.Source == api.SourceHost && from != api.SourceHost {
		return nil
	}

	// h.Settings is not part of the snapshot, so save it even if the snapshot turns out to be unchanged.
	if from != api.SourceSurvey {
		if err := t.SaveSettings(m.UUID, comparison.AgentSettings, h.Settings); err != nil {
			return err
		}
	}
	if last.Repeats(nodeID, from, digest) {
		return nil
	}
	if from == api.SourceHost {
		if err := updateMissingParts(t, m, last, h); err != nil {
			return err
		}
	}

	// A change of only link states or LLDP neighbors overwrites the last snapshot. Otherwise a flapping
	// link would push all older snapshots out of the history.
	if last.DiffersOnlyInLinks(nodeID, from, h) {
		_, err := t.Exec(amendCollectionQuery, m.UUID, last.Number, digest, document)
		return err
	}
	if _, err := t.Exec(addCollectionQuery, m.UUID, last.Number+1, nodeID, string(from), t.Now, digest, document); err != nil {
		return err
	}
	if last.Number < limit {
		return nil
	}
	_, err = t.Exec(trimCollectionQuery, m.UUID, last.Number+1-limit)
	return err
}

// SaveDiskLocations updates the location history of the machine's disks.
func SaveDiskLocations(t *store.Tx, m *store.Machine, h api.Hardware) error {
	type place struct {
		Slot    string
		Removed bool
	}
	known, err := db.Map[string, place](t, diskLocationsQuery, m.UUID)
	if err != nil {
		return err
	}

	// Record the disks that are new, have returned or have moved to another slot.
	attached := map[string]bool{}
	for _, d := range h.Disks {
		identity := d.Identity()
		if identity == "" || attached[identity] {
			continue
		}
		attached[identity] = true
		if prev, ok := known[identity]; ok && !prev.Removed && prev.Slot == d.Slot {
			continue
		}
		if _, err := t.Exec(setDiskLocationQuery, identity, m.UUID, d.Slot, t.Now); err != nil {
			return err
		}
	}

	// Record the disks that have left the machine.
	for _, identity := range slices.Sorted(maps.Keys(known)) {
		if known[identity].Removed || attached[identity] {
			continue
		}
		if _, err := t.Exec(endDiskLocationQuery, identity, m.UUID, t.Now); err != nil {
			return err
		}
	}
	if len(known) <= store.MaxFormerDisks {
		return nil
	}
	_, err = t.Exec(trimDiskLocationsQuery, m.UUID, store.MaxFormerDisks)
	return err
}

// SaveForeignWorkloads records the workloads on a machine that muster does not manage. It
// deletes the recorded workloads that h does not list only if the agent's scan was complete.
func SaveForeignWorkloads(t *store.Tx, m *store.Machine, h api.Hardware) error {
	if !h.ForeignScanned && len(h.Foreign) == 0 {
		return nil
	}
	blockers, err := store.FindRemovalBlockers(t, m)
	if err != nil {
		return err
	}
	for _, w := range blockers.Foreign {
		if h.ForeignScanned && !slices.Contains(h.Foreign, api.ForeignName{Kind: w.Kind, Name: w.Name}) {
			if _, err := t.Exec(dropForeignWorkloadQuery, m.UUID, w.Kind, w.Name); err != nil {
				return err
			}
		}
	}
	// After an incomplete scan no row was deleted, so repeated scans could add rows without limit. Add
	// only as many as fit under the maximum.
	if !h.ForeignScanned {
		remaining := max(0, store.MaxForeignWorkloads-len(blockers.Foreign))
		h.Foreign = h.Foreign[:min(len(h.Foreign), remaining)]
	}
	for _, w := range h.Foreign {
		if _, err := t.Exec(addForeignWorkloadQuery, m.UUID, w.Kind, w.Name, t.Now); err != nil {
			return err
		}
	}
	return nil
}
