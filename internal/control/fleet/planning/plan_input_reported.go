package planning

import (
	"bytes"
	"encoding/json"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
)

// Said holds the decoded reports of a node's agent.
type Said struct {
	Report  *resource.Report // nil if there is no report
	Owned   []resource.Owned
	Profile *api.Profile      // nil if the agent has never connected
	System  inventory.Profile // decoded from Profile
	Health  []api.PlacementHealth
	Machine *Machinery // nil if the sysinfo is missing or unreadable
}

// Machinery is a machine's capacity as the planner sees it.
type Machinery struct {
	CPUs, MemoryMiB, PoolMiB int64
}

// machinery returns the pool capacity from a machine's setup plan. Without a plan the
// capacity is zero, and the caller uses the size of the root file system.
func machinery(layout *string) (*Machinery, error) {
	m := new(Machinery)
	if layout == nil {
		return m, nil
	}
	var plan api.SetupPlan
	err := json.Unmarshal([]byte(*layout), &plan)
	m.PoolMiB = plan.Capacity >> 20
	return m, err
}

// says reloads the agent reports whose digests have changed.
func (f *FleetReader) says(r *db.ReadTx, all []FleetNode, at map[string]int) error {
	type news struct{ node, kind string }
	var fresh []news
	changed := func(kind string, was *[]byte, id string, digest []byte) {
		if !bytes.Equal(*was, digest) {
			fresh = append(fresh, news{id, kind})
			*was = digest
		}
	}
	if err := r.Each(fleetReports, nil, func(scan func(...any) error) error {
		var id string
		var digest []byte
		err := scan(&id, &digest)
		if _, there := at[id]; there {
			changed(store.NewestReportSlot, &f.of(id).report, id, digest)
		}
		return err
	}); err != nil {
		return err
	}
	if err := r.Each(fleetMirrors, nil, func(scan func(...any) error) error {
		var id, kind string
		var digest []byte
		err := scan(&id, &kind, &digest)
		if _, there := at[id]; there {
			k := f.of(id)
			if was := map[string]*[]byte{store.OwnedMirror: &k.owned, store.ProfileMirror: &k.profile, store.HealthMirror: &k.health}[kind]; was != nil {
				changed(kind, was, id, digest)
			}
		}
		return err
	}); err != nil {
		return err
	}
	for _, n := range fresh {
		if err := f.hear(r, n.node, n.kind); err != nil {
			return err
		}
	}
	for id, i := range at {
		all[i].Said = f.of(id).said
	}
	return nil
}

// hear loads and decodes one kind of report for a node.
func (f *FleetReader) hear(r *db.ReadTx, node, kind string) error {
	said := &f.of(node).said
	if kind == store.NewestReportSlot {
		kept, err := store.FindReport(r, node, store.NewestReportSlot)
		said.Report = &kept.Report
		return err
	}
	document := ""
	if _, err := r.Get(store.MirrorQuery, []any{node, kind}, new(int64), new([]byte), &document); err != nil {
		return err
	}
	switch kind {
	case store.OwnedMirror:
		said.Owned = nil
		return json.Unmarshal([]byte(document), &said.Owned)
	case store.HealthMirror:
		said.Health = nil
		return json.Unmarshal([]byte(document), &said.Health)
	}
	p := new(api.Profile)
	if err := json.Unmarshal([]byte(document), p); err != nil {
		return err
	}
	said.Profile, said.System = p, inventory.Profile{}
	if len(p.Profile) > 0 && json.Unmarshal(p.Profile, &said.System) != nil {
		said.System = inventory.Profile{} // from a newer agent; treat an unreadable profile as absent
	}
	return nil
}
