package setup

import (
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
	"strings"
)

// A Progress is what a machine says, on the boot bus, of a setup on its way:
// that a step begins, or, without Step, a line that its script wrote.
type Progress struct {
	Epoch   int64  `json:"epoch"`
	Step    string `json:"step,omitempty"`
	Percent int    `json:"percent"`
	Text    string `json:"text,omitempty"`
}

// maxProgress bounds one message, in bytes.
const maxProgress = 4 << 10

func isStepName(name string) bool {
	return name != "" && len(name) <= 32 && name[0] >= 'a' && name[0] <= 'z' && strings.Trim(name, "abcdefghijklmnopqrstuvwxyz0123456789-") == ""
}

// ParseProgress reads a message, which comes from a machine that nobody trusts.
func ParseProgress(body []byte) (Progress, error) {
	var p Progress
	if len(body) > maxProgress {
		return p, fmt.Errorf("its report of progress has %d bytes", len(body))
	}
	if err := json.Unmarshal(body, &p); err != nil {
		return p, fmt.Errorf("its report of progress cannot be read: %v", err)
	}
	switch {
	case p.Step != "" && !isStepName(p.Step):
		return p, errors.New("its report of progress names no step")
	case p.Step == "" && strings.TrimSpace(p.Text) == "":
		return p, errors.New("its report of progress says nothing")
	}
	p.Percent = min(max(p.Percent, 0), 100)
	return p, nil
}

// StepLine is the line by which a setup says on standard output that a step
// begins. Steps count from 1.
func StepLine(step, of int, name, text string) string {
	return fmt.Sprintf("setup %d/%d %s: %s", step, of, name, text)
}

// parseStepLine reads such a line, with the host's name before it or without.
func parseStepLine(line string) (step, of int, name, text string, is bool) {
	rest, is := strings.CutPrefix(strings.TrimPrefix(line, "muster-host: "), "setup ")
	count, rest, _ := strings.Cut(rest, " ")
	first, second, _ := strings.Cut(count, "/")
	name, text, ended := strings.Cut(rest, ": ")
	step, ok1 := stepNumber(first)
	of, ok2 := stepNumber(second)
	return step, of, name, text, is && ok1 && ok2 && ended && isStepName(name) && !strings.Contains(text, "\n")
}

func stepNumber(digits string) (int, bool) {
	n, err := strconv.Atoi(digits)
	return n, err == nil && len(digits) <= 3 && strings.Trim(digits, "0123456789") == ""
}

// ParseLine makes a report of a line that a setup wrote; of one that says that a
// step begins, with how much is done by then. Percent is otherwise that of the
// line before. Words that carry the proof of success make no report.
func ParseLine(epoch int64, percent int, line string) (Progress, bool) {
	line = strings.TrimSpace(line)
	if _, _, secret := ParseSentinel(line); secret || line == "" {
		return Progress{}, false
	}
	if n, of, name, text, is := parseStepLine(line); is && n >= 1 && n <= of {
		return Progress{epoch, name, StepPercent(n, of), text}, true
	}
	if len(line) > 512 {
		line = strings.ToValidUTF8(line[:512], "")
	}
	return Progress{Epoch: epoch, Percent: percent, Text: line}, true
}

// StepPercent is how much is done when a step begins.
func StepPercent(step, of int) int { return (step - 1) * 100 / of }
