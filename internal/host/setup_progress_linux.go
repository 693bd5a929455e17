package host

import (
	"bytes"
	"fmt"
	"strconv"
	"sync/atomic"
	"time"

	"muster.internal/internal/host/busclient"
	"muster.internal/internal/proto/setup"
)

// Limits on the output that is streamed while a machine's setup script runs. Excess lines are dropped and
// counted. The reply that is sent when the script exits still carries the end of the output.
const (
	progressBurst        = 200 // lines sent before the rate limit applies
	progressRate         = 50  // lines per second
	progressQueue        = 256 // lines queued for sending
	progressFlushTimeout = 2 * time.Second
	maxProgressLine      = 4 << 10 // bytes buffered while waiting for the end of a line
)

// A progressReporter streams the output of a running setup line by line, without ever
// blocking it.
type progressReporter struct {
	attempt int64
	report  func(setup.Progress) error
	lines   chan string
	lost    atomic.Int64 // lines dropped since the last one that was sent
	percent int          // highest progress reported so far
	done    chan struct{}
}

// startProgress starts a progressReporter that passes the output of the script in m to the given function.
// It returns nil if that script is not the one that sets up the machine.
func startProgress(m busclient.Message, report func(setup.Progress) error) *progressReporter {
	if m.Script != setup.Script || report == nil {
		return nil
	}
	attempt, err := strconv.ParseInt(m.Env[setup.EnvAttempt], 10, 64)
	if err != nil {
		return nil
	}
	t := &progressReporter{attempt: attempt, report: report, lines: make(chan string, progressQueue), done: make(chan struct{})}
	go t.run()
	return t
}

// run sends the queued lines until the queue is closed. A token bucket limits their rate, but a line that
// announces a new step is always sent.
func (t *progressReporter) run() {
	defer close(t.done)
	tokens, last := float64(progressBurst), time.Now()
	for line := range t.lines {
		now := time.Now()
		tokens = min(progressBurst, tokens+now.Sub(last).Seconds()*progressRate)
		last = now
		p, ok := setup.ParseLine(t.attempt, t.percent, line)
		if !ok {
			continue
		}
		if tokens < 1 && p.Step == "" {
			t.lost.Add(1)
			continue
		}
		tokens--
		if n := t.lost.Swap(0); n > 0 {
			t.report(setup.Progress{Attempt: t.attempt, Percent: t.percent, Text: fmt.Sprintf("(%d lines omitted)", n)})
		}
		t.percent = max(t.percent, p.Percent)
		t.report(p)
	}
}

// flush waits briefly for the queued lines to be sent. Call it before sending the script's final reply,
// because progress that arrives after the reply is ignored.
func (t *progressReporter) flush() {
	close(t.lines)
	select {
	case <-t.done:
	case <-time.After(progressFlushTimeout):
	}
}

// newWriter returns a writer for one of the script's output streams.
func (t *progressReporter) newWriter() *progressWriter { return &progressWriter{t: t} }

// A progressWriter splits one output stream into lines and queues them. It drops lines instead of blocking.
type progressWriter struct {
	t    *progressReporter
	part []byte // the beginning of a line that has not ended yet
}

func (w *progressWriter) Write(b []byte) (int, error) {
	w.part = append(w.part, b...)
	for {
		line, rest, complete := bytes.Cut(w.part, []byte("\n"))
		if !complete {
			if len(w.part) > maxProgressLine {
				w.part = nil
				w.t.lost.Add(1)
			}
			return len(b), nil
		}
		select {
		case w.t.lines <- string(line):
		default:
			w.t.lost.Add(1)
		}
		w.part = append([]byte(nil), rest...)
	}
}
