package store

import (
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/lifecycle"
)

var (
	nodePlacementsQuery = db.Define("placements/node", `
SELECT placement_id AS id, module, kind, state
FROM placements
WHERE node_id = $1 AND state <> 'removed'
ORDER BY placement_id`)
	setPlacementQuery    = db.Define("placements/set", `UPDATE placements SET state = $2, changed_at = $3, seq = $4 WHERE placement_id = $1 AND state = $5`)
	unfinishedMovesQuery = db.Define("moves/unfinished", `
SELECT move_id AS id, placement_id AS placement, from_node AS "from", to_node AS "to", started_at
FROM moves
WHERE outcome = '' AND (from_node = $1 OR to_node = $1)
ORDER BY started_at, move_id`)
	failMovesQuery        = db.Define("moves/fail", `UPDATE moves SET outcome = 'failed', ended_at = $2 WHERE outcome = '' AND to_node = $1`)
	foreignWorkloadsQuery = db.Define("foreign/machine", `
SELECT kind, name, first_seen, acknowledged_at, acknowledged_by FROM foreign_workloads WHERE server_uuid = $1 ORDER BY kind, name`)
	dropForeignWorkloadsQuery = db.Define("foreign/drop", `DELETE FROM foreign_workloads WHERE server_uuid = $1`)
)

// RemovalBlockers lists everything that can block the removal of a machine.
type RemovalBlockers struct {
	Placements []api.Placement
	Moves      []api.Move
	Foreign    []api.ForeignWorkload
	claims     []api.Claim // active workload claims only
}

// FindRemovalBlockers loads what can block the removal of a machine. If the machine has no node, or a
// decommissioned one, only the workloads that muster does not manage are loaded.
func FindRemovalBlockers(from db.Querier, m *Machine) (h RemovalBlockers, err error) {
	if m.HasLiveNode() {
		if err = h.LoadForNode(from, m.Node.ID); err != nil {
			return h, err
		}
		all, err := FindClaims(from, NodeClaimsQuery, m.Node.ID)
		if err != nil {
			return h, err
		}
		for _, c := range all {
			if c.Live() {
				h.claims = append(h.claims, c)
			}
		}
	}
	h.Foreign, err = db.OrEmpty(db.Select[api.ForeignWorkload](from, foreignWorkloadsQuery, m.UUID))
	return h, err
}

// LoadForNode reads a node's placements and moves into h.
func (h *RemovalBlockers) LoadForNode(from db.Querier, nodeID string) (err error) {
	h.Placements, err = db.OrEmpty(db.Select[api.Placement](from, nodePlacementsQuery, nodeID))
	if err != nil {
		return err
	}
	h.Moves, err = db.OrEmpty(db.Select[api.Move](from, unfinishedMovesQuery, nodeID))
	return err
}

// ExcuseStoppedReplicas removes from h what a factory reset of the node need not wait for: the replicas that
// are known to be stopped and hold no data, and the moves away from the node. The planner replaces such a
// replica after the reset, and a replica that has yet to leave blocks the reset by itself.
func (h *RemovalBlockers) ExcuseStoppedReplicas(target *api.Blueprint, nodeID string) {
	n := blueprint.FindNode(target, nodeID)
	if n == nil {
		return
	}
	excused := map[string]bool{} // by placement ID
	for at := range n.Placements {
		p := &n.Placements[at]
		isStopped := p.IsSuspended() && !blueprint.MayRun(p)
		if m := blueprint.VersionIn(target, p); isStopped && m != nil {
			excused[p.ID] = m.Movable()
		}
	}
	h.Placements = slices.DeleteFunc(h.Placements, func(p api.Placement) bool { return excused[p.ID] })
	h.Moves = slices.DeleteFunc(h.Moves, func(m api.Move) bool { return m.From == nodeID })
}

// serviceNames returns the names of the service placements that are in one of the given
// states.
func (h *RemovalBlockers) serviceNames(states ...api.PlacementState) (names []string) {
	for _, p := range h.Placements {
		if p.Kind == api.PlacementService && slices.Contains(states, p.State) {
			names = append(names, p.Module+" ("+p.ID+")")
		}
	}
	return names
}

// Unacknowledged returns the kind and name of each foreign workload whose loss nobody has accepted.
func (h *RemovalBlockers) Unacknowledged() (names []string) {
	for _, w := range h.Foreign {
		if w.AcknowledgedAt == nil {
			names = append(names, w.Kind+" "+w.Name)
		}
	}
	return names
}

// SetFacts sets the fields of f that tell the lifecycle rules whether anything in h blocks event e.
// A reserved placement makes f.NothingPlaced false, except for a factory reset, whose rule checks
// f.NoReservation separately.
func (h *RemovalBlockers) SetFacts(e api.Event, f *lifecycle.Facts) {
	placed := h.serviceNames(api.PlacementPlaced, api.PlacementMoving)
	reserved := h.serviceNames(api.PlacementReserved)
	f.NothingPlaced = len(placed) == 0 && (e == lifecycle.FactoryReset || len(reserved) == 0)
	f.NothingRuns = len(placed) == 0
	f.NoReservation = len(reserved) == 0
	f.NoMove = len(h.Moves) == 0
	f.Acknowledged = len(h.Unacknowledged()) == 0
	f.Unclaimed = len(h.claims) == 0
}

// Annotate appends the list of blockers to a conflict error.
func (h *RemovalBlockers) Annotate(err error) error {
	p, ok := err.(*api.Problem)
	if !ok || p.Code != api.CodeConflict {
		return err
	}
	add := func(label string, names []string) {
		const maxListed = 5
		if more := len(names) - maxListed; more > 0 {
			names = append(slices.Clip(names[:maxListed]), fmt.Sprintf("and %d more", more))
		}
		if len(names) > 0 {
			p.Detail += "; " + label + ": " + strings.Join(names, ", ")
		}
	}
	add("placed", h.serviceNames(api.PlacementPlaced, api.PlacementMoving))
	add("reserved", h.serviceNames(api.PlacementReserved))
	var moves []string
	for _, v := range h.Moves {
		moves = append(moves, v.ID)
	}
	add("moves", moves)
	add("foreign", h.Unacknowledged())
	var claims []string
	for _, c := range h.claims {
		claims = append(claims, c.Holder+" ("+c.ID+")")
	}
	add("claimed by", claims)
	return err
}

// EndPlacements moves every placement of a node to the given final state, with one audit entry
// each, and fails the moves that target the node.
func (t *Tx) EndPlacements(m *Machine, to api.PlacementState) error {
	var h RemovalBlockers
	if m.Node.ID == "" {
		return nil
	}
	if err := h.LoadForNode(t, m.Node.ID); err != nil {
		return err
	}
	for _, p := range h.Placements {
		if p.State == to || p.State == api.PlacementLost {
			continue
		}
		seq, err := t.Audit(ActionPlacement(to), "placement/"+p.ID, db.Detail{"module": p.Module, "node_id": m.Node.ID, "server_uuid": m.UUID, "from": p.State})
		if err != nil {
			return err
		}
		if err := t.UpdateOne(setPlacementQuery, p.ID, string(to), t.Now, seq, string(p.State)); err != nil {
			return err
		}
	}
	if len(h.Moves) > 0 {
		_, err := t.Exec(failMovesQuery, m.Node.ID, t.Now)
		return err
	}
	return nil
}
