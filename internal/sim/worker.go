package sim

import (
	"cmp"
	"context"
	"time"

	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
)

// longestStart is the longest stall that stands for a runtime's start of a container, which cannot be
// canceled. A longer one stands for the pull of its image, which can.
const longestStart = time.Minute

// workers implements agent.Workers for a session. Every call ends at once, unless ResourceFaults.Stall is set.
type workers struct{ *Session }

func (all workers) Now() time.Time { return all.node.Resources.Now() }

func (all workers) Open() (agent.Worker, error) {
	return &worker{FakeResources: all.node.Resources, session: all.Session}, nil
}

// A worker implements agent.Worker. A call that stalls fails without any effect, and is made again when
// the stall is over.
type worker struct {
	*FakeResources
	session *Session
	stall   time.Duration // of the current call; zero once that has ended
}

func (w *worker) Start(call func()) {
	call()
	if w.stall == 0 {
		return
	}
	w.session.node.After(w.stall, func() {
		if w.stall == 0 {
			return // it was canceled
		}
		call()
		w.stall = 0
		w.session.trigger = cmp.Or(w.session.trigger, agent.TriggerJob)
	})
}

func (w *worker) Wait(time.Duration) bool { return w.stall == 0 }
func (w *worker) Close()                  {}

func (w *worker) Cancel() {
	if w.stall > longestStart {
		w.stall = 0
	}
}

// beginsStall reports whether the change of r takes the stall that is due.
func (w *worker) beginsStall(r *resource.Resource) bool {
	if r.Container == nil || w.stall > 0 {
		return false
	}
	w.stall, w.Faults.Stall = w.Faults.Stall, 0
	return w.stall > 0
}

func (w *worker) Create(r *resource.Resource, text string) error {
	if w.beginsStall(r) {
		return context.Canceled
	}
	return w.FakeResources.Create(r, text)
}

func (w *worker) Update(r *resource.Resource, text string, current resource.State) error {
	if w.beginsStall(r) {
		return context.Canceled
	}
	return w.FakeResources.Update(r, text, current)
}

// Close abandons the session's jobs. It must be called when the agent has ended, if a change may have stalled.
func (l *Session) Close() { l.jobs.Close() }
