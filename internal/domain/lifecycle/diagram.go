package lifecycle

import (
	"slices"

	"muster.internal/api"
)

// A Diagram is the state graph of one lifecycle, for drawing.
type Diagram struct {
	Name, Doc string
	States    []DiagramState // in documentation order; the empty state means that the object does not exist
	Edges     []Edge
}

// A DiagramState is a state and its meaning.
type DiagramState struct{ Name, Doc string }

// An Edge lists the events that lead from one state to a different one.
type Edge struct {
	From, To string
	Events   []api.Event
}

// DiagramOf returns the diagram of the named lifecycle, such as "registration" or "node
// policy". It is empty if there is no such lifecycle.
func DiagramOf(name string) Diagram {
	for _, l := range append(slices.Clone(table.lifecycles), rolloutLifecycle) {
		if l.name == name {
			return l.diagram()
		}
	}
	return Diagram{}
}

func (l *lifecycle) diagram() Diagram {
	d := Diagram{Name: l.name, Doc: l.doc}
	for _, from := range l.states {
		d.States = append(d.States, DiagramState{from.State, from.Doc})
		for _, to := range l.states {
			e := Edge{From: from.State, To: to.State}
			for _, r := range l.rows {
				if !r.Stay && !r.Already && r.To == e.To && e.From != e.To && slices.Contains(r.From, e.From) && !slices.Contains(e.Events, r.On) {
					e.Events = append(e.Events, r.On)
				}
			}
			if len(e.Events) > 0 {
				d.Edges = append(d.Edges, e)
			}
		}
	}
	return d
}

// Accepts reports whether the lifecycle that owns event e can act on it in the given
// state. Other lifecycles and facts are not considered, so Apply may still refuse.
func Accepts[S ~string](e api.Event, state S) bool {
	hs := table.handlers[e]
	return len(hs) > 0 && slices.ContainsFunc(hs[0].rows, func(r *anyRow) bool {
		return !r.Already && slices.Contains(r.From, string(state))
	})
}
