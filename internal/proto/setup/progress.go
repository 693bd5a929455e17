package setup

import (
	"errors"
	"fmt"
	"strconv"
	"strings"

	"muster.internal/api/strictjson"
)

// A Progress is a message from a machine to its booter about a running setup. It reports the start
// of a step or, if Step is empty, a line of script output.
type Progress struct {
	Attempt int64  `json:"attempt"`
	Step    string `json:"step,omitempty"`
	Percent int    `json:"percent"`
	Text    string `json:"text,omitempty"`
}

// maxProgress is the size limit of one message, in bytes.
const maxProgress = 4 << 10

// isStepName reports whether name is up to 32 lower-case letters, digits and hyphens, and
// starts with a letter.
func isStepName(name string) bool {
	if name == "" || len(name) > 32 {
		return false
	}
	startsWithLetter := name[0] >= 'a' && name[0] <= 'z'
	return startsWithLetter && strings.Trim(name, "abcdefghijklmnopqrstuvwxyz0123456789-") == ""
}

// ParseProgress parses and validates a message from an untrusted machine.
func ParseProgress(body []byte) (Progress, error) {
	var p Progress
	if len(body) > maxProgress {
		return p, fmt.Errorf("progress report is too large: %d bytes", len(body))
	}
	if err := (strictjson.Options{IgnoreUnknown: true, RepairText: true}).Unmarshal(body, &p); err != nil {
		return p, fmt.Errorf("cannot parse progress report: %v", err)
	}
	switch {
	case p.Step != "" && !isStepName(p.Step):
		return p, errors.New("progress report has an invalid step name")
	case p.Step == "" && strings.TrimSpace(p.Text) == "":
		return p, errors.New("progress report is empty")
	}
	p.Percent = min(max(p.Percent, 0), 100)
	return p, nil
}

// StepLine returns the line that a setup prints to standard output when a step starts.
// Steps are numbered from 1.
func StepLine(step, of int, name, text string) string {
	return fmt.Sprintf("setup %d/%d %s: %s", step, of, name, text)
}

// parseStepLine parses a StepLine, with an optional "muster-host: " prefix.
func parseStepLine(line string) (step, of int, name, text string, ok bool) {
	rest, hasPrefix := strings.CutPrefix(strings.TrimPrefix(line, "muster-host: "), "setup ")
	count, rest, _ := strings.Cut(rest, " ")

	first, second, _ := strings.Cut(count, "/")
	step, hasStep := stepNumber(first)
	of, hasTotal := stepNumber(second)
	validCount := hasStep && hasTotal

	name, text, hasText := strings.Cut(rest, ": ")
	validTitle := hasText && isStepName(name) && !strings.Contains(text, "\n")
	return step, of, name, text, hasPrefix && validCount && validTitle
}

// stepNumber parses one to three decimal digits.
func stepNumber(digits string) (int, bool) {
	n, err := strconv.Atoi(digits)
	return n, err == nil && len(digits) <= 3 && strings.Trim(digits, "0123456789") == ""
}

// ParseLine converts a line of setup output to a Progress. For a line in the format of StepLine, the
// percentage is computed from the step's number. For any other line, it is the argument percent.
// ParseLine returns false for blank lines, and for the success line (see Sentinel), which contains
// a secret.
func ParseLine(attempt int64, percent int, line string) (Progress, bool) {
	line = strings.TrimSpace(line)
	if _, _, secret := ParseSentinel(line); secret || line == "" {
		return Progress{}, false
	}
	if step, of, name, text, ok := parseStepLine(line); ok && step >= 1 && step <= of {
		return Progress{Attempt: attempt, Step: name, Percent: StepPercent(step, of), Text: text}, true
	}
	if len(line) > 512 {
		line = strings.ToValidUTF8(line[:512], "")
	}
	return Progress{Attempt: attempt, Percent: percent, Text: line}, true
}

// StepPercent returns the percentage completed at the start of a step.
func StepPercent(step, of int) int { return (step - 1) * 100 / of }
