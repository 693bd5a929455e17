package console

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/lifecycle"
)

func machineLifecyclesTab(r *request, p *page, m api.MachineDetail) error {
	p.add(paragraph("A machine has several lifecycles that advance independently. The current state of each is marked, with the events that lead on from it."))
	cards := columns{newCard("Registration", registrationDiagram(m.MachineView))}
	for _, b := range m.Boots {
		cards = append(cards, card{Title: "Boot record", Note: b.MAC, Body: []component{newStateDiagram("boot record", b.State)}})
	}
	p.add(cards, columns{
		newCard("Node policy", newStateDiagram("node policy", m.NodePolicy)),
		newCard("Node state", newStateDiagram("node state", m.NodeState)),
	})
	return nil
}

func registrationDiagram(m api.MachineView) stateDiagram {
	return newStateDiagram("registration", m.Registration)
}

// A stateDiagram draws a lifecycle from the transition table: its states from top to
// bottom, with forward transitions on the right and backward ones on the left.
type stateDiagram struct {
	Name, Current, Meaning string
	Height                 int
	States                 []stateBox
	Arcs                   []stateArc
}

func (stateDiagram) template() string { return "lifecycle" }

type stateBox struct {
	Label, Class string
	Y            int
	Events       string // the events that lead here from the current state
}

type stateArc struct {
	Path, Title string
	Current     bool // it leaves the current state
}

// Geometry of a stateDiagram, in pixels. The template has the same box size.
const (
	stateBoxLeft, stateBoxRight = 56, 196
	stateRowHeight              = 44
	stateBoxMiddle              = 15
)

func newStateDiagram[S ~string](name string, current S) stateDiagram {
	graph := lifecycle.DiagramOf(name)
	label := func(state string) string { return stateLabel(cmp.Or(state, "none")) }
	row := func(state string) int {
		return slices.IndexFunc(graph.States, func(s lifecycle.DiagramState) bool { return s.Name == state })
	}
	d := stateDiagram{Name: name, Current: label(string(current)), Height: len(graph.States)*stateRowHeight - 12}
	for i, s := range graph.States {
		box := stateBox{Label: label(s.Name), Y: i*stateRowHeight + 1}
		if s.Name == string(current) {
			box.Class, d.Meaning = "current "+string(display.SeverityOf(current)), sentence(s.Doc)
		}
		d.States = append(d.States, box)
	}
	for _, e := range graph.Edges {
		from, to := row(e.From), row(e.To)
		events := strings.ReplaceAll(api.JoinList(e.Events), "_", " ")
		x, bulge := stateBoxRight+2, 12+12*(to-from)
		if to < from {
			x, bulge = stateBoxLeft-2, -12-12*(from-to)
		}
		y1, y2 := d.States[from].Y+stateBoxMiddle, d.States[to].Y+stateBoxMiddle
		arc := stateArc{fmt.Sprintf("M%d %dC%d %d %d %d %d %d", x, y1, x+bulge, y1, x+bulge, y2, x, y2), label(e.From) + " to " + label(e.To) + ": " + events, e.From == string(current)}
		if !arc.Current {
			d.Arcs = slices.Insert(d.Arcs, 0, arc) // drawn first, so below the others
			continue
		}
		d.Arcs = append(d.Arcs, arc)
		d.States[to].Class, d.States[to].Events = "next", summarizeEvents(e.Events)
	}
	return d
}

// summarizeEvents names a few events, preferring those that an operator can raise.
func summarizeEvents(events []api.Event) string {
	const maxEvents = 2
	shown := slices.DeleteFunc(slices.Clone(events), func(e api.Event) bool {
		info, _ := lifecycle.Lookup(e)
		return info.By != lifecycle.Operator
	})
	if len(shown) == 0 {
		shown = events
	}
	shown = shown[:min(len(shown), maxEvents)]
	summary := strings.ReplaceAll(api.JoinList(shown), "_", " ")
	if len(shown) < len(events) {
		summary += ", …"
	}
	return summary
}
