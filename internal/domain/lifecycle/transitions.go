package lifecycle

import (
	"slices"

	"muster.internal/api"
)

// A Transition is a state change that an event causes in the lifecycle that decides whether the
// event is allowed.
type Transition struct {
	Event    api.Event
	Subject  Subject
	Verb     string // the event's name in the operator's API; empty if the API does not offer it
	From, To string
}

// Transitions returns the state changes that an actor can cause, in table order. It
// omits rows that leave the state unchanged.
func Transitions(by Actor) []Transition {
	var all []Transition
	for _, info := range table.events {
		if info.By != by {
			continue
		}
		owner := table.handlers[info.Event][0]
		for _, r := range owner.rows {
			for _, from := range r.From {
				t := Transition{info.Event, info.Subject, info.Verb, from, r.To}
				if r.setsState() && from != r.To && !slices.Contains(all, t) {
					all = append(all, t)
				}
			}
		}
	}
	return all
}
