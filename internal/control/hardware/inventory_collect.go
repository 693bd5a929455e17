package hardware

import (
	"bytes"
	"cmp"
	"context"
	"encoding/hex"
	"encoding/json"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/comparison"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/domain/lifecycle"
)

const (
	collectionHeadColumns = `server_uuid, number, node_id, source, collected_at`
	collectionColumns     = collectionHeadColumns + `, document AS hardware`
)

var (
	collectionByNumberQuery = db.Define("collections/get", `
SELECT `+collectionColumns+` FROM collections WHERE server_uuid = $1 AND number = $2`)
	machineCollectionsQuery = db.Define("collections/of", `
SELECT `+collectionHeadColumns+` FROM collections WHERE server_uuid = $1 ORDER BY number DESC`)
	otherDiskLocationsQuery = db.Define("disk-locations/disk", `
SELECT server_uuid, slot, until
FROM disk_locations
WHERE identity = $1 AND server_uuid <> $2
ORDER BY until IS NOT NULL, since DESC, server_uuid
LIMIT 1`)

	setDiskMissingQuery  = db.Define("disks/missing", `UPDATE disks SET missing_since = $2 WHERE disk_id = $1`)
	setDiskDocumentQuery = db.Define("disks/document", `UPDATE disks SET document = $2 WHERE disk_id = $1`)
)

// Audit actions for adopted disks that disappear and reappear.
const (
	ActionDiskMissing  = "disk_missing"
	ActionDiskReturned = "disk_returned"
)

// LinkHardware stores the hardware inventory reported by the caller's agent, the health of
// the node's disks, and the node conditions derived from the report. It writes only what has changed.
func (op Operations) LinkHardware(ctx context.Context, report api.Hardware) error {
	_, digest := api.DocumentDigest(report)
	// The counts of memory errors only determine node conditions, and are not part of the stored inventory.
	memory := report.MemoryErrors
	report.MemoryErrors = nil
	if err := op.saveInventory(ctx, report); err != nil {
		return err
	}
	if err := op.saveNodeConditions(ctx, report, memory); err != nil {
		return err
	}
	return op.saveReportDigest(ctx, digest)
}

// saveReportDigest stores the api.DocumentDigest of the caller's hardware report, so that its agent can skip
// the report when it starts again. The report's content is stored in other tables.
func (op Operations) saveReportDigest(ctx context.Context, digest string) error {
	sum, err := hex.DecodeString(digest)
	if err != nil {
		return err
	}
	var stored []byte
	if err := op.Read(ctx, "reading the digest of an inventory", func(r *db.ReadTx) error {
		_, err := r.Get(store.MirrorDigestQuery, []any{op.by.NodeID, string(api.HardwareDocument)}, &stored)
		return err
	}); err != nil {
		return err
	}
	if bytes.Equal(stored, sum) {
		return nil
	}
	return op.Write(ctx, "saving the digest of an inventory", op.Now(), op.by, func(t *store.Tx) error {
		t.LastSeenOnly = true
		_, err := t.Exec(store.PutMirrorQuery, op.by.NodeID, string(api.HardwareDocument), db.Micros(t.Now), sum, "null", "")
		return err
	})
}

// saveInventory stores the hardware report of the caller's agent, and updates everything that follows
// from the node's disks. Most reports repeat the last one, so it first uses a read-only transaction to
// find out how much has to be written.
func (op Operations) saveInventory(ctx context.Context, report api.Hardware) error {
	now := op.Now()
	h := report // the inventory as it is stored, which is without the disks' health
	h.DiskVerdicts = nil
	_, digest, err := store.EncodeHardware(h)
	if err != nil {
		return err
	}
	unchanged := false        // whether the inventory, settings and warnings are all as stored
	var health []healthChange // complete only if unchanged is set
	err = op.Snapshot(ctx, "reading an inventory", func(r *db.ReadTx) error {
		unchanged = false
		n, err := store.FindNodeByID(r, op.by.NodeID)
		if err != nil {
			return err
		}
		last, err := store.FindLatestCollection(r, n.ServerUUID)
		if err != nil {
			return err
		}
		if !last.Repeats(op.by.NodeID, api.SourceHost, digest) {
			return nil
		}
		settingsDiffer, err := store.SettingsDiffer(r, n.ServerUUID, comparison.AgentSettings, h.Settings)
		if err != nil {
			return err
		}
		if settingsDiffer {
			return nil
		}
		if health, err = findHealthChanges(r, op.by.NodeID, report, now); err != nil {
			return err
		}
		reg, err := store.FindRegistration(r, n.ServerUUID)
		if err != nil {
			return err
		}
		// SetWarnings is called only to learn whether the warnings differ; reg is not saved.
		unchanged = reg == nil || !reg.SetWarnings(api.SourceHost, h.Warnings)
		return nil
	})
	if err != nil {
		return err
	}
	if unchanged && len(health) == 0 {
		return nil
	}
	hasNewVerdict := slices.ContainsFunc(health, func(c healthChange) bool { return !c.repeatsVerdict() })
	if unchanged && !hasNewVerdict {
		// Only the times at which the disks were checked have to be saved.
		return op.Write(ctx, "saving the health of disks", now, op.by, func(t *store.Tx) error {
			t.LastSeenOnly = true
			return saveDiskHealth(t, op.by.NodeID, report)
		})
	}
	return op.Write(ctx, "saving an inventory", now, op.by, func(t *store.Tx) error {
		m, err := t.LoadMachineByNode(op.by.NodeID)
		if err != nil {
			return err
		}
		if m.Registration.SetWarnings(api.SourceHost, h.Warnings) && m.StoredState != lifecycle.NoRegistration {
			if err := t.PutRegistration(m.Registration, m.StoredState); err != nil {
				return err
			}
		}
		if err := SaveCollection(t, m, api.SourceHost, h); err != nil {
			return err
		}
		if err := SaveDiskLocations(t, m, h); err != nil {
			return err
		}
		attached, err := recognizeDisks(t, m.Node.ID, h)
		if err != nil {
			return err
		}
		if err := updateMissingDisks(t, m, attached); err != nil {
			return err
		}
		if err := updateDiskPaths(t, attached); err != nil {
			return err
		}
		if err := SaveForeignWorkloads(t, m, h); err != nil {
			return err
		}
		if err := saveDiskHealth(t, m.Node.ID, report); err != nil {
			return err
		}
		return adoptByPolicy(t, m, attached)
	})
}

// updateDiskPaths records the present paths of the disks in service. The kernel names disks in the order in
// which it finds them, so after the loss of one, the path at which a disk was adopted may lead to another.
func updateDiskPaths(t *store.Tx, attached []disklayout.Attached) error {
	for _, d := range attached {
		recorded := d.Record.Disk
		hasMoved := recorded.Path != d.Path || !slices.Equal(recorded.Paths, d.Paths)
		if !d.InService() || d.Unusable != "" || !hasMoved {
			continue
		}
		recorded.Path, recorded.Paths = d.Path, d.Paths
		document, err := json.Marshal(recorded)
		if err != nil {
			return err
		}
		if err := t.UpdateOne(setDiskDocumentQuery, d.Record.ID, string(document)); err != nil {
			return err
		}
	}
	return nil
}

// updateMissingDisks records which of the node's disks have gone missing or reappeared. It
// changes neither the policy nor the state of a disk, because a pulled disk may be put back.
func updateMissingDisks(t *store.Tx, m *store.Machine, attached []disklayout.Attached) error {
	slots := map[string]string{}
	for _, d := range attached {
		if d.Unusable == "" {
			slots[d.Record.ID] = cmp.Or(d.Slot, d.Path)
		}
	}
	for _, d := range m.Disks {
		if d.ID == "" || d.State != api.DiskInService {
			continue
		}
		slot, isAttached := slots[d.ID]
		wasAttached := d.MissingSince == nil
		if isAttached == wasAttached {
			continue
		}
		action, since := ActionDiskMissing, any(db.Micros(t.Now))
		detail := db.Detail{"node_id": m.Node.ID, "disk": d.Identity}
		if isAttached {
			action, since = ActionDiskReturned, nil
			detail["slot"], detail["missing_since"] = slot, d.MissingSince
		}
		if _, err := t.Audit(action, "disk/"+d.ID, detail); err != nil {
			return err
		}
		if err := t.UpdateOne(setDiskMissingQuery, d.ID, since); err != nil {
			return err
		}
	}
	return nil
}
