package store

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/lifecycle"
)

var nodesDue = define("clock/nodes", `
SELECT `+nodeColumns+` FROM nodes WHERE state <> 'decommissioned' AND
 (policy IN ('graceful_remove', 'expunged') OR policy = 'quiesce' AND state <> 'quiesced' OR state = 'quiesced' AND policy IN ('in_service', 'no_provision'))
UNION ALL
SELECT `+nodeColumns+` FROM nodes WHERE state = 'initializing' AND policy IN ('in_service', 'no_provision') AND EXISTS (
 SELECT 1 FROM registrations r JOIN sysinfos i ON i.server_uuid = r.server_uuid WHERE r.server_uuid = nodes.server_uuid AND r.refreshed_at >= nodes.created_at)`)

var anyWanted = define("modules/any-wanted", `SELECT 1 FROM modules WHERE wanted LIMIT 1`)

// sharing is the target's view of one node.
type sharing struct {
	planned  bool               // a target exists or is about to be created
	planning bool               // planning is enabled
	share    *api.BlueprintNode // nil if the node is not in the target
}

// shares returns a function that looks up the target's view of a node.
func (s *Store) shares(from source) (of func(nodeID string) sharing, err error) {
	is, b, err := s.findTargetBlueprint(from)
	if err != nil {
		return nil, err
	}
	planned := b != nil
	if !planned {
		if planned, err = from.get(anyWanted, nil, new(int)); err != nil {
			return nil, err
		}
	}
	return func(nodeID string) sharing {
		s := sharing{planned: planned, planning: is.Planning}
		if b == nil {
			return s
		}
		if i, found := slices.BinarySearchFunc(b.Nodes, nodeID, func(n api.BlueprintNode, id string) int { return strings.Compare(n.ID, id) }); found {
			s.share = &b.Nodes[i]
		}
		return s
	}, nil
}

// ripe reports whether the target allows a node transition. While the target has
// placements on a node, only it knows what runs there. Without a target, or for a
// manually managed node, the stored state alone decides.
func (s sharing) ripe(n api.Node, e api.Event) bool {
	if !s.planned || n.Manual {
		return true
	}
	state := api.NodeState("")
	placed := false
	if s.share != nil {
		state = s.share.State
		placed = slices.ContainsFunc(s.share.Placements, func(p api.BlueprintPlacement) bool { return !p.Gone() })
	}
	switch e {
	case lifecycle.Confirm:
		return state == api.NodeInService || !s.planning && !placed
	case lifecycle.Quiesced:
		return state == api.NodeQuiesced || !placed
	case lifecycle.DecommissionNode:
		return n.Policy == api.PolicyExpunged || state == api.NodeDecommissioned || !placed
	}
	return true
}

var settling = []api.Event{lifecycle.Confirm, lifecycle.Quiesced, lifecycle.Resumed, lifecycle.DecommissionNode}

// settleNodes advances nodes toward their policies where possible. A node that is still
// waiting for the target costs no transaction.
func (s *Store) settleNodes(ctx context.Context, now time.Time) (settled int, err error) {
	var due []api.Node
	if err := s.read(ctx, "finding nodes to advance", func(r *reading) error {
		due = due[:0]
		if err := r.each(nodesDue, nil, func(scan func(...any) error) error {
			n, err := scanNode(scan)
			due = append(due, n)
			return err
		}); err != nil || len(due) == 0 {
			return err
		}
		of, err := s.shares(r)
		if err != nil {
			return err
		}
		due = slices.DeleteFunc(due, func(n api.Node) bool {
			s := of(n.ID)
			return !slices.ContainsFunc(settling, func(e api.Event) bool { return raises(n, e) && s.ripe(n, e) })
		})
		return nil
	}); err != nil {
		return 0, err
	}
	for some := range slices.Chunk(due, settleAtOnce) {
		n, e := s.settleSome(ctx, now, some)
		if settled += n; err == nil {
			err = e
		}
	}
	return settled, err
}

// settleAtOnce is the number of nodes advanced per transaction. Without batching,
// thousands of nodes that join together would each wait for a commit.
const settleAtOnce = 50

// settleSome advances nodes in one transaction. If that fails, it retries each node in
// its own.
func (s *Store) settleSome(ctx context.Context, now time.Time, some []api.Node) (settled int, err error) {
	err = s.write(ctx, "advancing nodes", now, api.SystemCaller, func(t *tx) error {
		settled = 0
		for _, n := range some {
			moved, err := t.settleNode(n.ServerUUID, false)
			if err != nil {
				return err
			}
			if moved {
				settled++
			}
		}
		return nil
	})
	switch {
	case err == nil:
		return settled, nil
	case len(some) == 1 && api.IsCode(err, api.CodeConflict):
		return 0, nil
	case len(some) == 1:
		return 0, err
	}
	settled, err = 0, nil
	for i := range some {
		n, e := s.settleSome(ctx, now, some[i:i+1])
		if settled += n; err == nil {
			err = e
		}
	}
	return settled, err
}

// raises reports whether an event could change the node.
func raises(n api.Node, e api.Event) bool {
	switch e {
	case lifecycle.Confirm:
		return n.State == api.NodeInitializing
	case lifecycle.Quiesced:
		return n.Policy == api.PolicyQuiesce
	case lifecycle.Resumed:
		return n.State == api.NodeQuiesced && n.Policy != api.PolicyQuiesce
	}
	return n.Policy == api.PolicyGracefulRemove || n.Policy == api.PolicyExpunged
}

// settleNode applies the transitions that move a node toward its policy, as far as
// their preconditions allow. If its agent has retired, the node can be decommissioned
// regardless of the target.
func (t *tx) settleNode(uuid string, gaveUp bool) (moved bool, err error) {
	m, err := t.load(uuid)
	if err != nil {
		return false, err
	}
	h, err := findHoldings(t, m)
	if err != nil {
		return false, err
	}
	of, err := t.s.shares(t)
	if err != nil {
		return false, err
	}
	s := of(m.node.ID)
	for _, e := range settling {
		if !s.ripe(m.node, e) && !(gaveUp && e == lifecycle.DecommissionNode) {
			continue
		}
		f := lifecycle.Facts{Inventory: m.reg.RefreshedAt != nil && !m.reg.RefreshedAt.Before(m.node.CreatedAt), KeepRecords: m.node.KeepBootRecords}
		h.facts(e, &f)
		if e == lifecycle.DecommissionNode && m.node.Policy == api.PolicyGracefulRemove && !gaveUp {
			if waits, err := t.awaitHost(m, f); err != nil || waits {
				return moved, err
			}
		}
		was := m.node.State
		if err := t.moveNode(m, e, f); err != nil && !api.IsCode(err, api.CodeConflict) {
			return moved, err
		}
		moved = moved || m.node.State != was
	}
	return moved, nil
}

// awaitHost reports whether a node's removal must wait for its agent to retire, and
// queues the retire command. No blueprint removes manually declared resources, and an
// agent without a key would enforce them forever. A delivered retire cannot be
// canceled, so it is queued only when nothing else blocks the removal.
func (t *tx) awaitHost(m *machine, f lifecycle.Facts) (bool, error) {
	id := m.node.ID
	if o, err := findOrder(t, id, api.CommandRetire); err != nil || o != nil {
		return true, err
	}
	if _, goes, _ := m.raiseNode(lifecycle.DecommissionNode, f); !goes {
		return false, nil
	}
	if !m.node.Manual { // it may have been handed over and still have its manual declaration
		besidePool := func(r resource.Resource) bool { return !r.OfPool() }
		if d, err := t.s.findDeclaration(t, id); !errors.Is(err, errSealed) && (err != nil || !slices.ContainsFunc(d.Declaration.Resources, besidePool)) {
			return false, err
		}
	}
	if linked, err := t.get(everLinked, []any{id}, new(int)); err != nil || !linked {
		return false, err
	}
	return true, t.order(id, api.CommandRetire, m.node.Policy)
}
