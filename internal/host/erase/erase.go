// Package erase erases a disk and verifies the result by reading it back.
// docs/how-to/erase-a-disk.md lists the methods and what they cover.
//
// A request names a disk by its identity, and exactly one device must match. The device is opened
// exclusively, identified again and held until the end, and tools receive it instead of a path.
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
)

// Run erases the disk that req names. It may take hours, and calls progress on the caller's
// goroutine. It keeps its state in stateDir, which must survive a power cut. Different disks may
// be erased concurrently.
//
// A nil error means that the result is final, whether the disk was erased or Failure is set: Run
// returns the same result for that ID from then on, and never touches the disk again. After an
// error, such as the end of ctx, call Run again to resume.
func Run(ctx context.Context, stateDir string, req api.ErasureRequest, progress func(api.ErasureProgress)) (api.ErasureResult, error) {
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
	// interval is the least time between two reports of progress, and between two checkpoints.
	interval time.Duration
}

func newEraser() *eraser {
	return &eraser{machine: hardware.Local(slog.Default()), sys: "/sys", tool: runTool, chunk: bufferSize, poll: time.Second, interval: 2 * time.Second}
}

// Limits, in polls or attempts.
const (
	busyPolls    = 3             // udev and the inventory open a disk briefly
	missingPolls = 10 * 60       // disks appear some time after a boot
	commandPolls = 3 * 24 * 3600 // a drive that runs a command and shows no progress
	maxAttempts  = 3             // of one read, write or drive command
)

// A job is one call of Run.
type job struct {
	*eraser
	*record
	progress   func(api.ErasureProgress)
	lastReport time.Time
	disk       *disk
}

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
		r.Result.Category, r.Result.Bytes = r.Plan.Category, r.Result.Disk.Size
		r.Result.Notes = append(r.Result.Notes, r.Limits...)
	case ctx.Err() != nil: // a tool that was killed says nothing about the drive
		return api.ErasureResult{}, ctx.Err()
	case failed:
		f.Modified = r.Modified
		r.Result.Failure = &f.ErasureFailure
	default:
		return api.ErasureResult{}, err
	}
	r.Result.Method, r.Result.Technique = r.Plan.Method, string(r.Plan.Technique)
	r.Finished, r.Markers, r.Result.FinishedAt = true, nil, time.Now().UTC()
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
	if !j.Modified {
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
	// An interrupted verification starts again, since the disk was not held in between.
	return j.verify(ctx)
}

// erase tries the plans in order until the drive accepts one. The drive is asked afresh after
// each interruption, because it may have another namespace by then.
func (j *job) erase(ctx context.Context) error {
	if j.Phase == api.ErasurePhaseErasing && j.Plan.Method == api.ErasureOverwrite {
		return j.overwrite(ctx)
	}
	facts, controller, err := j.probe(ctx)
	if err != nil {
		return err
	}
	if s, ok := controller.(sanitizer); ok && s.canSanitize() {
		// A drive resumes a sanitize by itself after a power cut.
		err := j.waitForSanitize(ctx, s)
		if j.Phase == api.ErasurePhaseErasing && isSanitize(j.Plan.Method) && j.markersAreGone() {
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
	return fail(api.ErasureReasonDevice, overwriteOrDestroy, "%s", j.Result.Notes[len(j.Result.Notes)-1])
}

// try marks the disk and carries out one plan.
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
	if err := c.erase(ctx, p); err != nil || !isSanitize(p.Method) {
		return err
	}
	return j.waitForSanitize(ctx, c.(sanitizer))
}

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

func (j *job) report(done, total int64) {
	j.lastReport = time.Now()
	if j.progress != nil {
		j.progress(api.ErasureProgress{ID: j.Request.ID, Phase: j.Phase, Method: j.Plan.Method, Done: done, Total: total, Resumed: j.Result.Resumed})
	}
}

func (j *job) sleep(ctx context.Context) error { return ctxtime.Sleep(ctx, j.poll) }

// A failure ends an erasure for good. Any other error leaves it to be resumed.
type failure struct {
	api.ErasureFailure
	heldByTool bool // a tool of an earlier run still waits for the drive
}

func (f *failure) Error() string { return f.Message }

func fail(reason api.ErasureFailureReason, nextStep, format string, args ...any) *failure {
	return &failure{ErasureFailure: api.ErasureFailure{Reason: reason, Message: fmt.Sprintf(format, args...), NextStep: nextStep}}
}

// A rejection is a drive command that failed and left the drive ready for another plan.
type rejection struct{ error }

const (
	destroyDrive       = "check the cable and the kernel log; if the drive is faulty, destroy it physically"
	overwriteOrDestroy = "erase the disk again with the method overwrite, or destroy it physically"
)
