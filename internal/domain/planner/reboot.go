package planner

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/lifecycle"
)

// This file runs reboot rollouts, in which nodes take turns to be drained, rebooted and verified.
// The planner only changes each node's step and order. The control plane assigns boot images, and gives or
// withdraws orders to match, in the transaction that stores the blueprint. reboot_start.go
// begins a node's turn, and reboot_follow.go follows it to its end. reboot_order.go has the orders, and
// reboot_check.go the check that precedes a turn.

// A Booter is what reboot rollouts need to know about a booter.
type Booter struct {
	Name     string
	Running  bool
	Networks []string // names of the networks that it serves
	Offline  bool     // it is running, but cannot serve
	Seq      int64    // change feed position that it has applied
	Staged   []string // digests of the images that it can serve
	// StagingErrors says why it cannot stage an image, by the digest of the image.
	StagingErrors map[string]string
}

// A Boot is what reboot rollouts need to know about a node.
type Boot struct {
	ID          string       // the kernel's boot ID
	Running     api.ImageRef // the image that it runs; zero if the agent does not report it
	Assigned    api.ImageRef // the image for its next boot; zero if the machine boots an installed system
	OnDisk      api.ImageRef // the image that it boots when no booter answers; zero if there is none
	Unserved    bool         // it runs one of muster's images, but no boot record assigns it an image for its next boot
	RecordSeq   int64        // change feed position of the last change to its boot records
	Networks    []string     // names of the networks of its boot records
	Completed   int64        // how many reboots after a drain it has completed
	ApplyFailed bool         // the agent's last apply failed
	RestartedAt time.Time    // when it last completed a forced reboot, or its power was cut
	OtherWork   string       // describes other work, such as an erasure, that its turn has to wait for, or is ""
	Order       Order

	FailedResources []resource.Ref // the resources that failed in the agent's last apply
	Services        Services
}

// changesImage reports whether the node's next boot uses another image than it runs now, and so
// replaces its root file system.
func (b *Boot) changesImage() bool {
	return b.Running.Digest != "" && b.Assigned.Digest != "" && b.Assigned.Digest != b.Running.Digest
}

// findNode returns the node with this ID, or nil if it is not in the database.
func (p *plan) findNode(id string) *node {
	i, found := slices.BinarySearchFunc(p.nodes, id, func(n node, id string) int {
		return strings.Compare(n.planned.ID, id)
	})
	if !found || p.nodes[i].input == nil {
		return nil
	}
	return &p.nodes[i]
}

// markRebooting advances the nodes whose turn in a reboot rollout has begun. It marks the nodes whose turn
// is still in progress as rebooting, so that they count against the disruption budget.
//
// It also starts the rollback of each reboot rollout that was undone.
func (p *plan) markRebooting() {
	if n := p.findNode(p.input.assumeRebooting); n != nil {
		n.rebooting = true
	}
	for _, r := range p.rollouts {
		if r.State == api.RolloutRolledBack {
			p.startRebootRollback(r)
		}
	}
	for i := range p.rollouts {
		r := &p.rollouts[i]
		p.reportSkippedNodes(r)
		if r.Kind != api.RolloutReboot || r.State.Ended() {
			continue
		}
		if !p.input.previewSkipsWaits { // a preview does not simulate reboots
			r.Nodes = slices.Clone(r.Nodes)
			rr := &rebootRollout{plan: p, rollout: r}
			rr.followNodes()
			p.reboots = append(p.reboots, rr)
		}
		for j := range r.Nodes {
			if entry := &r.Nodes[j]; entry.Step.InFlight() {
				if n := p.findNode(entry.ID); n != nil {
					n.rebooting, n.forcedReboot = true, r.Forced
					n.awaitsBackend = entry.Step == api.RebootDraining && p.hasWaitingBackend(n)
				}
			}
		}
	}
}

// advanceReboots gives waiting nodes their turn, and completes or stalls the rollouts.
func (p *plan) advanceReboots() {
	for _, rr := range p.reboots {
		rr.startNodes()
		rr.wakeAtEndOfWindow()
		rr.recordProgress()
	}
}

// startRebootRollback starts the rollout that returns the nodes of an undone image upgrade to their
// previous images, unless that rollout already exists.
func (p *plan) startRebootRollback(undone api.Rollout) {
	isItsRollback := func(r api.Rollout) bool { return r.RollbackOf == undone.ID }
	if !undone.ChangedImages() || slices.ContainsFunc(p.rollouts, isItsRollback) {
		return
	}
	r := api.Rollout{
		ID:              deriveID(p.input.Seed, 0, p.input.ID+"/"+undone.ID),
		Kind:            api.RolloutReboot,
		State:           api.RolloutProgressing,
		RollbackOf:      undone.ID,
		StartedAt:       p.input.CreatedAt,
		ProgressAt:      p.input.CreatedAt,
		DeadlineSeconds: undone.DeadlineSeconds,
		Groups:          undone.Groups,
	}
	for _, entry := range undone.Nodes {
		if entry.ChangedImage() {
			back := api.RolloutNode{ID: entry.ID, Title: entry.Title, Step: api.RebootPending, Image: entry.Previous, Group: entry.Group}
			if entry.Step == api.RebootFailed { // a node that the image has broken neither waits for a group nor holds one up
				back.Group = -1
			}
			r.Nodes = append(r.Nodes, back)
		}
	}
	r.Total = len(r.Nodes)
	p.rollouts = append(p.rollouts, r)
	p.rolloutsChanged = true
	p.reportDone(subject{}, imageUndoStarted, describeRollout(&r), api.Count(r.Total, "node"))
}

// A rebootRollout advances one reboot rollout during one pass.
type rebootRollout struct {
	*plan
	rollout      *api.Rollout
	obstacle     string // the first thing that the rollout waits for
	isRechecking bool   // one of the nodes that startNodes has passed is repeating its check
	preparing    int    // nodes that are preparing
	probes       int    // waiting nodes that have yet to answer a probe
}

// A turn describes one of the two kinds of turn that a node can have in a rollout: one that only reboots
// the node, or one that installs its updates.
type turn struct {
	verb       string         // as in "cannot reboot yet"
	change     string         // as in "healthy after its reboot"
	preparing  string         // as in "the node is downloading its updates"
	mayReboot  bool           // the turn can include a reboot
	firstOrder api.OrderStage // the order that the node gets with its drain
}

// turnOf returns the kind of a node's turn. Even in a patch rollout, a node that gets its updates
// from a new image is only rebooted.
func (rr *rebootRollout) turnOf(entry *api.RolloutNode) turn {
	if !rr.rollout.Patches(*entry) {
		return turn{verb: "reboot", change: "its reboot", preparing: "preparing its reboot", mayReboot: true, firstOrder: api.OrderReboot}
	}
	return turn{
		verb:       "be patched",
		change:     "its updates",
		preparing:  "downloading its updates",
		mayReboot:  !rr.rollout.Patch.NoReboot,
		firstOrder: api.OrderInstall,
	}
}

// setStep moves a node to another step of the rollout, and withdraws its order. reason may be "".
func (rr *rebootRollout) setStep(entry *api.RolloutNode, step api.RebootStep, reason string) {
	entry.Order.Stage = ""
	rr.setStepWithOrder(entry, step, reason)
}

// setStepWithOrder is like setStep, but the node keeps its order. It clears whatever else belonged to the
// previous step, and counts the change as progress.
func (rr *rebootRollout) setStepWithOrder(entry *api.RolloutNode, step api.RebootStep, reason string) {
	entry.Step, entry.StepAt = step, rr.input.CreatedAt
	entry.Reason, entry.Deferral = reason, ""
	entry.HealthyAt, entry.LastStart = time.Time{}, 0
	entry.Difference, entry.FailedUnits = nil, nil
	rr.rollout.ProgressAt = rr.input.CreatedAt
	rr.rolloutsChanged = true
	rr.reportDone(subject{node: entry.ID},
		rebootStepChanged, entry.Title, step, describeRollout(rr.rollout), reasonSuffix(reason))
	rr.transition(rr.rollout, lifecycle.AdvanceRollout, "")
}

// deferNode returns a node to the pending step, where the rollout skips it for reason d.
func (rr *rebootRollout) deferNode(entry *api.RolloutNode, d api.Deferral) {
	rr.setStep(entry, api.RebootPending, d.Describe())
	entry.Deferral = d
}

// wait reports what a node of the rollout waits for.
func (rr *rebootRollout) wait(entry *api.RolloutNode, kind lineKind, args ...any) {
	rr.reportWait(subject{node: entry.ID}, kind, args...)
	rr.obstacle = cmp.Or(rr.obstacle, rr.report.Waits[len(rr.report.Waits)-1].Text)
}

// fail marks a node's turn as failed, and halts the rollout unless it is forced.
func (rr *rebootRollout) fail(entry *api.RolloutNode, format string, args ...any) {
	// Once the node is past its drain, the failure may have left it broken. Its next turn is then a repair,
	// which needs no maintenance window.
	entry.Repair = entry.Repair || entry.Step != api.RebootPreparing && entry.Step != api.RebootDraining
	// The node keeps its order, and so stays drained, if an installation may be half done or a reboot has
	// begun. Any other order is withdrawn, so that it cannot be carried out after the halt.
	if entry.Step != api.RebootInstalling && !rr.orderOf(entry, rr.findNode(entry.ID)).isUnstoppable() {
		entry.Order.Stage = ""
	}
	rr.setStepWithOrder(entry, api.RebootFailed, fmt.Sprintf(format, args...))
	if rr.rollout.Forced {
		return
	}
	reason := "node " + entry.Title + " failed: " + entry.Reason
	if entry.ChangedImage() {
		reason += "; its next boot uses " + entry.Previous.Name + " again"
	}
	rr.transition(rr.rollout, lifecycle.HaltRollout, reason)
}

// withdrawDrains returns the nodes that are still draining to the pending step, which cancels their
// reboots. A paused or halted rollout then spreads no further.
func (rr *rebootRollout) withdrawDrains() {
	for i := range rr.rollout.Nodes {
		if entry := &rr.rollout.Nodes[i]; entry.Step == api.RebootDraining {
			rr.setStep(entry, api.RebootPending, "")
		}
	}
}

func (rr *rebootRollout) count(match func(api.RebootStep) bool) (n int) {
	for i := range rr.rollout.Nodes {
		if match(rr.rollout.Nodes[i].Step) {
			n++
		}
	}
	return n
}

// recordProgress records the rollout's progress, and completes or stalls it.
func (rr *rebootRollout) recordProgress() {
	r := rr.rollout
	left := 0 // nodes that keep the rollout from completing
	r.Started, r.Verified, r.Deferred = 0, 0, nil
	for i := range r.Nodes {
		switch entry := &r.Nodes[i]; {
		case entry.Step == api.RebootDone || entry.Step == api.RebootUnchanged:
			r.Started++
			r.Verified++
		case entry.Deferral != "":
			r.Deferred = append(r.Deferred, entry.ID)
			rr.obstacle = cmp.Or(rr.obstacle, "node "+entry.Title+" is deferred: "+entry.Reason)
		case entry.Step.AwaitsTurn() || entry.Step == api.RebootDraining:
			left++
		case entry.Step == api.RebootFailed && !entry.Prepared && !r.Forced:
			left++
		case entry.Step != api.RebootSkipped:
			r.Started++
			if entry.Step != api.RebootFailed || !r.Forced {
				left++
			}
		}
	}
	// Deferred nodes, which the rollout skips for now, keep it from completing only as long as no node has
	// been verified. A rollback never waits for them, because it has already restored their boot images.
	untried := r.Verified == 0 && len(r.Deferred) > 0 && r.RollbackOf == ""
	// A node that is preparing, or is in its turn and drained, has a deadline of its own, after which
	// it fails. While there is such a node, the rollout need not be marked as stalled.
	hasDeadline := slices.ContainsFunc(r.Nodes, func(n api.RolloutNode) bool {
		if n.Step == api.RebootDraining {
			return n.Reason != "" // see noteObstacle
		}
		return n.Step == api.RebootPreparing || n.Step.InFlight()
	})
	timeout := max(r.Deadline(), minStallTime) + rr.maxDNSWait()
	switch {
	case left == 0 && !untried:
		rr.transition(r, lifecycle.CompleteRollout, "")
	case left == 0 && r.State.Running() && rr.stallReason(timeout) != "":
		// Only deferred nodes are left, and the timeout has passed. End the rollout, because nobody would
		// expect a node to be rebooted when it returns much later.
		rr.transition(r, lifecycle.CompleteRollout, "it reached no node, so repeat the request later: "+rr.obstacle)
	case r.State == api.RolloutProgressing && !hasDeadline && rr.stallReason(timeout) != "":
		rr.transition(r, lifecycle.StallRollout, rr.stallReason(timeout)+": "+rr.obstacle)
	case r.State == api.RolloutHalted:
		about := subject{rollout: r.ID, reason: api.PlanRolloutHalted}
		if i := slices.IndexFunc(r.Nodes, func(n api.RolloutNode) bool { return n.Step == api.RebootFailed }); i >= 0 {
			about.node = r.Nodes[i].ID
		}
		advice := "then"
		if r.Patch == nil {
			advice = "fix the cause, then"
			if slices.ContainsFunc(r.Nodes, func(n api.RolloutNode) bool { return n.Step == api.RebootFailed && n.Image.Digest != "" }) {
				advice = "reboot into a corrected image, or"
			}
		}
		rr.reportRefusal(about, rebootRolloutHalted, describeRollout(r), r.Reason, advice, r.ID)
	}
	rr.recordWindowWait()
}

// recordWindowWait sets the rollout's Reason while it waits for a maintenance window, and clears it
// afterwards. The wait may last for days, during which the rollout is listed as progressing.
func (rr *rebootRollout) recordWindowWait() {
	r, reason := rr.rollout, ""
	isBusy := func(s api.RebootStep) bool { return s == api.RebootPreparing || s.InFlight() }
	if r.FollowsWindows() && rr.input.Window.Closed && rr.count(isBusy) == 0 {
		reason = "the maintenance window is " + rr.input.Window.String()
	}
	if r.State == api.RolloutProgressing && r.Reason != reason {
		r.Reason, rr.rolloutsChanged = reason, true
		rr.reportDone(subject{}, windowWaitChanged, describeRollout(r), cmp.Or(reason, "it no longer waits for a maintenance window"))
	}
}

// stallReason returns why the rollout counts as stalled, or "" if it has made progress within
// timeout. Time spent waiting for a maintenance window does not count, but a whole window without
// progress does.
func (rr *rebootRollout) stallReason(timeout time.Duration) string {
	since, window := rr.rollout.ProgressAt, rr.input.Window
	if rr.rollout.FollowsWindows() && rr.count(api.RebootStep.InFlight) == 0 {
		idleSinceOpening := since.Before(window.OpenedAt)
		switch {
		case window.Closed && idleSinceOpening:
			return "no progress in the last maintenance window"
		case window.Closed:
			return ""
		case idleSinceOpening:
			since = window.OpenedAt
		}
	}
	if !rr.hasMissed(since, timeout) {
		return ""
	}
	return fmt.Sprintf("no progress for %v", timeout)
}

// rebootWaits runs the planner, and returns the lines of its report that say what the unfinished nodes of
// the rollout r are waiting for.
func rebootWaits(in Input, r api.Rollout) []api.PlanLine {
	if r.State.Ended() {
		return nil
	}
	unfinished := map[string]bool{}
	for _, entry := range r.Nodes {
		unfinished[entry.ID] = !entry.Step.Finished()
	}
	_, report := Plan(in)
	return slices.DeleteFunc(report.Waits, func(l api.PlanLine) bool { return !unfinished[l.Node] })
}
