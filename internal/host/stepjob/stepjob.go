// Package stepjob runs an operator's steps on a machine that awaits setup, in the background.
//
// A job asks before it runs anything of a step, even its check, and before it reboots, and waits until the
// standing order allows that. It never kills a program, because a vendor's tool may be writing firmware.
package stepjob

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/burnjob"
	"muster.internal/internal/host/busclient"
	"muster.internal/internal/proto/setup"
)

// A Machine runs the programs of steps.
type Machine interface {
	// Prepare makes the programs available until release is called.
	Prepare(ctx context.Context) (release func(), err error)
	// Disks returns the disks and their present contents.
	Disks() ([]api.Disk, error)
	// Run runs step.CheckProgram or step.RunProgram of the named step to its end, and copies its output to
	// out. It returns an error if the program did not start, or did not exit by itself.
	Run(name, program string, out io.Writer) (exitStatus int, err error)
	// FindOrphan looks for a program that an earlier process of the agent has left running. It returns nil if
	// there is none, and otherwise a function that copies the program's output until the program has ended.
	FindOrphan() (follow func(out io.Writer))
}

// Config describes the machine that a Runner works on.
type Config struct {
	Machine Machine
	Steps   []api.Step // the steps in the image
	BootKey string     // the public key that the machine announces in this boot
	// BurnIn runs the machine's burn-ins, whose orders arrive in the same script as those of steps.
	BurnIn *burnjob.Runner
	Log    func(string)
}

// A Runner runs one step at a time. It is safe for concurrent use.
type Runner struct {
	Config
	ctx context.Context

	// orphanEnded is closed once no program of an earlier process is running. orphanOutput is that program's.
	orphanEnded  chan struct{}
	orphanOutput lineBuffer

	handling  sync.Mutex          // held while a script is handled, so that only one job can start
	job       atomic.Pointer[job] // of the latest order, or nil; written with handling held
	permitted map[string]bool     // by ID, the orders that have allowed their step to begin; guarded by handling

	hasRun atomic.Bool // a step's program has run since the last call of Describe
}

// NewRunner returns a Runner that takes orders until ctx ends.
func NewRunner(ctx context.Context, c Config) *Runner {
	r := &Runner{Config: c, ctx: ctx, orphanEnded: make(chan struct{}), permitted: map[string]bool{}}
	follow := c.Machine.FindOrphan()
	if follow == nil {
		close(r.orphanEnded)
		return r
	}
	r.Log("the program of a step is still running; waiting for its end")
	go func() {
		defer close(r.orphanEnded)
		follow(&r.orphanOutput)
		r.hasRun.Store(true)
	}()
	return r
}

// Describe sets the fields of f that are about steps. It reports whether a step may have changed the hardware
// since the last call, so that the caller must read the rest of f again.
func (r *Runner) Describe(f *inventory.Facts) (isOutdated bool) {
	f.Steps, f.StepIsRunning = r.Steps, r.isBusy()
	return r.hasRun.Swap(false)
}

// isBusy reports whether a program of a step is running, or may start without a further order.
func (r *Runner) isBusy() bool {
	j := r.job.Load()
	return !isClosed(r.orphanEnded) || j != nil && j.phase() == api.StepWorking
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

var errBusy = errors.New("the program of a step is still running on this machine; wait for its end")

// Handle sees every script from the booter first. It answers the orders of steps and burn-ins, and refuses
// a survey or setup while a step is running, even one that the control plane has forgotten. If isAnswered
// is false, the caller runs the script.
func (r *Runner) Handle(m busclient.Message) (reply busclient.Reply, isAnswered bool) {
	r.handling.Lock()
	defer r.handling.Unlock()
	refusal := busclient.Reply{ExitStatus: 1, Stderr: errBusy.Error() + "\n"}
	switch m.Script {
	case setup.SurveyScript:
		return refusal, r.isBusy()
	case setup.Script:
		// A setup can arrive before the order to stop a burn-in or a step, and all of them use the disks.
		r.BurnIn.Stop()
		refusal.Stdout = setup.FailureLine(errBusy.Error()) + "\n"
		return refusal, !r.withdraw()
	case setup.TaskScript:
		order := setup.ParseTask(m.Env)
		if order.IsStep() {
			r.BurnIn.Stop()
			return r.answer(order), true
		}
		if !r.withdraw() && order.ID != "" {
			return refusal, true
		}
		return busclient.Reply{Stdout: r.BurnIn.Answer(m.Env)}, true
	}
	return busclient.Reply{}, false
}

// withdrawalWait is how long a withdrawn job gets to end, as it does at once unless a program is running.
const withdrawalWait = 2 * time.Second

// withdraw tells the current job to start no further program, and reports whether the machine is idle.
func (r *Runner) withdraw() (isIdle bool) {
	return r.withdrawJob() && isClosed(r.orphanEnded)
}

// withdrawJob is like withdraw, but disregards a program that an earlier process has left running.
func (r *Runner) withdrawJob() (hasEnded bool) {
	j := r.job.Load()
	if j == nil {
		return true
	}
	j.cancel()
	select {
	case <-j.done:
		return true
	case <-time.After(withdrawalWait):
		return false
	}
}

// answer carries out the order of a step as far as it allows, and replies with the report.
func (r *Runner) answer(order api.BusTask) busclient.Reply {
	if !r.job.Load().serves(order.ID) {
		// An order that has gone beyond pending without this process, or that returns after a restore of the
		// database, may have been carried out already.
		isPending := order.Step.State == api.RunPending
		isNew := isPending && order.Step.BootKey == r.BootKey && !r.permitted[order.ID]
		if isPending && !isNew {
			// Not even the check may run, because the control plane has not compared the disks.
			return replyWith(api.StepReport{ID: order.ID, Phase: api.StepWorking, Restarted: true})
		}
		if !r.withdrawJob() {
			return replyWith(api.StepReport{ID: order.ID, Phase: api.StepNotAnswered, Problem: errBusy.Error()})
		}
		r.start(order, !isNew)
	}
	j := r.job.Load()
	if order.Step.State == api.RunRunning {
		r.permitted[order.ID] = true
		j.permit()
	}
	report := j.report()
	reply := replyWith(report)
	if order.Step.State == api.RunRebooting && report.Phase == api.StepNeedsReboot {
		reply.ExitStatus = setup.ExitReboot
	}
	return reply
}

func replyWith(report api.StepReport) busclient.Reply {
	text, _ := json.Marshal(report) // cannot fail, because a report holds no floats, maps or functions
	return busclient.Reply{Stdout: string(text)}
}

// start begins the job of an order. If restarted is set, the job only checks what an earlier one has done.
func (r *Runner) start(order api.BusTask, restarted bool) {
	ctx, cancel := context.WithCancel(r.ctx)
	j := &job{
		runner: r, id: order.ID, name: order.Step.Name, restarted: restarted,
		cancel: cancel, permitted: make(chan struct{}), done: make(chan struct{}), current: api.StepWorking,
	}
	r.job.Store(j)
	go j.run(ctx)
}
