package lifecycle

import "muster.internal/api"

// A Transition is a state change that an event causes in its owning lifecycle.
type Transition struct {
	Event    api.Event
	Subject  Subject
	Verb     string // the operator's verb; empty if the event is not exposed
	From, To string
}

// Transitions returns the state changes that an actor can cause, in table order. It
// omits rows that leave the state unchanged.
func Transitions(by Actor) []Transition {
	var all []Transition
	seen := map[Transition]bool{}
	for _, i := range table.events {
		if i.By != by {
			continue
		}
		for _, l := range table.lifecycles {
			if l.name != i.Owner {
				continue
			}
			for _, r := range l.rows {
				if r.On != i.Event || r.Stay || r.Already {
					continue
				}
				for _, from := range r.From {
					t := Transition{i.Event, i.Subject, i.Verb, from, r.To}
					if from != r.To && !seen[t] {
						seen[t] = true
						all = append(all, t)
					}
				}
			}
		}
	}
	return all
}
