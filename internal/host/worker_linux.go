package host

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/state"
	"muster.internal/internal/sys/quiet"
)

// workers implements agent.Workers with the Linux drivers.
type workers struct {
	e    *env
	dir  string       // the state directory
	wake func()       // is called when the call of a job has ended
	log  func(string) // must be safe for concurrent use

	// stateDisk is the mount point of a disk that could not be removed, because it holds the agent's state.
	stateDisk atomic.Pointer[string]

	mu     sync.Mutex
	jobs   int          // the number of workers that belong to jobs
	unlock func() error // releases state.LockJobs, which is held while there are any
}

func (*workers) Now() time.Time { return time.Now().UTC() }

func (all *workers) Open() (agent.Worker, error) {
	ctx, cancel := context.WithCancel(context.Background())
	drivers, err := all.e.linuxMachine().Resources(ctx, state.Originals(all.dir))
	if err != nil {
		cancel()
		return nil, err
	}
	return &worker{agentUpdater: newAgentUpdater(ctx, drivers, all.dir), all: all, cancel: cancel}, nil
}

// takeStateDisk returns and forgets all.stateDisk. It returns "" if there is none.
func (all *workers) takeStateDisk() string {
	if at := all.stateDisk.Swap(nil); at != nil {
		return *at
	}
	return ""
}

// addJobs changes the number of jobs. Their lock keeps local commands from changing the same resources.
func (all *workers) addJobs(n int) {
	all.mu.Lock()
	defer all.mu.Unlock()
	all.jobs += n
	if all.jobs > 0 && all.unlock == nil {
		var err error
		if all.unlock, err = state.LockJobs(all.dir); err != nil {
			all.log(fmt.Sprintf("cannot keep local commands from running beside a job: %v", err))
		}
	}
	if all.jobs == 0 && all.unlock != nil {
		_ = all.unlock() // it only closes a file
		all.unlock = nil
	}
}

// A worker implements agent.Worker.
type worker struct {
	*agentUpdater
	all    *workers
	cancel context.CancelFunc

	ended  chan struct{} // is closed when the latest call ends; nil before the first
	isLate bool          // the agent has stopped waiting for the latest call
	isJob  bool          // that has happened to any call
}

func (w *worker) Start(call func()) {
	ended := make(chan struct{})
	w.ended, w.isLate = ended, false
	go func() {
		defer close(ended)
		call()
	}()
}

func (w *worker) Wait(patience time.Duration) bool {
	if w.waitFor(patience) {
		return true
	}
	if w.isLate {
		return false
	}
	w.isLate = true
	if !w.isJob {
		w.isJob = true
		w.all.addJobs(1)
	}
	if err := w.SyncPaths(); err != nil {
		w.all.log(err.Error()) // the end of the job tries again, and reports the error
	}
	resumeQuiet := quiet.Suspend()
	go func(ended <-chan struct{}) {
		<-ended
		resumeQuiet()
		w.all.wake()
	}(w.ended)
	return false
}

// waitFor reports whether the latest call ends within the given time.
func (w *worker) waitFor(patience time.Duration) bool {
	if w.ended == nil {
		return true
	}
	timer := time.NewTimer(patience)
	defer timer.Stop()
	select {
	case <-w.ended:
	case <-timer.C:
	}
	select { // the timer may have won above, although both were ready
	case <-w.ended:
		return true
	default:
		return false
	}
}

func (w *worker) Cancel() { w.cancel() }

func (w *worker) Close() {
	if w.waitFor(0) {
		w.release()
		return
	}
	go func() {
		<-w.ended
		w.release()
	}()
}

func (w *worker) release() {
	if at := w.StateOn(); at != "" {
		w.all.stateDisk.Store(&at)
	}
	w.agentUpdater.Close()
	w.cancel()
	if w.isJob {
		w.all.addJobs(-1)
	}
}
