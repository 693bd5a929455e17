package store

import (
	"context"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/lifecycle"
)

// dueNow is the SQL condition for a command that may be delivered. Retire waits until
// the node has no placements or claims; a drained reboot waits until the node is
// quiesced.
const dueNow = `(o.verb <> 'retire' OR NOT EXISTS (
 SELECT 1 FROM placements p WHERE p.node_id = o.node_id AND p.kind = 'service' AND p.state <> 'removed' AND p.state IN ('reserved', 'placed', 'moving'))
 AND NOT EXISTS (SELECT 1 FROM claims c WHERE c.node_id = o.node_id AND c.state <> 'released')) AND (o.verb <> 'reboot_drained' OR EXISTS (SELECT 1 FROM nodes n WHERE n.node_id = o.node_id AND n.state = 'quiesced'))`

var (
	ordersOf  = define("node-orders/of", `SELECT verb, asked_at, asked_by, told_at FROM node_orders WHERE node_id = $1 ORDER BY verb`)
	ordersDue = define("node-orders/due", `
SELECT verb, asked_at, asked_by, told_at FROM node_orders o WHERE node_id = $1 AND `+dueNow+`
ORDER BY verb`)
	// Check the mirrors too: link times are saved later than the reports that arrive
	// over the link.
	everLinked = define("node-orders/linked", `
SELECT 1 FROM nodes n WHERE node_id = $1 AND (EXISTS (SELECT 1 FROM node_mirrors m WHERE m.node_id = n.node_id) OR EXISTS (SELECT 1 FROM node_links l WHERE l.node_id = n.node_id))`)
	addOrder  = define("node-orders/add", `INSERT INTO node_orders (node_id, verb, asked_at, asked_by, policy) VALUES ($1, $2, $3, $4, $5)`)
	dropOrder = define("node-orders/drop", `DELETE FROM node_orders WHERE node_id = $1 AND verb = $2`)
	tellOrder = define("node-orders/tell", `
UPDATE node_orders AS o SET told_at = $2, boot_id = $3 WHERE node_id = $1 AND told_at IS NULL AND `+dueNow)
	toldReboots = define("node-orders/reboots", `
SELECT verb, boot_id, policy FROM node_orders WHERE node_id = $1 AND verb IN ('reboot', 'reboot_drained') AND told_at IS NOT NULL ORDER BY verb`)
	setNextKey = define("node-orders/key", `UPDATE node_orders SET key_id = $2, key_hash = $3, replaces = $4 WHERE node_id = $1 AND verb = 'rekey'`)
	// The pending key is valid only while the key that it replaces is.
	nextKey = define("node-orders/next-key", `
SELECT o.node_id, o.key_hash, o.replaces, r.server_uuid FROM node_orders o JOIN registrations r ON r.node_id = o.node_id
WHERE o.key_id = $1 AND o.key_id <> '' AND o.replaces <> '' AND r.key_id = o.replaces
 AND r.node_id <> '' AND r.state IN ('approved', 'setting_up')`)
)

// Audit actions for issuing and canceling a command to an agent.
const (
	ActionOrder     = "command"
	ActionOrderVoid = "command_void"
)

// OrderNode queues a command for a node's agent, to be delivered when it next polls.
// Repeating a pending command has no effect. Retire also starts the node's graceful
// removal.
func (s *Store) OrderNode(ctx context.Context, now time.Time, by api.Caller, nodeID string, kind api.CommandKind) (o api.NodeCommand, err error) {
	if err := api.OneOf("kind", kind, api.CommandKinds); err != nil {
		return o, err
	}
	err = s.write(ctx, "queuing a node command", now, by, func(t *tx) error {
		m, err := t.onNode(nodeID)
		if err != nil {
			return err
		}
		if err := m.over(); err != nil {
			return err
		}
		linked, err := t.get(everLinked, []any{nodeID}, new(int))
		if err != nil {
			return err
		}
		if !linked {
			p := api.Problemf(api.CodeConflict, "cannot send a command to node %s: its agent has never connected; to remove the node, use graceful-remove", m.node.Title())
			p.State = string(m.node.State)
			return p
		}
		all, err := findOrders(t, ordersOf, nodeID)
		if err != nil {
			return err
		}
		for _, o = range all {
			if o.Kind == kind {
				return nil
			}
		}
		if kind == api.CommandRetire {
			if err := t.moveNode(m, lifecycle.GracefulRemove, lifecycle.Facts{}); err != nil {
				return err
			}
		}
		wanted := m.node.Policy
		if kind == api.CommandRebootDrained {
			if err := t.moveNode(m, lifecycle.Quiesce, lifecycle.Facts{}); err != nil {
				return err
			}
		}
		o = api.NodeCommand{Kind: kind, RequestedAt: t.now, RequestedBy: by.String()}
		return t.order(nodeID, kind, wanted)
	})
	return o, err
}

// order stores a command, with the node policy that was in effect when it was issued.
func (t *tx) order(nodeID string, kind api.CommandKind, wanted api.NodePolicy) error {
	if _, err := t.exec(addOrder, nodeID, string(kind), micro(t.now), t.by.String(), string(wanted)); err != nil {
		return err
	}
	_, err := t.record(ActionOrder, nodeSubject(nodeID), detail{"verb": kind})
	return err
}

func findOrders(from source, q *query, nodeID string) (all []api.NodeCommand, err error) {
	err = from.each(q, []any{nodeID}, func(scan func(...any) error) error {
		var o api.NodeCommand
		var asked int64
		var told *int64
		err := scan(&o.Kind, &asked, &o.RequestedBy, &told)
		o.RequestedAt, o.DeliveredAt = fromMicro(asked), fromMicroPtr(told)
		all = append(all, o)
		return err
	})
	return all, err
}

func findOrder(from source, nodeID string, kind api.CommandKind) (*api.NodeCommand, error) {
	all, err := findOrders(from, ordersOf, nodeID)
	for i := range all {
		if all[i].Kind == kind {
			return &all[i], err
		}
	}
	return nil, err
}

// TellOrders marks the due commands of the caller's node as delivered during the given
// boot.
func (s *Store) TellOrders(ctx context.Context, now time.Time, by api.Caller, bootID string) error {
	return s.write(ctx, "marking commands as delivered", now, by, func(t *tx) error {
		_, err := t.exec(tellOrder, by.NodeID, micro(t.now), bootID)
		return err
	})
}

// answers returns the command that a report completes, or "" if there is none.
func answers(r resource.Report) api.CommandKind {
	switch {
	case r.Trigger == resource.TriggerAsked:
		return api.CommandReportNow
	case r.Trigger == resource.TriggerRetire && r.Outcome != resource.OutcomeFailed && r.Outcome != resource.OutcomeUnknown:
		return api.CommandRetire
	}
	return ""
}

// fulfil deletes the command that a report completes. After a completed retire, it
// advances the node's removal.
func (t *tx) fulfil(r resource.Report) error {
	kind := answers(r)
	if kind == "" {
		return nil
	}
	n, err := t.exec(dropOrder, t.by.NodeID, string(kind))
	if err != nil || n == 0 || kind != api.CommandRetire {
		return err
	}
	if _, err := t.record("retired", nodeSubject(t.by.NodeID), detail{}); err != nil {
		return err
	}
	m, err := t.onNode(t.by.NodeID)
	if err != nil {
		return err
	}
	_, err = t.settleNode(m.uuid, true)
	return err
}

// resumable rejects resuming a node whose agent has already received a retire command.
// Otherwise it cancels undelivered retire and drained reboot commands.
func (t *tx) resumable(n api.Node) error {
	nodeID := n.ID
	if drain, err := findOrder(t, nodeID, api.CommandRebootDrained); err != nil {
		return err
	} else if drain != nil && drain.DeliveredAt == nil {
		if _, err := t.exec(dropOrder, nodeID, string(api.CommandRebootDrained)); err != nil {
			return err
		}
	}
	o, err := findOrder(t, nodeID, api.CommandRetire)
	if err != nil || o == nil {
		return err
	}
	if o.DeliveredAt != nil {
		p := api.Problemf(api.CodeConflict, "cannot resume node %s: its agent received the retire command at %s and cannot be stopped; after the removal, enroll its machine as a new node with a token", n.Title(), o.DeliveredAt.Format(time.RFC3339))
		p.State = string(n.State)
		return p
	}
	_, err = t.exec(dropOrder, nodeID, string(api.CommandRetire))
	return err
}

// retiring rejects a declaration for a node that has a retire command.
func (t *tx) retiring(n api.Node) error {
	o, err := findOrder(t, n.ID, api.CommandRetire)
	if err != nil || o == nil {
		return err
	}
	next := "cancel the retirement first (muster node resume " + api.ShortID(n.ID) + ")"
	if o.DeliveredAt != nil {
		next = "after the removal, enroll its machine as a new node with a token"
	}
	p := api.Problemf(api.CodeConflict, "node %s is being retired, so its agent would not apply this declaration; %s", n.Title(), next)
	p.State = string(n.State)
	return p
}

// voidOrders cancels commands that no longer apply. For an expunged or decommissioned
// node that is all of them. A node that is being removed never becomes quiesced, so its
// drained reboot is canceled unless already delivered.
func (t *tx) voidOrders(n *api.Node) error {
	over := n.Policy == api.PolicyExpunged || n.State == api.NodeDecommissioned
	if !over && n.Policy != api.PolicyGracefulRemove {
		return nil
	}
	all, err := findOrders(t, ordersOf, n.ID)
	if err != nil {
		return err
	}
	for _, o := range all {
		if !over && (o.Kind != api.CommandRebootDrained || o.DeliveredAt != nil) {
			continue
		}
		if _, err := t.exec(dropOrder, n.ID, string(o.Kind)); err != nil {
			return err
		}
		if _, err := t.record(ActionOrderVoid, nodeSubject(n.ID), detail{"verb": o.Kind, "told": o.DeliveredAt != nil, "policy": n.Policy}); err != nil {
			return err
		}
	}
	return nil
}

// Rebooted completes the reboot commands that were delivered during an earlier boot. A
// node that was drained for the reboot returns to its previous policy.
func (s *Store) Rebooted(ctx context.Context, now time.Time, by api.Caller, bootID string) error {
	return s.write(ctx, "recording a reboot", now, by, func(t *tx) error {
		m, err := t.onNode(by.NodeID)
		if err != nil {
			return err
		}
		told, err := findReboots(t, by.NodeID)
		if err != nil {
			return err
		}
		for _, r := range told {
			if !r.over(bootID) {
				continue
			}
			if _, err := t.exec(dropOrder, by.NodeID, string(r.kind)); err != nil {
				return err
			}
			if _, err := t.record("rebooted", nodeSubject(by.NodeID), detail{"verb": r.kind}); err != nil {
				return err
			}
			if r.kind != api.CommandRebootDrained || r.policy == api.PolicyQuiesce || m.node.Policy != api.PolicyQuiesce {
				continue
			}
			if err := t.moveNode(m, lifecycle.Resume, lifecycle.Facts{}); err != nil {
				return err
			}
			if r.policy == api.PolicyNoProvision {
				if err := t.moveNode(m, lifecycle.NoProvision, lifecycle.Facts{}); err != nil {
					return err
				}
			}
		}
		return nil
	})
}

// reboot is a reboot command that has been delivered.
type reboot struct {
	kind   api.CommandKind
	boot   string // boot ID at delivery
	policy api.NodePolicy
}

// over reports whether the machine has rebooted since the delivery.
func (r reboot) over(bootID string) bool { return r.boot != "" && bootID != "" && r.boot != bootID }

func findReboots(from source, nodeID string) (all []reboot, err error) {
	err = from.each(toldReboots, []any{nodeID}, func(scan func(...any) error) error {
		var r reboot
		err := scan(&r.kind, &r.boot, &r.policy)
		all = append(all, r)
		return err
	})
	return all, err
}

// Back reports whether a node's machine has rebooted since it received a reboot
// command.
func (s *Store) Back(ctx context.Context, nodeID, bootID string) (back bool, err error) {
	err = s.read(ctx, "checking for a reboot", func(r *reading) error {
		told, err := findReboots(r, nodeID)
		back = slices.ContainsFunc(told, func(r reboot) bool { return r.over(bootID) })
		return err
	})
	return back, err
}

// NextKey issues a pending agent key to a node that has a rekey command. The current
// key is revoked when a certificate is signed for the new one. Until then, each call
// replaces the pending key.
func (s *Store) NextKey(ctx context.Context, now time.Time, by api.Caller) (secret string, err error) {
	err = s.write(ctx, "creating a node's next key", now, by, func(t *tx) error {
		o, err := findOrder(t, by.NodeID, api.CommandRekey)
		if err != nil {
			return err
		}
		if o == nil {
			return api.Problemf(api.CodeConflict, "no rekey was requested for node %s (muster node rekey)", by.NodeID)
		}
		id, err := s.newID()
		if err != nil {
			return err
		}
		var hash []byte
		if secret, hash, err = s.newSecret(keyPrefix, id); err != nil {
			return err
		}
		if err := t.change(setNextKey, by.NodeID, id, hash, by.KeyID); err != nil {
			return err
		}
		_, err = t.record("next_key", nodeSubject(by.NodeID), detail{"api_key": id, "replaces": by.KeyID})
		return err
	})
	return secret, err
}

// next is a pending agent key, which replaces the current key on first use.
type next struct {
	nodeID, replaces, uuid string
	hash                   []byte
}

func findNext(from source, id string) (n next, found bool, err error) {
	found, err = from.get(nextKey, []any{id}, &n.nodeID, &n.hash, &n.replaces, &n.uuid)
	return n, found, err
}

// TakeKey makes the caller's pending key its machine's agent key. The old key, and
// every certificate issued for it, is invalid from the commit on.
func (s *Store) TakeKey(ctx context.Context, now time.Time, by api.Caller) error {
	return s.write(ctx, "changing a node's key", now, by, func(t *tx) error {
		n, found, err := findNext(t, by.KeyID)
		if err != nil || !found {
			return err // a concurrent request already activated it
		}
		m, err := t.load(n.uuid)
		if err != nil {
			return err
		}
		if _, err := t.exec(dropAgentKey, n.uuid); err != nil {
			return err
		}
		if _, err := t.exec(addKey, by.KeyID, string(api.ScopeAgent), n.hash, "", n.uuid, micro(t.now), "node:"+n.nodeID, nil); err != nil {
			return err
		}
		if _, err := t.exec(dropOrder, n.nodeID, string(api.CommandRekey)); err != nil {
			return err
		}
		if _, err := t.record("rekeyed", nodeSubject(n.nodeID), detail{"api_key": by.KeyID, "revoked_key": n.replaces}); err != nil {
			return err
		}
		seq, err := t.record("rekeyed", subject(n.uuid), detail{"api_key": by.KeyID, "revoked_key": n.replaces})
		if err != nil {
			return err
		}
		m.reg.BoundKeyID, m.reg.seq = by.KeyID, seq
		return t.putRegistration(m.reg, m.had)
	})
}
