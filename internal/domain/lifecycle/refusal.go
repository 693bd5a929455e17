package lifecycle

import (
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
)

// A Refusal explains why an event is not allowed in the current state and lists the
// events that are. It is usually returned as a 409.
type Refusal struct {
	Event     api.Event
	Lifecycle string  // the lifecycle that owns the event
	State     string  // the current state, or "none"
	Unmet     []*Fact // the failed preconditions; empty if the state itself is wrong
	Allowed   []api.Event
	// Subject names the machine, record or disk in the message. The caller may set it;
	// Apply does not know the name.
	Subject string

	verb      string
	verbs     []string
	stateText string // describes the state of a node or disk, replacing the generic message
}

// describeState reports the actual state of a node or disk in place of its policy, and
// describes both in the message.
func (r *Refusal) describeState(s *State, i *Info, m int) {
	switch i.Subject {
	case Nodes:
		if s.NodeState == NoNode {
			return
		}
		r.State, r.stateText = string(s.NodeState), "it is "+s.NodeState.Describe()+" with policy "+string(s.NodePolicy)
		if s.NodeState == api.NodeDecommissioned {
			r.stateText = "it is permanently decommissioned; its machine can rejoin only as a new node (muster auth token issue)"
		}
	case Disks:
		if m < 0 || s.Disks[m].State == NoDisk {
			return
		}
		d := s.Disks[m]
		r.State, r.stateText = string(d.State), "it is "+d.State.Describe()+" with policy "+string(d.Policy)
		if d.State == api.DiskDecommissioned {
			r.stateText = "it is permanently decommissioned; if it is still attached, adopt it as a new disk (muster disk adopt)"
		}
	}
}

func (r *rules) newRefusal(s *State, i *Info, m int, unmet []*Fact) *Refusal {
	l := r.handlers[i.Event][0].l
	f := &Refusal{Event: i.Event, Lifecycle: l.name, State: l.at(s, m), Unmet: unmet, verb: i.Verb,
		Allowed: r.withoutBlocked(unmet, s, m, r.allowedEvents(s, i.By, i.Subject, m))}
	f.describeState(s, i, m)
	if f.State == "" {
		f.State = "none"
	}
	for _, e := range f.Allowed {
		if v := r.info[e].Verb; v != "" && !slices.Contains(f.verbs, v) {
			f.verbs = append(f.verbs, v)
		}
	}
	return f
}

// withoutBlocked removes from es the events that the unmet facts would also reject.
func (r *rules) withoutBlocked(unmet []*Fact, s *State, m int, es []api.Event) []api.Event {
	if len(unmet) == 0 {
		return es
	}
	f := allFacts
	for _, u := range unmet {
		if u.reads != nil && u.Field == "" { // the next request can correct a field
			*u.reads(&f) = false
		}
	}
	return slices.DeleteFunc(es, func(e api.Event) bool {
		h := r.handlers[e][0]
		row, _ := h.l.matchRow(h.rows, s, m, &f)
		return row == nil
	})
}

// Error returns a message of the form "cannot VERB SUBJECT: REASON".
func (r *Refusal) Error() string {
	verb := r.verb
	if verb == "" {
		verb = strings.ReplaceAll(string(r.Event), "_", "-")
	}
	switch r.Event {
	case Quiesce:
		verb = "drain"
	case NoProvision:
		verb = "cordon"
	}
	subject := r.Subject
	if subject == "" {
		subject = "this machine"
	}
	return fmt.Sprintf("cannot %s %s: %s", verb, subject, r.Reason())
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

// NoteCause returns the first thing to correct after a refusal of Admit, or "" if the boot policy is not the cause.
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
// only request fields are wrong, and forbidden if an unmet fact is Closed.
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
	p.State, p.Allowed = r.State, r.verbs
	return p
}
