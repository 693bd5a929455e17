package hardware

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"sync"
	"time"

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

// A comparisonCache holds the last comparison, and what was decoded for it.
type comparisonCache struct {
	mu      sync.Mutex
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
	c.mu.Lock()
	defer c.mu.Unlock()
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
	var machines []comparison.Machine
	if err := s.Snapshot(ctx, "reading the hardware of all machines", func(r *db.ReadTx) (err error) {
		next := make(decodedHardware, len(c.decoded))
		if machines, err = next.read(r, c.decoded); err == nil {
			c.decoded = next
		}
		return err
	}); err != nil {
		return nil, err
	}
	c.fleet, c.version, c.readAt = comparison.Compare(machines), version, now
	return c.fleet, nil
}

// forget makes the next comparison include every change.
func (c *comparisonCache) forget() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.fleet = nil
}

// read returns the machines that have an inventory. It decodes only what is not in old.
func (d decodedHardware) read(r *db.ReadTx, old decodedHardware) ([]comparison.Machine, error) {
	machines, err := d.readMachines(r, old)
	if err != nil {
		return nil, err
	}
	byUUID := make(map[string]*comparison.Machine, len(machines))
	for i := range machines {
		byUUID[machines[i].UUID] = &machines[i]
	}
	if err := readLists(r, byUUID); err != nil {
		return nil, err
	}
	return machines, r.Each(allAcceptancesQuery, nil, func(scan func(...any) error) error {
		var uuid, property string
		var a comparison.Accepted
		var at int64
		err := scan(&uuid, &property, &a.Value, &at, &a.By)
		if m := byUUID[uuid]; m != nil {
			if m.Accepted == nil {
				m.Accepted = map[string]comparison.Accepted{}
			}
			a.At = db.FromMicros(at)
			m.Accepted[property] = a
		}
		return err
	})
}

func (d decodedHardware) readMachines(r *db.ReadTx, old decodedHardware) (machines []comparison.Machine, err error) {
	var inventories []string
	if err := r.Each(comparedMachinesQuery, nil, func(scan func(...any) error) error {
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
		machines, inventories = append(machines, m), append(inventories, *source+string(digest))
		return nil
	}); err != nil {
		return nil, err
	}
	var shared map[string]*comparison.Set // by Key
	var allowance comparison.Allowance
	for i, id := range inventories {
		if !allowance.Admits(&machines[i]) {
			continue
		}
		parts := cmp.Or(d[id], old[id])
		if parts == nil {
			if shared == nil {
				shared = old.partsByKey()
			}
			if parts, err = describeLatest(r, machines[i].UUID); err != nil {
				return nil, err
			}
			key := parts.Key()
			parts = cmp.Or(shared[key], parts)
			shared[key] = parts
		}
		machines[i].Parts, d[id] = parts, parts
		allowance.SpendOnSet(&machines[i], parts)
	}
	return machines, nil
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

func describeLatest(r *db.ReadTx, uuid string) (*comparison.Set, error) {
	c, err := store.FindLatestCollection(r, uuid)
	if err != nil {
		return nil, err
	}
	h, err := c.Hardware()
	if err != nil {
		return nil, fmt.Errorf("inventory of %s: %w", uuid, err)
	}
	return comparison.Describe(h, c.Source), nil
}

func readLists(r *db.ReadTx, machines map[string]*comparison.Machine) error {
	type setKey struct {
		kind comparison.Source
		id   string
	}
	type row struct {
		uuid, own string
		set       setKey
	}
	var rows []row
	var forText, forSets comparison.Allowance
	if err := r.Each(comparedSettingsQuery, nil, func(scan func(...any) error) error {
		var v row
		err := scan(&v.uuid, &v.set.kind, &v.set.id, &v.own)
		if m := machines[v.uuid]; m != nil && forText.Admits(m) {
			rows = append(rows, v)
			forText.SpendOnText(m, v.own)
		}
		return err
	}); err != nil {
		return err
	}
	sets := map[setKey]*comparison.Set{}
	for _, v := range rows {
		m := machines[v.uuid]
		if !forSets.Admits(m) {
			continue
		}
		if sets[v.set] == nil {
			values, err := store.FindSettingSet(r, v.set.id)
			if err != nil {
				return err
			}
			sets[v.set] = comparison.NewList(v.set.kind, values)
		}
		l := comparison.List{Shared: sets[v.set]}
		if err := json.Unmarshal([]byte(v.own), &l.Own); err != nil {
			return fmt.Errorf("settings of %s: %w", v.uuid, err)
		}
		m.Lists = append(m.Lists, l)
		forSets.SpendOnSet(m, l.Shared)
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
