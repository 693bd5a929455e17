// Package patchjob carries out patch instructions concurrently with the agent's main loop, so that a
// slow package mirror delays neither declarations nor health checks.
package patchjob

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/backoff"
	"muster.internal/internal/host/agent"
)

// A Func carries out a valid patch instruction. d is the machine's declaration, and may be nil. A Func
// leaves the result's ID empty, because the Runner sets it.
type Func func(i api.Order, d *resource.Declaration) api.OrderResult

// A ControlPlane receives the results of patch instructions.
type ControlPlane interface {
	LinkPatch(ctx context.Context, r api.OrderResult) error
}

// A Runner carries out one patch instruction at a time. It saves nothing to disk, because the control plane
// resends an instruction until it has received the result, and carrying one out twice is harmless.
type Runner struct {
	clock        Clock
	ctx          context.Context
	patch        Func
	requestApply func()
	log          func(string)

	mu            sync.Mutex
	isApplying    bool               // a turn of an apply is running
	isInstalling  bool               // an installation is running, or is about to
	hasHeld       bool               // that has held back an apply
	report        resource.Report    // of the latest turn that no installation has held back, without the lines that are ok
	applyErr      error              // the error of that turn
	hasApplied    bool               // an apply has begun since the last installation
	hasPackageJob bool               // the latest turn has left a job that uses the package manager
	turnEnded     context.CancelFunc // ends the wait for the next turn; nil if there is none
	faulty        []resource.Ref     // see Faulty

	declaration *resource.Declaration
	plane       ControlPlane
	newest      *api.Order // the latest unfinished instruction; nil while idle
	// download is the latest instruction to prepare that has begun, and abandonDownload cancels it.
	download        api.Order
	abandonDownload context.CancelFunc

	abandoned context.Context // only the goroutine that carries out instructions uses it
}

// NewRunner returns a runner that stops reporting when ctx ends. It never interrupts an installation.
// requestApply must make the main loop apply the declaration, with agent.TriggerPatch.
func NewRunner(ctx context.Context, clock Clock, patch Func, requestApply func(), log func(string)) *Runner {
	return &Runner{clock: clock, ctx: ctx, patch: patch, requestApply: requestApply, log: log}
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

// await waits until isDone returns true, for at most the given time after any turn, and reports whether
// it has. It calls isDone with r.mu held.
func (r *Runner) await(limit time.Duration, isDone func() bool) bool {
	for {
		ctx, turnEnded := context.WithCancel(r.ctx)
		r.mu.Lock()
		done := isDone()
		r.turnEnded = turnEnded
		r.mu.Unlock()
		isOver := done || r.clock.Sleep(ctx, limit) == nil
		turnEnded()
		if isOver || r.ctx.Err() != nil {
			return done
		}
	}
}

// beginInstallation holds back further applies, and waits until none is using the package manager.
func (r *Runner) beginInstallation() error {
	r.mu.Lock()
	r.isInstalling = true
	r.mu.Unlock()
	isFree := r.await(applyWait, func() bool {
		r.faulty = agent.FaultyResources(r.report)
		return !r.isApplying && !r.hasPackageJob
	})
	if !isFree {
		return fmt.Errorf("its agent was still changing packages after %v; see muster machine config report", applyWait)
	}
	return nil
}

// endInstallation lets applies go on. It requests one if it has held any back, or if mustApply is set.
func (r *Runner) endInstallation(mustApply bool) {
	r.mu.Lock()
	mustApply = mustApply || r.hasHeld
	r.isInstalling, r.hasHeld, r.hasApplied = false, false, false
	r.mu.Unlock()
	if mustApply {
		r.requestApply()
	}
}

// Faulty returns the resources that were not as declared before the installation. Only a Func may call it,
// and only for api.OrderInstall.
func (r *Runner) Faulty() []resource.Ref { return r.faulty }

// Abandoned returns a context that ends when the current instruction should be given up. That happens only
// to a download, when another rollout has taken over the node. Only a Func may call it.
func (r *Runner) Abandoned() context.Context { return r.abandoned }

// applyWait is how long a patch waits for the next turn of an apply. It exceeds the time limit of any one
// change of a package or service.
const applyWait = time.Hour

// AwaitApply ends an installation, requests an apply, and returns that apply's result, without the lines that
// are ok. It does not wait for the resources in Faulty. Only a Func may call it, and only for api.OrderInstall.
func (r *Runner) AwaitApply() (report resource.Report, err error) {
	r.endInstallation(true)
	isAwaited := func(l resource.Line) bool { return l.InProgress && !slices.Contains(r.faulty, l.Ref) }
	isDone := r.await(applyWait, func() bool {
		report, err = r.report, r.applyErr
		return r.hasApplied && !slices.ContainsFunc(report.Lines, isAwaited)
	})
	if !isDone {
		return resource.Report{}, fmt.Errorf("the agent finished no apply within %v", applyWait)
	}
	return report, err
}

// SetDeclaration sets the declaration that is passed to the Func for later instructions. It matters because
// a declaration can fix the version of a package.
func (r *Runner) SetDeclaration(d *resource.Declaration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.declaration = d
}

// Patching returns the ID of the instruction that the runner is working on, or "".
func (r *Runner) Patching() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.newest == nil {
		return ""
	}
	return r.newest.ID
}

// Start begins the patch instruction in a poll's response, if there is a new one. If an earlier instruction
// is still running, the new one follows it. From now on, results are sent to the given ControlPlane.
func (r *Runner) Start(response api.LinkResponse, plane ControlPlane) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.plane = plane
	if response.Patch == nil {
		return
	}
	if r.newest != nil && r.newest.ID == response.Patch.ID {
		return
	}
	if response.Declaration != nil {
		// This declaration is not applied yet, but may pin the version of a package.
		r.declaration = response.Declaration
	}
	if r.newest == nil {
		r.clock.Go(context.Background(), func(context.Context) { r.run(response.Patch) }) // run watches r.ctx
	}
	r.newest = response.Patch
	r.abandonStaleDownload()
}

// abandonStaleDownload cancels the download of an earlier rollout, because a mirror that has stalled would
// otherwise hold up the newest one. A resumed rollout keeps its download, which may only be slow. r.mu must be held.
func (r *Runner) abandonStaleDownload() {
	if r.abandonDownload != nil && r.download.Rollout != r.newest.Rollout {
		r.abandonDownload()
	}
}

// run carries out the instruction i and reports its result. It then goes on with the newest instruction that
// arrived while i was running, and so on until there is none.
func (r *Runner) run(i *api.Order) {
	for i != nil && r.ctx.Err() == nil {
		r.sendResult(i, r.carryOut(*i))
		r.mu.Lock()
		if r.newest == i {
			r.newest = nil
		}
		i = r.newest
		r.mu.Unlock()
	}
}

// carryOut validates and executes one instruction, and logs its result. An installation first waits for the
// package manager.
func (r *Runner) carryOut(i api.Order) (result api.OrderResult) {
	var busyErr error
	if i.Stage == api.OrderInstall {
		busyErr = r.beginInstallation()
		defer r.endInstallation(false)
	}
	abandoned, abandon := context.WithCancel(context.Background())
	defer abandon()
	r.abandoned = abandoned
	r.mu.Lock()
	d := r.declaration
	if i.Stage == api.OrderPrepare {
		r.download, r.abandonDownload = i, abandon
		r.abandonStaleDownload()
	}
	r.mu.Unlock()
	if err := i.Validate(); err != nil {
		result.Error = "its agent refused the instruction: " + err.Error()
	} else if busyErr != nil {
		result.Error = busyErr.Error()
	} else {
		result = r.patch(i, d)
	}
	result.ID = i.ID
	if result.Error != "" {
		r.log("cannot " + string(i.Stage) + " " + i.Describe() + ": " + result.Error)
	} else if i.Stage == api.OrderInstall {
		r.log("installed " + api.Count(result.Updates, "package update") + " for rollout " + i.Rollout)
	}
	return result
}

// sendResult sends the result of i, and retries until the control plane has accepted it or has sent another
// instruction. If the control plane rejects the result's content, it sends that rejection as the result.
func (r *Runner) sendResult(i *api.Order, result api.OrderResult) {
	var delay time.Duration
	for r.clock.Sleep(r.ctx, delay) == nil {
		delay = backoff.Next(delay, time.Second, 30*time.Second)
		r.mu.Lock()
		plane, replaced := r.plane, r.newest != i
		r.mu.Unlock()
		if replaced {
			return
		}
		switch err := plane.LinkPatch(r.ctx, result); {
		case err == nil:
			return
		case api.IsCode(err, api.CodeInvalid) || api.IsCode(err, api.CodeTooLarge):
			result = api.OrderResult{ID: i.ID, Error: "the control plane rejected its result: " + err.Error()}
		}
	}
}
