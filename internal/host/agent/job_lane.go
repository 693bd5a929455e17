package agent

import (
	"errors"
	"iter"
	"time"

	"muster.internal/api/resource"
)

// Workers provides drivers whose calls can outlast a turn of an apply.
type Workers interface {
	// Open returns drivers that share no state with any others, so that several can work at once.
	Open() (Worker, error)
	Now() time.Time
}

// A Worker is a set of drivers that makes one call at a time, concurrently with the agent.
type Worker interface {
	Resources
	// Start begins a call of the drivers. The previous call must have ended.
	Start(call func())
	// Wait waits for at most the given time, and reports whether the call has ended. If it has not, the
	// changes of the earlier calls are durable, and the end of the call will cause an apply with TriggerJob.
	Wait(patience time.Duration) bool
	// Cancel makes the call end early, unless that would do damage. The drivers are not used afterward.
	Cancel()
	// Close releases the drivers, as soon as their call has ended.
	Close()
}

// A lane runs steps on one Worker, in a coroutine, which suspends a step whose call outlasts its deadline.
// It implements Resources and its optional interfaces for those steps. A coroutine runs only while its
// caller waits, so the agent stays sequential.
type lane struct {
	workers     Workers
	declaration *resource.Declaration
	names       map[string]string
	worker      Worker // nil until the first call

	next  func() (struct{}, bool)
	stop  func()
	yield func(struct{}) bool

	// The remaining fields concern the current step.
	step       func() (resource.Line, error) // nil once it has finished
	deadline   time.Time
	doing      string // for the report, such as "downloading"
	hasChanged bool   // it has begun to change the machine
	line       resource.Line
	err        error
}

// errAbandoned unwinds a step that will never be resumed.
var errAbandoned = errors.New("the step was abandoned")

// run begins a step, and reports whether it has finished. Its result is then in l.line and l.err.
func (l *lane) run(step func() (resource.Line, error), deadline time.Time) (isFinished bool) {
	if l.next == nil {
		l.next, l.stop = iter.Pull(l.runSteps)
	}
	l.step, l.doing, l.hasChanged = step, "checking", false
	return l.resume(deadline)
}

// resume is like run, for a suspended step.
func (l *lane) resume(deadline time.Time) (isFinished bool) {
	l.deadline = deadline
	l.next()
	return l.step == nil
}

func (l *lane) runSteps(yield func(struct{}) bool) {
	defer func() {
		if cause := recover(); cause != nil && cause != errAbandoned {
			panic(cause)
		}
	}()
	l.yield = yield
	for {
		l.line, l.err = l.step()
		l.step = nil
		if !yield(struct{}{}) {
			return
		}
	}
}

// close makes the lane's changes durable, and abandons it. Its call must have ended.
func (l *lane) close() (err error) {
	if l.worker != nil {
		err = l.worker.Sync()
	}
	l.abandon()
	return err
}

// abandon ends the coroutine, and releases the drivers.
func (l *lane) abandon() {
	if l.stop != nil {
		l.stop()
	}
	if l.worker != nil {
		l.worker.Close()
	}
	l.next, l.stop, l.worker, l.step = nil, nil, nil, nil
}

// call calls the drivers. Within a step, it suspends the step for as long as the call is late.
func (l *lane) call(f func(Worker) error) error {
	if l.worker == nil {
		worker, err := l.workers.Open()
		if err != nil {
			return err
		}
		if reader, ok := worker.(DeclarationReader); ok {
			reader.Expect(l.declaration, l.names)
		}
		l.worker = worker
	}
	worker := l.worker
	if l.step == nil {
		return f(worker)
	}
	var err error
	worker.Start(func() { err = f(worker) })
	for !worker.Wait(l.deadline.Sub(l.Now())) {
		if !l.yield(struct{}{}) {
			panic(errAbandoned)
		}
	}
	return err
}

// change is call for a call that changes the machine.
func (l *lane) change(doing string, f func(Worker) error) error {
	l.doing, l.hasChanged = doing, true
	return l.call(f)
}

// ask is lane.call for a call with a result.
func ask[T any](l *lane, f func(Worker) (T, error)) (T, error) {
	var answer T
	err := l.call(func(w Worker) (err error) {
		answer, err = f(w)
		return err
	})
	return answer, err
}

// describeChange returns what a report calls the creation or update of r.
func describeChange(r *resource.Resource) string {
	switch {
	case r.Archive != nil, r.File != nil && r.File.URL != "":
		return "downloading"
	case r.KeepsRunning():
		return "starting"
	}
	return "changing"
}

func (l *lane) Now() time.Time { return l.workers.Now() }

func (l *lane) Read(ref resource.Ref) (resource.State, error) {
	return ask(l, func(w Worker) (resource.State, error) { return w.Read(ref) })
}

func (l *lane) Create(r *resource.Resource, text string) error {
	return l.change(describeChange(r), func(w Worker) error { return w.Create(r, text) })
}

func (l *lane) Update(r *resource.Resource, text string, current resource.State) error {
	return l.change(describeChange(r), func(w Worker) error { return w.Update(r, text, current) })
}

func (l *lane) ChangePackages(batch, optional []*resource.Resource) error {
	return l.change("running the package manager", func(w Worker) error { return w.ChangePackages(batch, optional) })
}

func (l *lane) Restart(ref resource.Ref) error {
	return l.change("restarting", func(w Worker) error { return w.Restart(ref) })
}

func (l *lane) Reload(ref resource.Ref) error {
	return l.change("reloading", func(w Worker) error { return w.Reload(ref) })
}

func (l *lane) Remove(ref resource.Ref) error {
	return l.change("removing", func(w Worker) error { return w.Remove(ref) })
}

func (l *lane) Stop(ref resource.Ref) error {
	return l.change("stopping", func(w Worker) error { return w.Stop(ref) })
}

func (l *lane) Halt(ref resource.Ref) error {
	return l.change("stopping", func(w Worker) error { return w.Halt(ref) })
}

func (l *lane) Pause(ref resource.Ref) error {
	return l.change("stopping", func(w Worker) error { return w.Pause(ref) })
}

func (l *lane) Restore(o resource.Owned) error {
	return l.change("restoring", func(w Worker) error { return w.Restore(o) })
}

func (l *lane) Done(a *resource.Action) (bool, error) {
	return ask(l, func(w Worker) (bool, error) { return w.Done(a) })
}

func (l *lane) Run(a *resource.Action) error {
	return l.change("running", func(w Worker) error { return w.Run(a) })
}

func (l *lane) Backup(ref resource.Ref) (string, error) {
	return ask(l, func(w Worker) (string, error) { return w.Backup(ref) })
}

func (l *lane) RemoveTemporary(ref resource.Ref) {
	_ = l.call(func(w Worker) error { // the next call reports that the drivers cannot be opened
		w.RemoveTemporary(ref)
		return nil
	})
}

func (l *lane) Sync() error {
	if l.worker == nil {
		return nil
	}
	return l.call(Worker.Sync)
}

// askIf is ask for a method of the optional interface I. It returns the zero value if the drivers lack it.
func askIf[I, T any](l *lane, f func(I) (T, error)) (T, error) {
	return ask(l, func(w Worker) (answer T, err error) {
		if drivers, ok := w.(I); ok {
			return f(drivers)
		}
		return answer, nil
	})
}

// callIf is askIf for a method without a result.
func callIf[I any](l *lane, f func(I) error) error {
	_, err := askIf(l, func(drivers I) (bool, error) { return true, f(drivers) })
	return err
}

func (l *lane) Verify(r *resource.Resource) error {
	return callIf(l, func(v Verifier) error { return v.Verify(r) })
}

func (l *lane) RestoreKeys(o resource.Owned, former resource.State) error {
	return callIf(l, func(k KeyRestorer) error { return k.RestoreKeys(o, former) })
}

func (l *lane) RevokeKeys(o resource.Owned, declared []string) (bool, error) {
	return askIf(l, func(k KeyRestorer) (bool, error) { return k.RevokeKeys(o, declared) })
}

func (l *lane) IsAutomatic(name string) (bool, error) {
	return askIf(l, func(m PackageMarker) (bool, error) { return m.IsAutomatic(name) })
}

func (l *lane) SetAutomatic(names []string, automatic bool) error {
	return callIf(l, func(m PackageMarker) error { return m.SetAutomatic(names, automatic) })
}

func (l *lane) OrderBoot(units map[string]*BootOrder) map[string]error {
	// If the drivers cannot be opened, every service reports that by itself.
	failures, _ := askIf(l, func(o BootOrderer) (map[string]error, error) { return o.OrderBoot(units), nil })
	return failures
}

func (l *lane) Remarks(ref resource.Ref) []string {
	if remarker, ok := l.worker.(Remarker); ok {
		return remarker.Remarks(ref)
	}
	return nil
}
