// Package burnjob runs a machine's burn-in, a test of its memory and disks, in the background.
//
// A job stores nothing on disk. If the agent restarts, it receives the order again and reports a new
// execution ID, from which the control plane learns that the first execution was cut short.
package burnjob

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/backoff"
	"muster.internal/internal/domain/erasure"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sys/quiet"
)

// A Machine carries out the tests, which run concurrently. A test returns soon after its context ends.
type Machine interface {
	// Prepare makes the programs that the tests need available until the function release is called,
	// and returns the attached disks.
	Prepare(ctx context.Context) (disks []api.Disk, release func(), err error)
	TestMemory(ctx context.Context, duration time.Duration) api.BurnInCheck
	// TestDisk reads the disk and never writes to it. The caller sets the result's Part, Kind and Size.
	TestDisk(ctx context.Context, d api.Disk, duration time.Duration) api.BurnInCheck
}

// A ControlPlane receives reports. See api.LinkService.
type ControlPlane interface {
	LinkBurnIn(ctx context.Context, r api.BurnInReport) error
}

// A Runner runs one burn-in at a time. It is safe for concurrent use.
type Runner struct {
	ctx     context.Context
	machine Machine
	log     func(string)
	plane   atomic.Pointer[ControlPlane]

	mu  sync.Mutex
	job *job // the job of the latest order; nil before the first order and after an order to stop
}

// NewRunner returns a Runner that works until ctx ends.
func NewRunner(ctx context.Context, m Machine, log func(string)) *Runner {
	return &Runner{ctx: ctx, machine: m, log: log}
}

// Current returns the ID of the current job's order, or "" if there is no job. The agent sends the ID
// in api.LinkPoll.BurnIn.
func (r *Runner) Current() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.job == nil {
		return ""
	}
	return r.job.order.ID
}

// Stop ends the tests, and returns once they have released the memory and the disks. The job is
// remembered, so receiving the same order again does not restart the tests.
func (r *Runner) Stop() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.job.stop()
}

// Follow carries out the burn-in order from a poll's response, unless the order is nil. All later
// reports go to the given control plane.
// Call it before acting on the rest of the poll's response: other work may need the memory and the
// disks, which the tests occupy until an order stops them.
func (r *Runner) Follow(order *api.BurnInOrder, plane ControlPlane) {
	r.plane.Store(&plane)
	if order != nil {
		r.ensureJob(*order, r.sendReports)
	}
}

// Answer handles a setup.TaskScript, whose environment variables hold a burn-in order. It carries out
// the order, and returns the current progress report as JSON, to be used as the script's output.
func (r *Runner) Answer(env map[string]string) string {
	j := r.ensureJob(setup.ParseTask(env).BurnInOrder, func(context.Context, *job) {})
	if j == nil {
		return "{}"
	}
	j.lease.Reset(api.BurnInSilence)
	text, _ := json.Marshal(j.report()) // cannot fail, because the report's numbers are finite
	return string(text)
}

// ensureJob returns the job for the given order. If the order is new, it stops the previous job,
// and starts the tests and sendReports in the background. An order without an ID only stops the
// previous job, and the result is then nil.
func (r *Runner) ensureJob(order api.BurnInOrder, sendReports func(context.Context, *job)) *job {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.job != nil && r.job.order.ID == order.ID {
		return r.job
	}
	r.job.stop()
	if order.ID == "" {
		r.job = nil
		return nil
	}
	ctx, cancel := context.WithCancel(r.ctx)
	testCtx, interrupt := context.WithCancelCause(ctx)
	j := &job{order: order, execution: rand.Text(), cancel: cancel, done: make(chan struct{})}
	j.lease = time.AfterFunc(api.BurnInSilence, func() { interrupt(errors.New("the control plane did not answer")) })
	j.running.Go(func() {
		defer close(j.done)
		r.log("burn-in " + order.ID + " started; it tests the memory and reads the disks for " + order.Duration().String())
		j.run(testCtx, r.machine)
		r.log("burn-in " + order.ID + " ended")
	})
	j.running.Go(func() { sendReports(ctx, j) })
	r.job = j
	return j
}

// firstPause is the delay after a job's first report. It is short, so that an operator soon sees
// whether the tests have started, and it doubles until it reaches the order's report interval.
const firstPause = 500 * time.Millisecond

// sendReports reports the progress of j until the control plane has received the final result.
func (r *Runner) sendReports(ctx context.Context, j *job) {
	done := j.done
	for n := 0; ctx.Err() == nil; n++ {
		report := j.report()
		err := (*r.plane.Load()).LinkBurnIn(ctx, report)
		switch {
		case err != nil:
			if ctx.Err() == nil {
				r.log("cannot report on the burn-in; will retry: " + err.Error())
			}
		case report.Done:
			return
		default:
			j.lease.Reset(api.BurnInSilence)
		}
		select {
		case <-done:
			done = nil // the end of the tests cuts the pause short only once, so that retries still wait
		case <-time.After(backoff.Delay(firstPause, j.order.ReportInterval(), n)):
		case <-ctx.Done():
		}
	}
}

type job struct {
	order     api.BurnInOrder
	execution string
	cancel    func()
	lease     *time.Timer   // ends the tests when the control plane is silent for api.BurnInSilence
	done      chan struct{} // closed when the tests have ended
	running   sync.WaitGroup

	mu      sync.Mutex
	started time.Time // zero until the tools are ready
	checks  []api.BurnInCheck
	problem string
}

// stop ends j, which may be nil, and waits for it.
func (j *job) stop() {
	if j != nil {
		j.cancel()
		j.running.Wait()
		j.lease.Stop()
	}
}

func (j *job) report() api.BurnInReport {
	r := api.BurnInReport{ID: j.order.ID, Execution: j.execution}
	select {
	case <-j.done:
		r.Done = true
	default:
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	r.Checks, r.Problem = slices.Clone(j.checks), j.problem
	if !j.started.IsZero() {
		r.Percent = int(min(time.Since(j.started)*100/max(j.order.Duration(), time.Second), 100))
	}
	return r
}

// run tests the memory and all disks concurrently, and returns when every test has ended.
func (j *job) run(ctx context.Context, m Machine) {
	defer quiet.Suspend()()
	disks, release, err := m.Prepare(ctx)
	if err != nil {
		j.mu.Lock()
		defer j.mu.Unlock()
		j.problem = err.Error()
		return
	}
	defer release()
	var tests sync.WaitGroup
	defer tests.Wait()
	j.mu.Lock()
	defer j.mu.Unlock()

	// begin adds the check c to j.checks as running, and starts the function test in the background.
	// The result of that function later replaces the entry.
	begin := func(c api.BurnInCheck, test func() api.BurnInCheck) {
		i := len(j.checks)
		c.State = api.BurnInRunning
		j.checks = append(j.checks, c)
		tests.Go(func() {
			result := test()
			result.Part = c.Part
			result.Kind = cmp.Or(c.Kind, result.Kind)
			result.Size = cmp.Or(c.Size, result.Size)
			if ctx.Err() != nil && result.State != api.BurnInFailed {
				result.State, result.Problem = api.BurnInIncomplete, "the test was stopped: "+context.Cause(ctx).Error()
			}
			j.mu.Lock()
			defer j.mu.Unlock()
			j.checks[i] = result
		})
	}
	duration := j.order.Duration()
	j.started = time.Now()
	begin(api.BurnInCheck{Part: api.BurnInMemory}, func() api.BurnInCheck { return m.TestMemory(ctx, duration) })
	for i, d := range disks {
		if c := describeDisk(disks, i); c.State != "" {
			j.checks = append(j.checks, c)
		} else {
			begin(c, func() api.BurnInCheck { return m.TestDisk(ctx, d, duration) })
		}
	}
}

// describeDisk returns the initial check of disks[i]. The check's State is empty if the disk is to be
// tested. Otherwise State and Problem say why the disk is left out.
func describeDisk(disks []api.Disk, i int) api.BurnInCheck {
	d := disks[i]
	c := api.BurnInCheck{Part: "disk/" + uniqueName(d, disks), Size: d.Size}
	c.Kind = strings.Join(strings.Fields(d.Vendor+" "+d.Model), " ")
	// A disk's results are compared with those of other disks of the same Kind. RAID volumes of the
	// same model and size may consist of different drives, so a number is appended to their Kind. The
	// second volume is then compared only with the second volumes of other machines.
	earlier := count(disks[:i], func(o api.Disk) bool { return o.Model == d.Model && o.Size == d.Size })
	if earlier > 0 && isVolume(d) {
		c.Kind += fmt.Sprintf(" #%d", earlier+1)
	}
	switch {
	case d.Remote:
		c.State, c.Problem = api.BurnInSkipped, "it is on a storage network, and other machines may use it"
	case d.Removable:
		c.State, c.Problem = api.BurnInSkipped, "it is removable"
	case d.Unusable != "":
		c.State, c.Problem = api.BurnInIncomplete, d.Unusable
	}
	return c
}

// isVolume reports whether d is a RAID volume. It recognizes the volumes of unknown controllers by
// their 128-bit WWNs, since SAS and SATA drives have 64-bit WWNs.
func isVolume(d api.Disk) bool {
	wwn := d.RealWWN()
	isExtended := len(wwn) == 32 && wwn[0] == '6' // NAA IEEE Registered Extended
	return erasure.IsVolume(d) || isExtended && d.Transport != "NVMe"
}

// uniqueName returns a name that only d has among disks: its serial number, its WWN or its device name.
// The serial number is not always enough, because RAID volumes share that of their controller.
func uniqueName(d api.Disk, disks []api.Disk) string {
	serial := func(d api.Disk) string { return strings.TrimSpace(d.Serial) }
	for _, name := range []func(api.Disk) string{serial, api.Disk.RealWWN} {
		if name(d) != "" && count(disks, func(o api.Disk) bool { return name(o) == name(d) }) == 1 {
			return name(d)
		}
	}
	return strings.TrimPrefix(d.Path, "/dev/")
}

func count(disks []api.Disk, matches func(api.Disk) bool) (n int) {
	for _, d := range disks {
		if matches(d) {
			n++
		}
	}
	return n
}
