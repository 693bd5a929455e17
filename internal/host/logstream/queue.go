package logstream

import (
	"context"
	"encoding/json"
	"sync"
	"time"

	"muster.internal/api"
)

// Limits on a stream's memory, in bytes.
const (
	maxBacklogBytes = 2 << 20   // past lines
	maxQueueBytes   = 512 << 10 // new lines; about two seconds of uploads
	lineOverhead    = 96        // estimated memory of a line besides its text
)

// maxBatchBytes limits the encoded lines in one upload. It leaves room for the upload's other fields.
const maxBatchBytes = api.MaxLogUpload - 4<<10

// A lineBuffer holds lines, oldest first, and their size in memory.
type lineBuffer struct {
	lines []api.LogLine
	bytes int
}

func lineSize(l api.LogLine) int { return len(l.Source) + len(l.Message) + lineOverhead }

func (b *lineBuffer) append(l api.LogLine) {
	b.lines, b.bytes = append(b.lines, l), b.bytes+lineSize(l)
}

func (b *lineBuffer) removeOldest() api.LogLine {
	l := b.lines[0]
	b.lines[0] = api.LogLine{}
	b.lines, b.bytes = b.lines[1:], b.bytes-lineSize(l)
	return l
}

// A backlog keeps the newest past lines that fit its limits.
type backlog struct {
	lineBuffer
	limit int  // maximum number of lines
	older bool // whether the log has older lines, which did not fit
}

func (b *backlog) add(l api.LogLine) {
	b.append(l)
	for len(b.lines) > b.limit || b.bytes > maxBacklogBytes {
		b.removeOldest()
		b.older = true
	}
}

// merge moves the lines of another backlog into b, interleaving the two by time. The lines of each
// backlog stay in their order, even if the clock was set back between them.
func (b *backlog) merge(other *backlog) {
	own := b.lineBuffer
	b.lineBuffer, b.older = lineBuffer{}, b.older || other.older
	for len(own.lines)+len(other.lines) > 0 {
		switch {
		case len(own.lines) == 0:
			b.add(other.removeOldest())
		case len(other.lines) > 0 && other.lines[0].Time.Before(own.lines[0].Time):
			b.add(other.removeOldest())
		default:
			b.add(own.removeOldest())
		}
	}
}

// A queue passes lines from a stream's sources to its uploader. It never blocks a source.
type queue struct {
	changed chan struct{} // signals that there is something to take
	emptied chan struct{} // signals that take has removed the last line

	mu      sync.Mutex
	buffer  lineBuffer
	output  []byte // a console's output; a console has no lines
	older   bool   // the log has older lines, which did not fit in the backlog
	dropped int    // lines removed from the front since the last take
	closed  bool
	err     error
}

func newQueue() *queue {
	return &queue{changed: make(chan struct{}, 1), emptied: make(chan struct{}, 1)}
}

func signal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// update changes the queue and wakes the uploader.
func (q *queue) update(change func()) {
	q.mu.Lock()
	defer q.mu.Unlock()
	change()
	signal(q.changed)
}

// fill moves the past lines into an empty queue.
func (q *queue) fill(past *backlog) {
	q.update(func() {
		q.buffer, q.older = past.lineBuffer, past.older
		past.lineBuffer = lineBuffer{}
	})
}

// push adds a new line, dropping the oldest if the queue is full.
func (q *queue) push(l api.LogLine) {
	q.update(func() {
		q.buffer.append(l)
		for q.buffer.bytes > maxQueueBytes {
			q.buffer.removeOldest()
			q.dropped++
		}
	})
}

// Write adds the output of a console. If the uploader falls behind, the oldest output is dropped.
func (q *queue) Write(b []byte) (int, error) {
	q.update(func() {
		q.output = append(q.output, b...)
		q.output = q.output[max(0, len(q.output)-maxQueueBytes):]
	})
	return len(b), nil
}

// close ends the stream after the queued lines. err may be nil.
func (q *queue) close(err error) { q.update(func() { q.closed, q.err = true, err }) }

// awaitEmpty waits until every line has been taken. It returns false if ctx ends first.
func (q *queue) awaitEmpty(ctx context.Context) bool {
	for {
		q.mu.Lock()
		empty := len(q.buffer.lines) == 0
		q.mu.Unlock()
		if empty {
			return true
		}
		select {
		case <-q.emptied:
		case <-ctx.Done():
			return false
		}
	}
}

// take returns the next batch, which is empty if nothing arrives within wait.
func (q *queue) take(ctx context.Context, wait time.Duration) (u api.LogUpload) {
	timeout := time.NewTimer(wait)
	defer timeout.Stop()
	select {
	case <-q.changed:
	case <-timeout.C:
	case <-ctx.Done():
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	u.Older, u.Dropped = q.older, q.dropped
	q.older, q.dropped = false, 0

	// Fill the batch. If anything does not fit, signal again, so that the next call does not wait.
	n := min(len(q.output), api.MaxConsoleOutput)
	u.Output, q.output = q.output[:n:n], q.output[n:]
	if len(q.output) > 0 {
		signal(q.changed)
		return u
	}
	for size := 0; len(q.buffer.lines) > 0; {
		text, _ := json.Marshal(q.buffer.lines[0]) // sanitized lines always marshal
		size += len(text) + 1
		if size > maxBatchBytes {
			signal(q.changed)
			return u
		}
		u.Lines = append(u.Lines, q.buffer.removeOldest())
	}
	signal(q.emptied)
	u.End = q.closed
	if q.err != nil {
		u.Error = api.SanitizeLogExcerpt([]string{q.err.Error()})[0]
	}
	return u
}
