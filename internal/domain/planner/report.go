package planner

import (
	"fmt"

	"muster.internal/api"
)

// A subject holds what programs read in a report line: the objects that it is about, and its reason.
type subject struct {
	node, disk, module, placement, rollout string
	reason                                 api.PlanReason
}

func (l subject) because(reason api.PlanReason) subject {
	l.reason = reason
	return l
}

func (l subject) planLine(format string, args []any) api.PlanLine {
	return api.PlanLine{Node: l.node, Disk: l.disk, Module: l.module, Placement: l.placement, Rollout: l.rollout,
		Reason: l.reason, Text: fmt.Sprintf(format, args...)}
}

// reportDone reports a change. Write it in the present tense, because previews show it too.
func (p *plan) reportDone(l subject, format string, args ...any) {
	p.report.Done = append(p.report.Done, l.planLine(format, args))
}

func (p *plan) reportWait(l subject, format string, args ...any) {
	p.report.Waits = append(p.report.Waits, l.planLine(format, args))
}

// reportNeed reports a wait that needs a person, which the fleet status lists as an item of the
// given kind. command lacks the leading "muster". It is appended to the text after a colon, so
// the text should end with what it is for, as in "...; to give up the data".
func (p *plan) reportNeed(l subject, kind api.AttentionKind, command, format string, args ...any) {
	p.report.Waits = append(p.report.Waits, l.needLine(kind, command, format, args))
}

// reportAdvice is like reportNeed for a condition that holds up nothing.
func (p *plan) reportAdvice(l subject, kind api.AttentionKind, command, format string, args ...any) {
	p.report.Notes = append(p.report.Notes, l.needLine(kind, command, format, args))
}

func (l subject) needLine(kind api.AttentionKind, command, format string, args []any) api.PlanLine {
	line := l.planLine(format, args)
	line.Attention, line.Need, line.Command = kind, line.Text, "muster "+command
	line.Text += ": " + line.Command
	return line
}

func (p *plan) reportRefusal(l subject, format string, args ...any) {
	p.report.Refused = append(p.report.Refused, l.planLine(format, args))
}

// refuseGuest reports a refusal that leaves g lost, or unable to move.
func (p *plan) refuseGuest(g *api.Guest, l subject, format string, args ...any) {
	line := l.planLine(format, args)
	line.Guest = g.Name
	p.report.Refused = append(p.report.Refused, line)
}

func (p *plan) reportNote(l subject, format string, args ...any) {
	p.report.Notes = append(p.report.Notes, l.planLine(format, args))
}

// forecast sets what a preview says in place of the line that has just been added to lines.
func forecast(lines []api.PlanLine, format string, args ...any) {
	lines[len(lines)-1].Forecast = fmt.Sprintf(format, args...)
}

// subjectOf returns the report subject for a placement.
func (n *node) subjectOf(pl *api.BlueprintPlacement) subject {
	return subject{node: n.now.ID, module: pl.Module, placement: pl.ID, disk: pl.Disk}
}
