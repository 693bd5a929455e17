package planning

import (
	"cmp"
	"context"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
	"muster.internal/internal/domain/work"
)

// This file keeps the nodes' stored orders, and the drains that they need, in step with the rollouts.

var (
	fleetOrdersQuery = defineNodeQuery("fleet/orders", "node_id", `
SELECT `+store.OrderColumns+` FROM node_commands WHERE `+store.IsOrderCondition+` AND %s`)
	capabilitiesQuery = db.DefineLookup("orders/capabilities", `SELECT node_id, version, capability FROM node_links WHERE node_id IN %s`)
)

// maxUnstoppable limits the length of api.Rollout.Unstoppable.
const maxUnstoppable = 100

// loadOrders fills in the state of each node's order.
func loadOrders(r *nodeScope, all []FleetNode, indexByID map[string]int) error {
	return r.Each(fleetOrdersQuery, nil, func(scan db.Scan) error {
		o, err := store.ScanOrder(scan)
		if err != nil {
			return err
		}
		if i, exists := indexByID[o.NodeID]; exists {
			all[i].Reboot.Order = planner.Order{ID: o.ID, Stage: o.Stage, Begun: o.BegunAt != nil, WaitsFor: o.WaitsFor, Result: o.Result}
		}
		return nil
	})
}

// wantedOrder returns the order that rollout r wants its node n to have, or the zero value.
func wantedOrder(r api.Rollout, n api.RolloutNode) api.NodeOrder {
	if r.State.Ended() || n.Order.Stage == "" {
		return api.NodeOrder{}
	}
	return n.Order
}

// replaceOrder withdraws the order of the machine's node, and gives it next unless that has no stage. It
// begins or ends the drain to match. isCutShort means that the rollout has ended during the node's turn, so it
// has not reported any failure of the order.
func replaceOrder(t *store.Tx, m *store.Machine, next api.Order, isCutShort bool) error {
	last, err := store.FindOrder(t, m.Node.ID)
	if err != nil {
		return err
	}
	if last != nil && next.Stage != "" && last.ID == next.ID {
		return nil // the rollout has adopted the order
	}
	if last.IsUnstoppable() {
		last.Abandoned = true // the node stays drained until the order has ended
		return t.PutOrder(last)
	}
	if isCutShort && last.HasFailedToInstall() {
		last.Abandoned = true
		return endAbandonedOrder(t, m, last)
	}

	// One drain lasts through all attempts to install and the reboot. Each order hands the node's policy from
	// before the drain on to the next, so that it can be restored. Only an operator ends the drain that an
	// abandoned order has left behind.
	before := m.Node.Policy
	if last != nil {
		if last.Stage.Disrupts() && before == api.PolicyQuiesce && !last.Abandoned {
			before = last.Policy
		}
		if err := t.DeleteOrder(&m.Node, last); err != nil {
			return err
		}
		if last.Withdrawn && next.Stage == api.OrderReboot && next.Patches {
			return nil // an operator has ended the drain during the installation, which cancels its reboot
		}
	}
	if next.Stage.Disrupts() {
		if _, _, refused := m.TransitionNode(lifecycle.Quiesce, lifecycle.Facts{}); refused != nil {
			return nil // the node is being removed, and the next plan skips it
		}
		err = t.ApplyNodeEvent(m, lifecycle.Quiesce, lifecycle.Facts{})
	} else {
		err = EndRebootDrain(t, m, before)
	}
	if err != nil {
		return err
	}
	if next.Stage == "" {
		return nil
	}
	if next.Roots, err = findNextRoots(t, m, next.Image); err != nil {
		return err
	}
	return t.GiveOrder(m.Node.ID, next, before)
}

// findNextRoots returns the root file systems of the given image or, if that is zero, of the machine's assigned one.
func findNextRoots(t *store.Tx, m *store.Machine, image api.ImageRef) ([]api.RootArchive, error) {
	for _, r := range m.BootRecords {
		if r.ServerUUID == m.UUID && r.State == api.Enrolled {
			image = cmp.Or(image, store.ImageRefOrZero(r.AssignedImage))
		}
	}
	if image.Digest == "" {
		return nil, nil
	}
	found, _, err := store.FindImageByReference(t, image.Digest) // a deleted image has no roots
	return found.RootArchives(), err
}

// SaveOrderReport stores what the calling node has reported on its order during the given boot. It ignores a
// report on another order, and on one that has a result.
func (s *Service) SaveOrderReport(ctx context.Context, now time.Time, by api.Caller, bootID string, r api.OrderReport) error {
	return s.Write(ctx, "saving the state of an order", now, by, func(t *store.Tx) error {
		t.AllowOverAuditBudget() // the control plane asked for this report, so it must not be refused
		o, err := store.FindOrder(t, by.NodeID)
		if err != nil {
			return err
		}
		if o == nil || o.ID != r.ID || o.Result != nil {
			return nil
		}
		if t.Cause, err = findRolloutCause(t, o.Rollout); err != nil {
			return err
		}
		if r.Phase == api.OrderBegun && o.BegunAt == nil && o.Stage.Disrupts() {
			// A restore of the database has lost the permission, but the work goes on.
			if err := t.BeginOrder(o, bootID); err != nil {
				return err
			}
		}
		o.WaitsFor, o.Result = r.WaitsFor, r.Result
		if o.Result == nil {
			return t.PutOrder(o)
		}
		if o.Stage == api.OrderInstall && o.Result.Error == "" {
			detail := db.Detail{"updates": o.Result.Updates, "skipped": o.Result.Skipped}
			if _, err := t.Audit(actionPatched, store.NodeSubject(by.NodeID), detail); err != nil {
				return err
			}
		}
		if !o.Abandoned {
			return t.PutOrder(o)
		}
		m, err := t.LoadMachineByNode(by.NodeID)
		if err != nil {
			return err
		}
		return endAbandonedOrder(t, m, o)
	})
}

// endAbandonedOrder acts on the result of an order that no rollout follows. After a failed installation the node
// stays drained, and keeps the order, which says why.
func endAbandonedOrder(t *store.Tx, m *store.Machine, o *store.Order) error {
	if o.Result.Error != "" {
		if err := recordLateFailure(t, o); err != nil {
			return err
		}
	}
	if o.HasFailedToInstall() && !o.Withdrawn {
		return t.PutOrder(o)
	}
	if err := t.DeleteOrder(&m.Node, o); err != nil {
		return err
	}
	if o.Withdrawn {
		return nil // any drain is a later one, which an operator has asked for
	}
	return EndRebootDrain(t, m, o.Policy)
}

// recordLateFailure adds the failure of an order to the history of its rollout, if that has ended.
func recordLateFailure(t *store.Tx, o *store.Order) error {
	r, found, err := db.CollectOne(t, rolloutByIDQuery, []any{o.Rollout}, db.Document[api.Rollout])
	if err != nil {
		return err
	}
	i := slices.IndexFunc(r.Nodes, func(n api.RolloutNode) bool { return n.ID == o.NodeID })
	if !found || !r.State.Ended() || i < 0 {
		return nil
	}
	entry := &r.Nodes[i]
	entry.Step, entry.StepAt, entry.Reason = api.RebootFailed, t.Now, o.Result.Error
	if o.HasFailedToInstall() && !o.Withdrawn {
		entry.Reason += "; it was left drained" + work.FailedInstallationExit(o.NodeID).Suffix()
	}
	document, summary, err := encodeRollout(r)
	if err != nil {
		return err
	}
	return t.UpdateOne(updateRolloutQuery, r.ID, false, document, summary)
}

// findFinalSteps returns the nodes of the ended rollout r. The planner no longer advances them, so a node that
// was at work counts as skipped, unless its order still goes on.
func findFinalSteps(from db.Querier, r api.Rollout) ([]api.RolloutNode, error) {
	nodes := slices.Clone(r.Nodes)
	for i := range nodes {
		n := &nodes[i]
		if !n.Step.InFlight() && n.Step != api.RebootPreparing {
			continue
		}
		o, err := store.FindOrder(from, n.ID)
		if err != nil {
			return nil, err
		}
		if o.IsUnstoppable() && o.ID == n.Order.ID {
			continue
		}
		n.Reason = "the rollout ended at the step " + string(n.Step) + "; its turn is over, and was not verified"
		n.Step = api.RebootSkipped
	}
	return nodes, nil
}

// findUnstoppable describes the work that the nodes of rollout r have begun and not ended.
func findUnstoppable(from db.Querier, r api.Rollout) (texts []string, err error) {
	for _, n := range r.Nodes {
		if !wantedOrder(r, n).Stage.Disrupts() || len(texts) == maxUnstoppable {
			continue
		}
		c, err := store.FindCommand(from, n.ID, n.Order.Stage.Command())
		if err != nil {
			return nil, err
		}
		if c != nil && c.Unstoppable {
			texts = append(texts, c.DescribeUnstoppable(n.Title)+"; it stays drained until that has ended, or you run muster machine uncordon "+n.ID)
		}
	}
	return texts, nil
}

// TooOldForOrders says why a node whose agent has the given version cannot take a turn.
func TooOldForOrders(version string) string {
	return "its agent, muster-host " + version + ", is too old for anything but an image upgrade or a reboot with --now; upgrade the agent first"
}

// checkTakeOrders returns a conflict if the new rollout r needs more of a node than its agent can do.
func checkTakeOrders(t *store.Tx, r api.Rollout) error {
	var ids []string
	titles, tooOld := map[string]string{}, map[string]string{}
	for _, n := range r.Nodes {
		if n.Image.Digest == "" {
			ids, titles[n.ID] = append(ids, n.ID), n.Title
		}
	}
	if err := t.EachBatch(capabilitiesQuery, asKeys(ids), func(scan db.Scan) error {
		var id, version string
		var capability int
		err := scan(&id, &version, &capability)
		if capability >= api.MinCapability && capability < api.OrdersCapability {
			tooOld[id] = TooOldForOrders(version)
		}
		return err
	}); err != nil {
		return err
	}
	return CheckEachNode(ids, func(id string) error {
		if tooOld[id] == "" {
			return nil
		}
		return api.Problemf(api.CodeConflict, "cannot %s node %s: %s", rebootVerb(r.Patch), titles[id], tooOld[id])
	})
}

// EndRebootDrain ends the drain of a node that was drained for a reboot. It restores the given policy,
// which the node had before the drain, unless an operator has changed the node's policy since then.
func EndRebootDrain(t *store.Tx, m *store.Machine, before api.NodePolicy) error {
	if before == api.PolicyQuiesce || m.Node.Policy != api.PolicyQuiesce {
		return nil
	}
	if err := t.ApplyNodeEvent(m, lifecycle.Resume, lifecycle.Facts{}); err != nil {
		return err
	}
	if before != api.PolicyNoProvision {
		return nil
	}
	// The node was cordoned before the drain, so it is cordoned again.
	return t.ApplyNodeEvent(m, lifecycle.NoProvision, lifecycle.Facts{})
}
