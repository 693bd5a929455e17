package planning

import (
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

// This file finds the nodes that a FleetReader must read again, and limits its queries to them.

var recordMachinesQuery = db.DefineLookup("fleet/record-machines", `SELECT server_uuid FROM boot_records WHERE mac IN %s`)

// A narrowQuery is the variant of a query over all nodes that selects only some.
type narrowQuery struct {
	*db.BatchQuery
	byMachine bool // its keys are server UUIDs, not node IDs
}

var narrowQueries = map[*db.Query]narrowQuery{}

// defineNodeQuery defines a query over all nodes that a nodeScope can limit. In text, %s stands for the
// condition on column, which is a node ID or a server UUID.
func defineNodeQuery(name, column, text string) *db.Query {
	q := db.Define(name, strings.Replace(text, "%s", "TRUE", 1))
	some := db.DefineLookup(name+"-some", strings.Replace(text, "%s", column+" IN %s", 1))
	narrowQueries[q] = narrowQuery{some, strings.HasSuffix(column, "server_uuid")}
	return q
}

// A nodeScope is a snapshot in which the queries of defineNodeQuery select only some nodes.
type nodeScope struct {
	*db.ReadTx
	whole          bool // they select all
	ids            map[string]bool
	keys, machines []any // the nodes' IDs and server UUIDs
}

func newNodeScope(r *db.ReadTx, ids map[string]bool) *nodeScope {
	return &nodeScope{ReadTx: r, ids: ids, keys: asKeys(slices.Sorted(maps.Keys(ids)))}
}

func asKeys(all []string) []any {
	keys := make([]any, len(all))
	for i, key := range all {
		keys[i] = key
	}
	return keys
}

func (s *nodeScope) includes(nodeID string) bool { return s.whole || s.ids[nodeID] }

// setMachines tells s the machines of its nodes.
func (s *nodeScope) setMachines(live []FleetNode) {
	for i := 0; i < len(live) && !s.whole; i++ {
		s.machines = append(s.machines, live[i].ServerUUID)
	}
}

// Each implements db.Querier.
func (s *nodeScope) Each(q *db.Query, args []any, f func(scan db.Scan) error) error {
	some, narrows := narrowQueries[q]
	switch {
	case s.whole || !narrows:
		return s.ReadTx.Each(q, args, f)
	case some.byMachine:
		return s.EachBatch(some.BatchQuery, s.machines, f)
	}
	return s.EachBatch(some.BatchQuery, s.keys, f)
}

// nodeRows holds what loadNodes has read.
type nodeRows struct {
	all       []FleetNode       // sorted by ID
	at        map[string]int    // index by node ID; nil until all were read
	byMAC     map[string]string // the node that each boot record belonged to
	blueprint *api.Blueprint    // the target that they were read for
	retry     []string          // nodes to read again even if they have not changed
}

// clone returns the nodes for a FleetState, whose owner updates their connection status.
func (n *nodeRows) clone() []FleetNode {
	all, links := slices.Clone(n.all), make([]api.NodeLink, len(n.all))
	for i := range all {
		if l := all[i].Link; l != nil {
			links[i], all[i].Link = *l, &links[i]
		}
	}
	return all
}

// updateNodes brings f.nodes up to date with the writes, and with the target b.
func (f *FleetReader) updateNodes(r *db.ReadTx, b *api.Blueprint, w db.Writes) error {
	n := &f.nodes
	scope, err := f.findStale(r, b, w)
	if err != nil {
		return err
	}
	if n.blueprint, n.retry = b, nil; scope.whole {
		n.byMAC = make(map[string]string, len(n.byMAC))
	}
	if scope.whole || len(scope.ids) > 0 {
		loaded, err := f.loadNodes(scope, b)
		if err != nil {
			return err
		}
		f.replaceNodes(scope, loaded)
	}
	// Each node's connection is saved once a minute, which must not cost a read of all its rows.
	linked := map[string]bool{}
	for _, id := range w.Keys["node_links.node_id"] {
		if !scope.includes(id) {
			linked[id] = true
		}
	}
	return loadLinks(newNodeScope(r, linked), n.all, n.at)
}

// replaceNodes replaces the nodes in scope with those that were loaded.
func (f *FleetReader) replaceNodes(scope *nodeScope, loaded []FleetNode) {
	n := &f.nodes
	isNew := func(node FleetNode) bool { _, known := n.at[node.ID]; return !known }
	if !scope.whole && len(loaded) == len(scope.ids) && !slices.ContainsFunc(loaded, isNew) {
		for i := range loaded {
			n.all[n.at[loaded[i].ID]] = loaded[i]
		}
		return
	}
	if !scope.whole {
		loaded = append(slices.DeleteFunc(n.all, func(old FleetNode) bool { return scope.ids[old.ID] }), loaded...)
	}
	sortNodes(loaded)
	n.all, n.at = loaded, make(map[string]int, len(loaded))
	for i := range n.all {
		n.at[n.all[i].ID] = i
	}
	maps.DeleteFunc(f.cache, func(id string, _ *nodeCache) bool { _, exists := n.at[id]; return !exists })
}

// findStale returns the nodes that must be read again, other than for their connection.
func (f *FleetReader) findStale(r *db.ReadTx, b *api.Blueprint, w db.Writes) (*nodeScope, error) {
	n, whole := &f.nodes, &nodeScope{ReadTx: r, whole: true}
	if w.Unknown || n.at == nil || hasReboots(b) != hasReboots(n.blueprint) {
		return whole, nil
	}
	ids, machines := map[string]bool{}, map[string]bool{}
	var macs []string
	for name, keys := range w.Keys {
		table, column, _ := strings.Cut(name, ".")
		if column == "" {
			return whole, nil
		}
		for _, key := range keys {
			switch {
			case table == "node_links":
			case column == "node_id":
				ids[key] = true
			case column == "disk_id":
				ids[f.disks[key].NodeID] = true
			case column == "server_uuid":
				machines[key] = true
			case column == "mac":
				ids[n.byMAC[key]], macs = true, append(macs, key)
			default:
				return whole, nil
			}
		}
	}
	delete(ids, "") // for disks and boot records of no node
	if err := r.EachBatch(recordMachinesQuery, asKeys(macs), func(scan db.Scan) error {
		var uuid string
		err := scan(&uuid)
		machines[uuid] = true
		return err
	}); err != nil {
		return nil, err
	}
	for i := 0; i < len(n.all) && len(machines) > 0; i++ {
		if machines[n.all[i].ServerUUID] {
			ids[n.all[i].ID] = true
		}
	}
	for _, id := range n.retry {
		ids[id] = true
	}
	if b != n.blueprint {
		n.addDependents(ids, b)
	}
	if len(ids) > max(len(n.all)/2, db.MaxBatchRows) { // a scan is then cheaper than lookups
		return whole, nil
	}
	return newNodeScope(r, ids), nil
}

// addDependents adds to ids the nodes whose rows depend on the target, which is now b: a decommissioned
// node or disk is part of the state for as long as the target names it.
func (n *nodeRows) addDependents(ids map[string]bool, b *api.Blueprint) {
	isRemoved := func(d api.NodeDisk) bool { return d.State == api.DiskDecommissioned }
	for i := range n.all {
		if node := &n.all[i]; node.State == api.NodeDecommissioned || slices.ContainsFunc(node.Disks, isRemoved) {
			ids[node.ID] = true
		}
	}
	for i := 0; b != nil && i < len(b.Nodes); i++ {
		share := &b.Nodes[i]
		at, complete := n.at[share.ID]
		for _, d := range share.Disks {
			complete = complete && inService(&n.all[at], d.ID)
		}
		if !complete {
			ids[share.ID] = true
		}
	}
}
