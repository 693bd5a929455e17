package store

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/disklayout"
)

// Hardware snapshots (collections) retained per machine. Unapproved machines get fewer,
// because their reports are untrusted.
const (
	MaxCollections          = 50
	MaxUnadoptedCollections = 5
)

// Limits per machine on rows that would accumulate if every report named new parts.
const (
	MaxFormerDisks      = 1024
	MaxForeignWorkloads = 4096
)

var (
	newestCollectionQuery = db.Define("collections/newest", `
SELECT number, node_id, source, digest, document FROM collections WHERE server_uuid = $1 ORDER BY number DESC LIMIT 1`)
	addCollectionQuery   = db.Define("collections/add", `INSERT INTO collections (server_uuid, number, node_id, source, collected_at, digest, document) VALUES ($1, $2, $3, $4, $5, $6, $7)`)
	amendCollectionQuery = db.Define("collections/amend", `UPDATE collections SET digest = $3, document = $4 WHERE server_uuid = $1 AND number = $2`)
	trimCollectionQuery  = db.Define("collections/trim", `DELETE FROM collections WHERE server_uuid = $1 AND number <= $2`)
	// Keep the hardware snapshots of a former node as its history.
	dropCollectionsQuery = db.Define("collections/drop", `
DELETE FROM collections WHERE server_uuid = $1 AND NOT EXISTS (SELECT 1 FROM nodes n WHERE n.server_uuid = collections.server_uuid)`)

	diskLocationsQuery   = db.Define("disk-locations/machine", `SELECT identity, slot, until FROM disk_locations WHERE server_uuid = $1`)
	setDiskLocationQuery = db.Define("disk-locations/set", `
INSERT INTO disk_locations (identity, server_uuid, slot, since, until) VALUES ($1, $2, $3, $4, NULL)
ON CONFLICT (identity, server_uuid) DO UPDATE SET slot = excluded.slot, since = excluded.since, until = NULL`)
	endDiskLocationQuery   = db.Define("disk-locations/leave", `UPDATE disk_locations SET until = $3 WHERE identity = $1 AND server_uuid = $2`)
	trimDiskLocationsQuery = db.Define("disk-locations/trim", `
DELETE FROM disk_locations WHERE server_uuid = $1 AND until IS NOT NULL AND identity NOT IN
 (SELECT identity FROM disk_locations WHERE server_uuid = $1 AND until IS NOT NULL ORDER BY until DESC, identity LIMIT $2)`)
	dropDiskLocationsQuery  = db.Define("disk-locations/drop", `DELETE FROM disk_locations WHERE server_uuid = $1`)
	addForeignWorkloadQuery = db.Define("foreign/add", `
INSERT INTO foreign_workloads (server_uuid, kind, name, first_seen, acknowledged_at, acknowledged_by) VALUES ($1, $2, $3, $4, NULL, '') ON CONFLICT DO NOTHING`)
	dropForeignWorkloadQuery = db.Define("foreign/drop-one", `DELETE FROM foreign_workloads WHERE server_uuid = $1 AND kind = $2 AND name = $3`)
)

// EncodeHardware returns the JSON encoding of h and its SHA-256 digest.
func EncodeHardware(h api.Hardware) (document string, digest []byte, err error) {
	b, err := json.Marshal(h)
	sum := sha256.Sum256(b)
	return string(b), sum[:], err
}

// Collection is a machine's most recent hardware snapshot.
type Collection struct {
	Number   int64  // 0 if there is none
	NodeID   string // empty if the machine was not a node
	Source   api.CollectionSource
	Digest   []byte
	document string
}

// FindLatestCollection returns a machine's newest inventory. Its Number is 0 if there
// is none.
func FindLatestCollection(from db.Querier, uuid string) (n Collection, err error) {
	_, err = from.Get(newestCollectionQuery, []any{uuid}, &n.Number, &n.NodeID, &n.Source, &n.Digest, &n.document)
	return n, err
}

// Repeats reports whether a snapshot with this origin and digest would add nothing to n.
// An agent's report belongs to its node, so a machine's next node needs its own.
func (n Collection) Repeats(nodeID string, from api.CollectionSource, digest []byte) bool {
	return n.Source == from && ConstantTimeEqual(n.Digest, digest) && (from != api.SourceHost || n.NodeID == nodeID)
}

// Hardware decodes the stored hardware snapshot.
func (n Collection) Hardware() (h api.Hardware, err error) {
	if n.Number == 0 {
		return h, nil
	}
	err = json.Unmarshal([]byte(n.document), &h)
	return h, err
}

// differsOnlyInNeighbors reports whether h would repeat n if its NICs had the same neighbors.
func (n Collection) differsOnlyInNeighbors(nodeID string, from api.CollectionSource, h api.Hardware) bool {
	if n.Source != from {
		return false
	}
	was, err := n.Hardware()
	if err != nil || len(was.NICs) != len(h.NICs) {
		return false
	}
	h.NICs = slices.Clone(h.NICs)
	for i := range h.NICs {
		h.NICs[i].Neighbor = was.NICs[i].Neighbor
	}
	_, digest, err := EncodeHardware(h)
	return err == nil && n.Repeats(nodeID, from, digest)
}

// SaveCollection adds a hardware snapshot if it differs from the previous one. Once a
// node's agent has reported, the less detailed data from enrollment is ignored.
func (t *Tx) SaveCollection(m *Machine, from api.CollectionSource, h api.Hardware) error {
	document, digest, err := EncodeHardware(h)
	if err != nil {
		return err
	}
	last, err := FindLatestCollection(t, m.UUID)
	if err != nil {
		return err
	}
	node, limit := m.Node.ID, int64(MaxCollections)
	if m.Node.State == api.NodeDecommissioned {
		node = ""
	}
	if node == "" {
		limit = MaxUnadoptedCollections
	}
	if last.Repeats(node, from, digest) || node != "" && last.Source == api.SourceHost && from != api.SourceHost {
		return nil
	}
	if last.differsOnlyInNeighbors(node, from, h) { // whoever sends LLDP frames must not push out the history
		_, err := t.Exec(amendCollectionQuery, m.UUID, last.Number, digest, document)
		return err
	}
	if _, err := t.Exec(addCollectionQuery, m.UUID, last.Number+1, node, string(from), db.Micros(t.Now), digest, document); err != nil {
		return err
	}
	if last.Number < limit {
		return nil
	}
	_, err = t.Exec(trimCollectionQuery, m.UUID, last.Number+1-limit)
	return err
}

// SaveSurvey merges the surveyed disks into the machine's latest inventory.
func (t *Tx) SaveSurvey(m *Machine, disks []api.Disk) error {
	last, err := FindLatestCollection(t, m.UUID)
	if err != nil {
		return err
	}
	h, err := last.Hardware()
	if err != nil {
		return fmt.Errorf("inventory of %s: %w", m.UUID, err)
	}
	firmware := map[[2]string]string{} // a disk survey does not report firmware
	for _, d := range h.Disks {
		firmware[[2]string{d.Path, d.Identity()}] = d.Firmware
	}
	h.Disks = nil
	for _, d := range disks {
		h.Disks = append(h.Disks, api.HardwareDisk{Disk: disklayout.AtRest(d), Firmware: firmware[[2]string{d.Path, d.Identity()}]})
	}
	if err := t.SaveCollection(m, api.SourceSurvey, h); err != nil {
		return err
	}
	return t.SaveDiskLocations(m, h)
}

// SaveDiskLocations updates the location history of the machine's disks.
func (t *Tx) SaveDiskLocations(m *Machine, h api.Hardware) error {
	type place struct {
		slot    string
		removed bool
	}
	known := map[string]place{}
	if err := t.Each(diskLocationsQuery, []any{m.UUID}, func(scan func(...any) error) error {
		var identity string
		var p place
		var until *int64
		err := scan(&identity, &p.slot, &until)
		p.removed = until != nil
		known[identity] = p
		return err
	}); err != nil {
		return err
	}
	exists := map[string]bool{}
	for _, d := range h.Disks {
		identity := d.Identity()
		if identity == "" || exists[identity] {
			continue
		}
		exists[identity] = true
		if prev, ok := known[identity]; ok && !prev.removed && prev.slot == d.Slot {
			continue
		}
		if _, err := t.Exec(setDiskLocationQuery, identity, m.UUID, d.Slot, db.Micros(t.Now)); err != nil {
			return err
		}
	}
	for _, identity := range slices.Sorted(maps.Keys(known)) {
		if known[identity].removed || exists[identity] {
			continue
		}
		if _, err := t.Exec(endDiskLocationQuery, identity, m.UUID, db.Micros(t.Now)); err != nil {
			return err
		}
	}
	if len(known) <= MaxFormerDisks {
		return nil
	}
	_, err := t.Exec(trimDiskLocationsQuery, m.UUID, MaxFormerDisks)
	return err
}

// SaveForeignWorkloads records the workloads on a machine that muster does not manage. It
// deletes entries only if the agent's scan was complete.
func (t *Tx) SaveForeignWorkloads(m *Machine, h api.Hardware) error {
	if !h.ForeignScanned && len(h.Foreign) == 0 {
		return nil
	}
	blockers, err := FindRemovalBlockers(t, m)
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
	if !h.ForeignScanned { // nothing was deleted
		h.Foreign = h.Foreign[:min(len(h.Foreign), max(0, MaxForeignWorkloads-len(blockers.Foreign)))]
	}
	for _, w := range h.Foreign {
		if _, err := t.Exec(addForeignWorkloadQuery, m.UUID, w.Kind, w.Name, db.Micros(t.Now)); err != nil {
			return err
		}
	}
	return nil
}
