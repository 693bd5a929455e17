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
	// comparedMachinesQuery lists the machines whose hardware is compared: all but the disabled and expunged
	// ones. Its fourth column becomes comparison.Machine.IsNode. That is false until the machine's setup
	// has finished, because the machine is not trusted before then.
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
	// smallFleet is the largest number of machines for which the hardware comparison is computed again
	// after every change to the database that this replica notices.
	smallFleet = 1000
	// smallFleetAge is how long a comparison is reused if nothing seems to have changed. It is short,
	// because this replica does not notice the reports that other replicas receive.
	smallFleetAge = time.Second
	// largeFleetAge is how long a comparison of more than smallFleet machines is reused despite changes.
	largeFleetAge = 10 * time.Second
)

// ComparisonTime limits one comparison. If a comparison takes longer, the inventories that it has decoded
// stay in the cache, so that the next comparison gets further.
const ComparisonTime = time.Minute

// A comparisonCache holds the last comparison of all machines' hardware, and the inventories that were
// decoded for it.
type comparisonCache struct {
	stale atomic.Bool // set by invalidate, which does not take the lock

	// lock guards the fields below. It is a channel so that a caller can stop waiting for it.
	lock    chan struct{}
	fleet   *comparison.Fleet // the last comparison, or nil if it must be computed again
	version comparisonVersion
	readAt  time.Time
	decoded decodedHardware
}

// A comparisonVersion changes whenever this replica can tell that the database has changed.
type comparisonVersion struct {
	head    int64  // the position in the audit log, which all replicas advance
	commits uint64 // the number of this replica's commits, including those without an audit entry
}

// decodedHardware caches the parts that inventories list. Its key is an inventory's source followed by
// its digest. Each comparison fills a new map, which drops the inventories that have been replaced.
type decodedHardware map[string]*comparison.Set

// Comparison returns the comparison of all machines. It may come from a cache; see smallFleetAge and
// largeFleetAge for how old it can be.
func (s *Service) Comparison(ctx context.Context) (*comparison.Fleet, error) {
	return s.comparisonWith(ctx, "")
}

// comparisonWith is like Comparison, but does not reuse an outdated comparison that lacks the machine with
// the given UUID. That machine is thus included even if it has just registered. The UUID may be empty.
func (s *Service) comparisonWith(ctx context.Context, uuid string) (_ *comparison.Fleet, err error) {
	ctx = db.WithLimit(ctx, nil) // the result is cached for all callers, so no operator's selector may limit it
	c := &s.comparisons
	select {
	case c.lock <- struct{}{}:
		defer func() { <-c.lock }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	if c.stale.Swap(false) {
		c.fleet = nil
	}

	now := s.Now()
	version := comparisonVersion{commits: s.ChangeCount()}
	if version.head, err = s.ChangeHead(ctx); err != nil {
		return nil, err
	}
	if c.fleet != nil {
		age := now.Sub(c.readAt).Abs()
		if version == c.version && age < smallFleetAge {
			return c.fleet, nil
		}
		mayLag := c.fleet.Len() > smallFleet && (uuid == "" || c.fleet.Has(uuid))
		if mayLag && age < largeFleetAge {
			return c.fleet, nil
		}
	}

	tooSlow := api.Problemf(api.CodeUnavailable, "comparing the machines took over %s; try again, which goes on from there", ComparisonTime)
	ctx, cancel := context.WithTimeoutCause(ctx, ComparisonTime, tooSlow)
	defer cancel()
	next := make(decodedHardware, len(c.decoded))
	machines, err := s.readCompared(ctx, next, c.decoded)
	if err != nil {
		// Keep everything that has been decoded so far for the next attempt.
		maps.Copy(next, c.decoded)
		c.decoded = next
		return nil, cmp.Or(context.Cause(ctx), err)
	}
	c.fleet = comparison.Compare(machines)
	c.version, c.readAt = version, now
	c.decoded = next
	return c.fleet, nil
}

// invalidate makes the next comparison read the database again.
func (c *comparisonCache) invalidate() { c.stale.Store(true) }

// comparedRows is the data that a hardware comparison reads in one database snapshot. It only refers
// to the inventories and to the sets of settings that machines share. Those are large, and are read
// one by one later.
type comparedRows struct {
	machines    []comparison.Machine
	inventories []string // for each of machines, the key of its inventory in decodedHardware
	lists       []listRow
}

// A listRow is one list of a machine's settings. It is stored as a set that many machines share, plus
// the values in which this machine differs from that set.
type listRow struct {
	machine *comparison.Machine
	set     setKey
	own     string // the differing values, as JSON
}

// A setKey identifies a set of settings that is stored once for all the machines that use it.
type setKey struct {
	kind comparison.Source
	id   string
}

// readCompared returns the machines that have an inventory, with their parts and settings. It fills next,
// the new cache of decoded inventories, and reuses the entries of old, the previous cache, where it can.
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
	err = r.Each(comparedMachinesQuery, nil, func(scan db.Scan) error {
		var m comparison.Machine
		var serial, missing string
		var digest []byte
		var source *string
		if err := scan(&m.UUID, &serial, &m.Name, &m.IsNode, &missing, &digest, &source); err != nil {
			return err
		}
		if source == nil {
			return nil // the machine has no inventory
		}
		m.Name = cmp.Or(m.Name, serial, m.UUID)
		if m.Missing, err = decodeMissingParts(m.UUID, missing); err != nil {
			return err
		}
		rows.machines = append(rows.machines, m)
		rows.inventories = append(rows.inventories, *source+string(digest))
		return nil
	})
	if err != nil {
		return rows, err
	}
	byUUID := make(map[string]*comparison.Machine, len(rows.machines))
	for i := range rows.machines {
		byUUID[rows.machines[i].UUID] = &rows.machines[i]
	}

	// Add the lists of settings, as far as the comparison's memory allowance permits.
	var allowance comparison.Allowance
	err = r.Each(comparedSettingsQuery, nil, func(scan db.Scan) error {
		var uuid string
		var list listRow
		if err := scan(&uuid, &list.set.kind, &list.set.id, &list.own); err != nil {
			return err
		}
		list.machine = byUUID[uuid]
		if list.machine == nil || !allowance.Admits(list.machine) {
			return nil
		}
		if allowance.SpendOnText(list.machine, list.own) {
			rows.lists = append(rows.lists, list)
		}
		return nil
	})
	if err != nil {
		return rows, err
	}

	// Add the differences that operators have accepted.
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

// addParts sets the Parts of each machine in rows, as far as the comparison's memory allowance permits,
// and adds them to next, the new cache. It decodes only the inventories that are neither there nor in old,
// the previous cache. Machines whose parts are equal share one Set.
func (s *Service) addParts(ctx context.Context, rows comparedRows, next, old decodedHardware) (err error) {
	var shared map[string]*comparison.Set // by Set.Key; built when the first inventory has to be decoded
	var allowance comparison.Allowance
	for i, inventoryKey := range rows.inventories {
		m := &rows.machines[i]
		if !allowance.Admits(m) {
			continue
		}
		parts := cmp.Or(next[inventoryKey], old[inventoryKey])
		partsKey := "" // stays empty if the parts come from a cache
		if parts == nil {
			if shared == nil {
				shared = old.partsByKey()
			}
			if parts, inventoryKey, err = s.describeLatest(ctx, m.UUID); err != nil {
				return err
			}
			partsKey = parts.Key()
			parts = cmp.Or(shared[partsKey], parts)
		}
		if !allowance.SpendOnSet(m, parts) {
			continue
		}
		m.Parts = parts
		next[inventoryKey] = parts
		if partsKey != "" {
			shared[partsKey] = parts
		}
	}
	return nil
}

// partsByKey indexes the cached sets by Set.Key. It computes each key only once, because that is slow
// and many inventories share a set.
func (d decodedHardware) partsByKey() map[string]*comparison.Set {
	byKey, seen := map[string]*comparison.Set{}, map[*comparison.Set]bool{}
	for _, parts := range d {
		if !seen[parts] {
			seen[parts] = true
			byKey[parts.Key()] = parts
		}
	}
	return byKey
}

// describeLatest decodes the parts in a machine's newest inventory. It also returns that inventory's key
// in decodedHardware, which differs from the key that the caller has read if the machine has just sent
// another inventory.
func (s *Service) describeLatest(ctx context.Context, uuid string) (_ *comparison.Set, key string, _ error) {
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

// addLists adds each list of settings to its machine, as far as the comparison's memory allowance
// permits. A set of settings that several machines use is read only once.
func (s *Service) addLists(ctx context.Context, rows []listRow) error {
	var allowance comparison.Allowance
	sets := map[setKey]*comparison.Set{}
	for _, row := range rows {
		m := row.machine
		l := comparison.List{Shared: sets[row.set]}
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
				continue // the set was deleted after the row was read, because the machine reported new settings
			}
			l.Shared = comparison.NewList(row.set.kind, values)
		}
		if !allowance.SpendOnSet(m, l.Shared) {
			continue
		}
		if err := json.Unmarshal([]byte(row.own), &l.Own); err != nil {
			return fmt.Errorf("settings of %s: %w", m.UUID, err)
		}
		m.Lists = append(m.Lists, l)
		sets[row.set] = l.Shared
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
