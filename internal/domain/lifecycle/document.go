package lifecycle

import (
	"fmt"
	"slices"
	"strings"
	"time"
)

// mermaid returns the lifecycle as a Mermaid diagram, omitting rows that do not change
// the state.
func (l *lifecycle) draw() string {
	b := new(strings.Builder)
	b.WriteString("stateDiagram-v2\n")
	id := func(state string) string { return strings.ReplaceAll(word(state), " ", "_") }
	for _, p := range l.places {
		if id(p.State) != word(p.State) {
			fmt.Fprintf(b, "    state %q as %s\n", word(p.State), id(p.State))
		}
	}
	for _, from := range l.places {
		for _, to := range l.places {
			var es []string
			for _, r := range l.rows {
				if !r.Stay && !r.Already && r.To == to.State && from.State != to.State && slices.Contains(r.From, from.State) && !slices.Contains(es, string(r.On)) {
					es = append(es, string(r.On))
				}
			}
			if len(es) > 0 {
				fmt.Fprintf(b, "    %s --> %s : %s\n", id(from.State), id(to.State), strings.Join(es, ", "))
			}
		}
	}
	return b.String()
}

// stateName returns the display name of a state.
func word(state string) string {
	if state == "" {
		return "none"
	}
	return state
}

// Document returns the Markdown reference page generated from the transition table.
func Document() string {
	d := &document{}
	d.line("# Lifecycles")
	d.line("")
	d.line("A machine has several lifecycles, such as registration, boot record, node and disk. They advance independently and interact only through [cross-lifecycle transactions](#cross-lifecycle-transactions). " +
		"Each event has an owning lifecycle that accepts or rejects it. If it is accepted, the other lifecycles follow, each based on the state before the event. " +
		"Repeating a completed operation succeeds and changes nothing. A rejection reports the current state, the reason and the operations that are allowed.")
	d.line("")
	d.line("This page is generated from the transition table that the programs use. To regenerate it, run `go test ./internal/domain/lifecycle -run Docs -update`.")
	d.raised()
	d.deadlines()
	d.joints()
	for _, l := range table.lifecycles {
		d.lifecycle(l)
	}
	return d.String()
}

type document struct{ strings.Builder }

func (d *document) line(format string, args ...any) { fmt.Fprintf(d, format+"\n", args...) }

func (d *document) title(level int, format string, args ...any) {
	d.line("\n%s %s\n", strings.Repeat("#", level), fmt.Sprintf(format, args...))
}

func (d *document) head(columns ...string) {
	d.row(columns...)
	d.line("|%s", strings.Repeat("---|", len(columns)))
}

func (d *document) row(cells ...string) { d.line("| %s |", strings.Join(cells, " | ")) }

func (d *document) raised() {
	d.title(2, "Events by actor")
	d.line("Operators trigger an event with `POST /v1/<subject>/<key>/<verb>`, unless the route column names another method. The CLI uses the same verbs, and `rm` for `DELETE`. Events without a route are internal or not exposed yet.")
	for _, by := range Actors {
		d.title(3, "%s", sentence(string(by)))
		d.head("event", "subject", "route", "description")
		for _, i := range table.events {
			if i.By == by {
				d.row(mono(i.Event), subjects[i.Subject], i.route(), sentence(i.Doc))
			}
		}
	}
}

var subjects = map[Subject]string{Registrations: "registration", BootRecords: "boot record", Nodes: "node", Disks: "disk", Machines: "machine"}

// route returns the event's API route, formatted as Markdown.
func (i Info) route() string {
	switch i.Verb {
	case "":
		return ""
	case "set":
		return "`PATCH`"
	case "delete":
		return "`DELETE`"
	case "approve":
		return "`POST /v1/claim-codes/approve`"
	}
	return "`" + i.Verb + "`"
}

func (d *document) deadlines() {
	d.title(2, "Deadlines")
	d.line("Every transitional state has an exit. These states time out:")
	d.line("")
	d.head("lifecycle", "state", "timeout", "event", "next state", "operator exit")
	for _, l := range table.lifecycles {
		for _, p := range l.places {
			if e := p.End; e != nil && e.After > 0 {
				lasts := duration(e.After)
				if e.Unless != nil {
					lasts += ", unless " + e.Unless.Is
				}
				d.row(l.name, mono(word(p.State)), lasts, mono(e.Raises), mono(word(e.Leads)), mono(e.Out))
			}
		}
	}
	d.line("\nThe rescue timeout is configurable, up to %s. The following states wait for a condition, which the control plane checks on every pass:\n", duration(RescueAtMost))
	d.head("lifecycle", "state", "until", "event", "operator exit")
	for _, l := range table.lifecycles {
		for _, p := range l.places {
			if p.End != nil && p.End.After == 0 {
				out := "none (irreversible)"
				if p.End.Out != "" {
					out = mono(p.End.Out)
				}
				d.row(l.name, mono(word(p.State)), p.End.Unless.Is, mono(p.End.Raises), out)
			}
		}
	}
}

// writeTransactions lists the events that change more than one lifecycle.
func (d *document) joints() {
	d.title(2, "Cross-lifecycle transactions")
	d.line("These events change several lifecycles in one transaction:")
	d.line("")
	d.head("event", "changes")
	for _, i := range table.events {
		var moves []string
		for _, h := range table.hearing[i.Event] {
			if slices.ContainsFunc(h.rows, func(r *anyRow) bool { return !r.Stay && !r.Already }) {
				moves = append(moves, h.l.name)
			}
		}
		if len(moves) > 1 {
			d.row(mono(i.Event), strings.Join(moves, ", "))
		}
	}
}

func (d *document) lifecycle(l *lifecycle) {
	d.title(2, "%s", sentence(l.name))
	d.line("%s (one %s).\n", sentence(l.doc), [...]string{"per machine", "per NIC", "per disk"}[l.scope])
	d.line("```mermaid\n%s```\n", l.draw())
	d.head("state", "meaning")
	for _, p := range l.places {
		d.row(mono(word(p.State)), p.Doc)
	}
	d.line("")
	d.head("event", "from", "to", "conditions", "notes")
	for _, r := range l.rows {
		to := mono(word(r.To))
		switch {
		case r.Already:
			to = "(already done)"
		case r.Stay:
			to = "(unchanged)"
		}
		d.row(mono(r.On), monos(r.From), to, conditions(r), r.Doc)
	}
}

func conditions(r anyRow) string {
	var cs []string
	for _, f := range slices.Concat(r.When, r.Needs) {
		cs = append(cs, f.Is)
	}
	return strings.Join(cs, "; ")
}

func mono[S ~string](s S) string { return "`" + string(s) + "`" }

func monos(states []string) string {
	var cs []string
	for _, s := range states {
		cs = append(cs, mono(word(s)))
	}
	return strings.Join(cs, ", ")
}

func sentence(s string) string { return strings.ToUpper(s[:1]) + s[1:] }

func duration(d time.Duration) string {
	if d%time.Hour == 0 {
		return fmt.Sprintf("%d h", d/time.Hour)
	}
	return fmt.Sprintf("%d min", d/time.Minute)
}

// Help returns the operator events on a subject that have a verb, for CLI help and API
// descriptions.
func Help(on Subject) []Info {
	var is []Info
	for _, i := range table.events {
		if i.Subject == on && i.By == Operator && i.Verb != "" {
			is = append(is, i)
		}
	}
	return is
}
