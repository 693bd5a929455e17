package hardware

import (
	"context"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/status"
)

// Audit actions for a disk's health. Their subject is the disk if it is in service,
// and otherwise its node.
const (
	actionDiskFailing   = "disk_failing"
	actionDiskWarning   = "disk_warning"
	actionDiskRecovered = "disk_recovered"
)

var (
	putDiskHealthQuery = db.Define("disk-health/put", `
INSERT INTO disk_health (node_id, identity, slot, verdict, reason, checked_at, name) VALUES ($1, $2, $3, $4, $5, $6, $7)
ON CONFLICT (node_id, identity) DO UPDATE
SET name = excluded.name, slot = excluded.slot, verdict = excluded.verdict, reason = excluded.reason, checked_at = excluded.checked_at`)
	dropDiskHealthQuery  = db.Define("disk-health/drop", `DELETE FROM disk_health WHERE node_id = $1 AND identity = $2`)
	anyStaleVerdictQuery = db.Define("disk-health/stale", `SELECT 1 FROM disk_health WHERE verdict = 'healthy' AND checked_at < $1 LIMIT 1`)
	expireVerdictsQuery  = db.Define("disk-health/expire", `UPDATE disk_health SET verdict = 'unknown', reason = $2 WHERE verdict = 'healthy' AND checked_at < $1`)
	countDiskHealthQuery = db.Define("disk-health/count", `
SELECT COALESCE(h.verdict, 'unknown'), COUNT(*) FROM disks d LEFT JOIN disk_health h ON h.node_id = d.node_id AND h.identity = d.identity
WHERE d.state <> 'decommissioned' AND d.policy <> 'expunged' GROUP BY 1`)
)

// A healthChange is a row of disk_health that a report adds, changes or deletes.
type healthChange struct {
	identity string
	was, is  store.DiskHealthRow // is has no condition if the row is to be deleted
	disk     disklayout.Attached
}

// onlyYounger reports whether the drive has merely repeated its verdict.
func (c healthChange) onlyYounger() bool {
	c.was.CheckedAt = c.is.CheckedAt
	return c.was == c.is
}

// findHealthChanges compares an agent's report with the stored health of its node's disks.
func findHealthChanges(from db.Querier, nodeID string, h api.Hardware, now time.Time) (changes []healthChange, err error) {
	records, err := store.FindNodeDisks(from, nodeID)
	if err != nil {
		return nil, err
	}
	rows, err := store.FindDiskHealth(from, nodeID)
	if err != nil {
		return nil, err
	}
	add := func(c healthChange) {
		if !c.onlyYounger() || c.is.CheckedAt.Sub(c.was.CheckedAt).Abs() >= time.Minute {
			changes = append(changes, c)
		}
	}
	seen := map[string]bool{"": true}
	for _, d := range disklayout.Recognize(h.Disks, records) {
		if identity := d.Identity(); !seen[identity] {
			seen[identity] = true
			was := rows[store.DiskKey{NodeID: nodeID, Identity: identity}]
			health := inventory.NextDiskHealth(was.DiskHealth, inventory.VerdictOn(d.Disk, h.DiskVerdicts), now)
			add(healthChange{identity, was, store.DiskHealthRow{DiskHealth: health, Name: d.Disk.Name(), Slot: d.Slot}, d})
		}
	}
	for key, was := range rows {
		if seen[key.Identity] {
			continue
		}
		c := healthChange{identity: key.Identity, was: was}
		if slices.ContainsFunc(records, func(d api.NodeDisk) bool { return d.State == api.DiskInService && d.Disk.Identity() == key.Identity }) {
			c.is = was
			c.is.DiskHealth = inventory.NextDiskHealth(was.DiskHealth, api.DiskVerdict{Condition: api.DiskUnknown, Reason: "it is not attached"}, now)
		}
		add(c)
	}
	return changes, nil
}

// saveDiskHealth stores the verdicts in an agent's report, and emits an event for each disk
// whose fault has begun, changed or ended.
func saveDiskHealth(t *store.Tx, nodeID string, h api.Hardware) error {
	changes, err := findHealthChanges(t, nodeID, h, t.Now)
	if err != nil {
		return err
	}
	for _, c := range changes {
		if c.is.Condition == "" {
			if _, err := t.Exec(dropDiskHealthQuery, nodeID, c.identity); err != nil {
				return err
			}
			continue
		}
		var checked any
		if !c.is.CheckedAt.IsZero() {
			checked = db.Micros(c.is.CheckedAt)
		}
		if _, err := t.Exec(putDiskHealthQuery, nodeID, c.identity, c.is.Slot, string(c.is.Condition), c.is.Reason, checked, c.is.Name); err != nil {
			return err
		}
		if action := c.action(); action != "" {
			if err := emitDiskHealthEvent(t, nodeID, action, c); err != nil {
				return err
			}
		}
	}
	return nil
}

// action returns the event for a change, or "". A warning matters only on a disk that is in use.
func (c healthChange) action() string {
	switch is := c.is.Condition; {
	case is == c.was.Condition, c.disk.Unusable != "": // that counts as missing, which has its own event
	case is == api.DiskFailing:
		return actionDiskFailing
	case is == api.DiskWarning && (c.disk.InService() || c.was.Failing()):
		return actionDiskWarning
	case is == api.DiskHealthy && (c.was.Failing() || c.was.Faulty() && c.disk.InService()):
		return actionDiskRecovered
	}
	return ""
}

func emitDiskHealthEvent(t *store.Tx, nodeID, action string, c healthChange) error {
	d := c.disk
	detail := db.Detail{"node_id": nodeID, "serial": d.Serial, "disk": d.Describe(), "path": d.Path, "slot": d.Slot}
	if c.is.Faulty() {
		detail["reason"] = c.is.Reason
	}
	if !d.InService() {
		return t.AuditNotice(action, store.NodeSubject(nodeID), detail)
	}
	if c.is.Failing() {
		detail["command"] = "muster " + explain.ReplacementCommand(d.Record, explain.NewDisk)
	}
	return t.AuditNotice(action, "disk/"+d.Record.ID, detail)
}

// ExpireDiskVerdicts makes the health of disks unknown whose agents have stopped confirming it.
func (s *Service) ExpireDiskVerdicts(ctx context.Context, now time.Time) error {
	limit, due := db.Micros(now.Add(-api.DiskVerdictTTL)), false
	if err := s.Read(ctx, "finding old verdicts on disks", func(r *db.ReadTx) (err error) {
		due, err = r.Get(anyStaleVerdictQuery, []any{limit}, new(int))
		return err
	}); err != nil || !due {
		return err
	}
	return s.Write(ctx, "expiring verdicts on disks", now, api.SystemCaller, func(t *store.Tx) error {
		_, err := t.Exec(expireVerdictsQuery, limit, inventory.StaleVerdictReason)
		return err
	})
}

// CountDiskHealth counts the adopted disks by condition, without decommissioned and expunged ones.
func (s *Service) CountDiskHealth(ctx context.Context) (map[string]int, error) {
	return db.Load(ctx, s.Read, "counting disks by health", func(r *db.ReadTx) (map[string]int, error) {
		return db.Map[string, int](r, countDiskHealthQuery)
	})
}

// FaultyStorage returns all disks of the given nodes, and of those that have a failing disk or one
// in service with a warning.
func (s *Service) FaultyStorage(ctx context.Context, nodeIDs []string) (map[string]status.Storage, error) {
	ids := slices.Clone(nodeIDs)
	if err := s.Snapshot(ctx, "reading faulty disks", func(r *db.ReadTx) error {
		faulty, err := store.FindFaultyDisks(r)
		for key := range faulty {
			ids = append(ids, key.NodeID)
		}
		return err
	}); err != nil {
		return nil, err
	}
	slices.Sort(ids)
	all := map[string]status.Storage{}
	for _, id := range slices.Compact(ids) {
		storage, err := s.readStorage(ctx, id)
		if err != nil {
			return nil, err
		}
		all[id] = storage
	}
	return all, nil
}

func (s *Service) readStorage(ctx context.Context, nodeID string) (storage status.Storage, err error) {
	var node api.Page[nodeInventory]
	var known knownDisks
	if err := s.Snapshot(ctx, "reading a node's disks", func(r *db.ReadTx) (err error) {
		if storage.Disks, err = store.FindNodeDisks(r, nodeID); err != nil {
			return err
		}
		if err := AddDiskHealth(r, storage.Disks); err != nil {
			return err
		}
		if storage.CloudImage, err = hasCloudImage(r, nodeID); err != nil {
			return err
		}
		q := inventoryList.Page(api.Paging{Limit: 1})
		q.Equal("node_id", nodeID)
		if node, err = db.ReadPage(r, q, scanNodeInventory); err != nil {
			return err
		}
		known, err = findKnownDisks(r, node.Items)
		return err
	}); err != nil {
		return storage, err
	}
	for _, n := range node.Items {
		storage.Unadopted = known.unadoptedOf(n)
	}
	err = s.Snapshot(ctx, "finding other uses of disks", func(r *db.ReadTx) (err error) {
		if storage.Erased, err = findErasedAfterUse(r, storage.Unadopted); err != nil {
			return err
		}
		return noteOtherUses(r, storage.Unadopted)
	})
	return storage, err
}

// AddDiskHealth sets the health and the slot of the disks that are in service.
func AddDiskHealth(r *db.ReadTx, disks []api.NodeDisk) error {
	rows, err := store.FindDiskHealthOf(r, db.ColumnOf(disks, func(d api.NodeDisk) string { return d.NodeID }))
	for i := range disks {
		if d := &disks[i]; d.State == api.DiskInService {
			row := rows.Of(d.NodeID, d.Disk)
			d.Health, d.Slot = row.DiskHealth, row.Slot
		}
	}
	return err
}
