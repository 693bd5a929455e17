package hardware

import (
	"context"
	"maps"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/comparison"
	"muster.internal/internal/domain/condition"
)

// ofPresentMachine is an SQL filter that hides the conditions of machines that were expunged or have
// left the fleet. Their rows are not deleted, because the hardware may return.
const ofPresentMachine = `NOT EXISTS (SELECT 1 FROM tombstones t WHERE t.server_uuid = conditions.server_uuid)
 AND (EXISTS (SELECT 1 FROM nodes n WHERE n.server_uuid = conditions.server_uuid AND n.state <> 'decommissioned')
  OR EXISTS (SELECT 1 FROM registrations r WHERE r.server_uuid = conditions.server_uuid
   AND r.state IN ('pending', 'awaiting_setup', 'setting_up')))`

// isListed is the SQL filter for the conditions that lists show. It hides those that have ended, and
// one-time events that someone has acknowledged.
const isListed = `phase <> 'gone' AND NOT (one_time AND acknowledged_at IS NOT NULL) AND ` + ofPresentMachine

const liveNodeOfCondition = `FROM nodes n WHERE n.server_uuid = conditions.server_uuid AND n.state <> 'decommissioned'`

var (
	conditionList = db.DefineList(&db.List{
		Name: "conditions/list",
		Select: `SELECT server_uuid, COALESCE((SELECT n.node_id ` + liveNodeOfCondition + `), ''),
 COALESCE((SELECT NULLIF(n.hostname, '') ` + liveNodeOfCondition + `),
  (SELECT NULLIF(r.serial, '') FROM registrations r WHERE r.server_uuid = conditions.server_uuid), server_uuid),
 ` + store.ConditionColumns + ` FROM conditions`,
		Key:    []db.Key{db.TextKey("server_uuid"), db.TextKey("source"), db.TextKey("condition_key")},
		Within: store.OfLimitedMachines,
	})
	listedConditionsQuery = db.Define("conditions/listed",
		`SELECT server_uuid, `+store.ConditionColumns+` FROM conditions WHERE `+isListed)
	machineChecksQuery = db.Define("condition-checks/of-machine",
		`SELECT source, checked_at, unchecked FROM condition_checks WHERE server_uuid = $1`)
	countChecksQuery = db.Define("condition-checks/count", `
SELECT c.source, COUNT(*), COUNT(CASE WHEN c.checked_at > $1 THEN 1 END) FROM condition_checks c
JOIN nodes n ON n.server_uuid = c.server_uuid AND n.state <> 'decommissioned' AND n.policy <> 'expunged'
WHERE c.unchecked = '' GROUP BY c.source`)
)

// Conditions implements api.ConditionService.
func (s *Service) Conditions(ctx context.Context, f api.ConditionFilter) (api.Page[api.MachineCondition], error) {
	q := conditionList.Page(f.Paging)
	q.Where(isListed)
	db.EqualOneOf(q, "source", "source", f.Source, api.ConditionSources)
	db.EqualOneOf(q, "severity", "severity", f.Severity, api.ConditionSeverities)
	return db.QueryPage(ctx, s.DB, "listing conditions", q,
		func(scan db.Scan) (m api.MachineCondition, err error) {
			c, err := store.ScanCondition(db.WithColumns(scan, &m.ServerUUID, &m.NodeID, &m.Machine))
			m.Condition = c.Condition
			return m, err
		})
}

// MachineConditions implements api.ConditionService.
func (s *Service) MachineConditions(ctx context.Context, serverUUID string) (api.MachineConditions, error) {
	return db.Load(ctx, s.Snapshot, "reading conditions", func(r *db.ReadTx) (api.MachineConditions, error) {
		uuid, err := findRegisteredUUID(r, serverUUID)
		if err != nil {
			return api.MachineConditions{}, err
		}
		return findMachineConditions(r, uuid, s.Now())
	})
}

// findRegisteredUUID returns a machine's UUID in the byte order that its registration uses, or a
// not-found error. serverUUID may be in either byte order.
func findRegisteredUUID(from db.Querier, serverUUID string) (string, error) {
	uuid, err := core.ParseMachineUUID(serverUUID)
	if err != nil {
		return "", err
	}
	r, err := store.FindRegistrationEitherOrder(from, uuid)
	if err != nil {
		return "", err
	}
	if r == nil {
		return "", store.RegistrationNotFound(uuid)
	}
	return r.ServerUUID, nil
}

func findMachineConditions(from db.Querier, uuid string, now time.Time) (m api.MachineConditions, err error) {
	records, err := store.FindConditions(from, uuid)
	if err != nil {
		return m, err
	}
	checks, err := db.Select[api.ConditionCheck](from, machineChecksQuery, uuid)
	return api.MachineConditions{
		ServerUUID: uuid, Conditions: condition.Current(records), Checks: condition.Checks(checks, now),
	}, err
}

// AcknowledgeConditions implements api.ConditionService.
func (op Operations) AcknowledgeConditions(
	ctx context.Context, serverUUID string, r api.AcknowledgeRequest,
) (m api.MachineConditions, err error) {
	if len(r.Conditions) == 0 {
		return m, api.Invalid("conditions", "name at least one condition; muster machine conditions lists them")
	}
	err = op.Write(ctx, "acknowledging conditions", op.Now(), op.by, func(t *store.Tx) error {
		uuid, err := findRegisteredUUID(t, serverUUID)
		if err != nil {
			return err
		}
		records, err := store.FindConditions(t, uuid)
		if err != nil {
			return err
		}
		for _, name := range slices.Compact(slices.Sorted(slices.Values(r.Conditions))) {
			i := slices.IndexFunc(records, func(c condition.Record) bool { return c.Name() == name })
			if i < 0 {
				return api.Problemf(api.CodeNotFound, "cannot acknowledge %.120q: machine %s has no such condition; "+
					"list its conditions with muster machine conditions %[2]s", name, uuid)
			}
			if err := t.AcknowledgeCondition(uuid, records[i]); err != nil {
				return err
			}
		}
		m, err = findMachineConditions(t, uuid, t.Now)
		return err
	})
	return m, err
}

// FleetConditions returns the conditions that Conditions lists, by server UUID and most urgent first.
func (s *Service) FleetConditions(ctx context.Context) (map[string][]api.Condition, error) {
	return db.Load(ctx, s.Read, "reading the fleet's conditions", func(r *db.ReadTx) (map[string][]api.Condition, error) {
		all := map[string][]api.Condition{}
		err := r.Each(listedConditionsQuery, nil, func(scan db.Scan) error {
			var uuid string
			c, err := store.ScanCondition(db.WithColumns(scan, &uuid))
			all[uuid] = append(all[uuid], c.Condition)
			return err
		})
		for conditions := range maps.Values(all) {
			slices.SortFunc(conditions, condition.ByUrgency)
		}
		return all, err
	})
}

// CountCheckedNodes counts, for each source of hardware conditions, the nodes that the source has
// checked without skipping any part. For a source that checks periodically, only checks in the last
// condition.CheckTTL count.
func (s *Service) CountCheckedNodes(ctx context.Context) (map[api.ConditionSource]int, error) {
	return db.Load(ctx, s.Read, "counting checked nodes", func(r *db.ReadTx) (map[api.ConditionSource]int, error) {
		counts := map[api.ConditionSource]int{}
		since := db.Micros(s.Now().Add(-condition.CheckTTL))
		return counts, r.Each(countChecksQuery, []any{since}, func(scan db.Scan) error {
			var source api.ConditionSource
			var ever, recently int
			err := scan(&source, &ever, &recently)
			counts[source] = ever
			if condition.IsPeriodic(source) {
				counts[source] = recently
			}
			return err
		})
	})
}

// saveNodeConditions stores the conditions that follow from the hardware report of the caller's agent.
// The report's inventory and disk health must already be saved. memory is nil if the agent reported no
// counts of memory errors.
func (op Operations) saveNodeConditions(ctx context.Context, h api.Hardware, memory *api.MemoryErrors) error {
	// forEachReport calls do with the conditions of the machine's parts, of its disks and of its memory.
	forEachReport := func(from db.Querier, do func(uuid string, r condition.Report) error) error {
		// FindPool cannot be used here. It returns nothing until the agent's first poll has been
		// recorded, and an agent reports its hardware before that poll.
		pool, err := findReportedPool(from, op.by.NodeID)
		if err != nil {
			return err
		}
		uuid, disks, err := store.FindDiskConditions(from, op.by.NodeID, pool)
		if err != nil {
			return err
		}
		if uuid == "" {
			return nil // the node has left the fleet
		}
		missing, err := findMissingParts(from, uuid, op.by.NodeID)
		if err != nil {
			return err
		}
		if err := do(uuid, comparison.ConditionsOf(h, missing)); err != nil {
			return err
		}
		if err := do(uuid, disks); err != nil {
			return err
		}
		if memory == nil {
			return nil
		}
		return do(uuid, condition.OfMemory(*memory))
	}

	// Most reports change nothing, so a read decides whether a write is needed.
	now := op.Now()
	changed := false
	err := op.Snapshot(ctx, "reading conditions", func(r *db.ReadTx) error {
		return forEachReport(r, func(uuid string, report condition.Report) error {
			differ, err := store.ConditionsDiffer(r, uuid, report, now)
			changed = changed || differ
			return err
		})
	})
	if err != nil {
		return err
	}
	if !changed {
		return nil
	}
	return op.Write(ctx, "saving conditions", now, op.by, func(t *store.Tx) error {
		// Mark the write as one that only refreshes timestamps. ReportConditions clears LastSeenOnly
		// if a condition begins or ends.
		t.LastSeenOnly = true
		return forEachReport(t, t.ReportConditions)
	})
}
