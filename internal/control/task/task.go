// Package task runs the control plane's background work. Every replica runs every task, and tasks
// coordinate through the database.
package task

import (
	"context"
	"log/slog"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/internal/sys/ctxtime"
	"muster.internal/internal/sys/metrics"
	"muster.internal/internal/sys/safego"
)

// Tick is the interval for tasks that should react to a change almost at once.
const Tick = time.Second

// standbyTicks is the number of intervals between the runs of a task with OneSuffices on a replica that stands by.
const standbyTicks = 5

// relogAfter is the least time between two log messages about the same error of a task.
const relogAfter = 10 * time.Minute

// A Task is work that is repeated while the control plane serves. Its runs never overlap, and a panic
// fails only the current run. Unless it sets DuringRecovery, it does not run in recovery mode. In
// that mode the database has gone back to an earlier state, as after a restore from a backup, so a task
// could act on access that has since been revoked.
type Task struct {
	Name    string // the label of its metrics
	Run     func(context.Context) error
	Failure string // the message with which an error is logged

	Interval time.Duration
	// Wait, if set, replaces Interval. It returns when the next run is due or its context ends.
	Wait    func(context.Context)
	AtStart bool // run at once when the scheduler starts, instead of waiting first

	// OneSuffices marks a task with an Interval whose work any one replica can do for all. A replica that
	// stands by runs it less often; see Scheduler.StandBy.
	OneSuffices bool

	DuringRecovery bool   // run in recovery mode too
	OnFailure      func() // called after each failed run; may be nil
}

// A Scheduler runs each task in its own goroutine, so that a task that hangs delays no other task.
type Scheduler struct {
	recovering func(context.Context) (bool, error)
	log        *slog.Logger
	tasks      []*state
	running    sync.WaitGroup
	standsBy   atomic.Bool
}

type state struct {
	Task
	lastSuccess atomic.Int64 // in Unix seconds
	failures    atomic.Int64

	logged   string // the last error that was logged; empty after a success
	loggedAt time.Time
}

// NewScheduler returns a scheduler without tasks. The function recovering reports whether recovery mode is on.
func NewScheduler(recovering func(context.Context) (bool, error), log *slog.Logger) *Scheduler {
	return &Scheduler{recovering: recovering, log: log}
}

// Add adds a task. Call it before Start.
func (s *Scheduler) Add(t Task) { s.tasks = append(s.tasks, &state{Task: t}) }

// Start runs the tasks until ctx ends.
func (s *Scheduler) Start(ctx context.Context) {
	for _, t := range s.tasks {
		s.Spawn(func() { s.repeat(ctx, t) })
	}
}

// StandBy says whether another replica is known to be running its tasks. This replica still runs every task
// now and then, so nothing depends on the other one for more than a few intervals.
func (s *Scheduler) StandBy(otherIsWorking bool) { s.standsBy.Store(otherIsWorking) }

// Spawn calls f in a new goroutine. The goroutine may outlast the run of the task that starts it, but
// Wait waits for it.
func (s *Scheduler) Spawn(f func()) { safego.Go(&s.running, f) }

// Wait waits for the tasks to stop, after the context of Start has ended.
func (s *Scheduler) Wait() { s.running.Wait() }

// repeat runs a task, with its pauses, until ctx ends.
func (s *Scheduler) repeat(ctx context.Context, t *state) {
	wait := t.Wait
	if wait == nil {
		tick := time.NewTicker(t.Interval)
		defer tick.Stop()
		wait = func(ctx context.Context) {
			for range standbyTicks {
				select {
				case <-tick.C:
				case <-ctx.Done():
				}
				if !t.OneSuffices || !s.standsBy.Load() {
					return
				}
			}
		}
	}
	pause := func() {
		// If the task's Wait panics, sleep instead, so that the task does not spin.
		if panicked := safego.Do(func() { wait(ctx) }); panicked != nil {
			ctxtime.Sleep(ctx, Tick)
		}
	}
	if !t.AtStart {
		pause()
	}
	for ; ctx.Err() == nil; pause() {
		err := safego.Call(func() error { return s.runOnce(ctx, t) })
		if err != nil && ctx.Err() == nil {
			s.recordFailure(t, err)
		}
	}
}

func (s *Scheduler) runOnce(ctx context.Context, t *state) error {
	if !t.DuringRecovery {
		recovering, err := s.recovering(ctx)
		if err != nil {
			return err
		}
		if recovering {
			return nil
		}
	}
	if err := t.Run(ctx); err != nil {
		return err
	}
	t.lastSuccess.Store(time.Now().Unix())
	t.logged = ""
	return nil
}

func (s *Scheduler) recordFailure(t *state, err error) {
	t.failures.Add(1)
	if t.OnFailure != nil {
		t.OnFailure()
	}
	if err.Error() != t.logged || time.Since(t.loggedAt) >= relogAfter {
		t.logged, t.loggedAt = err.Error(), time.Now()
		s.log.Warn(t.Failure, "error", err)
	}
}

var (
	lastSuccessGauge = metrics.Gauge("muster_task_last_success_timestamp_seconds",
		"When a background task of this replica last succeeded, as Unix time, or 0 if it has not yet. Most tasks pause in recovery mode.", "task")
	failuresCounter = metrics.Counter("muster_task_failures_total", "Runs of a background task that failed.", "task")
)

// Collect exports each task's last success and failures.
func (s *Scheduler) Collect(scrape metrics.Scrape) {
	for _, t := range s.tasks {
		scrape.Add(lastSuccessGauge, float64(t.lastSuccess.Load()), t.Name)
		scrape.Add(failuresCounter, float64(t.failures.Load()), t.Name)
	}
}

// PerKey returns a Run function for a task. Each run calls the function find. For each key that find
// returns, it calls the function work in a new goroutine, unless an earlier call for that key is still
// running. The run does not wait for these goroutines, so a call that hangs delays only its own key.
func PerKey[K comparable, W any](
	s *Scheduler, find func(context.Context) (map[K]W, error), work func(context.Context, K, W),
) func(context.Context) error {
	workers := map[K]*atomic.Bool{} // by key, whether the worker has finished
	return func(ctx context.Context) error {
		// Remove the finished workers before calling find. Otherwise find could return work that a
		// running worker is about to finish, and that work would be started a second time.
		maps.DeleteFunc(workers, func(_ K, done *atomic.Bool) bool { return done.Load() })
		due, err := find(ctx)
		for key, w := range due {
			if workers[key] != nil {
				continue
			}
			done := new(atomic.Bool)
			workers[key] = done
			s.Spawn(func() {
				defer done.Store(true)
				work(ctx, key, w)
			})
		}
		return err
	}
}
