package resource

import (
	"cmp"
	"fmt"
	"strings"
	"time"
)

// A Briefing summarizes an apply report for a person who has just put an existing
// machine under muster's management. Each resource is ok, kept (differs but may not be
// changed), unknown or failed. Scripts read it too, so its fields and values are
// stable.
type Briefing struct {
	Generation int64           `json:"generation"`
	Trigger    string          `json:"trigger"`
	Finished   time.Time       `json:"finished"`
	Version    string          `json:"version"`
	Outcome    Outcome         `json:"outcome"` // worst outcome among Lines
	Sum        map[Outcome]int `json:"sum"`     // number of lines per outcome; all four keys are present
	Lines      []BriefingLine  `json:"lines"`
}

// A BriefingLine is the result for one resource.
type BriefingLine struct {
	Ref     Ref        `json:"ref"`
	Outcome Outcome    `json:"outcome"` // ok, kept, unknown or failed
	Action  LineAction `json:"did,omitempty"`
	Reason  string     `json:"reason,omitempty"`
	// Differences lists how a resource that was left unchanged (kept) differs from its
	// declaration.
	Differences []Difference `json:"differences,omitempty"`
}

// Briefing summarizes the apply report r. A changed resource counts as ok.
func (r Report) Briefing() Briefing {
	b := Briefing{
		Generation: r.Generation,
		Trigger:    r.Trigger,
		Finished:   r.Finished,
		Version:    r.Version,
		Outcome:    briefingOutcome(r.Outcome),
		Sum:        map[Outcome]int{OutcomeOK: 0, OutcomeKept: 0, OutcomeUnknown: 0, OutcomeFailed: 0},
		Lines:      []BriefingLine{},
	}
	for _, l := range r.Lines {
		line := BriefingLine{Ref: l.Ref, Outcome: briefingOutcome(l.Outcome), Action: l.Action, Reason: l.Reason}
		if line.Outcome == OutcomeKept {
			line.Differences = l.Differences
		}
		b.Sum[line.Outcome]++
		b.Lines = append(b.Lines, line)
	}
	return b
}

// Text formats b for a terminal: each resource with its differences, and then the totals.
func (b Briefing) Text() string {
	t := new(strings.Builder)
	for _, l := range b.Lines {
		t.WriteString(lineText(l.Outcome, l.Ref, l.Action, l.Reason))
		for _, d := range l.Differences {
			fmt.Fprintf(t, "           %s %s → %s\n", d.Field, cmp.Or(d.Is, "-"), d.Want)
		}
	}
	return t.String() + b.summaryLine()
}

func (b Briefing) summaryLine() string {
	generation := "applied locally"
	if b.Generation > 0 {
		generation = fmt.Sprintf("generation %d", b.Generation)
	}
	return fmt.Sprintf("outcome: %s (%d ok, %d kept, %d unknown, %d failed), %s, %s\n", b.Outcome, b.Sum[OutcomeOK], b.Sum[OutcomeKept],
		b.Sum[OutcomeUnknown], b.Sum[OutcomeFailed], generation, b.Finished.Local().Format(time.DateTime))
}

// maxNoteLines is the maximum number of resources that the login note lists.
const maxNoteLines = 10

// LoginNote formats b for the machine's login banner. It lists the resources that
// are not ok, but omits reasons and differences, which may concern files that the user
// cannot read.
func (b Briefing) LoginNote() string {
	note := "This machine is managed by muster-host; " + b.summaryLine()
	notOK := 0
	for _, l := range b.Lines {
		if l.Outcome == OutcomeOK {
			continue
		}
		notOK++
		if notOK <= maxNoteLines {
			note += lineText(l.Outcome, l.Ref, "", "")
		}
	}
	if notOK > maxNoteLines {
		note += fmt.Sprintf("and %d more\n", notOK-maxNoteLines)
	}
	if notOK > 0 {
		note += "Run `muster-host briefing` as root for details.\n"
	}
	return note
}

// maxSummaryLines is the maximum number of resources that Report.Summary lists.
const maxSummaryLines = 5

// Summary describes the apply in one line for the log. It returns "" if no resource was changed,
// failed or has an unknown outcome.
func (r Report) Summary() string {
	sum := r.CountOutcomes()
	var counts []string
	for _, o := range []Outcome{OutcomeChanged, OutcomeFailed, OutcomeUnknown} {
		if sum[o] > 0 {
			counts = append(counts, fmt.Sprintf("%d %s", sum[o], o))
		}
	}
	if len(counts) == 0 {
		return ""
	}
	text := fmt.Sprintf("applied generation %d (%s): %s of %d", r.Generation, r.Trigger, strings.Join(counts, ", "), len(r.Lines))
	listed := 0
	for _, l := range r.Lines {
		if l.Outcome == OutcomeOK || l.Outcome == OutcomeKept {
			continue
		}
		listed++
		if listed > maxSummaryLines {
			return text + "; and more, see muster-host briefing"
		}
		text += "; " + strings.Join(strings.Fields(l.Text()), " ")
	}
	return text
}

// Text formats the line for a terminal.
func (l Line) Text() string { return lineText(l.Outcome, l.Ref, l.Action, l.Reason) }

func lineText(o Outcome, ref Ref, action LineAction, reason string) string {
	text := fmt.Sprintf("%-8s %s", o, ref)
	if action != "" {
		text += "  " + string(action)
	}
	if reason != "" {
		text += ": " + reason
	}
	return text + "\n"
}

// briefingOutcome maps an outcome to one of the four that a Briefing uses.
func briefingOutcome(o Outcome) Outcome {
	if o == OutcomeChanged {
		return OutcomeOK
	}
	return Worst(o) // turns an unrecognized outcome into OutcomeUnknown
}
