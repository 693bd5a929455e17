package lifecycle

import (
	"cmp"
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

// A row of the transition table is one transition of one lifecycle. States are typed, so using another
// lifecycle's state does not compile.
type row[S ~string] struct {
	On   api.Event
	From []S
	// When selects among rows with the same event and state. The row applies only if all these
	// facts hold.
	When []*Fact
	// Needs are preconditions. If one of them fails, the event is rejected. Only the lifecycle that
	// decides whether the event is allowed (see Info.Owner) may have Needs.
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

// A stateDef defines one state of a lifecycle. If End is nil, the state is stable: it lasts
// indefinitely. Otherwise End defines its timeout.
type stateDef[S ~string] struct {
	State S
	Doc   string
	End   *stateExit[S]
}

// A stateExit defines how a transitional state ends.
type stateExit[S ~string] struct {
	After        time.Duration // the timeout; if it is zero, the control plane tries to raise the event at every check
	Raises       api.Event     // the event that the control plane raises after the timeout
	LeadsTo      S             // the state after that event
	OperatorExit api.Event     // the operator's event that leaves the state early
	Unless       *Fact         // if it is not nil and holds, the state is stable and nothing is raised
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
		After        time.Duration
		Raises       api.Event
		LeadsTo      string
		OperatorExit api.Event
		Unless       *Fact
	}
)

// setsState reports whether the row assigns its To state, as opposed to leaving the state alone.
func (r *anyRow) setsState() bool { return !r.Stay && !r.Already }

// A lifecycle is a named state machine with accessors for its field of State.
type lifecycle struct {
	name  string
	doc   string
	scope scope
	// at and set read and write the lifecycle's state. member is the index of the boot record or
	// disk, or -1. They must not be called for a lifecycle that has no field in State.
	at     func(s *State, member int) string
	set    func(s *State, member int, to string)
	states []anyStateDef
	rows   []anyRow
	// zeroName is what the documentation calls the state "", if not "none".
	zeroName string
}

// define builds an untyped lifecycle from typed states and rows. field returns the lifecycle's field
// in a State, and is nil if it has none.
func define[S ~string](name, doc string, sc scope, field func(s *State, member int) *S, states []stateDef[S], rows []row[S]) *lifecycle {
	// If "" is not one of the states, an unset field means the first state.
	var unsetState S
	if !slices.ContainsFunc(states, func(def stateDef[S]) bool { return def.State == "" }) {
		unsetState = states[0].State
	}
	l := &lifecycle{
		name:  name,
		doc:   doc,
		scope: sc,
		at:    func(s *State, member int) string { return string(cmp.Or(*field(s, member), unsetState)) },
		set:   func(s *State, member int, to string) { *field(s, member) = S(to) },
	}
	for _, def := range states {
		untyped := anyStateDef{State: string(def.State), Doc: def.Doc}
		if end := def.End; end != nil {
			untyped.End = &anyStateExit{end.After, end.Raises, string(end.LeadsTo), end.OperatorExit, end.Unless}
		}
		l.states = append(l.states, untyped)
	}
	for _, r := range rows {
		untyped := anyRow{r.On, nil, r.When, r.Needs, string(r.To), r.Stay, r.Already, r.Doc}
		for _, from := range r.From {
			untyped.From = append(untyped.From, string(from))
		}
		l.rows = append(l.rows, untyped)
	}
	return l
}

// in builds a list of states.
func in[S ~string](states ...S) []S { return states }

// all builds a list of facts.
func all(facts ...*Fact) []*Fact { return facts }

// matchRow returns the first of the given rows that applies in the state old. The argument member is
// the index of the boot record or disk concerned, or -1 for the machine. If no row applies, the result
// unmet lists the failed Needs of the rows whose From and When matched.
func (l *lifecycle) matchRow(rows []*anyRow, old *State, member int, f *Facts) (row *anyRow, unmet []*Fact) {
	current := l.at(old, member)
	for _, r := range rows {
		if !slices.Contains(r.From, current) || !allHold(r.When, old, member, f) {
			continue
		}
		if allHold(r.Needs, old, member, f) {
			return r, nil
		}
		for _, need := range r.Needs {
			if !need.holds(old, member, f) {
				unmet = append(unmet, need)
			}
		}
	}
	return nil, unmet
}

func allHold(facts []*Fact, s *State, member int, f *Facts) bool {
	for _, fact := range facts {
		if !fact.holds(s, member, f) {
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
	// handlers maps an event to the lifecycles that handle it. The first is the event's owner: the
	// lifecycle that decides whether the event is allowed.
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

// compileRules indexes the rows of the lifecycles by event.
func compileRules(events []Info, lifecycles []*lifecycle) *rules {
	r := &rules{events: events, lifecycles: lifecycles, info: map[api.Event]*Info{}, handlers: map[api.Event][]handler{}}
	for i := range events {
		e := &events[i]
		r.info[e.Event] = e
		for _, l := range lifecycles {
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

// allLifecycles returns the lifecycles that have a field in State.
func allLifecycles() []*lifecycle {
	return slices.Concat(defineRegistrationLifecycles(), defineMachineLifecycles(), defineBootLifecycles(), defineNodeLifecycles(), defineDiskLifecycles())
}

// Apply returns the state after event e. One lifecycle, the event's owner, decides whether the event
// is allowed. If it is, every lifecycle with a matching row makes its transition, each evaluated
// against the old state. The argument member is the index of the boot record or disk that the event
// applies to, or -1 for the machine. The error is a *Refusal unless the event or member does not exist.
func Apply(old State, e api.Event, member int, facts Facts) (State, error) {
	return table.apply(old, e, member, &facts)
}

func (r *rules) apply(old State, e api.Event, member int, f *Facts) (State, error) {
	info := r.info[e]
	if info == nil {
		return old, fmt.Errorf("unknown event %q", e)
	}
	isValidMember := member == -1
	if count := info.memberCount(&old); count >= 0 {
		isValidMember = 0 <= member && member < count
	}
	if !isValidMember {
		return old, fmt.Errorf("event %s: %s index %d is out of range", e, info.Subject, member)
	}
	next, accepted, unmet := r.step(&old, info, member, f)
	if !accepted {
		return old, r.newRefusal(&old, info, member, unmet)
	}
	return next, nil
}

// step returns the state after an event, as Apply does, but assumes that the event and the boot record
// or disk with index member exist. If the event is not accepted, unmet lists the failed preconditions.
func (r *rules) step(old *State, info *Info, member int, f *Facts) (next State, accepted bool, unmet []*Fact) {
	handlers := r.handlers[info.Event]
	owner := handlers[0]
	row, unmet := owner.l.matchRow(owner.rows, old, member, f)
	switch {
	case row == nil:
		return *old, false, unmet
	case row.Already:
		return *old, true, nil
	}
	next = old.clone()
	for _, h := range handlers {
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

// affectedMembers yields the indexes of the boot records or disks for which l must handle an event.
// An event on the machine affects all of them, and an event on one record or disk affects only that one.
// For a lifecycle of the machine itself, it yields just -1.
func (l *lifecycle) affectedMembers(s *State, i *Info, member int) func(yield func(int) bool) {
	return func(yield func(int) bool) {
		switch {
		case l.scope == perMachine:
			yield(-1)
		case member >= 0:
			// An event on a boot record does not affect the disks' lifecycles, and vice versa.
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

// allowedEvents returns the events that the given actor could raise on the given kind of subject in
// state s, if all caller-supplied facts were true. The argument member is the index of the boot record
// or disk, or -1. It omits events that would change nothing because they have already happened.
func (r *rules) allowedEvents(s *State, by Actor, on Subject, member int) (allowed []api.Event) {
	for i := range r.events {
		info := &r.events[i]
		if info.By != by || info.Subject != on {
			continue
		}
		if n := info.memberCount(s); n >= 0 && (member < 0 || member >= n) {
			continue
		}
		owner := r.handlers[info.Event][0]
		facts := allFacts
		if row, _ := owner.l.matchRow(owner.rows, s, member, &facts); row != nil && !row.Already {
			allowed = append(allowed, info.Event)
		}
	}
	return allowed
}

// allFacts has every fact set to true.
var allFacts = func() (f Facts) {
	for _, field := range f.all() {
		*field = true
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

// ByVerb returns the operator's event with the given subject and verb, and whether there is one. The
// verb is the last segment of the event's URL path in the API.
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
	var states []string
	for _, l := range table.lifecycles {
		if l.name != name {
			continue
		}
		for _, def := range l.states {
			if def.State != "" {
				states = append(states, def.State)
			}
		}
	}
	return states
}
