package lifecycle

import (
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
)

// A Refusal says why an event cannot happen now, and what could instead. It is
// the body of a 409.
type Refusal struct {
	Event     api.Event
	Lifecycle string  // the event's owner
	State     string  // that it is in; "none" when there is nothing
	Unmet     []*Fact // what would have to hold, the state being right
	Allowed   []api.Event
	// Subject is the machine, record or disk by name, for the sentence. The
	// rows do not know it; whoever does may fill it in.
	Subject string

	verb  string
	verbs []string
	is    string // the state in words, where the lifecycle's name and state are none
}

// tell replaces a policy, which is what somebody wants, by the state, which is what
// is true, and says both.
func (r *Refusal) tell(s *State, i *Info, m int) {
	switch i.Subject {
	case Nodes:
		if s.NodeState == NoNode {
			return
		}
		r.State, r.is = string(s.NodeState), "it is "+s.NodeState.Describe()+", and "+s.NodePolicy.Describe()
		if s.NodeState == api.NodeDecommissioned {
			r.is = "it is decommissioned for good; its machine can only come in as a new node (muster token issue)"
		}
	case Disks:
		if m < 0 || s.Disks[m].State == NoDisk {
			return
		}
		d := s.Disks[m]
		r.State, r.is = string(d.State), "it is "+d.State.Describe()+", and "+d.Policy.Describe()
		if d.State == api.DiskDecommissioned {
			r.is = "it is decommissioned for good; a disk that is still plugged in is adopted as a new one (muster disk adopt)"
		}
	}
}

func (r *rules) refuse(s *State, i *Info, m int, unmet []*Fact) *Refusal {
	l := r.hearing[i.Event][0].l
	f := &Refusal{Event: i.Event, Lifecycle: l.name, State: l.at(s, m), Unmet: unmet, verb: i.Verb,
		Allowed: r.despite(unmet, s, m, r.allowed(s, i.By, i.Subject, m))}
	f.tell(s, i, m)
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

// despite keeps the events that would not be refused for what was just found unmet.
func (r *rules) despite(unmet []*Fact, s *State, m int, es []api.Event) []api.Event {
	if len(unmet) == 0 {
		return es
	}
	f := everything
	for _, u := range unmet {
		if u.reads != nil && u.Field == "" { // a field can be right in the next request
			*u.reads(&f) = false
		}
	}
	return slices.DeleteFunc(es, func(e api.Event) bool {
		h := r.hearing[e][0]
		row, _ := h.l.match(h.rows, s, m, &f)
		return row == nil
	})
}

// Error is a sentence: what cannot be done, to what, and why.
func (r *Refusal) Error() string {
	b := new(strings.Builder)
	verb := r.verb
	if verb == "" {
		verb = strings.ReplaceAll(string(r.Event), "_", "-")
	}
	subject := r.Subject
	if subject == "" {
		subject = "this machine"
	}
	fmt.Fprintf(b, "cannot %s %s: ", verb, subject)
	if r.is != "" && (len(r.Unmet) == 0 || r.State == string(api.NodeDecommissioned)) {
		b.WriteString(r.is)
		return b.String()
	}
	if len(r.Unmet) == 0 {
		fmt.Fprintf(b, "the %s is %s", r.Lifecycle, r.State)
		return b.String()
	}
	for i, f := range r.Unmet {
		if i > 0 {
			b.WriteString("; ")
		}
		b.WriteString(f.Else)
	}
	return b.String()
}

// Reason is the sentence without what was tried, for a note on the subject.
func (r *Refusal) Reason() string {
	_, reason, _ := strings.Cut(r.Error(), ": ")
	return reason
}

// Problem is the refusal for whoever asked: a conflict with state, reason and
// the verbs that the same actor could use now; or, when nothing but fields of
// the request is wrong, a bad request that names them; or, when a gate is
// closed, forbidden.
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
