package lifecycle

import (
	"slices"

	"muster.internal/api"
)

// An edge lists the events that lead from one state to a different state.
type edge struct {
	From, To string
	Events   []api.Event
}

// edges returns an edge for each pair of different states that some event connects. The edges are
// in the order of l.states, first by source and then by destination.
func (l *lifecycle) edges() (edges []edge) {
	for _, from := range l.states {
		for _, to := range l.states {
			e := edge{From: from.State, To: to.State}
			for _, r := range l.rows {
				changesState := r.setsState() && e.From != e.To
				connects := r.To == e.To && slices.Contains(r.From, e.From)
				if changesState && connects && !slices.Contains(e.Events, r.On) {
					e.Events = append(e.Events, r.On)
				}
			}
			if len(e.Events) > 0 {
				edges = append(edges, e)
			}
		}
	}
	return edges
}

// Accepts reports whether event e has a transition from the given state, in the lifecycle that
// decides whether e is accepted. A row that only lets a repeated event succeed does not count.
// Accepts ignores other lifecycles and the transition's conditions, so Apply may still refuse e.
func Accepts[S ~string](e api.Event, state S) bool {
	handlers := table.handlers[e]
	if len(handlers) == 0 {
		return false
	}
	owner := handlers[0]
	return slices.ContainsFunc(owner.rows, func(r *anyRow) bool {
		return !r.Already && slices.Contains(r.From, string(state))
	})
}
