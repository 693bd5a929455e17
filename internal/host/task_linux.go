package host

import (
	"context"
	"slices"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/linux"
)

const (
	// taskTick is how often the runner starts the tasks that are due and looks for expired results.
	taskTick = time.Second
	// withdrawnTaskGrace is how long a command may keep running after its task has left the declaration.
	withdrawnTaskGrace = 5 * time.Second
)

// A taskRunner runs the evacuate, cancel, forget and ok_to_stop commands of modules in the
// background. It sets no timer while no such command is waiting to run.
type taskRunner struct {
	monitor *monitor
	wake    chan struct{}

	mu       sync.Mutex
	tracker  agent.TaskTracker
	kill     map[*agent.Task]context.CancelFunc // for each running task
	reported []api.TaskResult                   // the results when the main loop was last woken
}

// A commandFunc runs a module command. The output in its outcome has secrets masked, and can be reported.
type commandFunc func(ctx context.Context, command, environment []string, timeout time.Duration) agent.TaskOutcome

// runModuleCommand implements commandFunc.
func (n *linuxNode) runModuleCommand(ctx context.Context, command, environment []string, timeout time.Duration) agent.TaskOutcome {
	o := linux.RunModuleCommand(ctx, command, environment, timeout)
	o.Output = n.logs.SanitizeOutput(o.Output)
	return o
}

// start runs tasks in the background until the returned function is called.
func (r *taskRunner) start(ctx context.Context) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var work sync.WaitGroup
	work.Go(func() {
		for ctx.Err() == nil {
			var tick <-chan time.Time
			hasPending := r.startDue(ctx, &work)
			if hasPending {
				tick = time.After(taskTick)
			}
			select {
			case <-tick:
			case <-r.wake:
			case <-ctx.Done():
			}
		}
	})
	return func() { cancel(); work.Wait() }
}

// startDue wakes the main loop if a task's result has changed, and starts each task that is due in a
// goroutine of the given wait group. It reports whether it must be called again after taskTick.
func (r *taskRunner) startDue(ctx context.Context, work *sync.WaitGroup) (hasPending bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if results := r.tracker.Results(uptime()); !slices.Equal(results, r.reported) {
		r.reported = results
		r.monitor.updates.Wake()
	}
	for _, task := range r.tracker.Start(uptime()) {
		ctx, kill := context.WithCancel(ctx)
		r.kill[task] = kill
		work.Go(func() {
			defer kill()
			r.finish(task, r.monitor.runCommand(ctx, task.Command, task.Environment, task.Timeout()))
		})
	}
	return r.tracker.HasPending()
}

func (r *taskRunner) finish(task *agent.Task, o agent.TaskOutcome) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.kill, task)
	r.tracker.Finish(task, o, uptime())
	notify(r.wake)
}

// setDeclaration switches to the tasks of d, which has just been applied. It kills running tasks that d no
// longer has, after withdrawnTaskGrace.
func (r *taskRunner) setDeclaration(d *resource.Declaration, trigger string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, task := range r.tracker.Applied(d, trigger, uptime()) {
		time.AfterFunc(withdrawnTaskGrace, r.kill[task])
	}
	notify(r.wake)
}

// polled passes the result of a poll to the tracker, which runs tasks only while the declaration is known to
// be the newest.
func (r *taskRunner) polled(response api.LinkResponse, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.tracker.Polled(response, err)
	if !r.tracker.Idle() {
		notify(r.wake)
	}
}

// annotate adds the results of the tasks to the health of their placements.
func (r *taskRunner) annotate(all []api.PlacementHealth) []api.PlacementHealth {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.tracker.Annotate(all, uptime())
}
