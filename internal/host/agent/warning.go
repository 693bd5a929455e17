package agent

import (
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

const (
	// WarningInterval is the pause between two rounds of the modules' warnings commands.
	WarningInterval = 30 * time.Second
	// WarningTimeout limits one run.
	WarningTimeout = 30 * time.Second
	// warningPatience is the number of consecutive runs after which a failure or the absence of a
	// warning counts. A command often fails while its placement starts.
	warningPatience = 2
	// warningTextInterval keeps a number in a warning's text from causing an upload after every run.
	warningTextInterval = 5 * time.Minute
	// maxWarningText is within what the control plane stores unchanged.
	maxWarningText = 480
)

// A WarningCheck is the warnings command of one placement.
type WarningCheck struct {
	Command, Environment []string

	answered bool
	failures int // consecutive
	active   []activeWarning
}

type activeWarning struct {
	api.Warning
	textAt time.Duration // since boot
	absent int           // consecutive runs that lacked it
}

// A WarningTracker keeps the results of the warnings commands of a declaration. The zero value has none.
type WarningTracker struct {
	checks map[string]*WarningCheck // by placement ID
}

// Applied switches to the commands of d, and reports whether any is new.
func (t *WarningTracker) Applied(d *resource.Declaration) (added bool) {
	was := t.checks
	t.checks = map[string]*WarningCheck{}
	for _, c := range d.Commands {
		if len(c.Warnings) == 0 {
			continue
		}
		check := was[c.ID]
		if check == nil || !slices.Equal(check.Command, c.Warnings) {
			check, added = &WarningCheck{Command: c.Warnings, Environment: c.Env()}, true
		}
		t.checks[c.ID] = check
	}
	return added
}

// Checks returns the commands to run, by placement ID. Applied does not modify the result.
func (t *WarningTracker) Checks() map[string]*WarningCheck { return t.checks }

// Annotate adds the warnings to the health of their placements.
func (t *WarningTracker) Annotate(all []api.PlacementHealth) []api.PlacementHealth {
	for i := range all {
		c := t.checks[all[i].ID]
		all[i].Warnings, all[i].WarningsPending = c.warnings(), c != nil && !c.answered
	}
	api.BoundWarnings(all)
	return all
}

func (c *WarningCheck) warnings() (all []api.Warning) {
	for i := 0; c != nil && i < len(c.active); i++ {
		all = append(all, c.active[i].Warning)
	}
	return all
}

// Record takes the outcome of one run, and the sanitized lines of its standard output. It reports
// whether there is news for the control plane.
func (c *WarningCheck) Record(o TaskOutcome, lines []string, now time.Duration) (changed bool) {
	found := parseWarnings(lines)
	if o.OK {
		c.failures = 0
	} else if c.failures++; c.failures < warningPatience {
		return false
	} else {
		found = []api.Warning{{Level: api.LevelWarning, Code: api.WarningUnchecked, Text: "the module's warnings command fails: " + o.Output}}
	}
	before, was, first := c.warnings(), c.active, !c.answered
	c.active, c.answered = nil, true
	for _, w := range found {
		next := activeWarning{Warning: w, textAt: now}
		i := slices.IndexFunc(was, func(a activeWarning) bool { return a.Code == w.Code && a.Level == w.Level })
		if i >= 0 && (was[i].Text == w.Text || now-was[i].textAt < warningTextInterval) {
			next.Text, next.textAt = was[i].Text, was[i].textAt
		}
		c.active = append(c.active, next)
	}
	for _, a := range was {
		if a.absent++; o.OK && a.absent < warningPatience && a.Code != api.WarningUnchecked && api.FindWarning(found, a.Code) == nil {
			c.active = append(c.active, a)
		}
	}
	slices.SortFunc(c.active, func(a, b activeWarning) int { return a.Compare(b.Warning) })
	return first || !slices.Equal(before, c.warnings())
}

// parseWarnings turns a line that is not a warning into one, so that a misspelled level hides nothing.
func parseWarnings(lines []string) []api.Warning {
	var found []api.Warning
	for _, line := range lines {
		words := strings.Fields(line)
		if len(words) == 0 {
			continue
		}
		var w api.Warning
		if len(words) > 1 {
			w = api.Warning{Level: api.WarningLevel(words[0]), Code: words[1], Text: strings.Join(words[2:], " ")}
		}
		if !w.Valid() {
			w = api.Warning{Level: api.LevelWarning, Code: "INVALID_OUTPUT",
				Text: `the module's warnings command must print "warning CODE text" or "error CODE text", but printed: ` + line}
		}
		if n := len(w.Text); n > maxWarningText { // the end has the remedy
			w.Text = strings.ToValidUTF8(w.Text[:maxWarningText/2]+"…"+w.Text[n-maxWarningText/2:], "")
		}
		found = append(found, w)
	}
	one := []api.PlacementHealth{{Warnings: found}}
	api.BoundWarnings(one)
	return one[0].Warnings
}
