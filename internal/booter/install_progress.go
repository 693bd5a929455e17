package booter

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sys/ctxtime"
)

// Limits and timing of install progress reports.
const (
	// progressInterval is the pause between two rounds of sending buffered progress to the control plane.
	progressInterval = 500 * time.Millisecond
	// progressGrace is how long to wait for an agent's first progress report, before assuming that the
	// agent does not report progress.
	progressGrace = 30 * time.Second
	// finalFlushTimeout limits the time to send the last progress lines of an install, including the time
	// that the call waits behind the booter's other calls to the control plane.
	finalFlushTimeout = 30 * time.Second
)

// progressBuffer holds setup progress until the control plane has received it. It keeps
// a bounded number of lines per machine and counts the dropped ones. It keeps the
// newest lines, because the end of a log matters most.
type progressBuffer struct {
	mu              sync.Mutex
	waiting         map[string]*progressBatch // by machine UUID
	reportedAttempt map[string]int64          // by machine UUID, the setup attempt for which the agent has reported progress
	more            chan struct{}             // signaled when there are lines to send
	sending         machineLocks              // locked while a machine's batch is sent, so that the machine's lines arrive in order
}

type progressBatch struct{ api.SetupProgress }

func newProgressBuffer() *progressBuffer {
	return &progressBuffer{waiting: map[string]*progressBatch{}, reportedAttempt: map[string]int64{}, more: make(chan struct{}, 1)}
}

// add buffers progress lines of a machine. Lines of a newer setup attempt replace the buffered
// lines, and lines of an older attempt are ignored.
func (ps *progressBuffer) add(uuid string, attempt int64, session string, steps ...api.SetupStep) {
	ps.mu.Lock()
	b := ps.waiting[uuid]
	if b == nil || b.Attempt < attempt {
		b = &progressBatch{SetupProgress: api.SetupProgress{Attempt: attempt, Session: session}}
		ps.waiting[uuid] = b
	}
	if b.Attempt == attempt {
		b.Steps = append(b.Steps, steps...)
		b.trim()
	}
	ps.mu.Unlock()
	trySignal(ps.more)
}

// trim drops lines until at most api.MaxProgressSteps remain. Lines that name a step matter more than
// plain output, so it drops the first output line in the older half, or else the oldest line.
func (b *progressBatch) trim() {
	for len(b.Steps) > api.MaxProgressSteps {
		olderHalf := b.Steps[:len(b.Steps)/2]
		i := slices.IndexFunc(olderHalf, func(s api.SetupStep) bool { return s.Step == "" })
		if i < 0 {
			i = 0
		}
		b.Steps = slices.Delete(b.Steps, i, i+1)
		b.Dropped++
	}
}

// takeBatch removes and returns a machine's buffered progress.
func (ps *progressBuffer) takeBatch(uuid string) *progressBatch {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	b := ps.waiting[uuid]
	delete(ps.waiting, uuid)
	return b
}

// requeue puts an unsent batch back in front of any newer lines of the same setup attempt. It drops the
// batch if lines of another attempt have been buffered since the batch was taken.
func (ps *progressBuffer) requeue(uuid string, b *progressBatch) {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	switch newer := ps.waiting[uuid]; {
	case newer == nil:
		ps.waiting[uuid] = b
	case newer.Attempt == b.Attempt:
		newer.Steps = append(b.Steps, newer.Steps...)
		newer.Dropped += b.Dropped
		newer.trim()
	}
	trySignal(ps.more)
}

func (ps *progressBuffer) pendingMachines() []string {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	return slices.Collect(maps.Keys(ps.waiting))
}

// markReported records that the machine's agent has sent progress for this setup attempt.
func (ps *progressBuffer) markReported(uuid string, attempt int64) {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	ps.reportedAttempt[uuid] = attempt
}

// hasReported reports whether the machine's agent has sent progress for this setup attempt.
func (ps *progressBuffer) hasReported(uuid string, attempt int64) bool {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	return ps.reportedAttempt[uuid] == attempt
}

// deleteMachine undoes markReported. The machine's buffered lines are still sent.
func (ps *progressBuffer) deleteMachine(uuid string) {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	delete(ps.reportedAttempt, uuid)
}

// handleProgress buffers a progress report from the machine whose install the journal entry e describes.
// The machine's connection to the booter has already been validated, so handleProgress checks only that
// the report is for e's setup attempt.
func (i *installer) handleProgress(e entry, p setup.Progress) {
	if p.Attempt != e.Attempt {
		i.counts.add("bus_refused_progress")
		return
	}
	i.progress.markReported(e.ServerUUID, e.Attempt)
	i.progress.add(e.ServerUUID, e.Attempt, e.Session, api.SetupStep{At: i.o.Now().UTC(), Step: p.Step, Percent: p.Percent, Text: oneLine(p.Text)})
}

// oneLine sanitizes text from a machine into one printable line of bounded length.
func oneLine(s string) string {
	s = api.OneLine(s)
	if len(s) > api.MaxProgressText {
		s = strings.ToValidUTF8(s[:api.MaxProgressText], "")
	}
	return s
}

// addSentStep adds a progress line which says that the setup script is being sent.
func (i *installer) addSentStep(e entry) {
	i.progress.add(e.ServerUUID, e.Attempt, e.Session, api.SetupStep{At: i.o.Now().UTC(), Step: "sent", Text: "sending the script to " + e.MAC})
}

// addRunningStep adds a progress line which says that the script is running, unless the machine's
// agent has reported progress itself. SmartOS's stock agent never does.
func (i *installer) addRunningStep(e entry, since time.Time) {
	if !i.progress.hasReported(e.ServerUUID, e.Attempt) {
		i.progress.add(e.ServerUUID, e.Attempt, e.Session, api.SetupStep{At: i.o.Now().UTC(), Step: "running",
			Text: fmt.Sprintf("the script has been running since %s; this machine's agent does not report progress", since.UTC().Format(time.TimeOnly+" MST"))})
	}
}

// forwardProgress sends buffered progress to the control plane in batches until ctx is
// canceled.
func (i *installer) forwardProgress(ctx context.Context) {
	retries := 0
	for {
		select {
		case <-i.progress.more:
		case <-ctx.Done():
			return
		}
		failed := false
		for _, uuid := range i.progress.pendingMachines() {
			if err := i.flushProgress(ctx, uuid); err != nil {
				failed = true
			}
		}
		wait := progressInterval
		if failed {
			wait = retryDelay(retries)
			retries++
		} else {
			retries = 0
		}
		if ctxtime.Sleep(ctx, wait) != nil {
			return
		}
	}
}

// flushProgress sends a machine's buffered progress. After a transient error, it buffers the batch again
// and returns the error. A batch that the control plane rejects is dropped, because a rejection means
// that the log of the batch's setup attempt is closed.
func (i *installer) flushProgress(ctx context.Context, uuid string) error {
	unlock := i.progress.sending.lock(uuid)
	defer unlock()
	b := i.progress.takeBatch(uuid)
	if b == nil {
		return nil
	}
	err := i.o.Control.SetupProgress(ctx, uuid, b.SetupProgress)
	switch {
	case err == nil:
		i.counts.add("install_progress_reports")
	case isTransient(err):
		i.progress.requeue(uuid, b)
		return err
	default:
		i.counts.add("install_progress_refused")
	}
	return nil
}

// flushFinalProgress makes one attempt to send a machine's remaining progress. Call it before reporting
// the outcome of the install, because the control plane accepts no progress after the outcome.
func (i *installer) flushFinalProgress(ctx context.Context, uuid string) {
	ctx, cancel := context.WithTimeout(ctx, finalFlushTimeout)
	defer cancel()
	if i.flushProgress(ctx, uuid) != nil {
		i.progress.takeBatch(uuid) // discard the batch that flushProgress has queued again
	}
}
