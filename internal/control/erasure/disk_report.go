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

// maxErasureReportSize limits the JSON encoding of a report, in bytes. The progress or result in a
// report is stored forever and returned in lists.
const maxErasureReportSize = 64 << 10

// LinkErasure handles a report from the caller's agent. An invalid or out-of-order report is not
// rejected, because the agent would send it again; it fails the erasure instead. While the control
// plane is in recovery mode, after a restore of its database, a request to start erasing is refused.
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

// saveErasureReport applies a report to its erasure, and returns whether the sender may proceed.
// wholeMachine is false for a report from a node's agent, which may report only on single disks. It is
// true for a report from a machine that has booted to erase all its disks. The report is ignored if the
// erasure is of the other kind, belongs to another node, or is neither pending nor running.
func saveErasureReport(t *store.Tx, r api.ErasureReport, wholeMachine bool) (receipt api.ErasureReceipt, _ error) {
	t.AllowOverAuditBudget() // an admin approved the erasure, so the sender's limit on audit entries must not refuse its reports
	e, err := store.FindErasure(t, r.ID)
	if err != nil && !api.IsCode(err, api.CodeNotFound) {
		return receipt, err
	}
	if e.NodeID != t.Caller.NodeID || e.WholeMachine != wholeMachine {
		return receipt, nil
	}
	if e.State != api.ErasurePending && e.State != api.ErasureRunning {
		return receipt, nil
	}
	expired, err := expireIfOverdue(t, &e)
	if err != nil {
		return receipt, err
	}
	if expired {
		return receipt, nil
	}
	// A machine that erases all its disks runs from RAM, and so cannot count how often a reboot made it
	// start again. The control plane has counted that in e.Restarts, and adds it to the result.
	if r.Result != nil {
		result := *r.Result
		result.Resumed += e.Restarts
		r.Result = &result
	}
	err = applyErasureReport(t, &e, r)
	return api.ErasureReceipt{Proceed: e.State == api.ErasureRunning}, err
}

// applyErasureReport advances e according to r, which is a refusal, a request to start, a progress
// report or a result.
func applyErasureReport(t *store.Tx, e *api.Erasure, r api.ErasureReport) error {
	fail := func(format string, args ...any) error {
		return t.TransitionErasure(e, lifecycle.FailErasure, fmt.Sprintf("%.1000s", fmt.Sprintf(format, args...)))
	}
	switch {
	case r.Refusal != "":
		return fail("the agent refused: %s", r.Refusal)
	case r.Start != nil:
		reason, err := startBlocker(t, *e, *r.Start)
		if err != nil {
			return err
		}
		if reason != "" {
			return fail("the disk may no longer be erased: %s", reason)
		}
		return startErasure(t, e)
	case e.State != api.ErasureRunning:
		return fail("the agent reported on an erasure that it had no permission to start")
	case !isStorable(r):
		return fail("the agent's report is malformed or larger than %d KiB", maxErasureReportSize>>10)
	case r.Result == nil:
		t.LastSeenOnly = true // progress is only bookkeeping, and does not count as a change of the fleet
		e.Progress = r.Progress
		return t.PutErasure(e, e.State)
	case r.Result.Failure != nil:
		failure := r.Result.Failure
		diskState := "the disk was not touched"
		if failure.Modified || e.Restarts > 0 {
			diskState = "the disk may be partly erased, and may still hold data"
		}
		e.Result = r.Result
		return fail("%.600s; %s; %s", failure.Message, diskState, failure.NextStep)
	}
	if err := erasure.CheckResult(e.Request(), *r.Result); err != nil {
		return fail("the agent's result is not valid: %v", err)
	}
	// CheckResult accepts the reported disk if either its WWN or its serial number matches, so the agent
	// could have invented the other identifier. The stored result, from which the certificate of erasure
	// is made, therefore names the disk as it was approved, and takes only its paths and contents from
	// the agent.
	reported := r.Result.Disk
	result := *r.Result
	result.Disk = e.Disk
	result.Disk.Path, result.Disk.Paths = reported.Path, reported.Paths
	result.Disk.Contents = reported.Contents
	e.Result = &result
	return t.TransitionErasure(e, lifecycle.CompleteErasure, "")
}

// isStorable reports whether r can be encoded as JSON within maxErasureReportSize. A report that was
// decoded can still fail to encode, for example if it has a time whose zone is 24 hours ahead.
func isStorable(r api.ErasureReport) bool {
	encoded, err := json.Marshal(r)
	return err == nil && len(encoded) <= maxErasureReportSize
}

// startErasure marks e as running, after ending any work on its machine that must make way for it.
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

// startBlocker returns the reason why the erasure e must not start or resume, or "". The last argument
// is the disk as the agent sees it now; its Path is empty if the disk is not attached.
func startBlocker(t *store.Tx, e api.Erasure, found api.Disk) (string, error) {
	approved := e.Disk
	resuming := e.State == api.ErasureRunning
	// The disk's contents are not compared if they were expected to change after the approval, because
	// the disk was still in use then or has been partly erased.
	if e.Removal != "" || e.WholeMachine || resuming {
		approved.Contents = found.Contents
	}
	// A running erasure may resume without its disk. After a reboot, a drive that is still erasing
	// itself may be missing, and the agent waits for it.
	isAttached := found.Path != ""
	if !isAttached && !resuming {
		return "it is not attached", nil
	}
	if difference := disklayout.Mismatch(approved, found); isAttached && difference != "" {
		return difference, nil
	}
	if e.WholeMachine {
		return machineStartBlocker(t, e)
	}
	m, err := t.LoadMachineByNode(e.NodeID)
	if err != nil {
		return "", err
	}
	// Virtual disks of different machines can have the same serial number, so the machine must match too.
	if m.UUID != e.ServerUUID {
		return "other hardware took over the node after the approval", nil
	}
	records, err := store.FindNodeDisks(t, e.NodeID)
	if err != nil {
		return "", err
	}
	// Look up the node's current record of the disk. It must be the record that it was at the approval.
	d := disklayout.Recognize([]api.HardwareDisk{{Disk: e.Disk}}, records)[0]
	if d.Record.ID != e.DiskID {
		return "it was adopted after the approval", nil
	}
	return erasureBlocker(t, m, d, false)
}
