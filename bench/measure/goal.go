//go:build linux

package measure

import (
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"strconv"
	"strings"
	"text/tabwriter"
)

// goalsEnv names a file in which Goals.Report saves the goals as rows of a Markdown table, for scripts/benchmarks.
const goalsEnv = "MUSTER_BENCH_GOALS"

// A Goal is a measurement and its limit.
type Goal struct {
	What      string  `json:"what"`
	Measured  float64 `json:"measured"` // NaN if it could not be measured
	Limit     float64 `json:"limit"`    // infinite for a figure that is only reported
	IsMinimum bool    `json:"at_least"`
}

// IsMet reports whether the measurement exists and is within the limit.
func (g Goal) IsMet() bool {
	if g.IsMinimum {
		return g.Measured >= g.Limit
	}
	return g.Measured <= g.Limit
}

func (g Goal) formatLimit() string {
	if math.IsInf(g.Limit, 1) {
		return "none"
	}
	if g.IsMinimum {
		return fmt.Sprintf("≥%g", g.Limit)
	}
	return fmt.Sprintf("≤%g", g.Limit)
}

// formatMeasured rounds the measurement to three digits, or to more if those would hide a miss.
func (g Goal) formatMeasured() string {
	if math.IsNaN(g.Measured) {
		return "not measured"
	}
	rounded := g
	for digits := 3; ; digits++ {
		rounded.Measured, _ = strconv.ParseFloat(fmt.Sprintf("%.*g", digits, g.Measured), 64) // the text is a number
		if rounded.IsMet() == g.IsMet() {
			return strconv.FormatFloat(rounded.Measured, 'f', -1, 64)
		}
	}
}

// Goals holds the goals of one benchmark.
type Goals []Goal

// Add adds a goal with an upper limit. The last arguments describe the measurement, as for fmt.Sprintf.
func (all *Goals) Add(measured, limit float64, format string, args ...any) {
	*all = append(*all, Goal{What: fmt.Sprintf(format, args...), Measured: measured, Limit: limit})
}

// Report prints the goals, and saves them in the file that goalsEnv names, if any. A missed goal is no error.
func (all Goals) Report(w io.Writer) error {
	var rows strings.Builder
	t := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	fmt.Fprint(t, "\nfigure\tmeasured\tgoal\t\n")
	for _, g := range all {
		verdict, emphasis := "met", ""
		switch {
		case math.IsNaN(g.Measured):
			verdict = ""
		case !g.IsMet():
			verdict, emphasis = "MISSED", "**"
		}
		fmt.Fprintf(t, "%s\t%s\t%s\t%s\n", g.What, g.formatMeasured(), g.formatLimit(), verdict)
		fmt.Fprintf(&rows, "| %s | %s | %s |\n", g.What, emphasis+g.formatMeasured()+emphasis, g.formatLimit())
	}
	if err := t.Flush(); err != nil {
		return err
	}
	file := os.Getenv(goalsEnv)
	if file == "" {
		return nil
	}
	return os.WriteFile(file, []byte(rows.String()), 0o644)
}

// Judge is like Report, but also returns an error for each goal that is not met.
func (all Goals) Judge(w io.Writer) error {
	errs := []error{all.Report(w)}
	for _, g := range all {
		if !g.IsMet() {
			errs = append(errs, fmt.Errorf("a goal was missed: %s", g.What))
		}
	}
	return errors.Join(errs...)
}
