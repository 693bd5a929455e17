package delivery

import (
	"cmp"
	"context"
	"encoding/json"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/auth"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/nodes"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/quorums"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

// commandDueCondition is the SQL condition for a command that may be delivered to an
// agent. Retire waits until the node has no placements, workload claims or erasures, and has
// left its quorum. Orders are not delivered, but listed; see order.go.
// The condition refers to the table node_commands as o.
var commandDueCondition = `(o.kind <> 'retire' OR NOT EXISTS (
 SELECT 1 FROM placements p WHERE p.node_id = o.node_id AND p.kind = 'service'
  AND p.state <> 'removed' AND p.state IN ('reserved', 'placed', 'moving'))
 AND NOT EXISTS (SELECT 1 FROM claims c WHERE c.node_id = o.node_id AND c.state <> 'released')
 AND NOT EXISTS (SELECT 1 FROM erasures e WHERE e.node_id = o.node_id AND e.deadline IS NOT NULL
  AND NOT EXISTS (SELECT 1 FROM machine_erasures x WHERE x.node_id = e.node_id AND x.active))
 AND NOT ` + quorums.NeededByQuorumSQL("o.node_id") + `)
AND NOT ` + store.IsOrderCondition

// begunRebootCondition holds for the row in node_commands of a reboot that has begun.
const begunRebootCondition = `kind IN ('reboot', 'reboot_drained') AND delivered_at IS NOT NULL`

var (
	dueCommandsQuery = db.Define("node-commands/due", `
SELECT `+store.CommandColumns+` FROM node_commands o WHERE node_id = $1 AND `+commandDueCondition+`
ORDER BY kind`)
	markCommandsDeliveredQuery = db.Define("node-commands/deliver", `
UPDATE node_commands AS o SET delivered_at = $2, boot_id = $3
WHERE node_id = $1 AND kind = $4 AND delivered_at IS NULL AND `+commandDueCondition)
	begunRebootsQuery = db.Define("node-commands/reboots", `
SELECT kind, boot_id, policy FROM node_commands WHERE node_id = $1 AND `+begunRebootCondition+` ORDER BY kind`)
	bootRecordSeqQuery = db.Define("node-commands/boot-record-seq", `
SELECT b.seq FROM nodes n JOIN boot_records b ON b.server_uuid = n.server_uuid
WHERE n.node_id = $1 AND b.server_uuid <> '' ORDER BY b.seq DESC LIMIT 1`)
	setRebootErrorQuery = db.Define("node-commands/reboot-error", `UPDATE node_commands SET instruction = $2 WHERE node_id = $1 AND kind = 'reboot'`)
	countRebootQuery    = db.Define("nodes/count-reboot", `UPDATE nodes SET reboots = reboots + 1 WHERE node_id = $1`)
	setPendingKeyQuery  = db.Define("node-commands/key", `
UPDATE node_commands SET key_id = $2, key_hash = $3, replaces = $4 WHERE node_id = $1 AND kind = 'rekey'`)
)

// EnqueueCommand queues a command for a node's agent, to be delivered when it next polls.
// Repeating a pending command has no effect. Retire also starts the node's graceful
// removal.
func (s *Service) EnqueueCommand(
	ctx context.Context, now time.Time, by api.Caller, nodeID string, kind api.CommandKind,
) (c api.NodeCommand, err error) {
	if err := api.OneOf("kind", kind, api.CommandKinds); err != nil {
		return c, err
	}
	err = s.Write(ctx, "queuing a node command", now, by, func(t *store.Tx) error {
		m, err := t.LoadMachineByNode(nodeID)
		if err != nil {
			return err
		}
		if c, err = queueCommand(t, m, kind); err != nil {
			return err
		}
		if kind == api.CommandReportNow {
			// Asking for a report is also how an operator retries a declaration that the agent has reverted.
			return retryOwnDeclaration(t, m)
		}
		return nil
	})
	return c, err
}

func queueCommand(t *store.Tx, m *store.Machine, kind api.CommandKind) (c api.NodeCommand, err error) {
	if err := planning.CheckCommandable(t, m); err != nil {
		return c, err
	}
	pending, err := store.FindCommand(t, m.Node.ID, kind)
	if err != nil {
		return c, err
	}
	if pending != nil {
		return *pending, nil
	}
	c = api.NodeCommand{Kind: kind, RequestedAt: t.Now, RequestedBy: t.Caller.String()}
	switch kind {
	case api.CommandReboot:
		if err := planning.CheckForcedReboot(t, m); err != nil {
			return c, err
		}
	case api.CommandRetire:
		if err := t.ApplyNodeEvent(m, lifecycle.GracefulRemove, lifecycle.Facts{}); err != nil {
			return c, err
		}
	}
	return c, t.QueueCommand(m.Node.ID, kind, m.Node.Policy)
}

// queueForcedReboots queues an immediate reboot for all the nodes in r or for none, and audits that the
// disruption budget was overridden. It fails unless r.Confirm confirms the impact.
func (s *Service) queueForcedReboots(ctx context.Context, now time.Time, by api.Caller, r api.ForceRebootRequest, impact api.RebootImpact) error {
	if r.Reason != "" {
		if err := store.ValidateReason(r.Reason); err != nil {
			return err
		}
	}
	override := planning.Override{Impacts: impact.Impacts, Confirm: r.Confirm}
	return s.Write(ctx, "forcing a reboot", now, by, func(t *store.Tx) error {
		t.Cause.Reason = cmp.Or(r.Reason, t.Cause.Reason)
		err := planning.CheckEachNode(r.NodeIDs, func(id string) error {
			m, err := t.LoadMachineByNode(id)
			if err != nil {
				return err
			}
			if _, err := queueCommand(t, m, api.CommandReboot); err != nil {
				return err
			}
			detail := db.Detail{"operation": api.CommandReboot, "reason": r.Reason, "impacts": override.Describe()}
			_, err = t.Audit(planning.ActionOverride, store.NodeSubject(id), detail)
			return err
		})
		if err != nil {
			return err
		}
		return override.Check()
	})
}

// hasStaleBooter reports whether a booter has yet to apply the latest change to a node's boot records.
// It ignores booters that have stopped, that serve none of the machine's networks, or whose last contact
// is older than cutoffTime.
func (s *Service) hasStaleBooter(ctx context.Context, nodeID string, cutoffTime time.Time) (stale bool, err error) {
	err = s.Snapshot(ctx, "reading the booters' positions", func(r *db.ReadTx) error {
		stale = false
		var seq int64
		found, err := r.Get(bootRecordSeqQuery, []any{nodeID}, &seq)
		if err != nil {
			return err
		}
		if !found {
			return nil // the node has no boot record
		}
		booters, err := store.FindBooters(r)
		if err != nil {
			return err
		}
		node, err := store.FindNodeByID(r, nodeID)
		if err != nil {
			return err
		}
		elsewhere, err := store.FindBootersElsewhere(r, node.ServerUUID)
		if err != nil {
			return err
		}
		booters = slices.DeleteFunc(booters, func(b api.BooterStatus) bool { return elsewhere[b.Booter] })
		confirmations, err := s.BooterConfirmations(r, seq)
		stale = slices.ContainsFunc(confirmations, func(c api.BooterConfirmation) bool {
			if c.Confirmed || c.LastSeen.Before(cutoffTime) {
				return false
			}
			return slices.ContainsFunc(booters, func(b api.BooterStatus) bool {
				return b.Booter == c.Booter && !b.Stopped && b.Seq < seq
			})
		})
		return err
	})
	return stale, err
}

// MarkCommandsDelivered marks the given commands of the caller's node as delivered during
// the given boot. It skips those that may not be delivered yet; see commandDueCondition.
func (s *Service) MarkCommandsDelivered(ctx context.Context, now time.Time, by api.Caller, bootID string, kinds []api.CommandKind) error {
	return s.Write(ctx, "marking commands as delivered", now, by, func(t *store.Tx) error {
		// Lift the limit on the audit entries that a node may cause. The node cannot flood the log here,
		// because each entry needs a command that the control plane has queued.
		t.AllowOverAuditBudget()
		for _, kind := range kinds {
			if err := markDelivered(t, by.NodeID, bootID, kind); err != nil {
				return err
			}
		}
		return nil
	})
}

// markDelivered marks one command as delivered, if it is due and was not delivered before.
func markDelivered(t *store.Tx, nodeID, bootID string, command api.CommandKind) error {
	marked, err := t.Exec(markCommandsDeliveredQuery, nodeID, t.Now, bootID, string(command))
	if err != nil {
		return err
	}
	if marked == 0 {
		return nil
	}
	return t.BeginCommand(nodeID, command)
}

// saveRebootError stores why the agent cannot carry out the forced reboot c, if the poll has news of that.
// It uses the column instruction, because a result would mark the command as ended, and the agent tries again.
func (q *Poll) saveRebootError(ctx context.Context, c api.NodeCommand) error {
	cause := q.request.RebootError
	if c.DeliveredAt == nil || cause == "" || cause == c.Error {
		return nil
	}
	document, _ := json.Marshal(api.OrderResult{Error: cause}) // cannot fail
	return q.service.Write(ctx, "saving why a reboot has failed", q.service.Now(), q.by, func(t *store.Tx) error {
		_, err := t.Exec(setRebootErrorQuery, q.by.NodeID, string(document))
		return err
	})
}

// commandAnsweredBy returns the agent command that an apply report completes, or "" if
// there is none.
func commandAnsweredBy(r resource.Report) api.CommandKind {
	switch {
	case r.Trigger == resource.TriggerRequested:
		return api.CommandReportNow
	case r.Trigger == resource.TriggerRetire && r.Outcome != resource.OutcomeFailed && r.Outcome != resource.OutcomeUnknown:
		return api.CommandRetire
	}
	return ""
}

// completeCommand deletes the calling node's command that the report r shows as carried out, if any.
// If that was the command to retire, it also advances the node's removal.
func completeCommand(t *store.Tx, r resource.Report) error {
	if r.Trigger == resource.TriggerRetire {
		// A retiring agent marks every report with TriggerRetire, even one that an operator asked for. So r
		// also answers a pending request for a report.
		if _, err := t.Exec(store.DeleteCommandQuery, t.Caller.NodeID, string(api.CommandReportNow)); err != nil {
			return err
		}
	}
	kind := commandAnsweredBy(r)
	if kind == "" {
		return nil
	}
	deleted, err := t.Exec(store.DeleteCommandQuery, t.Caller.NodeID, string(kind))
	if err != nil {
		return err
	}
	if deleted == 0 || kind != api.CommandRetire {
		return nil
	}
	if _, err := t.Audit("retired", store.NodeSubject(t.Caller.NodeID), db.Detail{}); err != nil {
		return err
	}
	m, err := t.LoadMachineByNode(t.Caller.NodeID)
	if err != nil {
		return err
	}
	_, err = nodes.AdvanceNode(t, m.UUID, true) // true: the agent has retired
	return err
}

// checkNotRetiring rejects a declaration for a node that has a retire command.
func checkNotRetiring(t *store.Tx, n api.Node) error {
	c, err := store.FindCommand(t, n.ID, api.CommandRetire)
	if err != nil {
		return err
	}
	if c == nil {
		return nil
	}
	next := "cancel the retirement first (muster machine uncordon " + n.ID + ")"
	if c.DeliveredAt != nil {
		next = "after the removal, enroll its machine as a new node with a token"
	}
	p := api.Problemf(api.CodeConflict, "node %s is being retired, so its agent would not apply this declaration; %s", n.Title(), next)
	p.State = string(n.State)
	return p
}

// RecordReboot completes the reboots that began during an earlier boot.
// A node that was drained for the reboot returns to the policy that it had before, such as being in
// service or cordoned. bootID identifies the calling node's current boot.
func (s *Service) RecordReboot(ctx context.Context, now time.Time, by api.Caller, bootID string) error {
	return s.Write(ctx, "recording a reboot", now, by, func(t *store.Tx) error {
		// Lift the limit on the audit entries that a node may cause. The node cannot flood the log here,
		// because each entry needs a command that the control plane has queued.
		t.AllowOverAuditBudget()
		m, err := t.LoadMachineByNode(by.NodeID)
		if err != nil {
			return err
		}
		reboots, err := findReboots(t, by.NodeID)
		if err != nil {
			return err
		}
		for _, r := range reboots {
			if !r.isComplete(bootID) {
				continue
			}
			if _, err := t.Exec(store.DeleteCommandQuery, by.NodeID, string(r.Kind)); err != nil {
				return err
			}
			if t.Cause, err = store.FindCommandCause(t, by.NodeID, r.Kind); err != nil {
				return err
			}
			if _, err := t.Audit("rebooted", store.NodeSubject(by.NodeID), db.Detail{"verb": r.Kind, "boot_id": bootID}); err != nil {
				return err
			}
			if r.Kind == api.CommandReboot {
				if err := t.MarkRestarted(by.NodeID); err != nil {
					return err
				}
				continue
			}
			if err := t.UpdateOne(countRebootQuery, by.NodeID); err != nil {
				return err
			}
			if err := planning.EndRebootDrain(t, m, r.Policy); err != nil {
				return err
			}
		}
		return nil
	})
}

// A begunReboot is a forced reboot that has been delivered, or an order to reboot that has its permission.
type begunReboot struct {
	Kind   api.CommandKind
	BootID string         // the boot in which it began
	Policy api.NodePolicy // the policy to which a drained node returns after the reboot
}

// isComplete reports whether the machine, whose current boot has the given ID, has carried out the reboot.
func (r begunReboot) isComplete(bootID string) bool { return api.IsOtherBoot(r.BootID, bootID) }

func findReboots(from db.Querier, nodeID string) ([]begunReboot, error) {
	return db.Select[begunReboot](from, begunRebootsQuery, nodeID)
}

// HasRebooted reports whether a node's machine has carried out a reboot that had begun.
func (s *Service) HasRebooted(ctx context.Context, nodeID, bootID string) (rebooted bool, err error) {
	err = s.Read(ctx, "checking for a reboot", func(r *db.ReadTx) error {
		reboots, err := findReboots(r, nodeID)
		rebooted = slices.ContainsFunc(reboots, func(d begunReboot) bool { return d.isComplete(bootID) })
		return err
	})
	return rebooted, err
}

// LinkKey issues a new agent key to the calling node, which must have a rekey command. The new key
// stays pending, and the current key valid, until a certificate is signed for the new key. Until then,
// each call replaces the pending key.
func (op Operations) LinkKey(ctx context.Context) (k api.LinkKey, err error) {
	if err := op.LimitReports(op.by); err != nil {
		return k, err
	}
	if err := op.History.CheckNotRecovering(ctx); err != nil {
		return k, err
	}
	err = op.Write(ctx, "creating a node's next key", op.Now(), op.by, func(t *store.Tx) error {
		c, err := store.FindCommand(t, op.by.NodeID, api.CommandRekey)
		if err != nil {
			return err
		}
		if c == nil {
			return api.Problemf(api.CodeConflict, "no rekey was requested for node %s (muster machine credential rekey)", op.by.NodeID)
		}
		id, err := op.NewID()
		if err != nil {
			return err
		}
		var hash []byte
		if k.APIKey, hash, err = op.NewSecret(api.KeyPrefix, id); err != nil {
			return err
		}
		if err := t.UpdateOne(setPendingKeyQuery, op.by.NodeID, id, hash, op.by.KeyID); err != nil {
			return err
		}
		_, err = t.Audit("next_key", store.NodeSubject(op.by.NodeID), db.Detail{"api_key": id, "replaces": op.by.KeyID})
		return err
	})
	return k, err
}

// ActivatePendingKey completes a rekey. The key from LinkKey, with which the caller has authenticated,
// becomes the agent key of the caller's machine. The old key, and every certificate issued for it, is
// invalid once the transaction commits.
func (s *Service) ActivatePendingKey(ctx context.Context, now time.Time, by api.Caller) error {
	return s.Write(ctx, "changing a node's key", now, by, func(t *store.Tx) error {
		key, found, err := store.FindPendingKey(t, by.KeyID)
		if err != nil {
			return err
		}
		if !found {
			return nil // a concurrent request has already activated the key
		}
		m, err := t.LoadMachine(key.UUID)
		if err != nil {
			return err
		}
		if _, err := t.Exec(store.DeleteAgentKeyQuery, key.UUID); err != nil {
			return err
		}
		_, err = t.Exec(auth.InsertKeyQuery, by.KeyID, string(api.ScopeAgent), key.Hash, "", key.UUID, t.Now, "node:"+key.NodeID, nil)
		if err != nil {
			return err
		}
		if _, err := t.Exec(store.DeleteCommandQuery, key.NodeID, string(api.CommandRekey)); err != nil {
			return err
		}
		if t.Cause, err = store.FindCommandCause(t, key.NodeID, api.CommandRekey); err != nil {
			return err
		}
		if _, err := t.Audit("rekeyed", store.NodeSubject(key.NodeID), db.Detail{"api_key": by.KeyID, "revoked_key": key.Replaces}); err != nil {
			return err
		}
		seq, err := t.Audit("rekeyed", store.RegistrationSubject(key.UUID), db.Detail{"api_key": by.KeyID, "revoked_key": key.Replaces})
		if err != nil {
			return err
		}
		m.Registration.BoundKeyID, m.Registration.Seq = by.KeyID, seq
		return t.PutRegistration(m.Registration, m.StoredState)
	})
}
