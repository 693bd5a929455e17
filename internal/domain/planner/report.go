package planner

import (
	"fmt"
	"slices"

	"muster.internal/api"
)

// A subject is the machine-readable part of a report line: the objects that the line is about, and
// its reason.
type subject struct {
	node, disk, module, placement, rollout string
	reason                                 api.PlanReason
	// storedName and nodeTitle are set for a placement that people know by its module and node; see nameArguments.
	storedName, nodeTitle string
}

// because returns the subject with a reason, by which other code can recognize the line.
func (s subject) because(reason api.PlanReason) subject {
	s.reason = reason
	return s
}

// render returns the text of a line of this kind.
func (kind lineKind) render(args []any) string { return fmt.Sprintf(string(kind), args...) }

// nameArguments returns the arguments of a line with the stored name of the subject's placement, such as
// accounts-f59a492438e0, replaced by its module. The node follows, unless another argument names it.
func (s subject) nameArguments(args []any) []any {
	if s.storedName == "" {
		return args
	}
	name := s.module
	if !slices.Contains(args, any(s.nodeTitle)) {
		name += " on " + s.nodeTitle
	}
	named := slices.Clone(args)
	for i := range named {
		if named[i] == any(s.storedName) {
			named[i] = name
		}
	}
	return named
}

func (s subject) planLine(kind lineKind, args []any) api.PlanLine {
	return api.PlanLine{
		Node:      s.node,
		Disk:      s.disk,
		Module:    s.module,
		Placement: s.placement,
		Rollout:   s.rollout,
		Reason:    s.reason,
		Text:      kind.render(s.nameArguments(args)),
	}
}

// reportDone reports a change. The text must be in the present tense, because previews show it too.
func (p *plan) reportDone(about subject, kind lineKind, args ...any) {
	p.report.Done = append(p.report.Done, about.planLine(kind, args))
}

// reportIfUnexplained reports a change of the planner's own records, unless the plan has reported a change
// already. Every new blueprint needs at least one line that explains it.
func (p *plan) reportIfUnexplained(about subject, kind lineKind, args ...any) {
	if len(p.report.Done) == 0 {
		p.report.Done = append(p.report.Done, about.planLine(kind, args))
	}
}

// reportWait reports a change that cannot happen yet, but will happen later without an operator's help.
func (p *plan) reportWait(about subject, kind lineKind, args ...any) {
	p.report.Waits = append(p.report.Waits, about.planLine(kind, args))
}

// reportNeed reports a wait that needs a person, which the fleet status lists as an item of the
// kind attention. The text says only what is wrong, and r says what that person should do.
func (p *plan) reportNeed(about subject, attention api.AttentionKind, r remedy, kind lineKind, args ...any) {
	p.report.Waits = append(p.report.Waits, about.needLine(attention, r, kind, args))
}

// reportAdvice is like reportNeed, but for a condition that blocks nothing. The line becomes a note.
func (p *plan) reportAdvice(about subject, attention api.AttentionKind, r remedy, kind lineKind, args ...any) {
	p.addNote(kind, about.needLine(attention, r, kind, args))
}

func (s subject) needLine(attention api.AttentionKind, r remedy, kind lineKind, args []any) api.PlanLine {
	line := s.planLine(kind, args)
	line.Attention = attention
	line.Need = line.Text + r.withoutCommand()
	line.Text += r.withCommand()
	line.Command = "muster " + r.command
	return line
}

// reportRefusal reports a change that cannot happen until an operator acts.
func (p *plan) reportRefusal(about subject, kind lineKind, args ...any) {
	p.report.Refused = append(p.report.Refused, about.planLine(kind, args))
}

// refuseGuest is like reportRefusal, for a refusal that leaves the virtual machine g lost or unable to move.
func (p *plan) refuseGuest(g *api.Guest, about subject, kind lineKind, args ...any) {
	line := about.planLine(kind, args)
	line.Guest = g.Name
	p.report.Refused = append(p.report.Refused, line)
}

// reportNote reports something that is neither a change nor a wait.
func (p *plan) reportNote(about subject, kind lineKind, args ...any) {
	p.addNote(kind, about.planLine(kind, args))
}

func (p *plan) addNote(kind lineKind, line api.PlanLine) {
	p.report.Notes = append(p.report.Notes, line)
	p.noteKinds = append(p.noteKinds, kind)
}

// forecast gives the last of the given report lines a second text. A preview of a change's impact shows
// that text instead of the line's normal one.
func forecast(lines []api.PlanLine, kind lineKind, args ...any) {
	lines[len(lines)-1].Forecast = kind.render(args)
}

// subjectOf returns the report subject for a placement.
func (n *node) subjectOf(pl *api.BlueprintPlacement) subject {
	s := subject{node: n.planned.ID, module: pl.Module, placement: pl.ID, disk: pl.Disk}
	if n.nameOf(pl) != pl.Name {
		s.storedName, s.nodeTitle = pl.Name, n.title()
	}
	return s
}

// nameOf returns the name of the node's placement for a message that also names the node.
func (n *node) nameOf(pl *api.BlueprintPlacement) string {
	return api.PlacementName(pl.Name, pl.Module, n.planned.ID)
}
