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

// A sharing is what the target says of one node, where it says anything.
type sharing struct {
	planned  bool               // there is a target, or one is about to be made
	planning bool               // and it goes on from there
	share    *api.BlueprintNode // nil: the target does not know it
}

// shares tells what the target says of each node.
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

// ripe tells whether the target agrees that an event may be raised: while it has
// placements on a node, it alone knows what really runs there. Without a target,
// and for a node that people declare, the store's own rows decide.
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

// settleNodes makes true what operators want of nodes, once it can be. A node
// that still waits for the target costs no transaction.
func (s *Store) settleNodes(ctx context.Context, now time.Time) (settled int, err error) {
	var due []api.Node
	if err := s.read(ctx, "looking for nodes that are to become something else", func(r *reading) error {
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

// settleAtOnce is how many nodes share a transaction: of a fleet of thousands that
// comes at once each would wait for a commit of its own.
const settleAtOnce = 50

// settleSome settles nodes in one transaction, or, if one of them stands in the
// way, each in its own.
func (s *Store) settleSome(ctx context.Context, now time.Time, some []api.Node) (settled int, err error) {
	err = s.write(ctx, "settling what nodes are", now, api.SystemCaller, func(t *tx) error {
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

// raises tells whether an event could change anything of a node.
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

// settleNode is the control plane's part of a node's life: what an operator
// wants becomes true once it can be. Of a node whose host has given up everything
// nothing is left, whatever the target says.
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

// awaitHost tells whether a node that leaves waits for its host to give everything
// up. No blueprint takes back what people declared, and a host without a key would
// enforce it for ever: so it is asked to retire. That cannot be taken back once it
// was told, and is asked only when nothing else holds the removal up.
func (t *tx) awaitHost(m *machine, f lifecycle.Facts) (bool, error) {
	id := m.node.ID
	if o, err := findOrder(t, id, api.CommandRetire); err != nil || o != nil {
		return true, err
	}
	if _, goes, _ := m.raiseNode(lifecycle.DecommissionNode, f); !goes {
		return false, nil
	}
	if !m.node.Manual { // it may have been handed over, and told nothing else since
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
