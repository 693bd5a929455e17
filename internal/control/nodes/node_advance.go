package nodes

import (
	"context"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

// DueNodesQuery runs every second, so it must not visit the nodes whose agents have yet to start.
var DueNodesQuery = db.Define("expiry/nodes", `
SELECT `+store.NodeColumns+` FROM nodes WHERE state <> 'decommissioned' AND
 (policy IN ('graceful_remove', 'expunged') OR policy = 'quiesce' AND state <> 'quiesced' OR state = 'quiesced' AND policy IN ('in_service', 'no_provision'))
UNION ALL
SELECT `+store.NodeColumns+` FROM nodes WHERE state = 'initializing' AND refreshed = TRUE AND policy IN ('in_service', 'no_provision') AND NOT `+store.AwaitsQuorumSQL+` AND EXISTS (
 SELECT 1 FROM registrations r JOIN sysinfos i ON i.server_uuid = r.server_uuid WHERE r.server_uuid = nodes.server_uuid AND r.refreshed_at >= nodes.created_at)
 AND server_uuid NOT IN (`+store.SelectFirstBootWaits+`)`)

// AdvanceNodes moves each node's state toward its policy (the operator's intent) where
// possible. A node that is still waiting for the target blueprint costs no transaction.
func (s *Service) AdvanceNodes(ctx context.Context, now time.Time) (settled int, err error) {
	var due []api.Node
	if err := s.Snapshot(ctx, "finding nodes to advance", func(r *db.ReadTx) (err error) {
		if due, err = db.Collect(r, DueNodesQuery, nil, store.ScanNode); err != nil || len(due) == 0 {
			return err
		}
		shareOf, err := s.TargetShares(r)
		if err != nil {
			return err
		}
		due = slices.DeleteFunc(due, func(n api.Node) bool {
			s := shareOf(n.ID)
			return !slices.ContainsFunc(automaticNodeEvents, func(e api.Event) bool { return eventApplies(n, e) && s.AllowsTransition(n, e) })
		})
		return nil
	}); err != nil {
		return 0, err
	}
	for some := range slices.Chunk(due, advanceBatchSize) {
		n, e := s.advanceBatch(ctx, now, some)
		if settled += n; err == nil {
			err = e
		}
	}
	return settled, err
}

// advanceBatchSize is the number of nodes advanced per transaction. Without batching,
// thousands of nodes that join together would each wait for a commit.
const advanceBatchSize = 50

// advanceBatch advances nodes in one transaction. If that fails, it retries each node in
// its own.
func (s *Service) advanceBatch(ctx context.Context, now time.Time, some []api.Node) (settled int, err error) {
	err = s.Write(ctx, "advancing nodes", now, api.SystemCaller, func(t *store.Tx) error {
		settled = 0
		for _, n := range some {
			moved, err := AdvanceNode(t, n.ServerUUID, false)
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
		n, e := s.advanceBatch(ctx, now, some[i:i+1])
		if settled += n; err == nil {
			err = e
		}
	}
	return settled, err
}

// eventApplies reports whether an event could change the node.
func eventApplies(n api.Node, e api.Event) bool {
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

var automaticNodeEvents = []api.Event{lifecycle.Confirm, lifecycle.Quiesced, lifecycle.Resumed, lifecycle.DecommissionNode}

// AdvanceNode applies the transitions that move a node toward its policy, as far as
// their preconditions allow. If its agent has completed a retire command, the node can
// be decommissioned regardless of the target blueprint.
func AdvanceNode(t *store.Tx, uuid string, retired bool) (moved bool, err error) {
	m, err := t.LoadMachine(uuid)
	if err != nil {
		return false, err
	}
	h, err := store.FindRemovalBlockers(t, m)
	if err != nil {
		return false, err
	}
	shareOf, err := t.Store.TargetShares(t)
	if err != nil {
		return false, err
	}
	s := shareOf(m.Node.ID)
	for _, e := range automaticNodeEvents {
		if !s.AllowsTransition(m.Node, e) && !(retired && e == lifecycle.DecommissionNode) {
			continue
		}
		if waits, err := store.MustWait(t, &m.Node, e); err != nil {
			return moved, err
		} else if waits {
			continue
		}
		f := lifecycle.Facts{Inventory: m.Registration.RefreshedAt != nil && !m.Registration.RefreshedAt.Before(m.Node.CreatedAt), KeepRecords: m.Node.KeepBootRecords}
		h.SetFacts(e, &f)
		if e == lifecycle.DecommissionNode && m.Node.Policy == api.PolicyGracefulRemove && !retired {
			if waits, err := store.AwaitsErasures(t, m.Node.ID); err != nil || waits {
				return moved, err
			}
			if waits, err := awaitAgentRetirement(t, m, f); err != nil || waits {
				return moved, err
			}
		}
		prev := m.Node.State
		if err := t.ApplyNodeEvent(m, e, f); err != nil && !api.IsCode(err, api.CodeConflict) {
			return moved, err
		}
		moved = moved || m.Node.State != prev
	}
	return moved, nil
}

// awaitAgentRetirement reports whether a node's removal must wait for its agent to retire, and
// queues the retire command. No blueprint removes a node's own resources, and an
// agent without a key would enforce them forever. A delivered retire cannot be
// canceled, so it is queued only when nothing else blocks the removal.
func awaitAgentRetirement(t *store.Tx, m *store.Machine, f lifecycle.Facts) (bool, error) {
	id := m.Node.ID
	if o, err := store.FindCommand(t, id, api.CommandRetire); err != nil || o != nil {
		return true, err
	}
	if _, removable, _ := m.TransitionNode(lifecycle.DecommissionNode, f); !removable {
		return false, nil
	}
	if own, err := store.FindOwnDeclaration(t, id); err != nil || !own.Found {
		return false, err
	}
	if linked, err := t.Get(store.EverLinkedQuery, []any{id}, new(int)); err != nil || !linked {
		return false, err
	}
	return true, t.QueueCommand(id, api.CommandRetire, m.Node.Policy)
}
