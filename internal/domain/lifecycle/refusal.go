package lifecycle

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
)

// A Refusal explains why an event is not allowed in the current state, and lists the events that
// are allowed. The API usually returns it with the HTTP status 409.
type Refusal struct {
	Event     api.Event
	Lifecycle string  // the name of the lifecycle that decides whether Event is allowed
	State     string  // the current state, or "none"
	Unmet     []*Fact // the failed preconditions; empty if the state itself is wrong
	Allowed   []api.Event
	// Subject names the machine, record or disk in the message. The caller may set it;
	// Apply does not know the name.
	Subject string

	verb         string   // the operator's verb for Event, or ""
	allowedVerbs []string // the operator's verbs for Allowed
	stateText    string   // describes the state of a node or disk, replacing the generic message
}

// describeState adjusts the refusal of an event on a node or disk. A node or disk has both a policy,
// which is what the operator wants, and an actual state. Most events are refused by the policy's
// lifecycle, which leaves the policy in r.State. describeState puts the actual state there instead,
// and makes the message name both. The argument member is the disk's index in s.Disks.
func (r *Refusal) describeState(s *State, info *Info, member int) {
	switch info.Subject {
	case Nodes:
		if s.NodeState == NoNode {
			return
		}
		r.State = string(s.NodeState)
		r.stateText = "it is " + s.NodeState.Describe() + " with policy " + string(s.NodePolicy)
		if s.NodeState == api.NodeDecommissioned {
			r.stateText = "it is permanently decommissioned; its machine can rejoin only as a new node (muster auth token issue)"
		}
	case Disks:
		if member < 0 || s.Disks[member].State == NoDisk {
			return
		}
		d := s.Disks[member]
		r.State = string(d.State)
		r.stateText = "it is " + d.State.Describe() + " with policy " + string(d.Policy)
		if d.State == api.DiskDecommissioned {
			r.stateText = "it is permanently decommissioned; if it is still attached, adopt it as a new disk (muster disk adopt)"
		}
	}
}

// newRefusal explains why the given event is not allowed in s. The argument member is the index of the
// boot record or disk concerned, or -1. unmetFacts lists the failed preconditions, and is empty if the
// event is not allowed in this state at all.
func (r *rules) newRefusal(s *State, info *Info, member int, unmetFacts []*Fact) *Refusal {
	owner := r.handlers[info.Event][0].l
	alternatives := r.allowedEvents(s, info.By, info.Subject, member)
	refusal := &Refusal{
		Event:     info.Event,
		Lifecycle: owner.name,
		State:     cmp.Or(owner.at(s, member), "none"),
		Unmet:     unmetFacts,
		Allowed:   r.withoutBlocked(unmetFacts, s, member, alternatives),
		verb:      info.Verb,
	}
	refusal.describeState(s, info, member)
	for _, e := range refusal.Allowed {
		if verb := r.info[e].Verb; verb != "" && !slices.Contains(refusal.allowedVerbs, verb) {
			refusal.allowedVerbs = append(refusal.allowedVerbs, verb)
		}
	}
	return refusal
}

// withoutBlocked returns the given events without those that need one of the unmet preconditions, so
// that a refusal does not suggest an event that would fail for the same reason.
func (r *rules) withoutBlocked(unmet []*Fact, s *State, member int, events []api.Event) []api.Event {
	if len(unmet) == 0 {
		return events
	}
	// Assume that every caller-supplied fact is true, except those behind the unmet preconditions.
	facts := allFacts
	for _, fact := range unmet {
		// An invalid request field blocks nothing, because the next request can correct it.
		if fact.reads != nil && fact.Field == "" {
			*fact.reads(&facts) = false
		}
	}
	return slices.DeleteFunc(events, func(e api.Event) bool {
		owner := r.handlers[e][0]
		row, _ := owner.l.matchRow(owner.rows, s, member, &facts)
		return row == nil
	})
}

// Error returns a message of the form "cannot VERB SUBJECT: REASON".
func (r *Refusal) Error() string {
	verb := cmp.Or(r.verb, strings.ReplaceAll(string(r.Event), "_", "-"))
	switch r.Event { // operators know these two events by their CLI commands
	case Quiesce:
		verb = "drain"
	case NoProvision:
		verb = "cordon"
	}
	return fmt.Sprintf("cannot %s %s: %s", verb, cmp.Or(r.Subject, "this machine"), r.Reason())
}

// Reason returns the message without its "cannot VERB SUBJECT: " prefix.
func (r *Refusal) Reason() string {
	if r.stateText != "" && (len(r.Unmet) == 0 || r.State == string(api.NodeDecommissioned)) {
		return r.stateText
	}
	if len(r.Unmet) == 0 {
		return fmt.Sprintf("the %s is %s", r.Lifecycle, r.State)
	}
	var reasons []string
	for _, f := range r.Unmet {
		reasons = append(reasons, f.Else)
	}
	return strings.Join(reasons, "; ")
}

// NoteCause returns why the boot policy refused to enroll a NIC with the event Admit. If there are
// several causes, it returns the one to correct first. It returns "" if the policy is not the cause.
func (r *Refusal) NoteCause() api.NoteCause {
	switch {
	case slices.Contains(r.Unmet, autoEnroll):
		return api.NoteAutoEnrollOff
	case slices.Contains(r.Unmet, onAllowlist):
		return api.NoteAllowlist
	case slices.Contains(r.Unmet, onNetwork):
		return api.NoteUnknownNetwork
	case slices.Contains(r.Unmet, addressable):
		return api.NoteNoFreeAddress
	}
	return ""
}

// Problem converts the refusal to an API error. By default it is a conflict that
// carries the state and the verbs available to the same actor. It is a bad request if
// only request fields are wrong, and forbidden if an operator must first allow the operation
// (see Fact.Closed).
func (r *Refusal) Problem() *api.Problem {
	var fields []api.FieldError
	for _, f := range r.Unmet {
		if f.Field != "" {
			fields = append(fields, api.FieldError{Field: f.Field, Message: f.Else})
		}
	}
	if len(fields) > 0 && len(fields) == len(r.Unmet) {
		p := api.Problemf(api.CodeInvalid, "the request is not valid")
		p.Errors = fields
		return p
	}
	code := api.CodeConflict
	if slices.ContainsFunc(r.Unmet, func(f *Fact) bool { return f.Closed }) {
		code = api.CodeForbidden
	}
	p := api.Problemf(code, "%s", r.Error())
	p.State, p.Allowed = r.State, r.allowedVerbs
	return p
}
