package delivery

import (
	"context"
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/store"
)

// This file lists a node's orders in the answers to its polls, takes the polls' reports on them, and gives the
// permission for what cannot be undone.

// A pendingOrder is a node's stored order, which is nil if the node has none.
type pendingOrder struct {
	*store.Order
	isDue bool // the node may work on it now, as far as the database is concerned
}

// findPendingOrder returns the order of a node whose agent has the declaration with the given generation.
func findPendingOrder(from db.Querier, nodeID string, generation int64) (o pendingOrder, err error) {
	if o.Order, err = store.FindOrder(from, nodeID); err != nil {
		return o, err
	}
	if o.Order == nil {
		return o, nil
	}
	o.isDue = o.Result == nil && !o.Withdrawn
	if !o.isDue || !o.Stage.Disrupts() {
		return o, nil
	}
	n, err := store.FindNodeByID(from, nodeID)
	if err != nil {
		return o, err
	}
	o.Withdrawn = n.Policy != api.PolicyQuiesce // muster 0.1.0 did not record the end of the drain
	// After a restore of the database, a node that is recorded as drained is so only once it has the latest declaration.
	latest, err := store.FindLatestGeneration(from, nodeID)
	o.isDue = n.State == api.NodeQuiesced && generation >= latest
	return o, err
}

func (s *Service) loadPendingOrder(ctx context.Context, nodeID string, generation int64) (pendingOrder, error) {
	return db.Load(ctx, s.Snapshot, "reading a node's order", func(r *db.ReadTx) (pendingOrder, error) {
		return findPendingOrder(r, nodeID, generation)
	})
}

// awaitsBooters reports whether o is a reboot that must not begin yet. It waits if the node could not boot now,
// or if a booter has not received the node's latest boot record. Booters answer from memory, so such a booter
// would serve the node's old image.
func (s *Service) awaitsBooters(ctx context.Context, o pendingOrder) (bool, error) {
	isNewReboot := o.isDue && o.Stage == api.OrderReboot && o.BegunAt == nil
	if !isNewReboot {
		return false, nil
	}
	// The node was able to boot when the reboot was requested, but that may have changed during the drain.
	err := s.netboot.CheckCanBoot(ctx, []string{o.NodeID}, "", false)
	if api.IsCode(err, api.CodeConflict) {
		return true, nil
	}
	if err != nil {
		return false, err
	}
	// Booters that have been silent for longer than BooterSilence are assumed to be down, and are ignored.
	since := s.Now().Add(-api.BooterSilence)
	if since.Before(s.History.ServingSince()) {
		// musterd has just started, so a silent booter may be running and not have reconnected yet.
		since = time.Time{}
	}
	return s.hasStaleBooter(ctx, o.NodeID, since)
}

// LinkPermission implements api.LinkService.
func (op Operations) LinkPermission(ctx context.Context, r api.PermissionRequest) (p api.Permission, err error) {
	if err := op.History.CheckNotRecovering(ctx); err != nil {
		return p, err
	}
	o, err := op.loadPendingOrder(ctx, op.by.NodeID, r.CurrentGeneration)
	if err != nil {
		return p, err
	}
	mustWait, err := op.awaitsBooters(ctx, o)
	if err != nil {
		return p, err
	}
	mayBegin := o.isDue && !mustWait
	err = op.Write(ctx, "permitting an order", op.Now(), op.by, func(t *store.Tx) error {
		p.Granted = false
		h, err := findHold(t, op.by.NodeID)
		if err != nil {
			return err
		}
		o, err := findPendingOrder(t, op.by.NodeID, r.CurrentGeneration)
		switch {
		case err != nil:
			return err
		case o.Order == nil, o.ID != r.Order, !o.Stage.Disrupts(), !h.isIdle():
			return nil
		case o.BegunAt != nil:
			p.Granted = o.Stage != api.OrderReboot || o.BootID == r.BootID // one order is good for one reboot
			return nil
		case !mayBegin, !o.isDue:
			return nil
		}
		p.Granted = true
		t.AllowOverAuditBudget() // the node cannot flood the log, because each entry needs an order
		return t.BeginOrder(o.Order, r.BootID)
	})
	return p, err
}

// addOrders saves what the poll reports on the node's order, and lists the orders in a. It reports whether
// the agent must get a at once.
func (q *Poll) addOrders(ctx context.Context, a *api.LinkResponse, mayHaveOrder bool) (isNews bool, err error) {
	q.rebootWaits = false
	var standing *store.Order
	if mayHaveOrder {
		if standing, err = q.syncOrder(ctx); err != nil {
			return false, err
		}
	}
	if q.request.Capability < api.OrdersCapability {
		return q.addRebootCommand(ctx, a, standing)
	}
	listed := []api.Order{} // an empty list must not be encoded as null
	if standing != nil {
		listed = append(listed, standing.Order)
	}
	a.Orders = &listed
	isUnknown := func(o api.Order) bool { return q.request.ReportOn(o.ID) == nil }
	mustStop := func(r api.OrderReport) bool {
		return r.Phase == api.OrderAccepted && !slices.ContainsFunc(listed, func(o api.Order) bool { return o.ID == r.ID })
	}
	return slices.ContainsFunc(listed, isUnknown) || slices.ContainsFunc(q.request.Orders, mustStop), nil
}

// syncOrder saves what the poll shows about the node's order, and returns the order if it is to be listed.
func (q *Poll) syncOrder(ctx context.Context) (*store.Order, error) {
	s := q.service
	o, err := s.loadPendingOrder(ctx, q.by.NodeID, q.request.CurrentGeneration)
	if err != nil {
		return nil, err
	}
	if o.Order == nil || o.Result != nil {
		return nil, nil
	}
	if report := q.newsOf(o.Order); report != nil {
		if err := s.planning.SaveOrderReport(ctx, s.Now(), q.by, q.request.BootID, *report); err != nil {
			return nil, err
		}
		o.isDue = o.isDue && report.Result == nil
	}
	if q.rebootWaits, err = s.awaitsBooters(ctx, o); err != nil {
		return nil, err
	}
	if !o.isDue || q.rebootWaits {
		return nil, nil
	}
	if o.Sources != "" && o.Stage != api.OrderReboot {
		o.Versions, err = db.Load(ctx, s.Read, "reading a rollout's versions", func(r *db.ReadTx) (map[string]string, error) {
			return planning.FindVersions(r, o.Order.Order)
		})
	}
	return o.Order, err
}

// newsOf returns the state of the unfinished order o according to the poll, or nil if that is stored already.
func (q *Poll) newsOf(o *store.Order) *api.OrderReport {
	finished := func(r api.OrderResult) *api.OrderReport {
		return &api.OrderReport{ID: o.ID, Phase: api.OrderFinished, Result: &r}
	}
	if q.request.Capability < api.OrdersCapability && o.Stage != api.OrderReboot {
		if o.Stage == api.OrderPrepare && o.Image.Digest != "" {
			room := api.Requirement{Name: api.RequireRoom, State: api.RequirementUnchecked, Unchecked: []string{"its agent is too old to check"}}
			return finished(api.OrderResult{NeedsTurn: true, Check: api.TurnCheck{Requirements: api.Requirements{room}}})
		}
		tooOld := planning.TooOldForOrders(q.request.Version)
		if o.Stage == api.OrderInstall && o.BegunAt != nil { // ending the drain now could start workloads beside dpkg
			const caution = "it may still be installing the updates that it began before musterd was upgraded, so let its package manager finish; "
			return finished(api.OrderResult{Error: caution + tooOld})
		}
		return finished(api.OrderResult{Error: tooOld, Unsupported: o.BegunAt == nil})
	}
	if q.wasChecked {
		return nil // the request may be outdated by now
	}
	report := q.request.ReportOn(o.ID)
	if report == nil && o.Withdrawn { // the agent does not have the order, and will not get it again
		return finished(api.OrderResult{Error: fmt.Sprintf("its drain was ended while its order to %s was interrupted", o.Stage)})
	}
	if report == nil {
		report = &api.OrderReport{ID: o.ID}
	}
	hasLostPermission := report.Phase == api.OrderBegun && o.BegunAt == nil
	if report.Result == nil && report.WaitsFor == o.WaitsFor && !hasLostPermission {
		return nil
	}
	return report
}

// addRebootCommand sends the reboot o, unless that is nil, to an agent that is too old for orders. That is
// how a node with one of muster's images gets a newer agent. Such an agent cannot ask, so the delivery takes
// the place of its request for permission. It reports whether the agent must get a at once.
func (q *Poll) addRebootCommand(ctx context.Context, a *api.LinkResponse, o *store.Order) (isNews bool, err error) {
	if o == nil {
		return false, nil
	}
	r := api.PermissionRequest{Order: o.ID, BootID: q.request.BootID, CurrentGeneration: q.request.CurrentGeneration}
	p, err := q.service.As(q.by).LinkPermission(ctx, r)
	if err != nil {
		return false, err
	}
	if !p.Granted {
		return false, nil
	}
	a.Commands = append(a.Commands, api.CommandRebootDrained)
	return o.BegunAt == nil || q.request.Missed, nil
}
