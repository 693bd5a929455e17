package resource

import (
	"fmt"
	"strings"
	"time"
)

// A Briefing summarizes a report for a person who has just adopted a machine. Each
// resource is ok, kept, unknown or failed. Scripts read it too, so its fields and
// values are stable.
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
	Ref     Ref     `json:"ref"`
	Outcome Outcome `json:"outcome"` // ok, kept, unknown or failed
	Did     string  `json:"did,omitempty"`
	Reason  string  `json:"reason,omitempty"`
	// Differences lists how a kept resource differs from its declaration.
	Differences []Difference `json:"differences,omitempty"`
}

// Briefing summarizes r. A changed resource counts as ok.
func (r Report) Briefing() Briefing {
	b := Briefing{Generation: r.Generation, Trigger: r.Trigger, Finished: r.Finished, Version: r.Version, Outcome: brief(r.Outcome), Lines: []BriefingLine{},
		Sum: map[Outcome]int{OutcomeOK: 0, OutcomeKept: 0, OutcomeUnknown: 0, OutcomeFailed: 0}}
	for _, l := range r.Lines {
		line := BriefingLine{Ref: l.Ref, Outcome: brief(l.Outcome), Did: l.Did, Reason: l.Reason}
		if line.Outcome == OutcomeKept {
			line.Differences = l.Differences
		}
		b.Sum[line.Outcome]++
		b.Lines = append(b.Lines, line)
	}
	return b
}

// Text formats the briefing for a terminal.
func (b Briefing) Text() string {
	t := new(strings.Builder)
	for _, l := range b.Lines {
		t.WriteString(lineText(l.Outcome, l.Ref, l.Did, l.Reason))
		for _, d := range l.Differences {
			is := d.Is
			if is == "" {
				is = "-"
			}
			fmt.Fprintf(t, "           %s %s → %s\n", d.Field, is, d.Want)
		}
	}
	return t.String() + b.sum()
}

func (b Briefing) sum() string {
	generation := "applied locally"
	if b.Generation > 0 {
		generation = fmt.Sprintf("generation %d", b.Generation)
	}
	return fmt.Sprintf("outcome: %s (%d ok, %d kept, %d unknown, %d failed), %s, %s\n", b.Outcome, b.Sum[OutcomeOK], b.Sum[OutcomeKept],
		b.Sum[OutcomeUnknown], b.Sum[OutcomeFailed], generation, b.Finished.Local().Format(time.DateTime))
}

// noteLines is the number of resources that the login note lists.
const noteLines = 10

// Note formats the briefing for the login banner. It lists the resources that are not
// ok, but omits reasons and differences, which may concern files that the user cannot
// read.
func (b Briefing) Note() string {
	t, named := "This machine is managed by muster-host; "+b.sum(), 0
	for _, l := range b.Lines {
		if l.Outcome == OutcomeOK {
			continue
		}
		if named++; named <= noteLines {
			t += lineText(l.Outcome, l.Ref, "", "")
		}
	}
	if named > noteLines {
		t += fmt.Sprintf("and %d more\n", named-noteLines)
	}
	if named > 0 {
		t += "Run `muster-host briefing` as root for details.\n"
	}
	return t
}

// newsMost is the number of resources that a log line lists.
const newsMost = 5

// News returns a one-line summary for the log, or "" if nothing changed or failed.
func (r Report) News() string {
	sum, words := r.Sum(), []string{}
	for _, o := range []Outcome{OutcomeChanged, OutcomeFailed, OutcomeUnknown} {
		if sum[o] > 0 {
			words = append(words, fmt.Sprintf("%d %s", sum[o], o))
		}
	}
	if len(words) == 0 {
		return ""
	}
	text := fmt.Sprintf("applied generation %d (%s): %s of %d", r.Generation, r.Trigger, strings.Join(words, ", "), len(r.Lines))
	named := 0
	for _, l := range r.Lines {
		if l.Outcome == OutcomeOK || l.Outcome == OutcomeKept {
			continue
		}
		if named++; named > newsMost {
			return text + "; and more, see muster-host briefing"
		}
		text += "; " + strings.Join(strings.Fields(l.Text()), " ")
	}
	return text
}

// Text formats the line for a terminal.
func (l Line) Text() string { return lineText(l.Outcome, l.Ref, l.Did, l.Reason) }

func lineText(o Outcome, ref Ref, did, reason string) string {
	text := fmt.Sprintf("%-8s %s", o, ref)
	if did != "" {
		text += "  " + did
	}
	if reason != "" {
		text += ": " + reason
	}
	return text + "\n"
}

func brief(o Outcome) Outcome {
	if o = Worst(o); o == OutcomeChanged {
		return OutcomeOK
	}
	return o
}
