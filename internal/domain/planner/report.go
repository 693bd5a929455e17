package planner

import (
	"fmt"

	"muster.internal/api"
)

// A subject is the machine-readable part of a report line: the objects that the line is about, and
// its reason.
type subject struct {
	node, disk, module, placement, rollout string
	reason                                 api.PlanReason
}

// because returns the subject with a reason, by which other code can recognize the line.
func (s subject) because(reason api.PlanReason) subject {
	s.reason = reason
	return s
}

func (s subject) planLine(format string, args []any) api.PlanLine {
	return api.PlanLine{
		Node:      s.node,
		Disk:      s.disk,
		Module:    s.module,
		Placement: s.placement,
		Rollout:   s.rollout,
		Reason:    s.reason,
		Text:      fmt.Sprintf(format, args...),
	}
}

// reportDone reports a change. The text must be in the present tense, because previews show it too.
func (p *plan) reportDone(about subject, format string, args ...any) {
	p.report.Done = append(p.report.Done, about.planLine(format, args))
}

// reportWait reports a change that cannot happen yet, but will happen later without an operator's help.
func (p *plan) reportWait(about subject, format string, args ...any) {
	p.report.Waits = append(p.report.Waits, about.planLine(format, args))
}

// reportNeed reports a wait that needs a person, which the fleet status lists as an item of the
// given kind. The argument command is what that person should run, without the leading "muster". It is
// appended to the text after a colon, so the text should end with the command's purpose, as
// in "...; to give up the data".
func (p *plan) reportNeed(about subject, kind api.AttentionKind, command, format string, args ...any) {
	p.report.Waits = append(p.report.Waits, about.needLine(kind, command, format, args))
}

// reportAdvice is like reportNeed, but for a condition that blocks nothing. The line becomes a note.
func (p *plan) reportAdvice(about subject, kind api.AttentionKind, command, format string, args ...any) {
	p.report.Notes = append(p.report.Notes, about.needLine(kind, command, format, args))
}

func (s subject) needLine(kind api.AttentionKind, command, format string, args []any) api.PlanLine {
	line := s.planLine(format, args)
	line.Attention = kind
	line.Need = line.Text
	line.Command = "muster " + command
	line.Text += ": " + line.Command
	return line
}

// reportRefusal reports a change that cannot happen until an operator acts.
func (p *plan) reportRefusal(about subject, format string, args ...any) {
	p.report.Refused = append(p.report.Refused, about.planLine(format, args))
}

// refuseGuest is like reportRefusal, for a refusal that leaves the virtual machine g lost or unable to move.
func (p *plan) refuseGuest(g *api.Guest, about subject, format string, args ...any) {
	line := about.planLine(format, args)
	line.Guest = g.Name
	p.report.Refused = append(p.report.Refused, line)
}

// reportNote reports something that is neither a change nor a wait.
func (p *plan) reportNote(about subject, format string, args ...any) {
	p.report.Notes = append(p.report.Notes, about.planLine(format, args))
}

// forecast gives the last of the given report lines a second text. A preview of a change's impact shows
// that text instead of the line's normal one.
func forecast(lines []api.PlanLine, format string, args ...any) {
	lines[len(lines)-1].Forecast = fmt.Sprintf(format, args...)
}

// subjectOf returns the report subject for a placement.
func (n *node) subjectOf(pl *api.BlueprintPlacement) subject {
	return subject{node: n.planned.ID, module: pl.Module, placement: pl.ID, disk: pl.Disk}
}
