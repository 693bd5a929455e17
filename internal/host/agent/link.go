package agent

import (
	"errors"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// Apply triggers, as named in reports.
const (
	triggerStart       = "start"
	triggerDeclaration = "declaration"
	triggerTimer       = "timer"
	triggerReconnect   = "reconnect"
	// TriggerDisk means that a declared disk has disappeared or returned.
	TriggerDisk = "disk"
)

const (
	reconcileEvery = 10 * time.Minute // with 10% jitter
	orderPause     = time.Second      // minimum delay after a command, so that commands cannot cause a request storm
)

// A Link gives Run access to the node's state store, its resource drivers and its
// connection to the control plane. Errors are shown to operators and must not contain
// secrets.
type Link interface {
	Moment() Moment
	Dice() float64 // in [0, 1)
	Say(text string)
	// Pause sleeps for d. It returns an error if the program is asked to stop, or
	// ErrReplaced. Like Next, it returns early on a local event. TakeTrigger returns
	// and clears the reconcile trigger that the event caused, if any.
	Pause(d time.Duration) error
	Woken() (trigger string)

	// Load returns the last saved state. Save replaces it, and the new state is durable
	// when Save returns.
	Held() (Held, error)
	Hold(h Held) error
	// LedgerLost reports whether the ledger is missing or incomplete.
	Lost() (bool, error)
	// Apply makes the machine match d.
	Apply(d *resource.Declaration, trigger string) (resource.Report, error)
	// Updated reports whether another agent version has been installed and a supervisor
	// will start it when this process exits.
	Updated() bool
	// MarkProven records that this version can connect to the control plane.
	Proven() error
	// Reboot starts an orderly reboot and returns without waiting for it.
	Reboot() error
	// DeleteIdentity deletes the key pair, certificate and credential.
	Forget() error

	// Certify ensures that the node has a valid certificate. renew forces a new
	// certificate, and rekey a new key pair as well.
	Certify(anew, rekey bool) error
	// Recover rebuilds the ledger from the entries of the control plane's mirror that
	// are still accurate.
	Recover() error
	// Node returns the ID of this node. It is valid after Certify succeeds.
	Node() string
	// Expunged reports whether tombstone was signed by this node's CA for this node's
	// identity.
	Expunged(tombstone string) bool
	// Describe sends the machine's profile, and Mirror sends its ledger. Both do
	// nothing if the data was already sent.
	Describe() error
	Mirror() error
	// Health sends changes in the health of checked placements.
	Health() error
	Report(r resource.Report) error
	// Next long-polls for a newer declaration or for commands.
	Next(holds int64) (api.LinkResponse, error)
}

// ErrRetired means that the node has released all its resources and deleted its
// identity.
var ErrRetired = errors.New("this machine was retired: it has no managed resources and is no longer a node")

// ErrReplaced means that the machine was re-enrolled while the agent was running. The
// agent must start over with the new credential.
var ErrReplaced = errors.New("this machine was re-enrolled")

// ErrLost is returned by Apply or Mirror if the ledger was lost while the agent was
// running. Nothing was applied, unless the apply was a revert of an unconfirmed
// declaration.
var ErrLost = errors.New("the ledger of managed resources is lost; nothing will be applied until it is recovered from the control plane")

// ErrUpdated means that another agent version was installed and should be started in
// place of this one.
var ErrUpdated = errors.New("another version of muster-host was installed; exiting so that it can start")

// Run is the main loop of a node that applies declarations. It reconciles at startup,
// on each new declaration, every ten minutes and after reconnecting. The saved
// declaration stays in effect whether or not the control plane is reachable. A rejected
// credential never changes the machine; only a signed tombstone stops its workloads.
// Run returns when the program is asked to stop, or with ErrRetired, ErrReplaced or
// ErrUpdated.
func Linked(l Link) error {
	n := &node{l: l}
	n.begin()
	for {
		if err := n.turn(); err != nil {
			return err
		}
	}
}

// A node holds the state of Run between iterations.
type node struct {
	l           Link
	held        Held
	unsaved     bool // state has not been written to disk yet
	lost        bool
	accepted    bool          // a new declaration is waiting for its first apply
	trigger     string        // reason to reconcile now; if empty, wait for the timer
	reconcileAt time.Duration // measured as time since boot
	askAt       time.Duration
	report      *resource.Report // report awaiting delivery
	clean       bool             // the last apply had no failed or unknown resources
	failures    int              // consecutive failures to reach the control plane
	tried       bool             // a connection was attempted since the unconfirmed declaration was applied
	recertify   bool
	rebooting   bool // a reboot is in progress
	rekey       bool
	refused     string // last declaration rejection that was reported
	unread      string // why the saved state cannot be read
	applied     bool   // an apply has run since the last check for an agent update
	proven      bool
}

// loadState reads the saved state and checks the ledger. Until that succeeds the node
// applies and accepts nothing, since it could lose track of a pending confirmation.
func (n *node) begin() {
	held, err := n.l.Held()
	lost := false
	if err == nil {
		lost, err = n.l.Lost()
	}
	if err != nil {
		why := fmt.Sprintf("cannot read the agent's state, so nothing will be applied: %v", err)
		if n.unread != why {
			n.l.Say(why)
			r := n.undone(resource.Report{Trigger: triggerStart}, why)
			n.report = &r
		}
		n.unread = why
		return
	}
	n.held, n.lost, n.unread = held, lost, ""
	if n.trigger = triggerStart; n.held.CutOff != "" {
		n.l.Say("not applying declarations: " + n.held.CutOff)
	}
	if n.lost && n.held.Declaration != nil {
		n.l.Say(ErrLost.Error())
	}
}

// runOnce performs the work that is due, then waits for the next event.
func (n *node) turn() error {
	if n.unread != "" {
		n.begin()
	}
	if n.unsaved {
		n.unsaved = n.l.Hold(n.held) != nil
	}
	// A newly received declaration is always applied once, however long it took to
	// save.
	if t := n.held.Trial; t != nil && t.Left(n.l.Moment()) <= 0 && !n.accepted {
		if t.Applied && !n.tried {
			n.askAt = 0 // try once before reverting: the machine may just have been off for a long time
		} else {
			n.takeBack()
		}
	}
	if t := n.l.Woken(); t != "" && n.trigger == "" {
		n.trigger = t
	}
	if n.trigger != "" || n.l.Moment().Up >= n.reconcileAt {
		n.reconcile()
	}
	if n.l.Moment().Up >= n.askAt {
		if err := n.ask(); err != nil {
			return err
		}
		if n.updated() { // even though the report was not delivered
			return ErrUpdated
		}
	}
	if wait := n.wait(); wait > 0 {
		return n.l.Pause(wait)
	}
	return nil
}

// wasUpdated reports whether the agent binary was replaced. It checks once per apply,
// and not while a confirmation is pending.
func (n *node) updated() bool {
	if !n.applied || n.held.Trial != nil {
		return false
	}
	n.applied = false
	return n.l.Updated()
}

// idleTime returns the time until the next work is due.
func (n *node) wait() time.Duration {
	now := n.l.Moment()
	wait := n.askAt - now.Up
	if n.trigger != "" {
		return 0
	}
	wait = min(wait, n.reconcileAt-now.Up)
	if t := n.held.Trial; t != nil {
		wait = min(wait, max(t.Left(now), 0))
	}
	return wait
}

// save persists h, and adopts it only once it is durable.
func (n *node) hold(h Held) error {
	if h.Same(n.held) {
		return nil
	}
	if err := n.l.Hold(h); err != nil {
		return fmt.Errorf("cannot save the declaration from the control plane: %w", err)
	}
	n.held, n.unsaved = h, false
	return nil
}

// saveBestEffort adopts h even if it cannot be saved. Each iteration retries the save.
func (n *node) holdAnyway(h Held) {
	if err := n.hold(h); err != nil {
		n.l.Say(err.Error())
		n.held, n.unsaved = h, true
	}
}

// reconcile applies the saved declaration, if applying is allowed.
func (n *node) reconcile() {
	trigger := n.trigger
	switch {
	case n.held.Retiring: // whatever the trigger, the report must show that retirement is complete
		trigger = resource.TriggerRetire
	case trigger == "":
		trigger = triggerTimer
	}
	n.rest()
	switch {
	case n.held.CutOff != "":
		n.stopWork()
		return
	case n.lost, n.unread != "":
		return
	case n.held.Declaration == nil:
		if trigger == resource.TriggerAsked { // answer with an empty report
			now := n.l.Moment().Wall
			n.report = &resource.Report{Trigger: trigger, Started: now, Finished: now, Version: api.Build, Outcome: resource.OutcomeOK}
		}
		return
	}
	n.apply(trigger, n.held.Declaration.Generation)
}

// scheduleReconcile schedules the next periodic reconcile.
func (n *node) rest() {
	n.trigger, n.accepted = "", false
	n.reconcileAt = n.l.Moment().Up + reconcileEvery - reconcileEvery/10 + time.Duration(n.l.Dice()*float64(reconcileEvery/5))
}

// apply applies the saved declaration and keeps the report until it is delivered.
func (n *node) apply(trigger string, generation int64) {
	r, err := n.l.Apply(n.held.Declaration, trigger)
	if errors.Is(err, ErrLost) {
		n.lose()
		return
	}
	if err != nil {
		n.l.Say(err.Error())
		r.Trigger = trigger
		r = n.undone(r, err.Error())
	}
	r.Generation, r.TakenBack, n.applied = generation, n.held.unconfirmed(), true
	n.report, n.clean = &r, err == nil && r.Outcome != resource.OutcomeFailed && r.Outcome != resource.OutcomeUnknown
	t := n.held.Trial
	if t == nil || t.Applied {
		return
	}
	h, applied := n.held, *t
	applied.Since, applied.Applied = n.l.Moment(), true
	h.Trial, n.tried = &applied, false
	n.holdAnyway(h) // if the save fails, the period on disk counts from before the apply
}

// markLedgerLost makes ledger recovery the next thing that the node does.
func (n *node) lose() {
	n.l.Say(ErrLost.Error())
	n.lost, n.clean, n.askAt = true, false, n.l.Moment().Up+orderPause
}

// revert restores the declaration that preceded the one that disconnected this machine.
func (n *node) takeBack() {
	within := n.held.Trial.Within
	n.holdAnyway(n.held.TakenBack()) // the machine must reconnect even if the save fails
	n.l.Say(fmt.Sprintf("could not reach the control plane within %v of applying declaration %d; reverting it", within, n.held.Newest))
	n.apply(resource.TriggerRevert, n.held.Newest)
	n.rest()
	n.askAt, n.failures = 0, min(n.failures, 1) // connectivity should return shortly, so reset the backoff
}

// poll sends pending reports and handles the response. An error from poll ends Run.
func (n *node) ask() error {
	began := n.l.Moment().Up
	a, err := n.talk()
	if errors.Is(err, ErrLost) {
		n.lose()
		return nil
	}
	if err != nil {
		return n.unheard(err, n.l.Moment().Up-began)
	}
	if n.failures > 0 {
		n.l.Say("reconnected to the control plane")
		n.failures, n.trigger = 0, triggerReconnect
	}
	n.askAt = n.l.Moment().Up + NextBeat(a.NextSeconds, nil, 0, n.l.Dice()).After
	if n.unread != "" {
		n.askAt = n.l.Moment().Up + awayMax
		return nil
	}
	if d := a.Declaration; d != nil {
		n.declared(*d)
	}
	for _, o := range a.Commands {
		n.order(o)
	}
	return nil
}

func (n *node) talk() (a api.LinkResponse, err error) {
	if err := n.l.Certify(n.recertify, n.rekey); err != nil {
		return a, err
	}
	n.recertify, n.rekey = false, false
	n.own()
	if n.lost {
		if err := n.l.Recover(); err != nil {
			return a, err
		}
		n.lost, n.trigger = false, triggerStart
		n.reconcile() // do not wait for the next long poll to return
	}
	if n.report != nil {
		if err := n.told(n.l.Report(*n.report)); err != nil {
			return a, err
		}
		n.report = nil
		n.reached()
	}
	if n.unread == "" {
		if err := n.told(n.l.Mirror()); err != nil {
			return a, err
		}
	}
	if n.held.Retiring && n.clean {
		return a, n.forget()
	}
	if err := n.told(n.l.Describe()); err != nil {
		return a, err
	}
	if err := n.told(n.l.Health()); err != nil {
		return a, err
	}
	if n.updated() { // everything is reported, and the long poll could take a minute
		return a, ErrUpdated
	}
	if a, err = n.l.Next(n.held.holds()); err != nil {
		return a, err
	}
	n.reached()
	return a, nil
}

// dropForeignState discards state that was sent to another node. This happens when the
// machine has been given a different node's credential.
func (n *node) own() {
	h, is := n.held, n.l.Node()
	if h.Node == is || is == "" || n.unread != "" {
		return
	}
	if h.Node != "" {
		n.l.Say(fmt.Sprintf("the saved declaration belongs to node %s, but this machine is now node %s; discarding it and requesting a new one", h.Node, is))
		h, n.report = Held{}, nil
	}
	h.Node = is
	n.holdAnyway(h)
}

// ignoreRejection logs and drops errors in which the control plane rejects the content
// of a report, so that the agent still receives declarations. It returns all other
// errors.
func (n *node) told(err error) error {
	var p *api.Problem
	if !errors.As(err, &p) || refuses(p) {
		return err
	}
	switch p.Code {
	case api.CodeInvalid, api.CodeNotFound, api.CodeNotAllowed, api.CodeConflict, api.CodeTooLarge:
		n.l.Say("the control plane rejected a report from this machine: " + p.Error())
		return nil
	}
	return err
}

// markConnected confirms a pending declaration and lifts a cut-off that no longer
// applies.
func (n *node) reached() {
	if n.held.CutOff != "" {
		n.trigger = triggerReconnect
	}
	if !n.proven {
		n.proven = true
		if err := n.l.Proven(); err != nil {
			n.l.Say("cannot save this version as the rollback target: " + err.Error())
		}
	}
	n.holdAnyway(n.held.Confirmed())
}

// finishRetirement deletes the node's identity and returns ErrRetired.
func (n *node) forget() error {
	if err := n.l.Forget(); err != nil {
		return fmt.Errorf("all resources were released, but this machine's identity cannot be deleted: %w", err)
	}
	return ErrRetired
}

// handleFailure schedules a retry after a request that failed in took. It returns only
// the errors that end Run.
func (n *node) unheard(err error, took time.Duration) error {
	if errors.Is(err, ErrRetired) || errors.Is(err, ErrReplaced) || errors.Is(err, ErrUpdated) {
		return err
	}
	var problem *api.Problem
	refused := errors.As(err, &problem) && refuses(problem)
	cutOff := refused && problem.Type == api.TypeExpunged && n.l.Expunged(problem.Tombstone)
	if refused && n.held.Retiring && n.clean { // the final report can no longer be delivered
		return n.forget()
	}
	p := NextBeat(0, err, n.failures, n.l.Dice())
	if problem == nil || problem.Code != api.CodeTooMany { // a rate limit shows that the control plane is reachable
		n.failures++
	}
	refused = refused && !cutOff // a new certificate would not help
	if refused && !n.recertify {
		p.After = orderPause // perhaps only the certificate was rejected
	}
	if t := n.held.Trial; t != nil {
		p.After = t.pause(n.l.Moment(), p.After, took)
	}
	n.tried, n.recertify = true, refused
	n.askAt = n.l.Moment().Up + p.After
	if cutOff {
		n.cutOff(err)
	} else if p.Say != "" {
		n.l.Say(p.Say)
	}
	return nil
}
