// Package erasejob runs an agent's erasures in the background.
//
// The control plane offers an erasure in every poll until the agent lists it as running, so a job
// needs no record of its own to survive a restart. The agent asks the control plane for permission
// before it starts or resumes an erasure, and stops when the permission is withdrawn.
package erasejob

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/backoff"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/sys/ctxtime"
)

// A Machine gives a Runner access to the local disks. Its methods are called concurrently.
type Machine interface {
	// Disks returns the attached block devices.
	Disks() ([]api.Disk, error)
	// Pool returns the node's storage pool, or nil if it has none.
	Pool() (*inventory.Pool, error)
	// Erase erases the disk that req names, and must behave as erase.Run does.
	Erase(ctx context.Context, req api.ErasureRequest, progress func(api.ErasureProgress)) (api.ErasureResult, error)
	// SendInventory tries to tell the control plane what the disks contain now.
	SendInventory(ctx context.Context)
	Log(text string)
}

// A ControlPlane receives the reports on erasures. See api.LinkService.
type ControlPlane interface {
	LinkErasure(ctx context.Context, r api.ErasureReport) (api.ErasureReceipt, error)
}

const (
	// DefaultInterval is the time between two reports of progress from one node.
	DefaultInterval = 5 * time.Second
	maxRetryDelay   = time.Minute
	// maxAttempts bounds the calls of Machine.Erase that end with an error, so that a faulty disk
	// is not erased forever.
	maxAttempts = 3
)

var errDeclared = errors.New("the node's declaration uses the disk")

// A Runner runs the erasures of one node. It is safe for concurrent use.
type Runner struct {
	ctx      context.Context
	stop     context.CancelFunc
	machine  Machine
	interval time.Duration
	running  sync.WaitGroup

	mu       sync.Mutex
	plane    ControlPlane
	declared []string // identities of the disks that the declaration uses
	jobs     map[string]*job
}

type job struct {
	req       api.ErasureRequest
	interrupt context.CancelCauseFunc
	writing   atomic.Bool
	released  chan struct{} // closed once the job no longer touches the disk
}

// NewRunner returns a Runner that works until ctx ends or it is closed.
func NewRunner(ctx context.Context, m Machine, interval time.Duration) *Runner {
	ctx, stop := context.WithCancel(ctx)
	return &Runner{ctx: ctx, stop: stop, machine: m, interval: interval, jobs: map[string]*job{}}
}

// Close interrupts the erasures and waits for them. The next Runner resumes them.
func (r *Runner) Close() {
	r.stop()
	r.running.Wait()
}

// Erasing returns the IDs of the current erasures, separated by spaces, for api.LinkPoll.Erasing.
func (r *Runner) Erasing() string { return strings.Join(r.ids(), " ") }

func (r *Runner) ids() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Sorted(maps.Keys(r.jobs))
}

// IsErasing reports whether d is being erased. A read from such a disk may block for hours.
func (r *Runner) IsErasing(d api.Disk) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, j := range r.jobs {
		if j.writing.Load() && j.req.Disk.Matches(d) {
			return true
		}
	}
	return false
}

// Start starts those of the erasures offered by the control plane that are not running yet. From then
// on, all erasures send their reports to the given ControlPlane.
func (r *Runner) Start(offered []api.ErasureRequest, plane ControlPlane) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.plane = plane
	for _, req := range offered {
		if r.jobs[req.ID] != nil || len(r.jobs) >= api.MaxOpenErasures {
			continue
		}
		// An abandoned erasure of the same disk may not have stopped yet, so the new job waits for it.
		var earlier []*job
		for _, other := range r.jobs {
			if other.req.Disk.Matches(req.Disk) {
				earlier = append(earlier, other)
			}
		}
		ctx, interrupt := context.WithCancelCause(r.ctx)
		j := &job{req: req, interrupt: interrupt, released: make(chan struct{})}
		r.jobs[req.ID] = j
		if usesDisk(r.declared, req.Disk) {
			interrupt(errDeclared)
		}
		r.running.Go(func() {
			for _, other := range earlier {
				<-other.released
			}
			r.run(ctx, j)
		})
	}
}

// SetDeclaration must be called before d is applied. It stops the erasure of any disk that d
// uses, and returns once that erasure has released the disk. d may be nil.
func (r *Runner) SetDeclaration(d *resource.Declaration) {
	var declared []string
	if d != nil {
		for _, res := range d.Resources {
			switch {
			case res.Disk != nil:
				declared = append(declared, res.Disk.Identity)
			case res.PoolMember != nil:
				declared = append(declared, res.PoolMember.Identity, res.PoolMember.Replaces)
			}
		}
	}
	r.mu.Lock()
	r.declared = declared
	jobs := slices.Collect(maps.Values(r.jobs))
	r.mu.Unlock()
	for _, j := range jobs {
		if usesDisk(declared, j.req.Disk) {
			j.interrupt(errDeclared)
			<-j.released
		}
	}
}

func usesDisk(identities []string, d api.Disk) bool {
	return slices.ContainsFunc(identities, func(id string) bool { return id == d.Identity() || d.IsNamedBy(id) })
}

// run carries out one erasure and reports its outcome. It reports nothing if the Runner was closed,
// because the next Runner resumes the erasure.
func (r *Runner) run(ctx context.Context, j *job) {
	defer func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		delete(r.jobs, j.req.ID)
	}()
	result, err := r.erase(ctx, j)
	j.interrupt(nil) // only releases the job's context
	close(j.released)
	if r.ctx.Err() != nil {
		return
	}
	last := api.ErasureReport{ID: j.req.ID}
	subject := "erasure " + j.req.ID + " of disk " + j.req.Disk.Describe()
	switch {
	case err != nil:
		last.Refusal = fmt.Sprintf("%.800s", err)
		r.machine.Log(subject + " stopped: " + last.Refusal)
	case result.Failure != nil:
		last.Result = &result
		r.machine.Log(subject + " failed: " + result.Failure.Message)
	default:
		last.Result = &result
		r.machine.Log(subject + " is complete")
	}
	// Send the inventory first, so that the disk can be adopted as soon as it is reported as erased.
	r.machine.SendInventory(r.ctx)
	if err := r.deliver(r.ctx, last); isRejection(err) {
		// Without a final report, the control plane would offer the erasure again.
		_ = r.deliver(r.ctx, api.ErasureReport{ID: j.req.ID, Refusal: fmt.Sprintf("its result was rejected: %.500s", err)})
	}
}

// erase returns the result of an erasure, or the reason why it was not started or completed.
func (r *Runner) erase(ctx context.Context, j *job) (result api.ErasureResult, err error) {
	for attempt := 1; ; attempt++ {
		if err := r.obtainPermission(ctx, j.req); err != nil {
			return result, err
		}
		r.machine.Log("erasing disk " + j.req.Disk.Describe() + " (erasure " + j.req.ID + ")")
		result, err = r.eraseAndReport(ctx, j)
		if err == nil {
			return result, nil
		}
		if attempt == maxAttempts {
			return result, fmt.Errorf("%d attempts failed: %w", attempt, err)
		}
		_ = ctxtime.Sleep(ctx, r.interval) // if ctx ends, the next obtainPermission returns the cause
	}
}

// obtainPermission returns nil once both this machine and the control plane allow the erasure.
// It inspects the disk anew for each request, so that the permission is about its present state.
func (r *Runner) obtainPermission(ctx context.Context, req api.ErasureRequest) error {
	return r.retry(ctx, func() (api.ErasureReport, error) {
		found, err := r.findUnusedDisk(req.Disk)
		return api.ErasureReport{ID: req.ID, Start: &found}, err
	})
}

// findUnusedDisk returns the attached disk that has the approved identity. It fails if that disk is
// ambiguous or in use. If no usable disk has the identity, it returns the zero Disk rather than failing,
// because a drive that is erasing itself may be missing or unusable after a reboot.
func (r *Runner) findUnusedDisk(approved api.Disk) (api.Disk, error) {
	devices, err := r.machine.Disks()
	if err != nil {
		return api.Disk{}, fmt.Errorf("cannot list the disks: %w", err)
	}
	found := slices.DeleteFunc(disklayout.Identify(devices), func(d disklayout.Identified) bool {
		return !approved.Matches(d.Disk) || d.Unusable != ""
	})
	if len(found) > 1 {
		return api.Disk{}, fmt.Errorf("%d attached disks have the approved identity", len(found))
	}
	var d disklayout.Identified
	if len(found) == 1 {
		d = found[0]
	}
	if d.Problem != "" {
		return d.Disk, errors.New(d.Problem)
	}
	if i := slices.IndexFunc(d.Contents, func(c api.Content) bool { return c.Kind == disklayout.ContentMounted }); i >= 0 {
		return d.Disk, fmt.Errorf("the disk is mounted at %s", d.Contents[i].Name)
	}
	pool, err := r.machine.Pool()
	if err != nil {
		return d.Disk, fmt.Errorf("cannot check whether the node's pool uses the disk: %w", err)
	}
	if pool != nil && slices.ContainsFunc(approved.Identities(), pool.Uses) {
		return d.Disk, errors.New("the node's pool uses the disk")
	}
	return disklayout.AtRest(d.Disk), nil // omits the disk's current users from its contents
}

var errWithdrawn = errors.New("the control plane has ended the erasure")

// eraseAndReport erases the disk and reports the progress. It continues while the control plane
// is unreachable.
func (r *Runner) eraseAndReport(ctx context.Context, j *job) (api.ErasureResult, error) {
	var latest atomic.Pointer[api.ErasureProgress]
	reporting, stop := context.WithCancel(ctx)
	var reporter sync.WaitGroup
	defer reporter.Wait()
	defer stop()
	reporter.Go(func() {
		// All erasures share the node's rate limit, so the interval grows with their number.
		for ctxtime.Sleep(reporting, r.interval*time.Duration(len(r.ids()))) == nil {
			if err := r.send(reporting, api.ErasureReport{ID: j.req.ID, Progress: latest.Load()}); errors.Is(err, errWithdrawn) {
				j.interrupt(err)
			}
		}
	})
	j.writing.Store(true)
	defer j.writing.Store(false)
	return r.machine.Erase(ctx, j.req, func(p api.ErasureProgress) { latest.Store(&p) })
}

// send sends one report. It returns errWithdrawn if the control plane replies that the erasure must not proceed.
func (r *Runner) send(ctx context.Context, report api.ErasureReport) error {
	r.mu.Lock()
	plane := r.plane
	r.mu.Unlock()
	receipt, err := plane.LinkErasure(ctx, report)
	if err != nil {
		return err
	}
	if !receipt.Proceed {
		return errWithdrawn
	}
	return nil
}

func (r *Runner) deliver(ctx context.Context, report api.ErasureReport) error {
	return r.retry(ctx, func() (api.ErasureReport, error) { return report, nil })
}

// retry calls the function next and sends the report that it returns,
// and repeats both until the control plane accepts or rejects a report.
// It returns early if next fails or ctx ends.
func (r *Runner) retry(ctx context.Context, next func() (api.ErasureReport, error)) error {
	for delay := r.interval; ctx.Err() == nil; delay = backoff.Next(delay, r.interval, maxRetryDelay) {
		report, err := next()
		if err != nil {
			return err
		}
		err = r.send(ctx, report)
		if ctx.Err() != nil {
			break
		}
		if err == nil || errors.Is(err, errWithdrawn) || isRejection(err) {
			return err
		}
		r.machine.Log("cannot report on erasure " + report.ID + "; will retry: " + err.Error())
		_ = ctxtime.Sleep(ctx, delay) // the loop condition handles cancellation
	}
	return context.Cause(ctx)
}

// isRejection reports whether sending the same report again cannot succeed.
func isRejection(err error) bool {
	return api.IsCode(err, api.CodeInvalid) || api.IsCode(err, api.CodeTooLarge)
}
