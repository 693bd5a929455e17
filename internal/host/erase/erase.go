// Package erase erases a disk and verifies the result by reading it back.
// docs/how-to/erase-a-disk.md lists the methods and what they cover.
//
// A request names a disk by its identity, and exactly one device must match. The device is opened
// exclusively, identified again and kept open until the end. External tools are given the open device
// instead of a path.
// A command that erases a whole drive is sent only if the drive shows that it has no other
// namespace or logical unit. Each step is saved before it starts, and every check is repeated
// after an interruption. A failed verification has no fallback to another method.
package erase

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/erasure"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/sys/ctxtime"
	"muster.internal/internal/sys/quiet"
)

// Run erases the disk that req names. It may take hours, and calls progress on the caller's
// goroutine. It keeps its state in stateDir, which must survive a power cut. Different disks may
// be erased concurrently.
//
// A nil error means that the result is final, whether the disk was erased or Failure is set: Run
// returns the same result for that ID from then on, and never touches the disk again. After an
// error, such as the end of ctx, call Run again to resume.
func Run(ctx context.Context, stateDir string, req api.ErasureRequest, progress func(api.ErasureProgress)) (api.ErasureResult, error) {
	defer quiet.Suspend()()
	return newEraser().run(ctx, stateDir, req, progress)
}

// An eraser holds the parts of the machine that tests replace.
type eraser struct {
	machine *hardware.System
	sys     string // path of sysfs, for writing
	tool    toolRunner
	chunk   int64 // bytes per read or write; at most bufferSize
	// poll is the time between two checks of a busy drive. Every wait is counted in polls, so
	// that a step of the clock does not shorten it.
	poll time.Duration
	// interval is the least time between two reports of progress, and between two saves of the
	// progress for resuming.
	interval time.Duration
}

func newEraser() *eraser {
	return &eraser{
		machine:  hardware.Local(slog.Default()),
		sys:      "/sys",
		tool:     runTool,
		chunk:    bufferSize,
		poll:     time.Second,
		interval: 2 * time.Second,
	}
}

// Waits are counted in polls, which are one second apart.
const (
	// busyPolls limits the wait for a disk that is in use. udev and the inventory open a disk briefly.
	busyPolls = 3
	// missingPolls limits the wait for a disk to appear after a reboot.
	missingPolls = 10 * 60
	// commandPolls limits the wait for a drive that executes a command and shows no progress.
	commandPolls = 3 * 24 * 3600
	// maxAttempts is how often one read, write or erase command is tried.
	maxAttempts = 3
)

// A job is one call of Run.
type job struct {
	*eraser
	*record
	progress   func(api.ErasureProgress)
	lastReport time.Time
	disk       *disk
}

// run starts or resumes an erasure, and saves its result once that is final. It implements Run.
func (e *eraser) run(ctx context.Context, stateDir string, req api.ErasureRequest, progress func(api.ErasureProgress)) (api.ErasureResult, error) {
	r, err := openRecord(ctx, stateDir, req)
	if f, ok := errors.AsType[*failure](err); ok {
		now := time.Now().UTC()
		return api.ErasureResult{ID: req.ID, Disk: req.Disk, StartedAt: now, FinishedAt: now, Failure: &f.ErasureFailure}, nil
	}
	if err != nil {
		return api.ErasureResult{}, fmt.Errorf("cannot read the state of erasure %s: %w", req.ID, err)
	}
	defer r.lock.Close()
	if r.Finished {
		return r.Result, nil
	}

	j := &job{eraser: e, record: r, progress: progress}
	err = j.eraseAndVerify(ctx)
	f, failed := errors.AsType[*failure](err)
	switch {
	case err == nil:
		r.Result.Category = r.Plan.Category
		r.Result.Bytes = r.Result.Disk.Size
		r.Result.Notes = append(r.Result.Notes, r.Limits...)
	case ctx.Err() != nil:
		// A tool may have failed only because it was killed, so the failure is not final.
		return api.ErasureResult{}, ctx.Err()
	case failed:
		f.Modified = r.Modified
		r.Result.Failure = &f.ErasureFailure
	default:
		return api.ErasureResult{}, err
	}
	r.Result.Method = r.Plan.Method
	r.Result.Technique = string(r.Plan.Technique)
	r.Result.FinishedAt = time.Now().UTC()
	r.Finished = true
	r.Markers = nil
	if err := r.save(); err != nil {
		return api.ErasureResult{}, err
	}
	return r.Result, nil
}

func (j *job) eraseAndVerify(ctx context.Context) (err error) {
	if err := j.save(); err != nil {
		return err
	}
	j.report(0, 0)
	if j.disk, err = j.waitForDisk(ctx); err != nil {
		return err
	}
	defer j.disk.close()
	if !j.Modified { // describe the disk as it was before the erasure first wrote to it
		j.Result.Disk = j.disk.Disk
	}
	if j.Phase != api.ErasurePhaseVerifying {
		if err := j.erase(ctx); err != nil {
			return err
		}
		if err := j.enter(api.ErasurePhaseVerifying); err != nil {
			return err
		}
	}
	// An interrupted verification starts from the beginning, because something may have written to the
	// disk while the agent did not hold it open.
	return j.verify(ctx)
}

// erase tries the possible ways to erase the disk, best first, until the drive accepts one. After an
// interruption it probes the drive again, because someone may have added a namespace, which a command
// for the whole drive would erase too.
func (j *job) erase(ctx context.Context) error {
	if j.Phase == api.ErasurePhaseErasing && j.Plan.Method == api.ErasureOverwrite {
		return j.overwrite(ctx)
	}
	facts, controller, err := j.probe(ctx)
	if err != nil {
		return err
	}
	if s, ok := controller.(sanitizer); ok && s.canSanitize() {
		// A drive resumes a sanitize by itself after a power cut, so wait for any that is running. If this
		// erasure had sent a sanitize and the test blocks written beforehand (the markers) are gone, err
		// is the result of that command. Otherwise it belongs to some earlier sanitize, and does not matter.
		err := j.waitForSanitize(ctx, s)
		sentSanitize := j.Phase == api.ErasurePhaseErasing && isSanitize(j.Plan.Method)
		if sentSanitize && j.markersAreGone() {
			return err
		}
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}

	plans, notes, refusal := erasure.Choose(facts, j.Request.Method)
	if refusal != nil {
		return &failure{ErasureFailure: *refusal}
	}
	j.note(notes...)
	for _, p := range plans {
		if slices.Contains(j.Abandoned, p) {
			continue
		}
		j.Limits = facts.Limits(p)
		err := j.try(ctx, p, controller)
		if _, rejected := errors.AsType[*rejection](err); !rejected || ctx.Err() != nil {
			return err
		}
		j.note(fmt.Sprintf("%s (%s) failed: %v", p.Method, p.Technique, err))
		j.Abandoned = append(j.Abandoned, p)
	}
	// The drive has rejected every plan. The last note says why the last one failed.
	return fail(api.ErasureReasonDevice, overwriteOrDestroy, "%s", j.Result.Notes[len(j.Result.Notes)-1])
}

// try writes the marker blocks, whose disappearance later proves the erasure, and carries out one plan. It
// returns a rejection if the next plan should be tried.
func (j *job) try(ctx context.Context, p erasure.Plan, c controller) error {
	if j.Plan != p {
		j.Plan, j.Starts = p, 0
	}
	if j.Starts >= maxAttempts {
		return &rejection{fmt.Errorf("it was interrupted %d times", j.Starts)}
	}
	j.Modified = true
	if err := j.enter(api.ErasurePhasePreparing); err != nil {
		return err
	}
	if err := j.writeMarkers(ctx); err != nil {
		return err
	}
	j.Starts++
	if err := j.enter(api.ErasurePhaseErasing); err != nil {
		return err
	}
	if p.Method == api.ErasureOverwrite {
		return j.overwrite(ctx)
	}
	if err := c.erase(ctx, p); err != nil {
		return err
	}
	if !isSanitize(p.Method) {
		return nil // the other commands return only when the drive has finished
	}
	return j.waitForSanitize(ctx, c.(sanitizer))
}

// enter saves and reports that a phase begins.
func (j *job) enter(phase api.ErasurePhase) error {
	j.Phase = phase
	if err := j.save(); err != nil {
		return err
	}
	j.report(0, 0)
	return nil
}

func (j *job) note(notes ...string) {
	for _, n := range notes {
		if !slices.Contains(j.Result.Notes, n) {
			j.Result.Notes = append(j.Result.Notes, n)
		}
	}
}

func (j *job) reportIsDue() bool { return time.Since(j.lastReport) >= j.interval }

// report tells the caller the current phase, and how many of the phase's total bytes are done.
func (j *job) report(done, total int64) {
	j.lastReport = time.Now()
	if j.progress != nil {
		j.progress(api.ErasureProgress{
			ID:      j.Request.ID,
			Phase:   j.Phase,
			Method:  j.Plan.Method,
			Done:    done,
			Total:   total,
			Resumed: j.Result.Resumed,
		})
	}
}

func (j *job) sleep(ctx context.Context) error { return ctxtime.Sleep(ctx, j.poll) }

// A failure is an error that ends an erasure for good. After any other error, the erasure can be resumed.
type failure struct {
	api.ErasureFailure
	// heldByTool means that the process of an erase tool still has the disk open. Such a process can be
	// left over from an interrupted run.
	heldByTool bool
}

func (f *failure) Error() string { return f.Message }

// fail returns a failure with a formatted message. nextStep tells the operator what to do about it.
func fail(reason api.ErasureFailureReason, nextStep, format string, args ...any) *failure {
	return &failure{ErasureFailure: api.ErasureFailure{Reason: reason, Message: fmt.Sprintf(format, args...), NextStep: nextStep}}
}

// A rejection is the error of an erase command that has left the drive usable, so that another plan can be tried.
type rejection struct{ error }

// Next steps for the operator that several failures share.
const (
	destroyDrive       = "check the cable and the kernel log; if the drive is faulty, destroy it physically"
	overwriteOrDestroy = "erase the disk again with the method overwrite, or destroy it physically"
)
