// Package burnin holds the rules of a burn-in, a stress test of a machine's memory and disks: what counts
// as a pass, when a part is slow, and which hardware faults (conditions) are recorded as a result.
package burnin

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/condition"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/lifecycle"
)

const (
	// overtime is how much longer than its duration a burn-in may take, to load its tools and fill the memory.
	overtime = time.Hour
	// tolerance is the fraction of the requested duration that a test must have run to pass. It is below 1
	// because clocks differ and the tools round their times.
	tolerance = 0.99

	// These limit the values in a machine's report.
	maxName    = 80      // bytes
	maxProblem = 300     // bytes
	maxSpeed   = 1 << 50 // bytes per second
)

// Deadline returns when b expires unless its machine reports again, or nil if b has ended.
func Deadline(b *api.BurnIn, now time.Time) *time.Time {
	if !b.State.IsOpen() {
		return nil
	}
	left := b.RequestedAt.Add(b.Duration() + overtime).Sub(now)
	return new(now.Add(min(left, lifecycle.BurnInTimeout(b.State))).UTC())
}

// Parts identifies what a burn-in of a machine tests.
type Parts struct {
	Disks  int    // the number of disks, not counting removable and remote disks
	Digest string // changes when a board, processor, DIMM or one of those disks is added, removed or replaced
}

// PartsOf returns the Parts of a machine. It takes the board, processors and DIMMs from h, and the disks
// from the second argument instead of h.Disks.
func PartsOf(h api.Hardware, disks []api.Disk) (p Parts) {
	all := []string{h.Serial}
	for _, c := range h.CPUs {
		all = append(all, c.Socket+" "+c.Model)
	}
	for _, d := range h.DIMMs {
		all = append(all, fmt.Sprint(d.Slot, " ", d.SizeMiB, " ", d.Serial))
	}
	for _, d := range disks {
		if !d.Removable && !d.Remote {
			all = append(all, fmt.Sprint(d.Identity(), " ", d.Size))
			p.Disks++
		}
	}
	slices.Sort(all) // the order of disks can change with each boot
	p.Digest = fmt.Sprintf("%.16x", sha256.Sum256([]byte(strings.Join(all, "\n"))))
	return p
}

// Observe copies a machine's report into b. If the report ends the burn-in, Observe returns the event to
// pass to End and, unless the event is a pass, the reason. Otherwise both results are empty. The argument
// disks is the number of disks that the machine is known to have, all of which must be tested for a pass.
func Observe(b *api.BurnIn, r api.BurnInReport, disks int, now time.Time) (end api.Event, problem string) {
	if len(r.Checks) > api.MaxBurnInChecks {
		return lifecycle.InterruptBurnIn, fmt.Sprintf("the machine has more than %d disks", api.MaxBurnInChecks-1)
	}
	if r.Problem != "" && len(r.Checks) == 0 {
		// Leave b.Checks alone, so that a fault from an earlier report still counts.
		return lifecycle.InterruptBurnIn, condition.CleanText(r.Problem, maxProblem)
	}
	b.Percent = min(max(r.Percent, 0), 99) // End sets 100 for a pass
	b.Checks = nil
	for _, c := range r.Checks {
		b.Checks = append(b.Checks, verify(c, b.Duration()))
	}
	if !r.Done {
		return "", ""
	}

	// The machine says that it is done. Verify that it tested everything for long enough.
	unfinished := func(c api.BurnInCheck) bool { return c.State != api.BurnInPassed && c.State != api.BurnInSkipped }
	testsMemory := func(c api.BurnInCheck) bool { return c.Part == api.BurnInMemory && c.State == api.BurnInPassed }
	testedDisks := 0
	for _, c := range b.Checks {
		if c.Part != api.BurnInMemory && c.State == api.BurnInPassed {
			testedDisks++
		}
	}
	switch elapsed := now.Sub(b.RequestedAt); {
	case slices.ContainsFunc(b.Checks, unfinished):
		return lifecycle.InterruptBurnIn, describe(b.Checks, unfinished)
	case !slices.ContainsFunc(b.Checks, testsMemory):
		return lifecycle.InterruptBurnIn, "the machine did not test its memory"
	case testedDisks < disks:
		return lifecycle.InterruptBurnIn, fmt.Sprintf("the machine tested %d of its %s", testedDisks, api.Count(disks, "disk"))
	case elapsed.Seconds() < tolerance*b.Duration().Seconds():
		return lifecycle.InterruptBurnIn, "the machine reported a pass after only " + display.Duration(elapsed)
	}
	return lifecycle.PassBurnIn, ""
}

// verify returns a reported check with its texts cleaned and its numbers clamped. It marks a passed check as
// incomplete if the check ran for less than the given duration, because the test tools also report success
// when a signal stops them.
func verify(c api.BurnInCheck, duration time.Duration) api.BurnInCheck {
	c.Part = condition.CleanText(c.Part, maxName)
	c.Kind = condition.CleanText(c.Kind, maxName)
	c.Problem = condition.CleanText(c.Problem, maxProblem)
	c.Size = max(c.Size, 0)
	c.Bytes = min(max(c.Bytes, 0), c.Size)
	c.Speed = min(max(c.Speed, 0), maxSpeed)
	c.PeerSpeed, c.Slow = 0, false // only Compare may set these
	switch c.State {
	case api.BurnInRunning, api.BurnInFailed, api.BurnInIncomplete, api.BurnInSkipped:
	case api.BurnInPassed:
		if c.Seconds < tolerance*duration.Seconds() {
			c.State = api.BurnInIncomplete
			c.Problem = fmt.Sprintf("the test stopped after %.0f of %.0f seconds", max(c.Seconds, 0), duration.Seconds())
		}
	default:
		c.State, c.Problem = api.BurnInIncomplete, "the machine reported an unknown state"
	}
	return c
}

// describe returns the part and the problem of the first check that matches, and counts the other
// matching checks. At least one check must match.
func describe(checks []api.BurnInCheck, matches func(api.BurnInCheck) bool) string {
	found := slices.DeleteFunc(slices.Clone(checks), func(c api.BurnInCheck) bool { return !matches(c) })
	text := found[0].Part + ": " + cmp.Or(found[0].Problem, "the test did not finish")
	if len(found) > 1 {
		text += " (and " + api.Count(len(found)-1, "other part") + ")"
	}
	return text
}

func failed(c api.BurnInCheck) bool { return c.State == api.BurnInFailed }

// End ends the open burn-in b with event e, and returns the event that took effect. If any check has
// failed, the burn-in fails regardless of e, even if it was canceled or has expired.
func End(b *api.BurnIn, e api.Event, problem string, now time.Time) (api.Event, error) {
	if slices.ContainsFunc(b.Checks, failed) {
		e, problem = lifecycle.FailBurnIn, describe(b.Checks, failed)
	}
	next, allowed := lifecycle.ApplyBurnIn(b.State, e)
	if !allowed {
		return e, api.Problemf(api.CodeConflict, "cannot apply %s to burn-in %s: its state is %s", e, b.ID, b.State)
	}
	b.State, b.Problem, b.EndedAt = next, problem, new(now.UTC())
	if next == api.BurnInPassed {
		b.Percent = 100
	}
	for i := range b.Checks {
		if c := &b.Checks[i]; c.State == api.BurnInRunning {
			c.State, c.Problem = api.BurnInIncomplete, "the test was cut short"
		}
	}
	return e, nil
}

// Conditions returns the hardware conditions that follow from a burn-in that has ended. The conditions
// of earlier burn-ins are cleared only if this burn-in finished every test.
func Conditions(b *api.BurnIn) condition.Report {
	r := condition.Report{Source: api.SourceBurnIn}
	add := func(key string, severity api.Severity, message, remedy string) {
		r.Findings = append(r.Findings, condition.Finding{
			Key: key, Severity: severity, Message: message, Remedy: remedy + ", and repeat the burn-in", Occurrence: b.ID,
		})
	}
	finished := b.State == api.BurnInPassed || b.State == api.BurnInFailed
	for _, c := range b.Checks {
		repair, inspect := "replace the disk or its cable", "check the disk, its cable and its controller"
		if c.Part == api.BurnInMemory {
			repair, inspect = "replace the faulty DIMM or processor", "check the DIMMs, the cooling and the BIOS settings"
		}
		switch {
		case c.State == api.BurnInFailed:
			add(c.Part, api.SeverityCritical, c.Part+" failed its burn-in: "+c.Problem, repair)
		case c.State == api.BurnInIncomplete:
			finished = false
		case c.Slow:
			add(c.Part+"/slow", api.SeverityWarning, c.Part+" is slow: "+Detail(c), inspect)
		}
	}
	if b.State == api.BurnInIncomplete {
		add("incomplete", api.SeverityWarning, "the burn-in did not finish: "+b.Problem, "remove the cause")
	}
	if !finished {
		// The key "" marks the whole machine as unchecked, which keeps the conditions of earlier burn-ins.
		r.Unchecked = map[string]string{"": "the last burn-in did not finish"}
	}
	return r
}

// Label returns the state of b for display.
func Label(b api.BurnIn) display.Label { return label(b.State, b.IsSlow()) }

// CheckLabel returns the state of c for display.
func CheckLabel(c api.BurnInCheck) display.Label { return label(c.State, c.Slow) }

func label(s api.BurnInState, slow bool) display.Label {
	switch {
	case s == api.BurnInPassed && slow:
		return display.Label{Text: "slow", Severity: display.Warning}
	case s.IsOpen():
		return display.Label{Text: string(s), Severity: display.Busy}
	}
	return display.State(s)
}

// Summary describes the progress or the outcome of b in one line.
func Summary(b api.BurnIn) string {
	progress := fmt.Sprintf("%d%% of %s", b.Percent, display.ExactDuration(b.Duration()))
	firstSlow := slices.IndexFunc(b.Checks, func(c api.BurnInCheck) bool { return c.Slow })
	switch {
	case b.State == api.BurnInPending:
		return "the machine has not started yet"
	case b.State == api.BurnInRunning && len(b.Checks) == 0:
		return "the machine is preparing the tests"
	case b.State == api.BurnInRunning && slices.ContainsFunc(b.Checks, failed):
		return progress + "; " + describe(b.Checks, failed)
	case b.State == api.BurnInRunning:
		return progress
	case b.State != api.BurnInPassed:
		return b.Problem
	case firstSlow >= 0:
		return b.Checks[firstSlow].Part + ": " + Detail(b.Checks[firstSlow])
	}
	return "no fault in " + display.ExactDuration(b.Duration())
}

// Detail returns the speed of a check that has passed, and otherwise its problem.
func Detail(c api.BurnInCheck) string {
	switch speed := display.Size(c.Speed) + "/s"; {
	case c.State != api.BurnInPassed:
		return c.Problem
	case c.PeerSpeed == 0:
		return speed + ", too few peers to compare"
	default:
		return speed + ", against a median of " + display.Size(c.PeerSpeed) + "/s for this model"
	}
}

// Coverage says how much of the memory or disk a check has tested. It returns "" unless the check passed.
func Coverage(c api.BurnInCheck) string {
	switch {
	case c.State != api.BurnInPassed:
		return ""
	case c.Part == api.BurnInMemory:
		return display.BinarySize(c.Bytes) + " of " + display.BinarySize(c.Size)
	}
	return display.Size(c.Bytes) + " of " + display.Size(c.Size)
}
