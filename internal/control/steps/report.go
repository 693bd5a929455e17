package steps

import (
	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/step"
)

// OverdueQuery selects the machines whose run has passed its deadline. Expire handles each.
var OverdueQuery = db.Define("expiry/steps", `SELECT server_uuid FROM step_runs WHERE deadline <= $1 ORDER BY deadline`)

// SaveReport applies what a booter relays from the machine m to the machine's open run. It ignores a
// report about anything else. The caller must have checked that it came on m's current connection.
func SaveReport(t *store.Tx, m *store.Machine, relayed api.BusTaskReport) error {
	run, err := store.FindNewestStepRun(t, m.UUID)
	if err != nil {
		return err
	}
	if run == nil || !run.State.IsOpen() {
		return nil
	}
	r := relayed.Step
	if r == nil && relayed.Report.ID == "" {
		// A booter of version 0.1.0 drops the step from the order, and relays the machine's empty answer.
		r = &api.StepReport{ID: run.ID, Phase: api.StepNotAnswered, Problem: "its booter cannot relay steps; upgrade muster-booter"}
	}
	if r == nil || r.ID != run.ID {
		return nil
	}
	// The caller's limit on audit entries can be waived, because a run adds only a few.
	t.AllowOverAuditBudget()
	isLate, err := applyDeadline(t, run)
	if err != nil {
		return err
	}
	if !run.State.IsOpen() {
		return nil
	}

	report := *r
	report.Restarted = r.Restarted || m.Registration.AnnouncedKey != run.BootKey
	if report.Disks, _, err = inventory.CleanDisks("step.disks", r.Disks); err != nil {
		return api.Invalid("step.disks", "%v", err)
	}
	run.ReportedAt = new(t.Now.UTC())
	switch output := step.CleanOutput(r.Output); {
	case len(output) == 0: // keep what an earlier report has brought
	case report.Restarted:
		run.Lines.AfterRestart = output
	default:
		run.Lines.First = output
	}
	event, result := step.Observe(run.StepRun, report, m.Registration.Disks)
	if event == "" {
		t.LastSeenOnly = !isLate // mere progress is bookkeeping, and does not count as a change
		return t.PutStepRun(run)
	}
	return t.AdvanceStepRun(run, event, result)
}

// Expire cancels a machine's pending run, or marks a run that has begun as overdue, if its deadline has
// passed. It reports whether it did.
func Expire(t *store.Tx, uuid string) (bool, error) {
	run, err := store.FindNewestStepRun(t, uuid)
	if err != nil {
		return false, err
	}
	if run == nil {
		return false, nil
	}
	return applyDeadline(t, run)
}

func applyDeadline(t *store.Tx, run *store.StepRun) (bool, error) {
	deadline := step.Deadline(run.StepRun)
	switch {
	case deadline == nil || t.Now.Before(*deadline):
		return false, nil
	case run.State == api.RunPending:
		return true, t.AdvanceStepRun(run, lifecycle.ExpireStep, "the machine did not load it in time")
	}
	return true, t.AdvanceStepRun(run, lifecycle.OverdueStep, "")
}
