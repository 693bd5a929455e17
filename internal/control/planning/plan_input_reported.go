package planning

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/planner"
)

// outlineQueries has a query for each kind of report that planning reads. It selects the ID of each given
// node, when its report arrived, and the report's outline.
var outlineQueries = map[string]*db.BatchQuery{
	NewestReportSlot:     defineOutlineQuery("node_reports", "slot", NewestReportSlot),
	store.OwnedMirror:    defineOutlineQuery("node_mirrors", "kind", store.OwnedMirror),
	store.ProfileMirror:  defineOutlineQuery("node_mirrors", "kind", store.ProfileMirror),
	store.SoftwareMirror: defineOutlineQuery("node_mirrors", "kind", store.SoftwareMirror),
	store.HealthMirror:   defineOutlineQuery("node_mirrors", "kind", store.HealthMirror),
}

func defineOutlineQuery(table, column, kind string) *db.BatchQuery {
	return db.DefineLookup("fleet/outlines-"+kind, `
SELECT node_id, reported_at, `+selectOutline+` FROM `+table+` WHERE `+column+` = '`+kind+`' AND node_id IN %s`)
}

// ReportedState holds the decoded reports of a node's agent.
type ReportedState struct {
	Report   *resource.Report     // nil if there is no report
	Owned    []planner.Owned      // the resources that the agent manages
	Profile  *api.Profile         // nil if the agent has never connected
	System   inventory.Profile    // decoded from Profile
	Software *api.SoftwareSummary // nil if the agent has sent none
	Illumos  bool                 // the machine runs illumos, such as SmartOS
	Health   []api.PlacementHealth
	HealthAt time.Time // when Health was received
	Capacity *Capacity // nil if the machine's hardware description (sysinfo) is missing or unreadable

	ReceivedAt time.Time // when any of the agent's reports last changed
}

func (s *ReportedState) noteReceived(t time.Time) {
	if t.After(s.ReceivedAt) {
		s.ReceivedAt = t
	}
}

// Capacity is a machine's capacity as the planner sees it.
type Capacity struct {
	CPUs, MemoryMiB, PoolMiB int64
}

// capacityFromLayout returns a Capacity in which only PoolMiB, the size of the machine's storage pool, is
// set. The argument layout is the machine's api.SetupPlan as JSON. If it is nil, PoolMiB is zero, and the
// caller uses the size of the root file system instead.
func capacityFromLayout(layout *string) (*Capacity, error) {
	m := new(Capacity)
	if layout == nil {
		return m, nil
	}
	var plan api.SetupPlan
	err := json.Unmarshal([]byte(*layout), &plan)
	m.PoolMiB = plan.Capacity >> 20
	return m, err
}

// loadReports sets the ReportedState of the given nodes from the cache. It first reloads each report whose
// digest in the database differs from the cached digest. indexByID maps a node's ID to its index in all.
func (f *FleetReader) loadReports(r *nodeScope, all []FleetNode, indexByID map[string]int) error {
	outdated := map[string][]any{} // the IDs of nodes, by the kind of report
	noteDigest := func(kind string, cachedDigest *[]byte, id string, digest []byte) {
		if !bytes.Equal(*cachedDigest, digest) {
			outdated[kind] = append(outdated[kind], id)
			*cachedDigest = digest
		}
	}
	if err := r.Each(fleetReportsQuery, nil, func(scan db.Scan) error {
		var id string
		var digest []byte
		err := scan(&id, &digest)
		if _, exists := indexByID[id]; exists {
			noteDigest(NewestReportSlot, &f.cacheFor(id).report, id, digest)
		}
		return err
	}); err != nil {
		return err
	}
	// The table node_mirrors holds the other kinds of documents that agents report.
	if err := r.Each(fleetMirrorsQuery, nil, func(scan db.Scan) error {
		var id, kind string
		var digest []byte
		err := scan(&id, &kind, &digest)
		if _, exists := indexByID[id]; exists {
			switch cached := f.cacheFor(id); kind {
			case store.OwnedMirror:
				noteDigest(kind, &cached.owned, id, digest)
			case store.ProfileMirror:
				noteDigest(kind, &cached.profile, id, digest)
			case store.SoftwareMirror:
				noteDigest(kind, &cached.software, id, digest)
			case store.HealthMirror:
				noteDigest(kind, &cached.health, id, digest)
			}
		}
		return err
	}); err != nil {
		return err
	}
	decoder := reportDecoder{sharedLists[resource.Line]{}, sharedLists[planner.Owned]{}}
	for _, kind := range slices.Sorted(maps.Keys(outdated)) {
		if err := r.EachBatch(outlineQueries[kind], outdated[kind], func(scan db.Scan) error {
			var id, outline string
			var reportedAt time.Time
			if err := scan(&id, &reportedAt, &outline); err != nil {
				return err
			}
			if err := decoder.decode(kind, ReadOnlyBytes(outline), reportedAt, &f.cacheFor(id).reported); err != nil {
				return fmt.Errorf("%s report of node %s: %w", kind, id, err)
			}
			return nil
		}); err != nil {
			return err
		}
	}
	for id, i := range indexByID {
		all[i].ReportedState = f.cacheFor(id).reported
	}
	return nil
}

// A reportDecoder decodes the reports of many nodes, and lets them share the lists that are equal.
type reportDecoder struct {
	lines sharedLists[resource.Line]
	owned sharedLists[planner.Owned]
}

// decode stores one kind of report of a node's agent in reported.
func (d reportDecoder) decode(kind string, document []byte, reportedAt time.Time, reported *ReportedState) (err error) {
	reported.noteReceived(reportedAt)
	switch kind {
	case NewestReportSlot:
		reported.Report = new(resource.Report)
		return decodeOutline(document, reported.Report, d.lines)
	case store.OwnedMirror:
		reported.Owned, err = d.owned.decode(document)
		return err
	case store.SoftwareMirror:
		reported.Software = new(api.SoftwareSummary)
		return json.Unmarshal(document, reported.Software)
	case store.HealthMirror:
		reported.Health, reported.HealthAt = nil, reportedAt
		return json.Unmarshal(document, &reported.Health)
	}
	// The remaining kind is store.ProfileMirror.
	p := new(api.Profile)
	if err := json.Unmarshal(document, p); err != nil {
		return err
	}
	reported.Profile, reported.System = p, inventory.Profile{}
	if len(p.Profile) > 0 && json.Unmarshal(p.Profile, &reported.System) != nil {
		// A profile that cannot be read, such as one from a newer agent, is treated as absent.
		reported.System = inventory.Profile{}
	}
	return nil
}
