package stepjob

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/step"
	"muster.internal/internal/domain/toolout"
)

var errWithdrawn = errors.New("the order was withdrawn")

// A job carries out one order.
type job struct {
	runner    *Runner
	id, name  string
	restarted bool // the step's program may have run before, so only its check runs
	cancel    func()
	permitted chan struct{} // closed when the order allows the step to begin
	done      chan struct{}
	output    lineBuffer

	mu      sync.Mutex
	current api.StepPhase
	disks   []api.Disk // set in the phase api.StepAwaitsPermit
	problem string
	wasDone bool // see api.StepReport
	// wasWithdrawn is set if the job ended because its order was withdrawn, before the step's program ran.
	wasWithdrawn bool
	hasBegun     bool // the step's program was started; used only by the job's goroutine
}

func (j *job) phase() api.StepPhase {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.current
}

func (j *job) enter(phase api.StepPhase, disks []api.Disk, problem string) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.current, j.disks, j.problem = phase, disks, problem
}

// serves reports whether j, which may be nil, is the job for the order with this ID. An order that returns
// after its withdrawal needs a new job.
func (j *job) serves(id string) bool {
	if j == nil {
		return false
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.id == id && !j.wasWithdrawn
}

// permit lets the job run the step's programs, if it is waiting for that.
func (j *job) permit() {
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.current == api.StepAwaitsPermit {
		j.current, j.disks = api.StepWorking, nil
		close(j.permitted)
	}
}

func (j *job) report() api.StepReport {
	j.mu.Lock()
	defer j.mu.Unlock()
	r := api.StepReport{ID: j.id, Phase: j.current, Restarted: j.restarted, Disks: j.disks, WasDone: j.wasDone, Problem: j.problem}
	r.Output = j.output.Lines()
	if j.restarted {
		r.Output = slices.Concat(j.runner.orphanOutput.Lines(), r.Output)
	}
	return r
}

// note adds a line of muster's own to the output, and shows it on the console.
func (j *job) note(format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	j.output.AddLine("muster: " + text)
	j.runner.Log(text)
}

func (j *job) run(ctx context.Context) {
	defer close(j.done)
	defer j.cancel()
	needsReboot, err := j.carryOut(ctx)
	j.mu.Lock()
	j.wasWithdrawn = err != nil && ctx.Err() != nil && !j.hasBegun
	j.mu.Unlock()
	switch {
	case err != nil:
		j.note("%v", err)
		j.enter(api.StepFinished, nil, err.Error())
	case needsReboot:
		j.note("step %s takes effect after a reboot", j.name)
		j.enter(api.StepNeedsReboot, nil, "")
	default:
		j.enter(api.StepFinished, nil, "")
	}
}

// carryOut does all that the order asks for in this boot.
func (j *job) carryOut(ctx context.Context) (needsReboot bool, err error) {
	r := j.runner
	select {
	case <-r.orphanEnded:
	case <-ctx.Done():
		return false, errWithdrawn
	}
	s, found := step.Find(r.Steps, j.name)
	if !found {
		return false, fmt.Errorf("the image that the machine has booted has no step %s", j.name)
	}
	release, err := r.Machine.Prepare(ctx)
	if err != nil {
		return false, err
	}
	defer release()
	if ctx.Err() != nil {
		return false, errWithdrawn
	}
	if j.restarted {
		return false, j.verify(s)
	}
	permittedDisks, err := j.awaitPermit(ctx)
	if err != nil {
		return false, err
	}
	overdue := time.AfterFunc(s.Timeout(), func() { j.note("step %s has exceeded its time limit; it is not stopped", s.Name) })
	defer overdue.Stop()
	return j.runIfNeeded(ctx, s, permittedDisks)
}

// awaitPermit reports the disks, and returns them once the control plane has compared them with those that the
// operator reviewed.
func (j *job) awaitPermit(ctx context.Context) ([]api.Disk, error) {
	disks, err := j.runner.Machine.Disks()
	if err != nil {
		return nil, fmt.Errorf("cannot read the disks, so the step did not run: %w", err)
	}
	j.enter(api.StepAwaitsPermit, disks, "")
	select {
	case <-j.permitted:
		return disks, nil
	case <-ctx.Done():
		return nil, errWithdrawn
	case <-time.After(api.BurnInSilence):
		return nil, errors.New("the control plane did not answer, so the step did not run")
	}
}

// runIfNeeded runs the check of s and then, unless the step is done, the program that changes the machine. Both
// the permit and the check can take long, so it compares the disks again before each program.
func (j *job) runIfNeeded(ctx context.Context, s api.Step, permittedDisks []api.Disk) (needsReboot bool, err error) {
	if err := j.checkMayRun(ctx, permittedDisks); err != nil {
		return false, err
	}
	isDone, err := j.check(s)
	if err != nil {
		return false, err
	}
	if isDone {
		j.mu.Lock()
		defer j.mu.Unlock()
		j.wasDone = true
		return false, nil
	}
	if err := j.checkMayRun(ctx, permittedDisks); err != nil {
		return false, err
	}
	j.hasBegun = true
	j.note("running step %s; do not cut the power", s.Name)
	_, err = j.execute(s, step.RunProgram)
	j.runner.hasRun.Store(true)
	if err != nil {
		return false, err
	}
	if s.Reboot {
		return true, nil
	}
	// The result is needed even if the order was withdrawn meanwhile, as it is while the booter is thought lost.
	if err := j.verify(s); err != nil {
		return false, fmt.Errorf("its program succeeded, but %w", err)
	}
	return false, nil
}

// checkMayRun returns an error unless the order stands, and the machine still has exactly the permitted disks.
func (j *job) checkMayRun(ctx context.Context, permittedDisks []api.Disk) error {
	present, err := j.runner.Machine.Disks()
	if err != nil {
		return fmt.Errorf("cannot read the disks, so the step did not run: %w", err)
	}
	if change := step.DiskChange(permittedDisks, present); change != "" {
		return fmt.Errorf("the step did not run, because %s", change)
	}
	if ctx.Err() != nil {
		return errWithdrawn
	}
	return nil
}

// check runs the check of s.
func (j *job) check(s api.Step) (isDone bool, err error) {
	j.note("checking step %s", s.Name)
	exitStatus, err := j.execute(s, step.CheckProgram)
	if exitStatus == step.ExitNeeded {
		return false, nil
	}
	return err == nil, err
}

// verify returns an error unless the check of s says that the step is done.
func (j *job) verify(s api.Step) error {
	isDone, err := j.check(s)
	if err != nil {
		return err
	}
	if !isDone {
		return errors.New("its check says that it is not done")
	}
	return nil
}

// execute runs one of the programs of s. Unless that exits with 0, the error quotes the cause from its output.
func (j *job) execute(s api.Step, program string) (exitStatus int, err error) {
	var own lineBuffer
	exitStatus, err = j.runner.Machine.Run(s.Name, program, io.MultiWriter(&j.output, &own))
	if err != nil {
		return -1, fmt.Errorf("%s/%s: %w", s.Name, program, err)
	}
	if exitStatus == 0 {
		return 0, nil
	}
	err = fmt.Errorf("%s/%s exited with status %d", s.Name, program, exitStatus)
	if cause := toolout.Cause(strings.Join(own.Lines(), "\n"), 200); cause != "" {
		err = fmt.Errorf("%w: %s", err, cause)
	}
	return exitStatus, err
}
