package planner

import "muster.internal/api"

// This file gives the nodes of a reboot rollout their orders, and reads what has become of them. The planner
// only records each node's order in its entry. The control plane lists the order for the agent.

// An Order is the state of a node's api.Order. It is zero if the node has none.
type Order struct {
	ID       string
	Stage    api.OrderStage
	Begun    bool // the agent has the permission to install updates or to reboot
	WaitsFor string
	Result   *api.OrderResult // nil until the agent reports it
}

func (o Order) isUnstoppable() bool { return o.Begun && o.Result == nil }
func (o Order) isRebooting() bool   { return o.Stage == api.OrderReboot && o.isUnstoppable() }

// giveOrder records in a node's entry what its agent must do next. The ID of a plan is never used again, not
// even after a restore of the database, so an old result cannot pass for that of the new order.
func (rr *rebootRollout) giveOrder(entry *api.RolloutNode, stage api.OrderStage) {
	entry.Order = api.NodeOrder{ID: rr.input.ID + "/" + string(stage), Stage: stage}
}

// adoptOrder takes over the work that muster 0.1.0, whose rollouts recorded no orders, has sent to a node.
func (rr *rebootRollout) adoptOrder(entry *api.RolloutNode) {
	if entry.Order.ID != "" || entry.Step == api.RebootPending || entry.Step.Finished() {
		return
	}
	if n := rr.findNode(entry.ID); n != nil && n.input.Boot.Order.ID != "" {
		o := n.input.Boot.Order
		entry.Order = api.NodeOrder{ID: o.ID, Stage: o.Stage}
		entry.Prepared, rr.rolloutsChanged = o.Stage != api.OrderPrepare, true
		rr.reportDone(subject{node: entry.ID}, rebootStepChanged, entry.Title, entry.Step, describeRollout(rr.rollout), "")
	}
}

// orderOf returns the state of the order that the rollout has for a node. It is zero if there is none, if the
// control plane has not stored it yet, or if it was canceled or has been completed by a reboot.
func (rr *rebootRollout) orderOf(entry *api.RolloutNode, n *node) Order {
	if entry.Order.Stage == "" || n.input.Boot.Order.ID != entry.Order.ID {
		return Order{}
	}
	return n.input.Boot.Order
}

// isCanceled reports whether an operator has canceled a node's order by ending its drain. The order is stored
// together with the plan that gives it, so before that its absence means nothing.
func (rr *rebootRollout) isCanceled(entry *api.RolloutNode, n *node) bool {
	isMissing := entry.Order.Stage != "" && rr.orderOf(entry, n).ID == ""
	return isMissing && n.input.Boot.Completed == entry.Reboots && rr.isStored(entry.StepAt)
}

// noteObstacle keeps what a node's agent waits for in the entry's Reason, and reports whether there is
// something. doing is as for awaitResult. A drain has no deadline, so for a draining node the
// deadline runs from the moment when its agent begins to wait.
func (rr *rebootRollout) noteObstacle(entry *api.RolloutNode, o Order, doing string) (isWaiting bool) {
	reason := ""
	if o.WaitsFor != "" && o.Result == nil {
		reason = "it waits for " + o.WaitsFor
	}
	if reason != entry.Reason {
		if entry.Step == api.RebootDraining && entry.Reason == "" {
			entry.StepAt = rr.input.CreatedAt
		}
		entry.Reason, rr.rolloutsChanged = reason, true
		rr.reportDone(subject{node: entry.ID}, rebootStepChanged, entry.Title, entry.Step, describeRollout(rr.rollout), reasonSuffix(reason))
	}
	switch {
	case reason == "":
		return false
	case !rr.isOverdue(entry):
		rr.wait(entry, orderWaits, entry.Title, doing, o.WaitsFor)
	case o.Begun:
		rr.fail(entry, "it has not finished %s within %v, because %s", doing, rr.deadlineOf(entry), reason)
	default:
		rr.fail(entry, "it could not go on with %s within %v, because it waited for %s; its order is withdrawn", doing, rr.deadlineOf(entry), o.WaitsFor)
	}
	return true
}

// awaitResult returns the result of a node's order if that has succeeded, and otherwise nil. It marks the node
// as failed in the rollout if the order has failed or is overdue. The argument doing describes the order for
// messages, as in "installing its updates".
func (rr *rebootRollout) awaitResult(entry *api.RolloutNode, n *node, doing string) *api.OrderResult {
	o := rr.orderOf(entry, n)
	switch result := o.Result; {
	case rr.noteObstacle(entry, o, doing):
	case result == nil && rr.isOverdue(entry):
		rr.fail(entry, "it reported no result within %v, and may still be %s; see muster machine logs %s",
			rr.deadlineOf(entry), doing, entry.ID)
	case result == nil:
		rr.wait(entry, orderUnderWay, entry.Title, doing)
	case result.Unsupported:
		rr.setStep(entry, api.RebootSkipped, result.Error)
	case result.Error != "":
		rr.failOrder(entry, result)
	default:
		recordUpdates(entry, result)
		return result
	}
	return nil
}

// resumedStep returns the step at which a failed node goes on with its order, or "" if it needs a new turn.
// An order that has begun outlives its deadline, and may succeed all the same. n may be nil.
func (rr *rebootRollout) resumedStep(entry *api.RolloutNode, n *node) api.RebootStep {
	if n == nil || !n.isReachable() {
		return ""
	}
	o, boot := rr.orderOf(entry, n), &n.input.Boot
	hasRebooted := entry.Order.Stage == api.OrderReboot && boot.Completed > entry.Reboots
	switch {
	case o.isRebooting(), hasRebooted && runsWantedImage(entry, boot):
		return api.RebootRebooting
	case o.Stage != api.OrderInstall:
	case o.isUnstoppable(), o.Result != nil && o.Result.Error == "":
		return api.RebootInstalling
	}
	return ""
}

// runsWantedImage reports whether a node runs the image that the rollout has for it, if there is one.
func runsWantedImage(entry *api.RolloutNode, boot *Boot) bool {
	return entry.Image.Digest == "" || entry.Image.Digest == boot.Running.Digest
}
