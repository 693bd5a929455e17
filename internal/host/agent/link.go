package agent

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/backoff"
)

// Reasons for starting an apply, as named in the agent's reports.
const (
	triggerStart       = "start"
	triggerDeclaration = "declaration"
	triggerTimer       = "timer"
	triggerReconnect   = "reconnect"
	triggerGiveUp      = "give_up"
	// TriggerMonitor means that a workload, a disk or a fact of the machine differs from what the last apply
	// left behind. See Watcher.
	TriggerMonitor = "monitor"
)

const (
	reconcileInterval = 10 * time.Minute // with 10% jitter
	workloadRetry     = 30 * time.Second // first delay after a workload, the network or a removal failed; it doubles each time
	commandDelay      = time.Second      // minimum delay between a command and the next poll, so that commands cannot cause a request storm
)

// ErrRetired means that the node has released all its resources and deleted its
// identity.
var ErrRetired = errors.New("this machine was retired and is no longer a node")

// ErrReplaced means that the machine was re-enrolled while the agent was running. The
// agent must start over with the new credential.
var ErrReplaced = errors.New("this machine was re-enrolled")

// ErrLost is returned by Applier.Apply or ControlPlane.Mirror if the agent's record of the resources that it manages
// (the ledger) was lost while the agent was running. Apply has then changed nothing, unless it was called
// to revert a declaration that was not confirmed.
var ErrLost = errors.New("the ledger of managed resources is lost; nothing will be applied until it is recovered from the control plane")

// ErrInterrupted means that a local event has ended a poll. That is no failure, but neither does it show that
// the control plane is reachable, or accepts the node's credential.
var ErrInterrupted = errors.New("the poll was interrupted")

// ErrUpdated means that another agent version was installed and should be started in
// place of this one.
var ErrUpdated = errors.New("another version of muster-host was installed; exiting so that it can start")

// Run is the main loop of a node that applies declarations. It reconciles at startup,
// on each new declaration, every ten minutes and after reconnecting. The saved
// declaration stays in effect whether or not the control plane is reachable. A rejected
// credential never changes the machine; only a signed notice that it was expunged (a
// tombstone) stops its workloads. Run returns when the program is asked to stop, or
// with ErrRetired, ErrReplaced or ErrUpdated.
func Run(e Environment) error {
	n := &node{Environment: e, shared: map[string]*sharedProgress{}}
	for _, name := range resource.SharedSets {
		n.shared[name] = new(sharedProgress)
	}
	n.loadState()
	n.askIfExpunged()
	for {
		if err := n.runOnce(); err != nil {
			return err
		}
	}
}

// A node holds the state of Run between iterations. Its fields that end in At are points in time,
// given as durations since the machine's boot.
type node struct {
	Environment
	state      PersistedState
	unsaved    bool   // state has not been written to disk yet
	loadError  string // why the saved state cannot be read
	ledgerLost bool   // the ledger must be recovered before anything is applied
	rebooting  bool   // a reboot is in progress
	stop       stopProgress
	shared     map[string]*sharedProgress // one entry each for the DNS zone and the overlay's peer list

	pause      Pause  // as last read; whether it is in effect shows in state.Paused
	pauseError string // why the pause cannot be read

	// Applying the declaration.
	trigger          string         // reason to reconcile now; if empty, wait for the timer
	reconcileAt      time.Duration  // time of the next periodic reconcile
	awaitsFirstApply bool           // a new declaration has not been applied yet
	isApplying       bool           // the last apply has not finished
	clean            bool           // the last apply had no failed or unknown resources
	failing          []resource.Ref // resources that failed in the last apply
	hasDeferred      bool           // the last apply put off some resources until finishRetirement runs
	giveUp           []resource.Ref // resources that an operator has told the agent to stop trying to remove or stop
	retryDelay       time.Duration  // current delay before retrying failed workloads
	isRetryScheduled bool           // the last apply has raised retryDelay
	updateCheckDue   bool           // an apply has run since the last check for an agent update

	// Reporting to the control plane.
	report        *resource.Report // report awaiting delivery, or a poll's confirmation that the control plane has it
	unrecovered   []resource.Line  // resources that ControlPlane.Recover left out, until a delivered report has named them
	lastRejection string           // the reason that the agent last reported for rejecting a declaration
	rebootError   string           // why the reboot that the last response asked for has failed
	probeWanted   bool             // the control plane asked for a probe of the placements' health

	// The connection to the control plane.
	pollAt             time.Duration // time of the next poll
	failures           int           // consecutive failures to reach the control plane
	reconcileOnConnect bool          // reconcile after reconnecting; set if the connection was lost, not after one timeout
	triedToConfirm     bool          // a poll has failed since the unconfirmed declaration was applied
	recertify          bool          // the next poll must first get a new certificate
	rekey              bool          // the next poll must first create a new key pair
	credentialAccepted bool          // the control plane has accepted the credential since this process started
	markedProven       bool          // this process has called System.MarkProven
}

// loadState reads the agent's saved state, and checks whether its record of managed resources (the ledger)
// is lost. Until loadState succeeds, the node applies and accepts no declaration. The unread state may say
// that a declaration awaits confirmation and must otherwise be reverted, and the agent must not lose that.
func (n *node) loadState() {
	saved, err := n.Store.Load()
	lost := false
	if err == nil {
		lost, err = n.Applier.LedgerLost()
	}
	if err != nil {
		reason := fmt.Sprintf("cannot read the agent's state, so nothing will be applied: %v", err)
		if n.loadError != reason {
			n.Log(reason)
			r := n.failedReport(resource.Report{Trigger: triggerStart}, reason)
			n.report = &r
		}
		n.loadError = reason
		return
	}
	n.state = saved
	n.ledgerLost = lost
	n.loadError = ""
	n.trigger = triggerStart
	if n.state.CutOff != "" {
		n.Log("not applying declarations: " + n.state.CutOff)
	}
	// An empty ledger counts as lost, but is no surprise on a node without resources.
	if d := n.state.Declaration; n.ledgerLost && d != nil && len(d.Resources) > 0 {
		n.Log(ErrLost.Error())
	}
}

// runOnce performs the work that is due, then waits for the next event.
func (n *node) runOnce() error {
	if n.loadError != "" {
		n.loadState()
	}
	if n.unsaved {
		n.unsaved = n.Store.Save(n.state) != nil
	}
	n.followPause()
	// A declaration can require confirmation: the agent must reach the control plane within a set time
	// after applying it. Revert such a declaration if the time has run out.
	pending := n.runningConfirm()
	if pending != nil && pending.Remaining(n.Clock.Moment()) <= 0 {
		if pending.Applied && !n.triedToConfirm {
			// Poll once before reverting. The time may have run out only because the machine was off.
			n.pollAt = 0
		} else {
			n.revert(n.state.revertsForLostConnection())
		}
	}
	if t := n.Applier.TakeTrigger(); t != "" && n.trigger == "" {
		n.trigger = t
	}
	if n.trigger != "" || n.Clock.Moment().Up >= n.reconcileAt {
		n.reconcile()
	}
	if n.stop.needsConfirmation() && n.Clock.Moment().Up >= n.stop.confirmAt {
		n.confirmStop()
	}
	if n.Clock.Moment().Up >= n.pollAt {
		n.loadShared() // write the saved DNS zone and overlay peers to their files, if that is still due
		if err := n.poll(); err != nil {
			return err
		}
		if n.wasUpdated() { // exit for the new agent version even though the report was not delivered
			return ErrUpdated
		}
	}
	if wait := n.idleTime(); wait > 0 {
		return n.Clock.Pause(wait)
	}
	return nil
}

// runningConfirm returns the pending confirmation, or nil if there is none or its time does not run yet. A
// newly received declaration is always applied first, even if that takes longer than its period.
func (n *node) runningConfirm() *PendingConfirm {
	pending := n.state.PendingConfirm
	if pending == nil || n.awaitsFirstApply {
		return nil
	}
	if n.isApplying && !pending.Applied {
		return nil
	}
	return pending
}

// wasUpdated reports whether the agent binary was replaced. It checks once per apply,
// and not while a declaration awaits confirmation.
func (n *node) wasUpdated() bool {
	if !n.updateCheckDue || n.state.PendingConfirm != nil {
		return false
	}
	n.updateCheckDue = false
	return n.System.Updated()
}

// idleTime returns the time until the next work is due.
func (n *node) idleTime() time.Duration {
	now := n.Clock.Moment()
	wait := n.pollAt - now.Up
	if n.trigger != "" {
		return 0
	}
	wait = min(wait, n.reconcileAt-now.Up)
	if n.stop.needsConfirmation() {
		wait = min(wait, n.stop.confirmAt-now.Up)
	}
	if pending := n.runningConfirm(); pending != nil {
		wait = min(wait, max(pending.Remaining(now), 0))
	}
	if n.state.Paused != nil {
		wait = min(wait, n.pause.Remaining(now))
	}
	return wait
}

// save writes the agent's state h to disk, and starts using it only once it is durable.
func (n *node) save(h PersistedState) error {
	if h.Equal(n.state) {
		return nil
	}
	if err := n.Store.Save(h); err != nil {
		return fmt.Errorf("cannot save the declaration from the control plane: %w", err)
	}
	n.state, n.unsaved = h, false
	return nil
}

// saveBestEffort starts using the state h even if it cannot be written to disk. Each
// iteration of the main loop retries the write.
func (n *node) saveBestEffort(h PersistedState) {
	if err := n.save(h); err != nil {
		n.Log(err.Error())
		n.state, n.unsaved = h, true
	}
}

// reconcile applies the saved declaration, if applying is allowed.
func (n *node) reconcile() {
	trigger := n.trigger
	if trigger == TriggerJob && n.mayContinueApply() {
		n.trigger = ""
		n.apply(trigger)
		n.revertDead()
		return
	}
	switch {
	// While the node is releasing its resources in order to leave the fleet, every report has the trigger
	// TriggerRetire. The control plane needs such a report to recognize that the node has finished.
	case n.state.Retiring:
		trigger = resource.TriggerRetire
	case trigger == "", trigger == TriggerJob:
		trigger = triggerTimer
	}
	n.scheduleReconcile()
	switch {
	case n.state.CutOff != "": // the machine was expunged
		n.stopWork()
		return
	case n.ledgerLost, n.loadError != "":
		return
	case n.state.Declaration == nil:
		// There is nothing to apply. An empty report is still needed to answer an operator's request,
		// and to tell the control plane when a rollback of the agent begins or ends.
		if _, rolledBack := n.System.Rollback(); rolledBack || trigger == resource.TriggerRequested {
			now := n.Clock.Moment().Wall
			n.report = &resource.Report{Trigger: trigger, Started: now, Finished: now, Version: api.Build, Outcome: resource.OutcomeOK}
		}
		return
	}
	n.apply(trigger)
	n.revertDead()
}

// mayContinueApply reports whether the last apply is unfinished, and no new one is due in its place.
func (n *node) mayContinueApply() bool {
	mayApply := n.state.CutOff == "" && n.state.Declaration != nil && !n.ledgerLost
	return n.isApplying && mayApply && n.Clock.Moment().Up < n.reconcileAt
}

// scheduleReconcile clears the pending trigger and schedules the next periodic reconcile.
func (n *node) scheduleReconcile() {
	n.trigger = ""
	n.awaitsFirstApply, n.isRetryScheduled = false, false
	n.reconcileAt = n.Clock.Moment().Up + withJitter(reconcileInterval, n.Clock.Rand())
}

// apply applies the saved declaration and queues the report. If the declaration awaits confirmation,
// it then reverts the parts that failed. If none failed, it starts the period within which the agent must
// confirm the declaration by reaching the control plane.
func (n *node) apply(trigger string) {
	d := n.declarationToApply()
	if pending := n.state.PendingConfirm; pending != nil && d.Confirm == "" {
		// Setting Confirm on a copy of the declaration makes the agent open a new connection to the control
		// plane. The old connection would prove nothing, because it may survive a change that blocks new ones.
		d = new(*d)
		d.Confirm = pending.Within.String()
	}
	if pending := n.state.PendingConfirm; pending != nil && d.ChangesNetwork(pending.Before) {
		d = new(*d)
		d.NetworkOnTrial = true
	}
	if len(n.giveUp) > 0 {
		d = new(*d)
		d.GiveUp = n.giveUp
	}

	r, err := n.Applier.Apply(d, trigger)
	wasApplying := n.isApplying
	n.isApplying = err == nil && r.InProgress()
	if errors.Is(err, ErrLost) {
		n.markLedgerLost()
		return
	}
	if (wasApplying || n.isApplying) && n.failures == 0 {
		n.pollAt = 0 // report on each turn, and ask for news
	}
	if trigger == TriggerJob && r.Trigger == resource.TriggerRequested {
		r.Trigger = trigger // the first turn has answered that request, and this one must not answer a later one
	}
	if err != nil {
		n.Log(err.Error())
		r.Trigger = cmp.Or(r.Trigger, trigger)
		r = n.failedReport(r, err.Error())
	} else if !n.isApplying {
		n.noteApplied(r)
	}
	r.Generation = d.Generation
	n.clean = !isFailedOrUnknown(r.Outcome) && !n.isApplying
	n.hasDeferred = slices.ContainsFunc(r.Lines, func(l resource.Line) bool { return l.Deferred })
	n.updateCheckDue = !r.HasJob(Uninterruptible...)
	failedBefore := n.failing
	n.scheduleRetry(r)
	n.queueReport(r)

	pending := n.state.PendingConfirm
	if pending == nil || pending.Applied {
		return
	}
	if reverts := n.state.revertsForFailures(r, failedBefore); len(reverts) > 0 {
		n.revert(reverts)
		n.report.Outcome = resource.OutcomeFailed
		return
	}
	if n.state.isStillApplying(r) {
		return
	}
	next := n.state.withTrials(r, n.Clock.Moment())
	next.PendingConfirm = new(*pending)
	next.PendingConfirm.Since = n.Clock.Moment()
	next.PendingConfirm.Applied = true
	n.triedToConfirm = false
	// If the save fails, the state on disk keeps a confirmation period that began before the apply. After a
	// restart, the agent would then merely revert sooner.
	n.saveBestEffort(next)
}

// queueReport makes r the report that the next poll delivers. If an earlier report is still
// undelivered, the changes that it lists are merged into r, so that the control plane learns of them.
func (n *node) queueReport(r resource.Report) {
	r.Lines = slices.Clone(r.Lines)
	n.state.annotate(&r)
	for _, l := range n.unrecovered {
		line := r.Note(l.Ref, "the agent lost its record of this resource, and did not recover it: "+l.Reason)
		if n.state.Declaration.Find(l.Ref) == nil && line.Action == "" {
			line.Action = resource.LineForgotten
		}
	}
	if n.report != nil {
		if n.report.Trigger == resource.TriggerRequested && r.Trigger == resource.TriggerRevert {
			// An operator requested the apply that is now being reverted. Only a report with TriggerRequested
			// completes that request. Without one, the control plane would send the request again, and the
			// agent would retry the change that it has just reverted.
			r.Trigger = resource.TriggerRequested
		}
		earlierChanges := slices.DeleteFunc(n.report.Lines, func(l resource.Line) bool {
			return l.Outcome != resource.OutcomeChanged || l.Withheld
		})
		earlier := resource.Report{Started: r.Started, Lines: earlierChanges}
		r = earlier.Merge(r)
	}
	n.report = &r
}

// markLedgerLost makes the agent recover its ledger of owned resources from the control
// plane before doing anything else.
func (n *node) markLedgerLost() {
	n.Log(ErrLost.Error())
	n.ledgerLost = true
	n.clean = false
	n.pollAt = n.Clock.Moment().Up + commandDelay
}

// scheduleRetry records which resources failed in an apply. If a workload, the network or a removal
// failed, it brings the next reconcile forward, with backoff. The network is retried because a failed
// revert can leave the node unable to reach the control plane. A removal is retried because its obstacle,
// such as a shell in a disk's directory, ends without an event, and a drain or a move may be waiting for it.
func (n *node) scheduleRetry(r resource.Report) {
	failedBefore := n.failing
	n.failing = nil
	retry := false
	for _, l := range r.Lines {
		if l.InProgress && slices.Contains(failedBefore, l.Ref) {
			n.failing = append(n.failing, l.Ref)
		}
		hasFailed := l.Outcome == resource.OutcomeFailed || l.CanGiveUp
		if !hasFailed || l.InProgress {
			continue
		}
		if l.CanGiveUp || l.Ref.Kind().IsWorkload() || l.Ref == resource.NetworkRef {
			retry = true
		}
		if !l.Crashed {
			n.failing = append(n.failing, l.Ref)
		}
	}
	if !retry {
		if !n.isApplying {
			n.retryDelay = 0
		}
		return
	}
	if !n.isRetryScheduled { // an earlier turn of the apply may have failed too
		n.retryDelay = backoff.Next(n.retryDelay, workloadRetry, reconcileInterval)
		n.isRetryScheduled = true
	}
	n.reconcileAt = min(n.reconcileAt, n.Clock.Moment().Up+n.retryDelay)
}
