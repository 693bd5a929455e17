package lifecycle

import (
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
)

// scope is whether a lifecycle exists per machine, per boot record, per disk, per
// rolled-out change, per approval or per placement.
type scope int

const (
	perMachine scope = iota
	perRecord
	perDisk
	perChange
	perApproval
	perPlacement
)

// A row is one transition of one lifecycle. States are typed, so using another
// lifecycle's state does not compile.
type row[S ~string] struct {
	On   api.Event
	From []S
	// When selects among rows: the row applies only if all these facts hold. Needs are
	// preconditions: if one fails, the event is rejected. Only the owning lifecycle may
	// have Needs.
	When  []*Fact
	Needs []*Fact
	To    S
	// Stay keeps the state unchanged. The event's data, such as a report or a new
	// deadline, is still saved.
	Stay bool
	// Already marks an idempotent repeat of an event: it succeeds and no lifecycle
	// changes.
	Already bool
	Doc     string
}

// A stateDef defines one state of a lifecycle. The state is stable unless it has an
// End.
type stateDef[S ~string] struct {
	State S
	Doc   string
	End   *stateExit[S]
}

// A stateExit defines how a transitional state ends. The event Raises fires once After
// has elapsed or, if After is zero, on every control plane pass. The state is stable
// while Unless holds.
type stateExit[S ~string] struct {
	After  time.Duration
	Raises api.Event
	Leads  S
	Out    api.Event // the operator event that leaves the state early
	Unless *Fact
}

// Untyped forms of row, stateDef and stateExit, used at run time.
type (
	anyRow struct {
		On            api.Event
		From          []string
		When, Needs   []*Fact
		To            string
		Stay, Already bool
		Doc           string
	}
	anyStateDef struct {
		State, Doc string
		End        *anyStateExit
	}
	anyStateExit struct {
		After  time.Duration
		Raises api.Event
		Leads  string
		Out    api.Event
		Unless *Fact
	}
)

// A lifecycle is a named state machine with accessors for its field of State.
type lifecycle struct {
	name   string
	doc    string
	scope  scope
	at     func(s *State, m int) string
	set    func(s *State, m int, to string)
	states []anyStateDef
	rows   []anyRow
	// zeroName is what the documentation calls the state "", if not "none".
	zeroName string
}

// define builds an untyped lifecycle from typed states and rows.
func define[S ~string](name, doc string, sc scope, at func(s *State, m int) *S, places []stateDef[S], rows []row[S]) *lifecycle {
	l := &lifecycle{name: name, doc: doc, scope: sc,
		at:  func(s *State, m int) string { return string(*at(s, m)) },
		set: func(s *State, m int, to string) { *at(s, m) = S(to) },
	}
	if !slices.ContainsFunc(places, func(p stateDef[S]) bool { return p.State == "" }) {
		// An unset state means the first state.
		first, stored := string(places[0].State), l.at
		l.at = func(s *State, m int) string {
			if at := stored(s, m); at != "" {
				return at
			}
			return first
		}
	}
	for _, p := range places {
		q := anyStateDef{State: string(p.State), Doc: p.Doc}
		if p.End != nil {
			q.End = &anyStateExit{p.End.After, p.End.Raises, string(p.End.Leads), p.End.Out, p.End.Unless}
		}
		l.states = append(l.states, q)
	}
	for _, r := range rows {
		q := anyRow{r.On, nil, r.When, r.Needs, string(r.To), r.Stay, r.Already, r.Doc}
		for _, f := range r.From {
			q.From = append(q.From, string(f))
		}
		l.rows = append(l.rows, q)
	}
	return l
}

// in builds a list of states.
func in[S ~string](states ...S) []S { return states }

// all builds a list of facts.
func all(facts ...*Fact) []*Fact { return facts }

// matchRow returns the row that applies in state old. If there is none, unmet lists the
// failed preconditions of the rows whose From state matched.
func (l *lifecycle) matchRow(rows []*anyRow, old *State, m int, f *Facts) (row *anyRow, unmet []*Fact) {
	at := l.at(old, m)
	for _, r := range rows {
		if !slices.Contains(r.From, at) || !allHold(r.When, old, m, f) {
			continue
		}
		if allHold(r.Needs, old, m, f) {
			return r, nil
		}
		for _, n := range r.Needs {
			if !n.holds(old, m, f) {
				unmet = append(unmet, n)
			}
		}
	}
	return nil, unmet
}

func allHold(facts []*Fact, s *State, m int, f *Facts) bool {
	for _, c := range facts {
		if !c.holds(s, m, f) {
			return false
		}
	}
	return true
}

// rules is a set of lifecycles indexed by event.
type rules struct {
	events     []Info
	lifecycles []*lifecycle

	info map[api.Event]*Info
	// handlers maps an event to the lifecycles that handle it. The lifecycle of the
	// object that the event is raised on comes first.
	handlers map[api.Event][]handler
}

// A handler is a lifecycle together with its transitions for one event.
type handler struct {
	l     *lifecycle
	rows  []*anyRow
	owner bool
}

// table is the transition table.
var table = compileRules(allEvents(), allLifecycles())

func compileRules(events []Info, ls []*lifecycle) *rules {
	r := &rules{events: events, lifecycles: ls, info: map[api.Event]*Info{}, handlers: map[api.Event][]handler{}}
	for i := range events {
		e := &events[i]
		r.info[e.Event] = e
		for _, l := range ls {
			h := handler{l: l, owner: l.name == e.Owner}
			for j := range l.rows {
				if l.rows[j].On == e.Event {
					h.rows = append(h.rows, &l.rows[j])
				}
			}
			switch {
			case h.owner:
				r.handlers[e.Event] = append([]handler{h}, r.handlers[e.Event]...)
			case len(h.rows) > 0:
				r.handlers[e.Event] = append(r.handlers[e.Event], h)
			}
		}
	}
	return r
}

// allLifecycles returns every lifecycle.
func allLifecycles() []*lifecycle {
	return slices.Concat(registrationRows(), machineRows(), bootRows(), nodeRows(), diskRows())
}

// Apply returns the state after event e. The owning lifecycle must accept the event;
// the others then follow, each evaluated against the old state. member is the index of
// the boot record or disk that the event applies to, or -1 for the machine. The error
// is a *Refusal unless the event or member does not exist.
func Apply(old State, e api.Event, member int, facts Facts) (State, error) {
	return table.apply(old, e, member, &facts)
}

func (r *rules) apply(old State, e api.Event, member int, f *Facts) (State, error) {
	info := r.info[e]
	if info == nil {
		return old, fmt.Errorf("unknown event %q", e)
	}
	if n := info.memberCount(&old); n >= 0 && (member < 0 || member >= n) || n < 0 && member != -1 {
		return old, fmt.Errorf("event %s: %s index %d is out of range", e, info.Subject, member)
	}
	next, accepted, unmet := r.step(&old, info, member, f)
	if !accepted {
		return old, r.newRefusal(&old, info, member, unmet)
	}
	return next, nil
}

// step is like apply, but assumes that the event and member exist.
func (r *rules) step(old *State, info *Info, member int, f *Facts) (next State, accepted bool, unmet []*Fact) {
	hs := r.handlers[info.Event]
	row, unmet := hs[0].l.matchRow(hs[0].rows, old, member, f)
	switch {
	case row == nil:
		return *old, false, unmet
	case row.Already:
		return *old, true, nil
	}
	next = old.clone()
	for _, h := range hs {
		for m := range h.l.affectedMembers(old, info, member) {
			if row, _ := h.l.matchRow(h.rows, old, m, f); row != nil && !row.Stay {
				h.l.set(&next, m, row.To)
			}
		}
	}
	return next, true, nil
}

// memberCount returns the number of boot records or disks that the event can apply to, or
// -1 if it applies to the machine.
func (i *Info) memberCount(s *State) int {
	switch i.Subject {
	case BootRecords:
		return len(s.Boots)
	case Disks:
		return len(s.Disks)
	}
	return -1
}

// affectedMembers yields the indexes of the boot records or disks of l that an event
// affects: all of them for a machine event, otherwise only the named one.
func (l *lifecycle) affectedMembers(s *State, i *Info, member int) func(yield func(int) bool) {
	return func(yield func(int) bool) {
		switch {
		case l.scope == perMachine:
			yield(-1)
		case member >= 0:
			if (l.scope == perRecord) == (i.Subject == BootRecords) {
				yield(member)
			}
		default:
			n := len(s.Boots)
			if l.scope == perDisk {
				n = len(s.Disks)
			}
			for m := range n {
				if !yield(m) {
					return
				}
			}
		}
	}
}

// allowedEvents returns the events that actor by could trigger on a subject in s if all
// caller-supplied facts held. It omits idempotent repeats.
func (r *rules) allowedEvents(s *State, by Actor, on Subject, member int) (es []api.Event) {
	for i := range r.events {
		info := &r.events[i]
		hs := r.handlers[info.Event]
		if info.By != by || info.Subject != on {
			continue
		}
		if n := info.memberCount(s); n >= 0 && (member < 0 || member >= n) {
			continue
		}
		f := allFacts
		if row, _ := hs[0].l.matchRow(hs[0].rows, s, member, &f); row != nil && !row.Already {
			es = append(es, info.Event)
		}
	}
	return es
}

// allFacts has every fact set to true.
var allFacts = func() (f Facts) {
	for _, p := range f.all() {
		*p = true
	}
	return f
}()

// Events returns every event in documentation order.
func Events() []Info { return slices.Clone(table.events) }

// Lookup returns the description of e and whether it exists.
func Lookup(e api.Event) (Info, bool) {
	if i := table.info[e]; i != nil {
		return *i, true
	}
	return Info{}, false
}

// ByVerb returns the operator event for the last segment of a route.
func ByVerb(on Subject, verb string) (Info, bool) {
	for _, i := range table.events {
		if i.Subject == on && i.Verb == verb && verb != "" {
			return i, true
		}
	}
	return Info{}, false
}

// StateNames returns the non-empty states of the named lifecycle, for SQL CHECK
// constraints.
func StateNames(name string) []string {
	var words []string
	for _, l := range table.lifecycles {
		if l.name != name {
			continue
		}
		for _, p := range l.states {
			if p.State != "" {
				words = append(words, p.State)
			}
		}
	}
	return words
}
