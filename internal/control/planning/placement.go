package planning

import (
	"context"
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
)

const (
	placementColumns = `placement_id AS id, module, kind, state, node_id, name, version,
 disk_id AS disk, transient_id AS transient, created_at, changed_at`
	selectPlacements = `SELECT ` + placementColumns + ` FROM placements `
)

// The number of values in each row of the batch statements below.
const (
	placementInsertColumns = 11
	placementUpdateColumns = 9
	moveInsertColumns      = 6
	moveEndColumns         = 3
)

var (
	placementList = db.DefineList(&db.List{Name: "placements/list", Key: []db.Key{db.TextKey("placement_id")},
		Within: "node_id IN " + db.LimitedNodes,
		Select: `SELECT ` + store.NodeNameOf("placements.node_id") + ` AS node_name,
 ` + nodeHeldOf("placements.node_id") + ` AS node_held, ` + placementColumns + `
FROM placements`})
	placementByIDQuery  = db.Define("placements/by-id", selectPlacements+`WHERE placement_id = $1`)
	placementsByIDQuery = db.DefineBatch("placements/some", func(n int) string {
		return selectPlacements + `WHERE placement_id IN (` + store.Placeholders(1, n) + `)`
	})
	// The join skips nodes that were expunged or decommissioned since the
	// plan was computed.
	addPlacementsQuery = db.DefineBatch("placements/add", func(n int) string {
		return `
INSERT INTO placements (placement_id, node_id, disk_id, transient_id, module, kind, name, version, state, created_at, changed_at, seq)
SELECT given.column1, nodes.node_id, given.column3, given.column4, given.column5, given.column6,
 given.column7, given.column8, given.column9, given.column10, given.column10, given.column11
FROM (VALUES ` + db.ValuesList(n, placementInsertColumns,
			"text", "text", "text", "text", "text", "text", "text", "bigint", "text", "bigint", "bigint") + `) AS given
JOIN nodes ON nodes.node_id = given.column2 AND nodes.state <> 'decommissioned' AND nodes.policy <> 'expunged'`
	})
	updatePlacementsQuery = db.DefineBatch("placements/update", func(n int) string {
		return `
UPDATE placements SET disk_id = given.column2, transient_id = given.column3, version = given.column4, kind = given.column9,
 changed_at = CASE WHEN placements.state = given.column5 THEN placements.changed_at ELSE given.column6 END,
 state = given.column5, seq = given.column7
FROM (VALUES ` + db.ValuesList(n, placementUpdateColumns,
			"text", "text", "text", "bigint", "text", "bigint", "bigint", "text", "text") + `) AS given
WHERE placements.placement_id = given.column1 AND placements.state = given.column8`
	})
	nodeAcceptsPlacementsQuery = db.Define("placements/may-be", `
SELECT 1 FROM nodes WHERE node_id = $1 AND state <> 'decommissioned' AND policy <> 'expunged'`)
	addMovesQuery = db.DefineBatch("moves/add", func(n int) string {
		return `
INSERT INTO moves (move_id, placement_id, from_node, to_node, outcome, started_at, from_machine, to_machine)
SELECT given.column1, given.column2, given.column3, given.column4, given.column5, given.column6,
 COALESCE((SELECT server_uuid FROM nodes WHERE node_id = given.column3), ''),
 COALESCE((SELECT server_uuid FROM nodes WHERE node_id = given.column4), '')
FROM (VALUES ` + db.ValuesList(n, moveInsertColumns, "text", "text", "text", "text", "text", "bigint") + `) AS given`
	})
	endMovesQuery = db.DefineBatch("moves/end", func(n int) string {
		return `
UPDATE moves SET outcome = given.column2, ended_at = given.column3
FROM (VALUES ` + db.ValuesList(n, moveEndColumns, "text", "text", "bigint") + `) AS given
WHERE moves.move_id = given.column1 AND moves.outcome = ''`
	})
	latestGenerationsQuery = db.DefineLookup("declarations/generations", `
SELECT node_id, MAX(generation) FROM declarations WHERE node_id IN %s GROUP BY node_id`)
	heldNodesQuery = db.Define("nodes/held", `SELECT nodes.node_id, r.state FROM registrations r JOIN nodes ON `+store.HeldCondition)
)

// placementSync updates the placements and moves tables to match a new target
// blueprint, in batches.
type placementSync struct {
	*store.Tx
	prev, next *api.Blueprint
	seq        int64               // sequence number of the new target's audit entry
	target     api.BlueprintTarget // the previous target
	nodes      map[string]string   // node ID by placement ID, for finding the node that a placement moves from
	changes    []placementChange   // changes not yet written
	overdue    []placementChange   // placements whose current phase has just outlasted its deadline
}

// placementChange is a placement that differs from the previous target blueprint.
type placementChange struct {
	node string
	prev *api.BlueprintPlacement // nil if the placement is new
	next *api.BlueprintPlacement
}

// syncPlacements writes the placement differences between the old and new target
// blueprints. Unchanged placements cost no queries.
func syncPlacements(t *store.Tx, prev, next *api.Blueprint, seq int64, target api.BlueprintTarget) error {
	if prev == nil {
		prev = &api.Blueprint{}
	}
	f := &placementSync{Tx: t, prev: prev, next: next, seq: seq, target: target}
	var redeclared []any // the IDs of the nodes that get a new generation
	for i := range next.Nodes {
		n := &next.Nodes[i]
		prevNode := blueprint.FindNode(prev, n.ID)
		if prevNode == nil {
			prevNode = &api.BlueprintNode{}
		}
		if n.Generation > prevNode.Generation {
			redeclared = append(redeclared, n.ID)
		}
		f.diffNode(n.ID, prevNode.Placements, n.Placements)
	}
	for i := range prev.Nodes {
		if n := &prev.Nodes[i]; len(n.Placements) > 0 && blueprint.FindNode(next, n.ID) == nil {
			f.diffNode(n.ID, n.Placements, nil)
		}
	}
	if err := f.checkGenerationsUnused(redeclared); err != nil {
		return err
	}
	for part := range slices.Chunk(f.changes, db.MaxBatchRows) {
		if err := f.applyBatch(part); err != nil {
			return err
		}
	}
	return f.auditOverdue()
}

// checkGenerationsUnused rejects the new blueprint if it gives one of the listed nodes a generation
// number that another change, such as the update of a secret, has used while the planner ran. The
// planned declaration would otherwise look as if it had been published, and never be sent.
func (f *placementSync) checkGenerationsUnused(nodeIDs []any) error {
	var conflictingNode string
	var newest int64
	err := f.EachBatch(latestGenerationsQuery, nodeIDs, func(scan db.Scan) error {
		var id string
		var generation int64
		if err := scan(&id, &generation); err != nil {
			return err
		}
		if generation >= blueprint.FindNode(f.next, id).Generation {
			conflictingNode, newest = id, generation
		}
		return nil
	})
	if err != nil {
		return err
	}
	if conflictingNode == "" {
		return nil
	}
	p := api.Problemf(api.CodeConflict, "node %s received generation %d while blueprint %s was being planned; "+
		"it was discarded and nothing was changed; plan again", store.NodeTitle(f.Tx, conflictingNode), newest, f.next.ID)
	p.State = f.target.ID
	return p
}

// diffNode compares a node's placements in the previous and the new target, and adds the differences to
// f.changes and f.overdue.
func (f *placementSync) diffNode(id string, prev, next []api.BlueprintPlacement) {
	// If no placement has changed, both blueprints share the same slice.
	if len(prev) == len(next) && (len(next) == 0 || &prev[0] == &next[0]) {
		return
	}
	for i := range next {
		p := &next[i]
		old := placementInList(prev, p.ID, i)
		if old == nil || !samePlacementRow(old, p) {
			f.changes = append(f.changes, placementChange{id, old, p})
		}
		if isOverdue(p) && !isOverdue(old) {
			f.overdue = append(f.overdue, placementChange{id, old, p})
		}
	}
	// A placement that is dropped from the blueprint without having ended is recorded as removed.
	for i := range prev {
		if old := &prev[i]; !placementEnded(old.State) && placementInList(next, old.ID, i) == nil {
			removed := *old
			removed.State = api.PlacementRemoved
			f.changes = append(f.changes, placementChange{id, old, &removed})
		}
	}
}

// samePlacementRow reports whether a and b agree in the fields whose change must be written to the table
// placements.
func samePlacementRow(a, b *api.BlueprintPlacement) bool {
	sameDisks := a.Disk == b.Disk && a.Transient == b.Transient
	return sameDisks && a.State == b.State && a.Version == b.Version
}

// placementInList returns the placement with the given ID, or nil. It tries likelyIndex first, because a
// placement usually keeps its index from one blueprint to the next.
func placementInList(all []api.BlueprintPlacement, id string, likelyIndex int) *api.BlueprintPlacement {
	if likelyIndex < len(all) && all[likelyIndex].ID == id {
		return &all[likelyIndex]
	}
	i := slices.IndexFunc(all, func(p api.BlueprintPlacement) bool { return p.ID == id })
	if i < 0 {
		return nil
	}
	return &all[i]
}

// applyBatch writes a batch of placement changes with their audit entries. For each placement
// that has just become lost, it triggers the on_expunge hooks of the placement's module.
func (f *placementSync) applyBatch(all []placementChange) error {
	var ids []any
	for _, c := range all {
		ids = append(ids, c.next.ID)
	}
	stored := map[string]*api.PlacementRecord{}
	if err := f.EachBatch(placementsByIDQuery, ids, func(scan db.Scan) error {
		p, err := db.Row[api.PlacementRecord](scan)
		stored[p.ID] = &p
		return err
	}); err != nil {
		return err
	}
	w := new(placementWrites)
	for _, c := range all {
		if err := f.bufferChange(w, c, stored[c.next.ID]); err != nil {
			return err
		}
	}
	if err := f.flushWrites(w); err != nil {
		return err
	}
	for _, c := range all {
		if c.next.State == api.PlacementLost && (c.prev == nil || c.prev.State != c.next.State) {
			if err := f.triggerHooks(c.node, c.next); err != nil {
				return err
			}
		}
	}
	return nil
}

// placementWrites buffers the rows of one batch of placement changes. Each slice of rows holds the
// arguments of a batch statement, one row after another.
type placementWrites struct {
	auditRows                                          []any
	insertRows, updateRows, newMoveRows, endedMoveRows []any
	inserted                                           []placementChange
}

// bufferChange buffers the writes for one changed placement. row is its stored row, or nil.
func (f *placementSync) bufferChange(w *placementWrites, c placementChange, row *api.PlacementRecord) error {
	p := c.next
	switch {
	case c.prev == nil && placementEnded(p.State), c.prev != nil && row == nil:
		// A placement that has already ended needs no new row, and a missing row cannot be updated.
		return nil
	case row == nil:
		return f.bufferInsert(w, c)
	case c.prev != nil && placementEnded(row.State) && !placementEnded(c.prev.State):
		// The placement ended during planning, for example because its node was expunged. It stays ended.
		if !placementEnded(p.State) {
			return f.stalePlanError("placement %s on node %s became %s during planning", p.Name, c.node, row.State)
		}
		f.endMove(w, p)
		return nil
	case placementEnded(row.State) && !placementEnded(p.State):
		// The placement is being restored from an older blueprint.
		if err := f.checkNodeAccepts(c); err != nil {
			return err
		}
	}
	seq := f.seq
	if row.State != p.State {
		var err error
		if seq, err = f.bufferAuditEntry(w, c.node, p, row.State); err != nil {
			return err
		}
		f.endMove(w, p)
	}
	w.updateRows = append(w.updateRows,
		p.ID, p.Disk, p.Transient, p.Version, string(p.State), f.Now, seq, string(row.State), string(p.Kind))
	return nil
}

// bufferInsert buffers the rows for a new placement, and a move if it replaces a placement on another node.
func (f *placementSync) bufferInsert(w *placementWrites, c placementChange) error {
	p := c.next
	seq, err := f.bufferAuditEntry(w, c.node, p, "")
	if err != nil {
		return err
	}
	w.inserted = append(w.inserted, c)
	w.insertRows = append(w.insertRows,
		p.ID, c.node, p.Disk, p.Transient, p.Module, string(p.Kind), p.Name, p.Version, string(p.State), f.Now, seq)
	if from := f.nodeOf(p.Replaces); from != "" && from != c.node {
		w.newMoveRows = append(w.newMoveRows, p.ID, p.Replaces, from, c.node, "", f.Now)
	}
	return nil
}

// moveOutcomes gives the outcome of a move for each state of its destination placement that ends the move.
var moveOutcomes = map[api.PlacementState]api.MoveOutcome{
	api.PlacementPlaced:  api.MoveDone,
	api.PlacementRemoved: api.MoveCancelled,
	api.PlacementLost:    api.MoveFailed,
}

// endMove buffers the end of the move whose destination is p, if p is now placed, removed or lost.
func (f *placementSync) endMove(w *placementWrites, p *api.BlueprintPlacement) {
	outcome := moveOutcomes[p.State]
	if outcome != "" {
		w.endedMoveRows = append(w.endedMoveRows, p.ID, string(outcome), f.Now)
	}
}

// bufferAuditEntry buffers the audit entry for a placement's change of state, and returns the entry's
// sequence number. from is empty for a new placement.
func (f *placementSync) bufferAuditEntry(
	w *placementWrites, node string, p *api.BlueprintPlacement, from api.PlacementState,
) (int64, error) {
	e, row, err := f.NextAuditEntry(store.ActionPlacement(p.State), "placement/"+p.ID, db.Detail{
		"module": p.Module, "name": p.Name, "node_id": node,
		"from": from, "to": p.State, "blueprint_id": f.next.ID,
	})
	w.auditRows = append(w.auditRows, row...)
	return e.Seq, err
}

// flushWrites executes the buffered writes. It fails if a new placement's node has left the fleet, or if a
// placement's row is no longer in the state that was read.
func (f *placementSync) flushWrites(w *placementWrites) error {
	if err := f.WriteAuditRows(w.auditRows); err != nil {
		return err
	}
	inserted, err := f.ExecBatch(addPlacementsQuery, placementInsertColumns, w.insertRows)
	if err != nil {
		return err
	}
	if inserted != int64(len(w.inserted)) {
		return f.explainRejectedInsert(w.inserted)
	}
	updated, err := f.ExecBatch(updatePlacementsQuery, placementUpdateColumns, w.updateRows)
	if err != nil {
		return err
	}
	if updated != int64(len(w.updateRows)/placementUpdateColumns) {
		return f.LostRace()
	}
	if _, err := f.ExecBatch(addMovesQuery, moveInsertColumns, w.newMoveRows); err != nil {
		return err
	}
	_, err = f.ExecBatch(endMovesQuery, moveEndColumns, w.endedMoveRows)
	return err
}

// explainRejectedInsert returns an error for the first new placement whose node no longer accepts
// placements.
func (f *placementSync) explainRejectedInsert(all []placementChange) error {
	for _, c := range all {
		if err := f.checkNodeAccepts(c); err != nil {
			return err
		}
	}
	return f.LostRace()
}

// checkNodeAccepts returns a conflict if the node of a placement is expunged or decommissioned.
func (f *placementSync) checkNodeAccepts(c placementChange) error {
	accepts, err := f.Get(nodeAcceptsPlacementsQuery, []any{c.node}, new(int))
	if err != nil {
		return err
	}
	if accepts {
		return nil
	}
	return f.stalePlanError("node %s cannot receive %s: it was expunged or decommissioned during planning", c.node, c.next.Name)
}

// stalePlanError returns the conflict for a plan that is based on outdated state.
func (f *placementSync) stalePlanError(format string, args ...any) error {
	p := api.Problemf(api.CodeConflict, format+"; nothing was changed: plan again", args...)
	p.State = f.target.ID
	return p
}

// nodeOf returns the ID of the node that has a placement in the new or the previous target, or "".
func (f *placementSync) nodeOf(placement string) string {
	if placement == "" {
		return ""
	}
	if f.nodes == nil {
		f.nodes = map[string]string{}
		for _, b := range []*api.Blueprint{f.prev, f.next} {
			for i := range b.Nodes {
				for k := range b.Nodes[i].Placements {
					f.nodes[b.Nodes[i].Placements[k].ID] = b.Nodes[i].ID
				}
			}
		}
	}
	return f.nodes[placement]
}

func findPlacement(from db.Querier, id string) (*api.PlacementRecord, error) {
	return db.OrNil(db.Get[api.PlacementRecord](from, placementByIDQuery, id))
}

// ListPlacements returns one page of placements, without their status. Removed and lost placements are
// omitted unless the filter selects them.
func (s *Service) ListPlacements(ctx context.Context, f api.PlacementFilter) (api.Page[api.PlacementRecord], error) {
	q := placementList.Page(f.Paging)
	if f.State != api.PlacementAny {
		db.EqualOneOf(q, "state", "state", f.State, append(slices.Clone(api.PlacementStates), api.PlacementAny))
		condition := "state IN ('reserved', 'placed', 'moving')"
		// A list that asks for the status, and for no particular state, also shows the removed placements
		// that may still exist on their nodes.
		var ids []any
		if f.State == "" && f.WithStatus {
			_, target, err := s.LoadTarget(ctx)
			if err != nil {
				return api.Page[api.PlacementRecord]{}, err
			}
			ids = findUnconfirmedRemovals(target)
		}
		for i := range ids {
			condition += fmt.Sprintf(" OR placement_id = $%d", i+1)
		}
		q.WhereIf(!placementEnded(f.State), condition, ids...)
	}
	q.EqualReference("node_id", f.Node, store.NodeReference)
	q.EqualReference("module", f.Module, store.ModuleReference)
	q.Named(f.Name, []string{"name"}, "placement_id")
	q.Search(f.Search, "placement_id", "name", "module")
	return db.QueryPage(ctx, s.DB, "listing placements", q, func(scan db.Scan) (api.PlacementRecord, error) {
		p, err := db.Row[api.PlacementRecord](scan)
		if placementEnded(p.State) {
			p.NodeHeld = ""
		}
		return p, err
	})
}

// maxListedRemovals limits how many removed placements a list shows while they may still exist on their
// nodes. Each adds a term to the SQL query. Further ones appear once the listed ones are gone.
const maxListedRemovals = 200

// findUnconfirmedRemovals returns the IDs of the removed placements in b that may still exist on their
// nodes. Such placements hold up drains and removals, so operators must be able to see them. b may be nil.
func findUnconfirmedRemovals(b *api.Blueprint) (ids []any) {
	if b == nil {
		return nil
	}
	for i := range b.Nodes {
		for at := range b.Nodes[i].Placements {
			if pl := &b.Nodes[i].Placements[at]; pl.State == api.PlacementRemoved && !pl.Gone() {
				ids = append(ids, pl.ID)
			}
		}
	}
	return ids[:min(len(ids), maxListedRemovals)]
}

// LoadPlacement returns a placement by ID.
func (s *Service) LoadPlacement(ctx context.Context, id string) (p api.PlacementRecord, err error) {
	err = s.Snapshot(ctx, "reading a placement", func(r *db.ReadTx) error {
		found, err := findPlacement(r, id)
		if err != nil {
			return err
		}
		if found == nil {
			return api.Problemf(api.CodeNotFound, "there is no placement %.64q", id)
		}
		held, err := findHeldNodes(r)
		p = held.mark(*found)
		return err
	})
	return p, err
}

// heldNodes maps the ID of each node whose registration is pending or disabled to that state. There are
// few such nodes, whatever the size of the fleet.
type heldNodes map[string]api.RegistrationState

// findHeldNodes returns the nodes whose registration is pending or disabled, with that
// state.
func findHeldNodes(from db.Querier) (heldNodes, error) {
	return db.Map[string, api.RegistrationState](from, heldNodesQuery)
}

// mark returns p with NodeHeld set to its node's registration state, if that is pending or disabled. A
// placement that has ended is returned unchanged.
func (h heldNodes) mark(p api.PlacementRecord) api.PlacementRecord {
	if !placementEnded(p.State) {
		p.NodeHeld = h[p.NodeID]
	}
	return p
}

// nodeHeldOf returns an SQL expression for api.Node.Held of the node whose ID is in the given column.
// Its value is the state of the node's registration if that is pending or disabled, and otherwise "".
func nodeHeldOf(column string) string {
	return `COALESCE((SELECT (SELECT r.state FROM registrations r WHERE ` + store.HeldCondition + `) ` +
		`FROM nodes WHERE nodes.node_id = ` + column + `), '')`
}

// placementEnded reports whether s is a final state.
func placementEnded(s api.PlacementState) bool {
	return s == api.PlacementRemoved || s == api.PlacementLost
}
