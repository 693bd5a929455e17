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

// A narrowQuery is the variant of a query over all nodes that selects only the nodes with given keys.
type narrowQuery struct {
	*db.BatchQuery
	byMachine bool // its keys are server UUIDs, not node IDs
}

// narrowQueries maps each query that defineNodeQuery has defined to its narrow variant.
var narrowQueries = map[*db.Query]narrowQuery{}

// defineNodeQuery defines a query over all nodes, and a variant that a nodeScope uses to read only some
// nodes. The argument column names an SQL column with node IDs or server UUIDs. The argument text is the
// SQL, in which %s marks the place for a condition on that column.
func defineNodeQuery(name, column, text string) *db.Query {
	q := db.Define(name, strings.Replace(text, "%s", "TRUE", 1))
	some := db.DefineLookup(name+"-some", strings.Replace(text, "%s", column+" IN %s", 1))
	narrowQueries[q] = narrowQuery{some, strings.HasSuffix(column, "server_uuid")}
	return q
}

// A nodeScope is a database snapshot in which the queries of defineNodeQuery select only some nodes.
type nodeScope struct {
	*db.ReadTx
	whole    bool            // the scope includes all nodes, and the other fields are unused
	ids      map[string]bool // the IDs of the nodes in scope
	keys     []any           // the same IDs, as arguments for a query
	machines []any           // the server UUIDs of those nodes
}

func newNodeScope(r *db.ReadTx, ids map[string]bool) *nodeScope {
	return &nodeScope{ReadTx: r, ids: ids, keys: asKeys(slices.Sorted(maps.Keys(ids)))}
}

// asKeys converts strings to the arguments of a batch query.
func asKeys(all []string) []any {
	keys := make([]any, len(all))
	for i, key := range all {
		keys[i] = key
	}
	return keys
}

func (s *nodeScope) includes(nodeID string) bool { return s.whole || s.ids[nodeID] }

// setMachines records the server UUIDs of the nodes in scope, for the queries that select by machine.
func (s *nodeScope) setMachines(live []FleetNode) {
	if s.whole {
		return
	}
	for i := range live {
		s.machines = append(s.machines, live[i].ServerUUID)
	}
}

// Each runs q and calls f for each row. If q comes from defineNodeQuery, it selects only the nodes in scope.
func (s *nodeScope) Each(q *db.Query, args []any, f func(scan db.Scan) error) error {
	narrow, canNarrow := narrowQueries[q]
	switch {
	case s.whole || !canNarrow:
		return s.ReadTx.Each(q, args, f)
	case narrow.byMachine:
		return s.EachBatch(narrow.BatchQuery, s.machines, f)
	}
	return s.EachBatch(narrow.BatchQuery, s.keys, f)
}

// nodeRows caches the nodes that loadNodes has read.
type nodeRows struct {
	all       []FleetNode       // sorted by ID
	indexByID map[string]int    // each node's index in all; nil until all nodes have been read once
	byMAC     map[string]string // by MAC address, the ID of the node that its boot record belonged to at the last read
	blueprint *api.Blueprint    // the target blueprint at the last read
	retry     []string          // nodes to read again even if they have not changed

	// The memory of the last result of clone.
	copied      []FleetNode
	copiedLinks []api.NodeLink
}

// clone returns a copy of the nodes for a FleetState. Each node's Link, its connection status, is copied
// too, because the user of the FleetState modifies it. If overwrite is set, the copy takes the memory of the
// previous one.
func (n *nodeRows) clone(overwrite bool) []FleetNode {
	if !overwrite {
		n.copied, n.copiedLinks = nil, nil
	}
	n.copied, n.copiedLinks = append(n.copied[:0], n.all...), resized(n.copiedLinks, len(n.all))
	for i := range n.copied {
		if l := n.copied[i].Link; l != nil {
			n.copiedLinks[i] = *l
			n.copied[i].Link = &n.copiedLinks[i]
		}
	}
	return n.copied
}

// updateNodes brings the cached nodes up to date. It reads only the nodes that are affected by the database
// writes w, or by the change from the previous target blueprint to the current one, b.
func (f *FleetReader) updateNodes(r *db.ReadTx, b *api.Blueprint, w db.Writes) error {
	n := &f.nodes
	scope, err := f.findStale(r, b, w)
	if err != nil {
		return err
	}
	n.blueprint, n.retry = b, nil
	if scope.whole {
		n.byMAC = make(map[string]string, len(n.byMAC))
	}
	if scope.whole || len(scope.ids) > 0 {
		loaded, err := f.loadNodes(scope, b)
		if err != nil {
			return err
		}
		f.replaceNodes(scope, loaded)
	}
	// Each node's connection status is saved once a minute. For such a write, only the connection status
	// is read again, and not all the rows of the node.
	linked := map[string]bool{}
	for _, id := range w.Keys["node_links.node_id"] {
		if !scope.includes(id) {
			linked[id] = true
		}
	}
	return loadLinks(newNodeScope(r, linked), n.all, n.indexByID)
}

// replaceNodes replaces the cached nodes that are in scope with those that were loaded.
func (f *FleetReader) replaceNodes(scope *nodeScope, loaded []FleetNode) {
	n := &f.nodes
	isNew := func(node FleetNode) bool {
		_, known := n.indexByID[node.ID]
		return !known
	}
	// Usually no node has been added or removed, so the order and the index stay valid.
	if !scope.whole && len(loaded) == len(scope.ids) && !slices.ContainsFunc(loaded, isNew) {
		for i := range loaded {
			n.all[n.indexByID[loaded[i].ID]] = loaded[i]
		}
		return
	}
	if !scope.whole {
		loaded = append(slices.DeleteFunc(n.all, func(old FleetNode) bool { return scope.ids[old.ID] }), loaded...)
	}
	sortNodes(loaded)
	n.all, n.indexByID = loaded, make(map[string]int, len(loaded))
	for i := range n.all {
		n.indexByID[n.all[i].ID] = i
	}
	maps.DeleteFunc(f.cache, func(id string, _ *nodeCache) bool {
		_, exists := n.indexByID[id]
		return !exists
	})
}

// findStale returns the scope of the nodes that must be read again after the writes w, given the current
// target blueprint b. A write of only a node's connection status does not count. If findStale cannot tell
// which nodes are affected, the scope includes all.
func (f *FleetReader) findStale(r *db.ReadTx, b *api.Blueprint, w db.Writes) (*nodeScope, error) {
	n, whole := &f.nodes, &nodeScope{ReadTx: r, whole: true}
	if w.Unknown || n.indexByID == nil || hasReboots(b) != hasReboots(n.blueprint) {
		return whole, nil
	}

	// Sort the keys of the written rows into node IDs, server UUIDs and MAC addresses.
	ids, machines := map[string]bool{}, map[string]bool{}
	var macs []string
	for name, keys := range w.Keys {
		table, column, _ := strings.Cut(name, ".")
		if column == "" { // it is unknown which rows of this table were written
			return whole, nil
		}
		for _, key := range keys {
			switch {
			case table == "node_links": // updateNodes handles these
			case column == "node_id":
				ids[key] = true
			case column == "disk_id":
				ids[f.disks[key].NodeID] = true
			case column == "server_uuid":
				machines[key] = true
			case column == "mac":
				ids[n.byMAC[key]] = true // the node that the boot record belonged to until now
				macs = append(macs, key)
			default:
				return whole, nil
			}
		}
	}
	delete(ids, "") // the empty ID comes from disks and boot records that belonged to no node

	// Resolve the MAC addresses to their current machines, and the machines to their nodes.
	if err := r.EachBatch(recordMachinesQuery, asKeys(macs), func(scan db.Scan) error {
		var uuid string
		err := scan(&uuid)
		machines[uuid] = true
		return err
	}); err != nil {
		return nil, err
	}
	if len(machines) > 0 {
		for i := range n.all {
			if machines[n.all[i].ServerUUID] {
				ids[n.all[i].ID] = true
			}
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

// addDependents adds to ids the nodes that must be read again because b is the new target blueprint. A
// decommissioned node or disk is part of the fleet state only while that blueprint names it, so it may have
// to be dropped from the cache or added to it.
func (n *nodeRows) addDependents(ids map[string]bool, b *api.Blueprint) {
	isRemoved := func(d api.NodeDisk) bool { return d.State == api.DiskDecommissioned }
	for i := range n.all {
		if node := &n.all[i]; node.State == api.NodeDecommissioned || slices.ContainsFunc(node.Disks, isRemoved) {
			ids[node.ID] = true
		}
	}
	if b == nil {
		return
	}
	for i := range b.Nodes {
		share := &b.Nodes[i]
		// The node is complete if it is cached, and every disk that b lists for it is in service.
		index, complete := n.indexByID[share.ID]
		for _, d := range share.Disks {
			complete = complete && inService(&n.all[index], d.ID)
		}
		if !complete {
			ids[share.ID] = true
		}
	}
}
