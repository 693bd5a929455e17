package erasure

import (
	"context"
	"encoding/json"
	"fmt"

	"muster.internal/api"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/domain/erasure"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/work"
)

// maxErasureReportSize limits progress and results, which are stored forever and returned in lists.
const maxErasureReportSize = 64 << 10

// LinkErasure handles a report from the caller's agent. A report that is false or comes out
// of order fails the erasure instead of being rejected, so that the agent does not repeat it.
func (op Operations) LinkErasure(ctx context.Context, r api.ErasureReport) (receipt api.ErasureReceipt, err error) {
	if err := op.History.CheckNotRecovering(ctx); err != nil && r.Start != nil {
		return api.ErasureReceipt{}, err
	}
	err = op.Write(ctx, "saving the report of an erasure", op.Now(), op.by, func(t *store.Tx) error {
		receipt, err = saveErasureReport(t, r, false)
		return err
	})
	return receipt, err
}

// saveErasureReport ignores a report on the wrong kind of erasure: an agent's credential covers
// only single disks, and an erasure key only its whole machine.
func saveErasureReport(t *store.Tx, r api.ErasureReport, wholeMachine bool) (receipt api.ErasureReceipt, _ error) {
	t.AllowOverAuditBudget() // an admin approved the erasure, so its reports must not be refused
	e, err := store.FindErasure(t, r.ID)
	if err != nil && !api.IsCode(err, api.CodeNotFound) {
		return receipt, err
	}
	if e.NodeID != t.Caller.NodeID || e.WholeMachine != wholeMachine || e.State != api.ErasurePending && e.State != api.ErasureRunning {
		return receipt, nil
	}
	if expired, err := expireIfOverdue(t, &e); err != nil || expired {
		return receipt, err
	}
	if r.Result != nil { // the machine does not know of its earlier boots, so add them
		result := *r.Result
		result.Resumed += e.Restarts
		r.Result = &result
	}
	err = applyErasureReport(t, &e, r)
	return api.ErasureReceipt{Proceed: e.State == api.ErasureRunning}, err
}

func applyErasureReport(t *store.Tx, e *api.Erasure, r api.ErasureReport) error {
	fail := func(format string, args ...any) error {
		return t.TransitionErasure(e, lifecycle.FailErasure, fmt.Sprintf("%.1000s", fmt.Sprintf(format, args...)))
	}
	encoded, encodeErr := json.Marshal(r) // such as a time whose zone is 24 hours ahead
	switch {
	case r.Refusal != "":
		return fail("the agent refused: %s", r.Refusal)
	case r.Start != nil:
		if reason, err := startBlocker(t, *e, *r.Start); err != nil {
			return err
		} else if reason != "" {
			return fail("the disk may no longer be erased: %s", reason)
		}
		return startErasure(t, e)
	case e.State != api.ErasureRunning:
		return fail("the agent reported on an erasure that it had no permission to start")
	case encodeErr != nil || len(encoded) > maxErasureReportSize:
		return fail("the agent's report is malformed or larger than %d KiB", maxErasureReportSize>>10)
	case r.Result == nil:
		t.LastSeenOnly, e.Progress = true, r.Progress
		return t.PutErasure(e, e.State)
	case r.Result.Failure != nil:
		f, data := r.Result.Failure, "the disk was not touched"
		if f.Modified || e.Restarts > 0 {
			data = "the disk may be partly erased"
		}
		e.Result = r.Result
		return fail("%.600s; %s; %s", f.Message, data, f.NextStep)
	}
	if err := erasure.CheckResult(e.Request(), *r.Result); err != nil {
		return fail("the agent's result is not valid: %v", err)
	}
	// A disk matches by its WWN or its serial number, so the agent could choose the other one.
	result := *r.Result
	result.Disk = e.Disk
	result.Disk.Path, result.Disk.Paths, result.Disk.Contents = r.Result.Disk.Path, r.Result.Disk.Paths, r.Result.Disk.Contents
	e.Result = &result
	return t.TransitionErasure(e, lifecycle.CompleteErasure, "")
}

func startErasure(t *store.Tx, e *api.Erasure) error {
	m, err := t.LoadMachine(e.ServerUUID)
	if err != nil {
		return err
	}
	if err := t.BeginWork(m, work.DiskErasure, "the erasure of a disk began"); err != nil {
		return err
	}
	return t.TransitionErasure(e, lifecycle.StartErasure, "")
}

// startBlocker returns the reason why an agent that sees the disk as found must not start or
// resume e, or "".
func startBlocker(t *store.Tx, e api.Erasure, found api.Disk) (string, error) {
	// After a reboot, a drive that is still erasing itself may be missing. The agent waits for it.
	approved, resuming := e.Disk, e.State == api.ErasureRunning
	if e.Removal != "" || e.WholeMachine || resuming { // its contents were expected to change
		approved.Contents = found.Contents
	}
	if found.Path == "" && !resuming {
		return "it is not attached", nil
	} else if difference := disklayout.Mismatch(approved, found); found.Path != "" && difference != "" {
		return difference, nil
	}
	if e.WholeMachine {
		return machineStartBlocker(t, e)
	}
	m, err := t.LoadMachineByNode(e.NodeID)
	if err != nil {
		return "", err
	}
	if m.UUID != e.ServerUUID { // the serial numbers of virtual disks repeat between machines
		return "other hardware took over the node after the approval", nil
	}
	records, err := store.FindNodeDisks(t, e.NodeID)
	if err != nil {
		return "", err
	}
	d := disklayout.Recognize([]api.HardwareDisk{{Disk: e.Disk}}, records)[0]
	if d.Record.ID != e.DiskID {
		return "it was adopted after the approval", nil
	}
	return erasureBlocker(t, m, d, false)
}
