package store

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/disklayout"
)

// Inventory collections retained per machine. Unapproved machines get fewer, because
// their reports are untrusted.
const (
	keptCollections = 50
	keptUnadopted   = 5
)

const collectionColumns = `server_uuid, number, node_id, source, collected_at, document`

var (
	newestCollection = define("collections/newest", `
SELECT number, source, digest, document FROM collections WHERE server_uuid = $1 ORDER BY number DESC LIMIT 1`)
	collectionBy   = define("collections/get", `SELECT `+collectionColumns+` FROM collections WHERE server_uuid = $1 AND number = $2`)
	collectionsOf  = define("collections/of", `SELECT `+collectionColumns+` FROM collections WHERE server_uuid = $1 ORDER BY number DESC`)
	addCollection  = define("collections/add", `INSERT INTO collections (server_uuid, number, node_id, source, collected_at, digest, document) VALUES ($1, $2, $3, $4, $5, $6, $7)`)
	trimCollection = define("collections/trim", `DELETE FROM collections WHERE server_uuid = $1 AND number <= $2`)
	// Keep the collections of a former node as its history.
	dropCollections = define("collections/drop", `
DELETE FROM collections WHERE server_uuid = $1 AND NOT EXISTS (SELECT 1 FROM nodes n WHERE n.server_uuid = collections.server_uuid)`)
	collectionsNow = define("collections/now", `
SELECT n.node_id, n.hostname, c.document FROM nodes n JOIN collections c ON c.server_uuid = n.server_uuid
WHERE n.state <> 'decommissioned' AND c.source = 'host' AND c.node_id = n.node_id AND
 c.number = (SELECT max(x.number) FROM collections x WHERE x.server_uuid = n.server_uuid) ORDER BY n.created_at, n.node_id`)

	placesOf = define("disk-places/machine", `SELECT identity, slot, until FROM disk_places WHERE server_uuid = $1`)
	placesBy = define("disk-places/disk", `SELECT server_uuid, slot, until FROM disk_places WHERE identity = $1 AND server_uuid <> $2 ORDER BY until IS NOT NULL, since DESC, server_uuid`)
	setPlace = define("disk-places/set", `
INSERT INTO disk_places (identity, server_uuid, slot, since, until) VALUES ($1, $2, $3, $4, NULL)
ON CONFLICT (identity, server_uuid) DO UPDATE SET slot = excluded.slot, since = excluded.since, until = NULL`)
	leavePlace = define("disk-places/leave", `UPDATE disk_places SET until = $3 WHERE identity = $1 AND server_uuid = $2`)
	dropPlaces = define("disk-places/drop", `DELETE FROM disk_places WHERE server_uuid = $1`)

	setMissing = define("disks/missing", `UPDATE disks SET missing_since = $2 WHERE disk_id = $1`)
	addForeign = define("foreign/add", `
INSERT INTO foreign_workloads (server_uuid, kind, name, first_seen, acknowledged_at, acknowledged_by) VALUES ($1, $2, $3, $4, NULL, '') ON CONFLICT DO NOTHING`)
	forgetForeign = define("foreign/forget", `DELETE FROM foreign_workloads WHERE server_uuid = $1 AND kind = $2 AND name = $3`)
)

// Audit actions for adopted disks that disappear and reappear.
const (
	ActionDiskMissing = "disk_missing"
	ActionDiskBack    = "disk_returned"
)

// digested returns the JSON encoding of h and its SHA-256 digest.
func digested(h api.Hardware) (document string, digest []byte, err error) {
	b, err := json.Marshal(h)
	sum := sha256.Sum256(b)
	return string(b), sum[:], err
}

// lastCollection is a machine's most recent inventory collection.
type lastCollection struct {
	number   int64 // 0 if there is none
	source   api.CollectionSource
	digest   []byte
	document string
}

func findNewest(from source, uuid string) (n lastCollection, err error) {
	_, err = from.get(newestCollection, []any{uuid}, &n.number, &n.source, &n.digest, &n.document)
	return n, err
}

func (n lastCollection) hardware() (h api.Hardware, err error) {
	if n.number == 0 {
		return h, nil
	}
	err = json.Unmarshal([]byte(n.document), &h)
	return h, err
}

// KeepHardware stores the hardware inventory reported by the caller's agent, if it has
// changed.
func (s *Store) KeepHardware(ctx context.Context, now time.Time, by api.Caller, h api.Hardware) error {
	_, digest, err := digested(h)
	if err != nil {
		return err
	}
	same := false
	if err := s.read(ctx, "reading an inventory", func(r *reading) error {
		n, err := nodeOf(r, by.NodeID)
		if err != nil {
			return err
		}
		last, err := findNewest(r, n.ServerUUID)
		same = last.source == api.SourceHost && equal(last.digest, digest)
		return err
	}); err != nil || same {
		return err
	}
	return s.write(ctx, "saving an inventory", now, by, func(t *tx) error {
		m, err := t.onNode(by.NodeID)
		if err != nil {
			return err
		}
		if err := t.collect(m, api.SourceHost, h); err != nil {
			return err
		}
		if err := t.placeDisks(m, h); err != nil {
			return err
		}
		if err := t.missDisks(m, h); err != nil {
			return err
		}
		if err := t.keepForeign(m, h); err != nil {
			return err
		}
		return t.adoptByPolicy(m, h)
	})
}

// collect adds an inventory collection if it differs from the previous one. Once a
// node's agent has reported, the less detailed enrollment sources are ignored.
func (t *tx) collect(m *machine, from api.CollectionSource, h api.Hardware) error {
	document, digest, err := digested(h)
	if err != nil {
		return err
	}
	last, err := findNewest(t, m.uuid)
	if err != nil {
		return err
	}
	node, kept := m.node.ID, int64(keptCollections)
	if m.node.State == api.NodeDecommissioned {
		node = ""
	}
	if node == "" {
		kept = keptUnadopted
	}
	if equal(last.digest, digest) && last.source == from || node != "" && last.source == api.SourceHost && from != api.SourceHost {
		return nil
	}
	if _, err := t.exec(addCollection, m.uuid, last.number+1, node, string(from), micro(t.now), digest, document); err != nil {
		return err
	}
	if last.number < kept {
		return nil
	}
	_, err = t.exec(trimCollection, m.uuid, last.number+1-kept)
	return err
}

// surveyed merges the surveyed disks into the machine's latest inventory.
func (t *tx) surveyed(m *machine, disks []api.Disk) error {
	last, err := findNewest(t, m.uuid)
	if err != nil {
		return err
	}
	h, err := last.hardware()
	if err != nil {
		return fmt.Errorf("inventory of %s: %w", m.uuid, err)
	}
	firmware := map[[2]string]string{} // a survey does not report firmware
	for _, d := range h.Disks {
		firmware[[2]string{d.Path, d.Identity()}] = d.Firmware
	}
	h.Disks = nil
	for _, d := range disks {
		h.Disks = append(h.Disks, api.HardwareDisk{Disk: disklayout.AtRest(d), Firmware: firmware[[2]string{d.Path, d.Identity()}]})
	}
	if err := t.collect(m, api.SourceSurvey, h); err != nil {
		return err
	}
	return t.placeDisks(m, h)
}

// placeDisks updates the location history of the machine's disks.
func (t *tx) placeDisks(m *machine, h api.Hardware) error {
	type place struct {
		slot string
		gone bool
	}
	known := map[string]place{}
	if err := t.each(placesOf, []any{m.uuid}, func(scan func(...any) error) error {
		var identity string
		var p place
		var until *int64
		err := scan(&identity, &p.slot, &until)
		p.gone = until != nil
		known[identity] = p
		return err
	}); err != nil {
		return err
	}
	there := map[string]bool{}
	for _, d := range h.Disks {
		identity := d.Identity()
		if identity == "" || there[identity] {
			continue
		}
		there[identity] = true
		if was, is := known[identity]; is && !was.gone && was.slot == d.Slot {
			continue
		}
		if _, err := t.exec(setPlace, identity, m.uuid, d.Slot, micro(t.now)); err != nil {
			return err
		}
	}
	for _, identity := range slices.Sorted(maps.Keys(known)) {
		if known[identity].gone || there[identity] {
			continue
		}
		if _, err := t.exec(leavePlace, identity, m.uuid, micro(t.now)); err != nil {
			return err
		}
	}
	return nil
}

// missDisks records which of the node's disks have gone missing or reappeared. It
// changes neither policy nor state, because a pulled disk may be put back.
func (t *tx) missDisks(m *machine, h api.Hardware) error {
	slots := map[string]string{}
	for _, d := range h.Disks {
		slots[d.Identity()] = cmp.Or(d.Slot, d.Path)
	}
	for _, d := range m.disks {
		if d.id == "" || d.state != api.DiskInService {
			continue
		}
		slot, there := slots[d.identity]
		if there == (d.missing == nil) {
			continue
		}
		action, since := ActionDiskMissing, any(micro(t.now))
		what := detail{"node_id": m.node.ID, "disk": d.identity}
		if there {
			action, since = ActionDiskBack, nil
			what["slot"], what["missing_since"] = slot, d.missing
		}
		if _, err := t.record(action, "disk/"+d.id, what); err != nil {
			return err
		}
		if err := t.change(setMissing, d.id, since); err != nil {
			return err
		}
	}
	return nil
}

// keepForeign records the workloads on a machine that muster does not manage. It
// deletes entries only if the agent's scan was complete.
func (t *tx) keepForeign(m *machine, h api.Hardware) error {
	if !h.ForeignScanned && len(h.Foreign) == 0 {
		return nil
	}
	held, err := findHoldings(t, m)
	if err != nil {
		return err
	}
	for _, w := range held.foreign {
		if h.ForeignScanned && !slices.Contains(h.Foreign, api.ForeignName{Kind: w.Kind, Name: w.Name}) {
			if _, err := t.exec(forgetForeign, m.uuid, w.Kind, w.Name); err != nil {
				return err
			}
		}
	}
	for _, w := range h.Foreign {
		if _, err := t.exec(addForeign, m.uuid, w.Kind, w.Name, micro(t.now)); err != nil {
			return err
		}
	}
	return nil
}
