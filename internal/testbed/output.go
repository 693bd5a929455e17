package testbed

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
)

const (
	duration       = `(?:\d+(?:\.\d+)?(?:ms|[smhd]))+`
	progressPrefix = "waiting for "
)

// shapes lists the values that differ from run to run, and what replaces them in a comparison. They are
// applied in order.
var shapes = []struct {
	value       *regexp.Regexp
	replacement string
}{
	{regexp.MustCompile(`\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b`), "<UUID>"},
	{regexp.MustCompile(`[\w+/]{43}=`), "<key>"},
	{regexp.MustCompile(`\b\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d+)?Z`), "<RFC 3339 time>"},
	{regexp.MustCompile(`\b\d{4}-\d\d-\d\d \d\d:\d\d(?::\d\d(?:\.\d+)?)?`), "<time>"},
	{regexp.MustCompile(`(?m)^\d\d:\d\d:\d\d `), "<time of day> "},
	{regexp.MustCompile(`\b[0-9a-f]{64}\b`), "<digest>"},
	{regexp.MustCompile(`\b[0-9a-f]{8,}\b`), "<ID>"},
	{regexp.MustCompile(`\b(?:` + duration + ` ago|in ` + duration + `|now|due)\b`), "<relative time>"},
	{regexp.MustCompile(`\b` + duration + `\b`), "<duration>"},
	{regexp.MustCompile(`\b\d+%`), "<percentage>"},
	{regexp.MustCompile(`\b\d+\.\d+ [kKMGT]i?B\b`), "<measured size>"},
	{regexp.MustCompile(`\b127\.77\.\d+\.\d+\b`), "<simulated address>"},
	{regexp.MustCompile(`\b(\d+\.\d+\.\d+\.\d+):\d+\b`), "$1:<port>"},
	{regexp.MustCompile(`(\S) +`), "$1 "},
}

// CompareOutput returns an error unless a command printed what a page shows.
//
// An ID, key, digest, time, duration, percentage, size with a fraction, port or simulated address equals any other of
// its kind, and so does whatever matches the same one of the regular expressions in varying. Blank lines and the
// widths of columns do not matter. A line "..." in shown stands for any number of lines, and the progress of --wait may
// be left out without one. All else must be equal.
func CompareOutput(shown, printed string, varying ...string) error {
	want, got := normalizeOutput(shown, varying), normalizeOutput(printed, varying)
	// ends holds, in order, each number of printed lines that the shown lines so far can account for.
	ends := skipLines([]int{0}, got, progressPrefix)
	for _, line := range want {
		if line == "..." {
			ends = skipLines(ends, got, "")
			continue
		}
		var next []int
		for _, n := range ends {
			if n < len(got) && got[n] == line {
				next = append(next, n+1)
			}
		}
		if len(next) == 0 {
			return fmt.Errorf("the page shows the line %q, but the output is:\n%s", line, printed)
		}
		ends = skipLines(next, got, progressPrefix)
	}
	if last := slices.Max(ends); last < len(got) {
		return fmt.Errorf("the page omits the line %q of this output:\n%s", got[last], printed)
	}
	return nil
}

// skipLines returns the positions that can be reached from those in starts by skipping lines with a prefix.
func skipLines(starts []int, lines []string, prefix string) (ends []int) {
	reached := false
	for n := starts[0]; n <= len(lines); n++ {
		reached = slices.Contains(starts, n) || reached && strings.HasPrefix(lines[n-1], prefix)
		if reached {
			ends = append(ends, n)
		}
	}
	return ends
}

func normalizeOutput(text string, varying []string) (lines []string) {
	for i, pattern := range varying {
		text = regexp.MustCompile(pattern).ReplaceAllString(text, fmt.Sprintf("<varying %d>", i))
	}
	for _, s := range shapes {
		text = s.value.ReplaceAllString(text, s.replacement)
	}
	for line := range strings.Lines(text) {
		if line = strings.TrimRight(line, " \r\n"); line != "" {
			lines = append(lines, line)
		}
	}
	return lines
}
