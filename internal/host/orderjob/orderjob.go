// Package orderjob carries out a node's orders: the stages of patches, reboots and image upgrades. It works
// concurrently with the agent's main loop, so that a slow package mirror delays neither declarations nor
// health checks.
package orderjob

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/backoff"
	"muster.internal/internal/domain/turncheck"
)

// A Func carries out a valid order of a patch, other than its reboot. d is the machine's declaration, and may
// be nil. For api.OrderInstall, it must call Runner.Permit before it changes anything but its downloads.
type Func func(o api.Order, d *resource.Declaration) api.OrderResult

// A ControlPlane is what a Runner needs besides the polls.
type ControlPlane interface {
	LinkPermission(ctx context.Context, r api.PermissionRequest) (api.Permission, error)
	LinkPatch(ctx context.Context, v api.PatchVersions) error
}

// A System reboots the machine. Its methods are called concurrently with the main loop.
type System interface {
	// RebootObstacle names the work that a reboot must not interrupt, such as "the package manager", or returns "".
	RebootObstacle() string
	// CheckBoot adds to c whether the machine would come back from the reboot that is part of the turn of o.
	CheckBoot(ctx context.Context, o api.Order, c *turncheck.Check)
	// RemoveOldRoots deletes the root file systems that o names, unless a boot needs them.
	RemoveOldRoots(o api.Order) error
	// Reboot starts an orderly reboot and returns without waiting for it.
	Reboot() error
}

// A Config describes the surroundings of a Runner.
type Config struct {
	Clock  Clock
	System System
	Patch  Func
	// RequestApply must make the main loop apply the declaration, with agent.TriggerPatch. Wake must make it poll.
	RequestApply, Wake func()
	Log                func(string)
}

// A Runner carries out one order at a time. It saves nothing to disk, because the control plane lists an
// order until it has the result, and carrying one out twice is harmless.
type Runner struct {
	config Config
	ctx    context.Context

	mu          sync.Mutex
	declaration *resource.Declaration
	generation  int64 // as in the latest poll that was answered
	plane       ControlPlane
	jobs        []*job // the orders to report on, oldest first
	active      *job   // the job that is being carried out, or nil while idle; it may have left jobs
	applies
}

// A job is an order on this node.
type job struct {
	order    api.Order
	report   api.OrderReport
	ctx      context.Context // ends if the order is dropped, which never happens in api.OrderBegun
	abandon  context.CancelFunc
	isDenied bool // the control plane has refused the permission
}

// NewRunner returns a runner that stops when ctx ends. It never interrupts an installation.
func NewRunner(ctx context.Context, config Config) *Runner { return &Runner{config: config, ctx: ctx} }

// SetDeclaration sets the declaration that is passed to the Func for later orders. It matters because
// a declaration can fix the version of a package.
func (r *Runner) SetDeclaration(d *resource.Declaration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.declaration = d
}

// Reports returns the value for api.LinkPoll.Orders.
func (r *Runner) Reports() (reports []api.OrderReport) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, j := range r.jobs {
		reports = append(reports, j.report)
	}
	return reports
}

// Follow starts the orders that the response to a poll lists, and drops the others unless they have begun.
// From now on, the runner's requests go to the given ControlPlane.
func (r *Runner) Follow(poll api.LinkPoll, response api.LinkResponse, plane ControlPlane) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.plane = plane
	if response.Orders == nil {
		return
	}
	listed := *response.Orders
	r.generation = poll.CurrentGeneration
	for _, j := range slices.Clone(r.jobs) {
		if slices.ContainsFunc(listed, func(o api.Order) bool { return o.ID == j.order.ID }) {
			continue
		}
		sent := poll.ReportOn(j.order.ID)
		if j.report.Phase == api.OrderAccepted || sent != nil && sent.Phase == api.OrderFinished {
			r.drop(j)
		}
	}
	for _, o := range listed {
		if slices.ContainsFunc(r.jobs, func(j *job) bool { return j.order.ID == o.ID }) {
			continue
		}
		if response.Declaration != nil {
			// This declaration is not applied yet, but may pin the version of a package.
			r.declaration = response.Declaration
		}
		j := &job{order: o, report: api.OrderReport{ID: o.ID, Phase: api.OrderAccepted}}
		j.ctx, j.abandon = context.WithCancel(context.Background())
		r.jobs = append(r.jobs, j)
		if r.active == nil {
			r.active = j
			r.config.Clock.Go(context.Background(), func(context.Context) { r.run(j) }) // run watches r.ctx
		}
	}
}

// drop forgets a job, and interrupts what it is doing. r.mu must be held.
func (r *Runner) drop(j *job) {
	j.abandon()
	r.jobs = slices.DeleteFunc(r.jobs, func(other *job) bool { return other == j })
}

// run carries out the job j, and then the jobs that have arrived meanwhile.
func (r *Runner) run(j *job) {
	for j != nil && r.ctx.Err() == nil {
		result := r.carryOut(j)
		if result == nil {
			return // the machine is going down
		}
		r.finish(j, r.sendVersions(j, *result))
		r.mu.Lock()
		j = nil
		if i := slices.IndexFunc(r.jobs, func(j *job) bool { return j.report.Phase == api.OrderAccepted }); i >= 0 {
			j = r.jobs[i]
		}
		r.active = j
		r.mu.Unlock()
	}
}

// carryOut validates and executes one order. It returns nil if the machine is going down.
func (r *Runner) carryOut(j *job) *api.OrderResult {
	o := j.order
	if err := o.Validate(); err != nil {
		return &api.OrderResult{Error: "its agent refused the order: " + err.Error()}
	}
	switch {
	case o.Stage == api.OrderReboot:
		return r.checkAndReboot(o)
	case !o.Patches: // a reboot has nothing to download
		return r.check(o, api.OrderResult{NeedsTurn: true})
	case o.Stage == api.OrderInstall:
		defer r.endInstallation(false)
		if err := r.beginInstallation(); err != nil {
			return &api.OrderResult{Error: err.Error()}
		}
	}
	r.mu.Lock()
	d := r.declaration
	r.mu.Unlock()
	result := r.config.Patch(o, d)
	if o.Stage == api.OrderPrepare {
		return r.check(o, result)
	}
	return &result
}

// checkAndReboot reboots the machine once nothing is in the way, if it passes its check. It returns nil
// when the shutdown stops the agent.
func (r *Runner) checkAndReboot(o api.Order) *api.OrderResult {
	// The check and the request for permission can each take minutes. Work that begins meanwhile may change what
	// the check has read, and may outlast the node's drain. So the order starts over, and can be withdrawn again.
	obstacle := r.config.System.RebootObstacle
	for {
		if err := r.awaitClear(obstacle); err != nil {
			return &api.OrderResult{Error: err.Error()}
		}
		result := r.check(o, api.OrderResult{NeedsTurn: true})
		if obstacle() != "" {
			continue
		}
		if result.Error != "" {
			return result
		}
		if err := r.Permit(); err != nil {
			return &api.OrderResult{Error: err.Error()}
		}
		if err := r.config.System.RemoveOldRoots(o); err != nil {
			return &api.OrderResult{Error: err.Error()}
		}
		if r.isClear(obstacle) {
			return r.reboot()
		}
		r.mu.Lock()
		r.active.report.Phase = api.OrderAccepted
		r.mu.Unlock()
	}
}

// reboot reboots the machine. It returns nil when the shutdown stops the agent.
func (r *Runner) reboot() *api.OrderResult {
	if err := r.config.System.Reboot(); err != nil {
		return &api.OrderResult{Error: "its reboot command failed: " + err.Error()}
	}
	r.config.Log("rebooting at an operator's request")
	if r.config.Clock.Sleep(r.ctx, maxShutdownTime) != nil {
		return nil
	}
	return &api.OrderResult{Error: "its reboot command succeeded, but the machine has kept running; see journalctl -u systemd-logind -u init.scope"}
}

// maxShutdownTime is how long a shutdown can take to stop the agent. systemd's reboot.target forces the reboot
// after 30 minutes, so an agent that runs any longer knows that the reboot was canceled.
const maxShutdownTime = 35 * time.Minute

// errDropped ends an order that no longer stands.
var errDropped = errors.New("the order was withdrawn")

// Pauses between the attempts of a request to the control plane.
const (
	minRetryDelay = time.Second
	maxRetryDelay = 30 * time.Second
)

// Permit asks the control plane, until it answers, for the permission to take the current order's step that
// cannot be undone. After an error, the caller must return without taking it. Only a Func may call Permit.
func (r *Runner) Permit() error {
	j := r.active
	var delay time.Duration
	for r.config.Clock.Sleep(j.ctx, delay) == nil && r.ctx.Err() == nil {
		r.mu.Lock()
		plane := r.plane
		request := api.PermissionRequest{Order: j.order.ID, BootID: r.config.Clock.Moment().Boot, CurrentGeneration: r.generation}
		r.mu.Unlock()
		permission, err := plane.LinkPermission(j.ctx, request)
		if err == nil {
			return r.notePermission(j, permission)
		}
		if delay == 0 && j.ctx.Err() == nil {
			r.config.Log("cannot get the permission to " + string(j.order.Stage) + "; will retry: " + err.Error())
		}
		delay = backoff.Next(delay, minRetryDelay, maxRetryDelay)
	}
	return errDropped
}

// notePermission marks j as begun if it has the permission, and has not been dropped while it asked.
func (r *Runner) notePermission(j *job, p api.Permission) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	j.isDenied = !p.Granted
	if j.isDenied || j.ctx.Err() != nil {
		return errDropped
	}
	j.report.Phase = api.OrderBegun
	return nil
}

// WaitFor sets the api.OrderReport.WaitsFor of the current order. Only a Func may call it, or a goroutine
// that ends before the Func does.
func (r *Runner) WaitFor(what string) {
	r.mu.Lock()
	j := r.active
	isNews := j.report.WaitsFor != what
	j.report.WaitsFor = what
	r.mu.Unlock()
	if !isNews {
		return
	}
	if what != "" {
		r.config.Log("the order to " + string(j.order.Stage) + " waits for " + what)
	}
	r.config.Wake()
}

// Abandoned returns a context that ends if the current order is withdrawn before it has begun. Only a Func may call it.
func (r *Runner) Abandoned() context.Context { return r.active.ctx }

// sendVersions sends the package versions in the result of j, and retries until the control plane has them. It
// returns the result to report, which is a failure if the control plane has rejected them.
func (r *Runner) sendVersions(j *job, result api.OrderResult) api.OrderResult {
	v := api.PatchVersions{Order: j.order.ID, Sources: result.Sources, Versions: result.Versions}
	result.Versions = nil
	if len(v.Versions) == 0 {
		return result
	}
	var delay time.Duration
	for r.config.Clock.Sleep(j.ctx, delay) == nil && r.ctx.Err() == nil {
		delay = backoff.Next(delay, minRetryDelay, maxRetryDelay)
		r.mu.Lock()
		plane := r.plane
		r.mu.Unlock()
		switch err := plane.LinkPatch(r.ctx, v); {
		case err == nil:
			return result
		case api.IsCode(err, api.CodeInvalid) || api.IsCode(err, api.CodeTooLarge):
			return api.OrderResult{Error: "the control plane rejected its result: " + err.Error()}
		}
	}
	return result
}

// finish has the polls report the result of j. An order that was withdrawn has no result.
func (r *Runner) finish(j *job, result api.OrderResult) {
	r.mu.Lock()
	if j.isDenied || r.ctx.Err() != nil {
		r.drop(j)
	}
	isDropped := j.ctx.Err() != nil
	j.report = api.OrderReport{ID: j.order.ID, Phase: api.OrderFinished, Result: &result}
	r.mu.Unlock()

	o := j.order
	switch {
	case r.ctx.Err() != nil:
		return
	case isDropped:
		r.config.Log("dropped the order to " + string(o.Stage) + " for rollout " + o.Rollout + ", which no longer stands")
	case result.Error != "":
		r.config.Log("cannot " + string(o.Stage) + " for rollout " + o.Rollout + ": " + result.Error)
	case o.Stage == api.OrderInstall:
		r.config.Log("installed " + api.Count(result.Updates, "package update") + " for rollout " + o.Rollout)
	}
	r.config.Wake()
}
