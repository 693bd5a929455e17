package booter

import (
	"context"
	"errors"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sys/ctxtime"
)

// expectReply prepares to receive the progress reports and the final reply of the setup script that
// journal entry e describes. They arrive over the boot bus, the new machine's connection to its booter.
func (i *installer) expectReply(e entry) {
	answer, forget := i.o.Bus.Expect(e.Request, e.ServerUUID, e.MAC, e.Session, e.PublicKey)
	i.mu.Lock()
	defer i.mu.Unlock()
	i.awaited[e.ServerUUID] = pendingReply{e.Attempt, answer, forget, make(chan struct{})}
	i.o.Bus.Follow(e.Request, func(p setup.Progress) { i.handleProgress(e, p) })
}

// awaitReply waits in the background for the machine's reply to the setup script of journal entry
// e, and records the outcome. It stops waiting when the control plane no longer requests the install.
func (i *installer) awaitReply(ctx context.Context, e entry) {
	i.mu.Lock()
	pending := i.awaited[e.ServerUUID]
	i.mu.Unlock()
	i.work.Go(func() {
		defer pending.forget()
		defer i.progress.deleteMachine(e.ServerUUID)
		// Some agents never report progress. For them, log at least that the script is running.
		noProgress := time.AfterFunc(progressGrace, func() { i.addRunningStep(e, e.At) })
		defer noProgress.Stop()
		select {
		case <-ctx.Done():
		case <-pending.over:
		case r := <-pending.answer:
			noProgress.Stop()
			o, success := parseOutcome(e.Attempt, r)
			for n := 0; ; n++ {
				err := i.recordOutcome(e, o, success)
				if err == nil {
					return
				}
				if errors.Is(err, errStale) || ctx.Err() != nil { // errStale: an outcome is already recorded
					return
				}
				i.o.Log.Error("cannot write install outcome to the journal; retrying", "machine", e.ServerUUID, "error", err)
				ctxtime.Sleep(ctx, retryDelay(n))
			}
		}
	})
}

// recordFailure is like recordOutcome, for an install that failed without a reply from the machine.
func (i *installer) recordFailure(e entry, reason string) error {
	return i.recordOutcome(e, api.SetupOutcome{Attempt: e.Attempt, Reason: reason}, false)
}

// recordOutcome writes an install's outcome to the journal. It returns errStale if the
// install already has one.
func (i *installer) recordOutcome(e entry, o api.SetupOutcome, success bool) error {
	o.Session = e.Session
	// Report every MAC address that the machine has used during this boot.
	macs := append(slices.Clone(i.o.Seen(e.ServerUUID)), e.MAC)
	slices.Sort(macs)
	o.MACs = slices.DeleteFunc(slices.Compact(macs), func(m string) bool { return m == "" })
	e.Outcome, e.Success = &o, success
	if err := i.writeStep(&e, stepOutcome); err != nil {
		return err
	}
	i.dropState(e)
	i.o.Log.Info("install ended", "machine", e.ServerUUID, "attempt", e.Attempt, "success", success, "reason", o.Reason)
	trySignal(i.wakeup)
	return nil
}

// dropState discards the in-memory state of the install e. It keeps the state of a later
// attempt, which can begin as soon as e's outcome is in the journal.
func (i *installer) dropState(e entry) {
	uuid := e.ServerUUID
	i.mu.Lock()
	defer i.mu.Unlock()
	if a, ok := i.awaited[uuid]; ok && a.attempt <= e.Attempt {
		a.forget()
		close(a.over)
		delete(i.awaited, uuid)
	}
	if i.bundles[uuid].Attempt <= e.Attempt {
		delete(i.bundles, uuid)
	}
	delete(i.attempts, uuid)
}

// reportOutcome sends the outcome in journal entry e to the control plane, retrying until the
// control plane accepts or permanently rejects it.
func (i *installer) reportOutcome(ctx context.Context, e entry) error {
	i.flushFinalProgress(ctx, e.ServerUUID)
	for n := 0; ; n++ {
		call := i.o.Control.SetupFailed
		if e.Success {
			call = i.o.Control.SetupComplete
		}
		err := call(ctx, e.ServerUUID, *e.Outcome)
		switch {
		case err == nil:
			return i.writeStep(&e, stepReported)
		case ctx.Err() != nil:
			return nil
		case isFinalRejection(err):
			i.o.Log.Warn("control plane rejected install outcome", "machine", e.ServerUUID, "attempt", e.Attempt, "success", e.Success, "error", err)
			// A journal entry with Success set makes the booter treat the machine as enrolled. Clear
			// the flag, so that the control plane's boot record decides what the machine boots.
			e.Success = false
			return i.writeStep(&e, stepReported)
		}
		i.o.Log.Warn("cannot report install outcome; retrying", "machine", e.ServerUUID, "attempt", e.Attempt, "error", err)
		if ctxtime.Sleep(ctx, retryDelay(n)) != nil {
			return nil
		}
	}
}

// isFinalRejection reports whether the control plane rejected this specific install, so
// that a retry cannot succeed.
func isFinalRejection(err error) bool {
	return api.IsCode(err, api.CodeNotFound) || api.IsCode(err, api.CodeConflict) || api.IsCode(err, api.CodeInvalid)
}
