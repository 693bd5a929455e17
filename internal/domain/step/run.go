package step

import (
	"cmp"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/condition"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

const (
	maxProblem = 400 // bytes
	// silence is how long a machine may go without a report before the summary of its run says so.
	silence = time.Minute
)

// Deadline returns when a pending run expires, or when a run that has begun becomes overdue. It returns
// nil if the run has ended or is already overdue.
func Deadline(run api.StepRun) *time.Time {
	switch {
	case !run.State.IsOpen(), run.Overdue:
		return nil
	case run.State == api.RunPending:
		return new(run.RequestedAt.Add(api.BurnInSilence))
	}
	return new(run.BeganAt.Add(run.Step.Timeout()))
}

// Observe returns the event that a machine's report causes in an open run, or "" if the run goes on as it
// is. If the event ends the run, detail says why. reviewed are the disks that the run is bound to.
func Observe(run api.StepRun, r api.StepReport, reviewed []api.Disk) (e api.Event, detail string) {
	problem := condition.CleanText(inventory.RedactLine(r.Problem), maxProblem)
	switch {
	case run.State == api.RunPending:
		return observePending(r, problem, reviewed)
	case r.Restarted:
		return observeRestarted(run, r.Phase, problem)
	case run.State == api.RunRebooting:
		return "", "" // the machine has yet to go down
	case r.Phase == api.StepNeedsReboot && run.Step.Reboot:
		return lifecycle.RebootStep, ""
	case r.Phase != api.StepFinished:
		return "", "" // even without a valid answer, the program must be assumed to run
	case problem != "":
		return lifecycle.FailStep, problem
	case r.WasDone:
		return lifecycle.CompleteStep, "it was already done, and did not run"
	}
	return lifecycle.CompleteStep, "its check says that it is done"
}

func observePending(r api.StepReport, problem string, reviewed []api.Disk) (e api.Event, detail string) {
	switch {
	case r.Restarted:
		return lifecycle.WithdrawStep, "the machine restarted first"
	case r.Phase == api.StepNotAnswered:
		return lifecycle.WithdrawStep, problem
	case r.Phase == api.StepAwaitsPermit:
		if change := DiskChange(reviewed, r.Disks); change != "" {
			return lifecycle.WithdrawStep, condition.CleanText("since the review, "+change, maxProblem)
		}
		return lifecycle.BeginStep, ""
	case r.Phase == api.StepFinished:
		return lifecycle.FailStep, cmp.Or(problem, "the machine ended it without asking to begin")
	}
	return "", ""
}

// observeRestarted judges a run that has begun by the check that the machine has run after a restart.
func observeRestarted(run api.StepRun, phase api.StepPhase, problem string) (e api.Event, detail string) {
	switch {
	case phase != api.StepFinished && phase != api.StepNotAnswered:
		return "", ""
	case phase == api.StepFinished && problem == "" && run.Step.Reboot:
		// This also covers a vendor's tool that reboots the machine by itself.
		return lifecycle.CompleteStep, "after the reboot, its check says that it is done"
	case phase == api.StepFinished && run.State == api.RunRebooting:
		return lifecycle.FailStep, "after the reboot, " + problem
	}
	return lifecycle.InterruptStep, "the machine or its agent restarted during the step; " +
		cmp.Or(problem, "its check says that it is done")
}

// Apply changes run by the event e. It returns a conflict if the run's state does not allow e.
func Apply(run *api.StepRun, e api.Event, detail string, now time.Time) error {
	next, allowed := lifecycle.ApplyStep(run.State, e)
	if !allowed {
		return api.Problemf(api.CodeConflict, "cannot apply %s to %s: its state is %s", e, Title(*run), run.State)
	}
	run.State = next
	switch {
	case e == lifecycle.BeginStep:
		run.BeganAt = new(now.UTC())
	case e == lifecycle.OverdueStep:
		run.Overdue = true
	case !next.IsOpen():
		run.Detail, run.EndedAt = detail, new(now.UTC())
	}
	return nil
}

// CleanOutput returns the last lines of a machine's output, without control characters and known secrets.
func CleanOutput(lines []string) (clean []string) {
	for _, line := range lines[max(0, len(lines)-api.MaxStepLines):] {
		line = inventory.RedactLine(api.Mask(api.CleanLogText(line), '·', "\t"))
		if len(line) > 2*api.MaxStepLine { // masking can double the length of an honest line
			line = condition.CleanText(line, 2*api.MaxStepLine)
		}
		clean = append(clean, line)
	}
	return clean
}

// Title names a run in a sentence, as in "step raid1".
func Title(run api.StepRun) string { return "step " + run.Step.Name }

// NeedsAttention reports whether the run may have left its machine half prepared.
func NeedsAttention(run api.StepRun) bool {
	return run.State == api.RunFailed || run.State == api.RunInterrupted
}

// Label returns the state of run for display.
func Label(run api.StepRun) display.Label {
	switch {
	case run.State.IsOpen() && run.Overdue:
		return display.Label{Text: "overdue", Severity: display.Warning}
	case run.State.IsOpen():
		return display.Label{Text: string(run.State), Severity: display.Busy}
	case NeedsAttention(run):
		return display.Label{Text: string(run.State), Severity: display.Danger}
	}
	return display.State(run.State)
}

// Summary describes the progress or the outcome of run in one line. With a zero now, it leaves out
// whether the machine is silent.
func Summary(run api.StepRun, now time.Time) string {
	var text string
	switch run.State {
	case api.RunPending:
		text = "the machine is loading it"
	case api.RunRunning:
		text = "the machine is running it"
	case api.RunRebooting:
		text = "the machine is rebooting, and will check it again"
	default:
		return run.Detail
	}
	if run.Overdue {
		text += "; it has exceeded its time limit of " + display.ExactDuration(run.Step.Timeout()) + ", and muster does not stop it"
	}
	if last := *cmp.Or(run.ReportedAt, &run.RequestedAt); now.Sub(last) > silence {
		text += "; the machine has not reported since " + last.UTC().Format(time.RFC3339)
	}
	return text
}

// Describe returns the title, state and summary of run in one line.
func Describe(run api.StepRun) string {
	return Title(run) + ": " + Label(run).Text + ": " + Summary(run, time.Time{})
}
