package orderjob

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
)

// This file keeps orders and the applies of the declaration out of each other's way.

// applies is what a Runner knows about the applies.
type applies struct {
	isApplying    bool               // a turn of an apply is running
	isInstalling  bool               // an installation is running, or is about to
	hasHeld       bool               // that has held back an apply
	report        resource.Report    // of the latest turn that no installation has held back, without the lines that are ok
	applyErr      error              // the error of that turn
	hasApplied    bool               // an apply has begun since the last installation
	hasPackageJob bool               // the latest turn has left a job that uses the package manager
	stopping      resource.Ref       // a workload that the latest turn has not finished stopping, or ""
	turnEnded     context.CancelFunc // ends the wait for the next turn; nil if there is none
	faulty        []resource.Ref     // see Faulty
}

// BeginApply must be called before each turn of an apply of d, and end after it. It sets d.IsPatching if
// package updates are being installed. Otherwise no installation starts until the turn has ended.
func (r *Runner) BeginApply(d *resource.Declaration, trigger string) (end func(resource.Report, error)) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.declaration, r.isApplying = d, true
	d.IsPatching = r.isInstalling
	r.hasHeld = r.hasHeld || r.isInstalling
	return func(report resource.Report, err error) {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.isApplying = false
		r.hasPackageJob = report.HasJob(resource.KindPackage)
		r.stopping = findStopping(d, report)
		if !d.IsPatching {
			isOK := func(l resource.Line) bool { return l.Outcome == resource.OutcomeOK && !l.InProgress }
			report.Lines = slices.DeleteFunc(slices.Clone(report.Lines), isOK)
			r.report, r.applyErr = report, err
			r.hasApplied = r.hasApplied || trigger != agent.TriggerJob
		}
		if r.turnEnded != nil {
			r.turnEnded()
		}
	}
}

// findStopping returns a workload that d stops or removes, and that the turn with the given report has not
// finished with. It returns "" if there is none.
func findStopping(d *resource.Declaration, report resource.Report) resource.Ref {
	for _, l := range report.Lines {
		if l.JobSince == nil || !l.Ref.Kind().IsWorkload() {
			continue
		}
		if declared := d.Find(l.Ref); declared == nil || declared.Stopped {
			return l.Ref
		}
	}
	return ""
}

// awaitTurn returns the result of isDone. If that is false, it first waits for the end of the next turn of an
// apply, or of ctx, but at most for limit. isLate says that the limit has passed.
func (r *Runner) awaitTurn(ctx context.Context, limit time.Duration, isDone func() bool) (done, isLate bool) {
	ctx, turnEnded := context.WithCancel(ctx)
	defer turnEnded()
	r.mu.Lock()
	r.turnEnded = turnEnded
	r.mu.Unlock()
	if isDone() {
		return true, false
	}
	return false, r.config.Clock.Sleep(ctx, limit) == nil
}

// obstacleInterval is how often a waiting order checks whether it can go on.
const obstacleInterval = 2 * time.Second

// isClear reports whether no turn of an apply is running, the drain has stopped its workloads, and obstacle
// returns "". It also records what the current order waits for.
func (r *Runner) isClear(obstacle func() string) bool {
	r.mu.Lock()
	isApplying, stopping := r.isApplying, ""
	if r.stopping != "" {
		stopping = string(r.stopping) + " to stop"
	}
	r.mu.Unlock()
	if isApplying {
		return false
	}
	what := cmp.Or(stopping, obstacle())
	r.WaitFor(what)
	return what == ""
}

// awaitClear waits until isClear is true. It has no deadline, because the rollout withdraws an order that
// waits too long.
func (r *Runner) awaitClear(obstacle func() string) error {
	isClear := func() bool { return r.isClear(obstacle) }
	for r.Abandoned().Err() == nil && r.ctx.Err() == nil {
		if done, _ := r.awaitTurn(r.Abandoned(), obstacleInterval, isClear); done {
			return nil
		}
	}
	return errDropped
}

// beginInstallation holds back further applies, and waits until none is using the package manager.
func (r *Runner) beginInstallation() error {
	r.mu.Lock()
	r.isInstalling = true
	r.mu.Unlock()
	return r.awaitClear(func() string {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.faulty = agent.FaultyResources(r.report)
		if r.hasPackageJob {
			return "the change of a declared package"
		}
		return ""
	})
}

// endInstallation lets applies go on. It requests one if it has held any back, or if mustApply is set.
func (r *Runner) endInstallation(mustApply bool) {
	r.mu.Lock()
	mustApply = mustApply || r.hasHeld
	r.isInstalling, r.hasHeld, r.hasApplied = false, false, false
	r.mu.Unlock()
	if mustApply {
		r.config.RequestApply()
	}
}

// Faulty returns the resources that were not as declared before the installation. Only a Func may call it,
// and only for api.OrderInstall.
func (r *Runner) Faulty() []resource.Ref { return r.faulty }

// applyWait is how long a patch waits for the next turn of an apply. It exceeds the time limit of any one
// change of a package or service.
const applyWait = time.Hour

// AwaitApply ends an installation, requests an apply, and returns that apply's result, without the lines that
// are ok. It does not wait for the resources in Faulty. Only a Func may call it, and only for api.OrderInstall.
func (r *Runner) AwaitApply() (report resource.Report, err error) {
	r.endInstallation(true)
	isAwaited := func(l resource.Line) bool { return l.InProgress && !slices.Contains(r.faulty, l.Ref) }
	hasFinished := func() bool {
		r.mu.Lock()
		defer r.mu.Unlock()
		report, err = r.report, r.applyErr
		return r.hasApplied && !slices.ContainsFunc(report.Lines, isAwaited)
	}
	for {
		done, isLate := r.awaitTurn(r.ctx, applyWait, hasFinished)
		if done {
			return report, err
		}
		if isLate || r.ctx.Err() != nil {
			return resource.Report{}, fmt.Errorf("the agent finished no apply within %v", applyWait)
		}
	}
}
