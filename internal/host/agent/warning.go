package agent

import (
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

const (
	// WarningInterval is the pause between two rounds of warnings commands. A module may declare such a
	// command, which prints warnings about the module's application.
	WarningInterval = 30 * time.Second
	// WarningTimeout limits one run of a warnings command.
	WarningTimeout = 30 * time.Second
	// warningThreshold is the number of consecutive runs after which a failure of the command is
	// reported, or a warning that it no longer prints is cleared. It is more than one because a
	// command often fails while its placement starts.
	warningThreshold = 2
	// warningTextInterval is the least time between two updates of a warning's text. Otherwise a
	// changing number in the text would cause an upload after every run.
	warningTextInterval = 5 * time.Minute
	// maxWarningText limits a warning's text, in bytes, so that the control plane need not shorten it.
	maxWarningText = 480
)

// A WarningCheck is a command that prints warnings about one placement, with the command's recent results.
type WarningCheck struct {
	Command, Environment []string

	answered bool // the command has succeeded once, or has failed warningThreshold times in a row
	failures int  // consecutive failed runs
	active   []activeWarning
}

type activeWarning struct {
	api.Warning
	textAt time.Duration // time since boot at which the text was last updated
	absent int           // consecutive runs that did not print the warning
}

// A WarningTracker keeps a WarningCheck for each placement in the node's declaration that has a command
// for warnings. The zero value is an empty tracker.
type WarningTracker struct {
	checks map[string]*WarningCheck // by placement ID
}

// Applied switches to the warnings commands of the applied declaration d, and reports whether any of
// them is new or changed. An unchanged command keeps its results.
func (t *WarningTracker) Applied(d *resource.Declaration) (added bool) {
	previous := t.checks
	t.checks = map[string]*WarningCheck{}
	for _, c := range d.Commands {
		if len(c.Warnings) == 0 {
			continue
		}
		check := previous[c.ID]
		if check == nil || !slices.Equal(check.Command, c.Warnings) {
			check = &WarningCheck{Command: c.Warnings, Environment: c.Env()}
			added = true
		}
		t.checks[c.ID] = check
	}
	return added
}

// Checks returns the commands to run, by placement ID. The caller may keep the map, because Applied
// replaces it instead of modifying it.
func (t *WarningTracker) Checks() map[string]*WarningCheck { return t.checks }

// Annotate adds each placement's active warnings to its entry in a health report. It modifies the slice
// in place, and returns it.
func (t *WarningTracker) Annotate(all []api.PlacementHealth) []api.PlacementHealth {
	for i := range all {
		c := t.checks[all[i].ID]
		all[i].Warnings = c.warnings()
		all[i].WarningsPending = c != nil && !c.answered
	}
	api.BoundWarnings(all)
	return all
}

// warnings returns the active warnings of c, which may be nil.
func (c *WarningCheck) warnings() (all []api.Warning) {
	if c == nil {
		return nil
	}
	for _, a := range c.active {
		all = append(all, a.Warning)
	}
	return all
}

// Record updates the active warnings after one run of the command. lines is the command's sanitized
// standard output. Record reports whether the control plane needs an update, because the active warnings
// have changed or this is the command's first result.
func (c *WarningCheck) Record(o TaskOutcome, lines []string, now time.Duration) (changed bool) {
	found := parseWarnings(lines)
	if o.OK {
		c.failures = 0
	} else {
		c.failures++
		if c.failures < warningThreshold {
			return false
		}
		text := "the module's warnings command fails: " + o.Output
		found = []api.Warning{{Level: api.LevelWarning, Code: api.WarningUnchecked, Text: text}}
	}
	warningsBefore, previous := c.warnings(), c.active
	isFirstAnswer := !c.answered
	c.answered = true
	c.active = nil

	// A warning that was already active keeps its old text until warningTextInterval has passed.
	for _, w := range found {
		next := activeWarning{Warning: w, textAt: now}
		i := slices.IndexFunc(previous, func(a activeWarning) bool { return a.Code == w.Code && a.Level == w.Level })
		if i >= 0 && (previous[i].Text == w.Text || now-previous[i].textAt < warningTextInterval) {
			next.Text, next.textAt = previous[i].Text, previous[i].textAt
		}
		c.active = append(c.active, next)
	}

	// A warning that the command no longer prints stays until warningThreshold runs have lacked it.
	for _, a := range previous {
		a.absent++
		disappeared := o.OK && a.Code != api.WarningUnchecked && api.FindWarning(found, a.Code) == nil
		if disappeared && a.absent < warningThreshold {
			c.active = append(c.active, a)
		}
	}
	slices.SortFunc(c.active, func(a, b activeWarning) int { return a.Compare(b.Warning) })
	return isFirstAnswer || !slices.Equal(warningsBefore, c.warnings())
}

// parseWarnings parses the output of a warnings command, whose lines have the form "LEVEL CODE text". A
// malformed line becomes a warning itself, so that a misspelled level hides nothing.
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
		// A long text loses its middle, because the end usually has the remedy.
		if n := len(w.Text); n > maxWarningText {
			w.Text = strings.ToValidUTF8(w.Text[:maxWarningText/2]+"…"+w.Text[n-maxWarningText/2:], "")
		}
		found = append(found, w)
	}
	// Sort the warnings, and drop duplicates and those over the limit. BoundWarnings takes a whole health
	// report, so wrap them in one.
	health := []api.PlacementHealth{{Warnings: found}}
	api.BoundWarnings(health)
	return health[0].Warnings
}
