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

// placeholders lists the patterns of values that differ from run to run, and the text that replaces
// each value before a comparison. The replacements are applied in order.
var placeholders = []struct {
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

// CompareOutput returns an error unless the output that a documentation page shows (the first argument)
// matches what the command really printed (the second). The two must be equal, with these exceptions:
//
//   - An ID, key, digest, time, duration, percentage, size with a fraction, port or simulated address
//     equals any other value of its kind.
//   - Two texts are equal if one of the regular expressions in the remaining arguments matches both.
//   - Blank lines and the widths of columns do not matter.
//   - A line "..." on the page stands for any number of lines.
//   - The page may leave out the progress lines of --wait, even without "...".
func CompareOutput(shown, printed string, varying ...string) error {
	want, got := normalizeOutput(shown, varying), normalizeOutput(printed, varying)
	// Because lines can be skipped, the page's lines so far may match the real output in several ways.
	// ends holds, in ascending order, each index into got at which one of those matches ends.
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

// skipLines returns each line index that can be reached from one of the given start indexes by skipping
// zero or more lines that begin with the prefix. The start indexes and the result are in ascending order.
func skipLines(starts []int, lines []string, prefix string) (ends []int) {
	reached := false
	for n := starts[0]; n <= len(lines); n++ {
		skipsPreviousLine := reached && strings.HasPrefix(lines[n-1], prefix)
		reached = skipsPreviousLine || slices.Contains(starts, n)
		if reached {
			ends = append(ends, n)
		}
	}
	return ends
}

// normalizeOutput replaces the values that vary between runs with placeholders, and returns the lines
// that are not blank.
func normalizeOutput(text string, varying []string) (lines []string) {
	for i, pattern := range varying {
		text = regexp.MustCompile(pattern).ReplaceAllString(text, fmt.Sprintf("<varying %d>", i))
	}
	for _, s := range placeholders {
		text = s.value.ReplaceAllString(text, s.replacement)
	}
	for line := range strings.Lines(text) {
		line = strings.TrimRight(line, " \r\n")
		if line != "" {
			lines = append(lines, line)
		}
	}
	return lines
}
