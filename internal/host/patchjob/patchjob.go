// Package patchjob carries out patch instructions concurrently with the agent's main loop, so that a
// slow package mirror delays neither declarations nor health checks.
package patchjob

import (
	"context"
	"fmt"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/backoff"
	"muster.internal/internal/host/agent"
)

// A Func carries out a valid patch instruction. d is the machine's declaration, and may be nil. A Func
// leaves the result's ID empty, because the Runner sets it.
type Func func(i api.PatchInstruction, d *resource.Declaration) api.PatchResult

// A ControlPlane receives the results of patch instructions.
type ControlPlane interface {
	LinkPatch(ctx context.Context, r api.PatchResult) error
}

// A Runner carries out one patch instruction at a time. It saves nothing to disk, because the control plane
// resends an instruction until it has received the result, and carrying one out twice is harmless.
type Runner struct {
	clock Clock
	ctx   context.Context
	patch Func
	log   func(string)

	changing queuedLock                   // held by an installation or an apply; it guards the next two fields
	faulty   []resource.Ref               // the resources that the last apply did not leave as declared
	onApply  func(resource.Report, error) // set while an installation waits for an apply

	mu          sync.Mutex
	declaration *resource.Declaration
	plane       ControlPlane
	newest      *api.PatchInstruction // the latest unfinished instruction; nil while idle
	// download is the latest instruction to prepare that has begun, and abandonDownload cancels it.
	download        api.PatchInstruction
	abandonDownload context.CancelFunc

	abandoned context.Context // only the goroutine that carries out instructions uses it
}

// NewRunner returns a runner that stops reporting when ctx ends. It never interrupts an installation.
func NewRunner(ctx context.Context, clock Clock, patch Func, log func(string)) *Runner {
	return &Runner{clock: clock, ctx: ctx, patch: patch, log: log}
}

// BeginApply must be called before d is applied. It waits until no package updates are being installed, and
// keeps any installation from starting until the returned function is called with the apply's result.
// Otherwise the apply would mistake a package that is being replaced for a missing one.
func (r *Runner) BeginApply(d *resource.Declaration) (end func(resource.Report, error)) {
	r.changing.Lock(r.clock)
	r.SetDeclaration(d)
	return func(report resource.Report, err error) {
		defer r.changing.Unlock()
		r.faulty = agent.FaultyResources(report)
		if r.onApply != nil {
			r.onApply(report, err)
			r.onApply = nil
		}
	}
}

// Faulty returns the resources that the last apply did not leave as declared. Only a Func may call it, and
// only for api.PatchInstall, because the runner then holds the lock that guards the list.
func (r *Runner) Faulty() []resource.Ref { return r.faulty }

// Abandoned returns a context that ends when the current instruction should be given up. That happens only
// to a download, when another rollout has taken over the node. Only a Func may call it.
func (r *Runner) Abandoned() context.Context { return r.abandoned }

// applyWait is how long AwaitApply waits for the agent's main loop to begin applying the declaration. Once
// the apply has begun, it has no time limit.
const applyWait = 5 * time.Minute

// AwaitApply pauses an installation so that an apply can run. It calls request to ask for the apply, and
// returns that apply's result. Only a Func may call it, and only for api.PatchInstall, because it releases
// and retakes the lock that an installation holds.
func (r *Runner) AwaitApply(request func()) (report resource.Report, err error) {
	ctx, cancel := context.WithCancel(r.ctx)
	defer cancel()
	err = fmt.Errorf("the agent began no apply within %v", applyWait) // unless onApply replaces it
	r.onApply = func(applied resource.Report, applyErr error) {
		report, err = applied, applyErr
		cancel()
	}
	r.changing.Unlock()
	request()
	_ = r.clock.Sleep(ctx, applyWait) // onApply ends the wait
	r.changing.Lock(r.clock)          // this waits for an apply that has begun
	r.onApply = nil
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
func (r *Runner) run(i *api.PatchInstruction) {
	for i != nil && r.ctx.Err() == nil {
		r.report(i, r.carryOut(*i))
		r.mu.Lock()
		if r.newest == i {
			r.newest = nil
		}
		i = r.newest
		r.mu.Unlock()
	}
}

// carryOut validates and executes one instruction, and logs its result. An installation first waits for any
// running apply.
func (r *Runner) carryOut(i api.PatchInstruction) (result api.PatchResult) {
	if i.Stage == api.PatchInstall {
		r.changing.Lock(r.clock)
		defer r.changing.Unlock()
	}
	abandoned, abandon := context.WithCancel(context.Background())
	defer abandon()
	r.abandoned = abandoned
	r.mu.Lock()
	d := r.declaration
	if i.Stage == api.PatchPrepare {
		r.download, r.abandonDownload = i, abandon
		r.abandonStaleDownload()
	}
	r.mu.Unlock()
	if err := i.Validate(); err != nil {
		result.Error = "its agent refused the instruction: " + err.Error()
	} else {
		result = r.patch(i, d)
	}
	result.ID = i.ID
	if result.Error != "" {
		r.log("cannot " + string(i.Stage) + " " + i.Describe() + ": " + result.Error)
	} else if i.Stage == api.PatchInstall {
		r.log("installed " + api.Count(result.Updates, "package update") + " for rollout " + i.Rollout)
	}
	return result
}

// report sends the result of i, and retries until the control plane has accepted it or has sent another
// instruction. If the control plane rejects the result's content, it sends that rejection as the result.
func (r *Runner) report(i *api.PatchInstruction, result api.PatchResult) {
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
			result = api.PatchResult{ID: i.ID, Error: "the control plane rejected its result: " + err.Error()}
		}
	}
}
