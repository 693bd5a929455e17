package hardware

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/comparison"
)

var (
	// Disabled and expunged machines are left out. One that is being set up is not trusted yet.
	comparedMachinesQuery = db.Define("comparison/machines", `
SELECT r.server_uuid, r.serial, COALESCE(n.hostname, ''), n.node_id IS NOT NULL AND r.state = 'approved',
 COALESCE(p.document, ''),
 (SELECT c.digest FROM collections c WHERE c.server_uuid = r.server_uuid ORDER BY c.number DESC LIMIT 1),
 (SELECT c.source FROM collections c WHERE c.server_uuid = r.server_uuid ORDER BY c.number DESC LIMIT 1)
FROM registrations r
LEFT JOIN nodes n ON n.server_uuid = r.server_uuid AND n.state <> 'decommissioned'
LEFT JOIN missing_parts p ON p.server_uuid = r.server_uuid AND p.node_id = n.node_id
WHERE r.state <> 'disabled' AND COALESCE(n.policy, '') <> 'expunged' ORDER BY r.server_uuid`)
	comparedSettingsQuery = db.Define("comparison/settings", `
SELECT m.server_uuid, m.kind, m.set_id, m.own FROM machine_settings m ORDER BY m.server_uuid, m.kind DESC`)
	allAcceptancesQuery = db.Define("comparison/acceptances",
		`SELECT server_uuid, property, value, accepted_at, accepted_by FROM accepted_differences`)
)

const (
	// smallFleet is the number of machines up to which a comparison includes this replica's every change.
	smallFleet = 1000
	// A comparison is reused for this long: in a small fleet if nothing has changed, because reports to
	// other replicas go unnoticed, and in a large one unless an operator needs a newer one.
	smallFleetAge = time.Second
	largeFleetAge = 10 * time.Second
)

// ComparisonTime limits one comparison. The next goes on with the inventories that it has decoded.
const ComparisonTime = time.Minute

// A comparisonCache holds the last comparison, and what was decoded for it.
type comparisonCache struct {
	stale atomic.Bool // see forget

	turn    chan struct{}     // a lock for the other fields, for which a caller can stop waiting
	fleet   *comparison.Fleet // nil if it must be read again
	version comparisonVersion
	readAt  time.Time
	decoded decodedHardware
}

type comparisonVersion struct {
	head    int64
	commits uint64
}

// decodedHardware holds the parts of inventories, by their source and digest. Each read fills a
// new one, so it holds nothing that is no longer stored.
type decodedHardware map[string]*comparison.Set

// Comparison compares all machines. It is as recent as api.ComparisonService promises.
func (s *Service) Comparison(ctx context.Context) (*comparison.Fleet, error) {
	return s.comparisonWith(ctx, "")
}

// comparisonWith is like Comparison, but includes the machine with uuid, if given, even if it has just arrived.
func (s *Service) comparisonWith(ctx context.Context, uuid string) (_ *comparison.Fleet, err error) {
	ctx = db.WithLimit(ctx, nil) // the result is shared
	c := &s.comparisons
	select {
	case c.turn <- struct{}{}:
		defer func() { <-c.turn }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	if c.stale.Swap(false) {
		c.fleet = nil
	}
	now, version := s.Now(), comparisonVersion{commits: s.ChangeCount()}
	if version.head, err = s.ChangeHead(ctx); err != nil {
		return nil, err
	}
	if age := now.Sub(c.readAt).Abs(); c.fleet != nil {
		mayLag := c.fleet.Len() > smallFleet && (uuid == "" || c.fleet.Has(uuid))
		if version == c.version && age < smallFleetAge || mayLag && age < largeFleetAge {
			return c.fleet, nil
		}
	}
	tooSlow := api.Problemf(api.CodeUnavailable, "comparing the machines took over %s; try again, which goes on from there", ComparisonTime)
	ctx, cancel := context.WithTimeoutCause(ctx, ComparisonTime, tooSlow)
	defer cancel()
	next := make(decodedHardware, len(c.decoded))
	machines, err := s.readCompared(ctx, next, c.decoded)
	if err != nil {
		maps.Copy(next, c.decoded)
		c.decoded = next
		return nil, cmp.Or(context.Cause(ctx), err)
	}
	c.fleet, c.version, c.readAt, c.decoded = comparison.Compare(machines), version, now, next
	return c.fleet, nil
}

// forget makes the next comparison include every change.
func (c *comparisonCache) forget() { c.stale.Store(true) }

// comparedRows is what a comparison reads in one snapshot. The inventories and the shared sets
// of settings are too large for that, and are read one by one.
type comparedRows struct {
	machines    []comparison.Machine
	inventories []string // the keys in decodedHardware, by the index of the machine
	lists       []listRow
}

type listRow struct {
	machine *comparison.Machine
	set     setKey
	own     string
}

type setKey struct {
	kind comparison.Source
	id   string
}

// readCompared returns the machines that have an inventory, and fills next. It decodes only what is not in old.
func (s *Service) readCompared(ctx context.Context, next, old decodedHardware) ([]comparison.Machine, error) {
	rows, err := db.Load(ctx, s.Snapshot, "reading the hardware of all machines", findComparedRows)
	if err != nil {
		return nil, err
	}
	if err := s.addParts(ctx, rows, next, old); err != nil {
		return nil, err
	}
	return rows.machines, s.addLists(ctx, rows.lists)
}

func findComparedRows(r *db.ReadTx) (rows comparedRows, err error) {
	if err := r.Each(comparedMachinesQuery, nil, func(scan db.Scan) error {
		var m comparison.Machine
		var serial, missing string
		var digest []byte
		var source *string
		if err := scan(&m.UUID, &serial, &m.Name, &m.IsNode, &missing, &digest, &source); err != nil || source == nil {
			return err
		}
		m.Name = cmp.Or(m.Name, serial, m.UUID)
		if m.Missing, err = decodeMissingParts(m.UUID, missing); err != nil {
			return err
		}
		rows.machines, rows.inventories = append(rows.machines, m), append(rows.inventories, *source+string(digest))
		return nil
	}); err != nil {
		return rows, err
	}
	byUUID := make(map[string]*comparison.Machine, len(rows.machines))
	for i := range rows.machines {
		byUUID[rows.machines[i].UUID] = &rows.machines[i]
	}
	var allowance comparison.Allowance
	if err := r.Each(comparedSettingsQuery, nil, func(scan db.Scan) error {
		var uuid string
		var l listRow
		err := scan(&uuid, &l.set.kind, &l.set.id, &l.own)
		if l.machine = byUUID[uuid]; l.machine != nil && allowance.Admits(l.machine) && allowance.SpendOnText(l.machine, l.own) {
			rows.lists = append(rows.lists, l)
		}
		return err
	}); err != nil {
		return rows, err
	}
	return rows, r.Each(allAcceptancesQuery, nil, func(scan db.Scan) error {
		var uuid, property string
		var a comparison.Accepted
		err := scan(&uuid, &property, &a.Value, &a.At, &a.By)
		if m := byUUID[uuid]; m != nil {
			if m.Accepted == nil {
				m.Accepted = map[string]comparison.Accepted{}
			}
			m.Accepted[property] = a
		}
		return err
	})
}

func (s *Service) addParts(ctx context.Context, rows comparedRows, next, old decodedHardware) (err error) {
	var shared map[string]*comparison.Set // by Key
	var allowance comparison.Allowance
	for i, id := range rows.inventories {
		m := &rows.machines[i]
		if !allowance.Admits(m) {
			continue
		}
		parts, key := cmp.Or(next[id], old[id]), ""
		if parts == nil {
			if shared == nil {
				shared = old.partsByKey()
			}
			if parts, id, err = s.describeLatest(ctx, m.UUID); err != nil {
				return err
			}
			key = parts.Key()
			parts = cmp.Or(shared[key], parts)
		}
		if !allowance.SpendOnSet(m, parts) {
			continue
		}
		m.Parts, next[id] = parts, parts
		if key != "" {
			shared[key] = parts
		}
	}
	return nil
}

func (d decodedHardware) partsByKey() map[string]*comparison.Set {
	byKey, seen := map[string]*comparison.Set{}, map[*comparison.Set]bool{}
	for _, parts := range d {
		if !seen[parts] {
			byKey[parts.Key()], seen[parts] = parts, true
		}
	}
	return byKey
}

// describeLatest also returns the key in decodedHardware, because the machine may just have sent another inventory.
func (s *Service) describeLatest(ctx context.Context, uuid string) (_ *comparison.Set, id string, _ error) {
	c, err := db.Load(ctx, s.Read, "reading an inventory", func(r *db.ReadTx) (store.Collection, error) {
		return store.FindLatestCollection(r, uuid)
	})
	if err != nil {
		return nil, "", err
	}
	h, err := c.Hardware()
	if err != nil {
		return nil, "", fmt.Errorf("inventory of %s: %w", uuid, err)
	}
	return comparison.Describe(h, c.Source), string(c.Source) + string(c.Digest), nil
}

func (s *Service) addLists(ctx context.Context, rows []listRow) error {
	var allowance comparison.Allowance
	sets := map[setKey]*comparison.Set{}
	for _, row := range rows {
		m, l := row.machine, comparison.List{Shared: sets[row.set]}
		if !allowance.Admits(m) {
			continue
		}
		if l.Shared == nil {
			values, err := db.Load(ctx, s.Read, "reading a set of settings", func(r *db.ReadTx) (map[string]string, error) {
				return store.FindSettingSet(r, row.set.id)
			})
			if err != nil {
				return err
			}
			if values == nil {
				continue // the machine has just replaced its list
			}
			l.Shared = comparison.NewList(row.set.kind, values)
		}
		if !allowance.SpendOnSet(m, l.Shared) {
			continue
		}
		if err := json.Unmarshal([]byte(row.own), &l.Own); err != nil {
			return fmt.Errorf("settings of %s: %w", m.UUID, err)
		}
		m.Lists, sets[row.set] = append(m.Lists, l), l.Shared
	}
	return nil
}

func decodeMissingParts(uuid, document string) (parts []comparison.Part, err error) {
	if document == "" {
		return nil, nil
	}
	if err := json.Unmarshal([]byte(document), &parts); err != nil {
		return nil, fmt.Errorf("missing parts of %s: %w", uuid, err)
	}
	return parts, nil
}
