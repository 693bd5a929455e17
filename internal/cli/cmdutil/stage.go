package cmdutil

import (
	"fmt"
	"io"
	"sync"
	"time"

	"muster.internal/internal/domain/display"
)

// stageInterval is how often a slow command prints what it is doing. A command should never be silent
// for 30 seconds, and the shorter interval leaves a margin for a busy computer.
const stageInterval = 25 * time.Second

// A stageReporter repeats what a command is doing, and for how long. It prints from its own goroutine, so
// that a request that hangs is reported too. All output of the command therefore goes through a
// sharedWriter, which takes the reporter's lock. A nil reporter prints nothing.
type stageReporter struct {
	stderr   io.Writer
	interval time.Duration
	terminal bool

	mu      sync.Mutex
	stage   string
	began   time.Time   // when the outermost stage began
	timer   *time.Timer // nil outside a stage
	midLine bool        // the last write did not end its line, as when a progress bar is visible
}

// reportStages creates the stageReporter, without which BeginStage does nothing, and synchronizes the
// command's output with that reporter.
func (a *App) reportStages() {
	if a.StageInterval == 0 {
		return
	}
	a.stages = &stageReporter{stderr: a.Stderr, interval: a.StageInterval, terminal: a.Terminal}
	a.Stdout, a.Stderr = sharedWriter{a.stages, a.Stdout}, sharedWriter{a.stages, a.Stderr}
}

// A sharedWriter holds a stageReporter's lock while it writes, so that the command's output and the
// reporter's lines do not interleave.
type sharedWriter struct {
	r *stageReporter
	w io.Writer
}

func (s sharedWriter) Write(p []byte) (int, error) {
	s.r.mu.Lock()
	defer s.r.mu.Unlock()
	if len(p) > 0 {
		s.r.midLine = p[len(p)-1] != '\n'
	}
	return s.w.Write(p)
}

// BeginStage declares that the command does something that can be slow, such as "building the image". Until
// the returned function is called, that text and the elapsed time are printed periodically on standard
// error, in every output format.
// Stages can be nested, and the innermost stage's text is printed. The command must not prompt during a stage.
func (a *App) BeginStage(stage string) (end func()) {
	r := a.stages
	if r == nil {
		return func() {}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	outer := r.stage
	isOutermost := r.timer == nil
	r.stage = stage
	if isOutermost {
		r.began, r.timer = time.Now(), time.AfterFunc(r.interval, r.print)
	}
	return sync.OnceFunc(func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.stage = outer
		if isOutermost {
			r.timer.Stop()
			r.timer = nil
		}
	})
}

// set replaces the text of the current stage.
func (r *stageReporter) set(stage string) {
	if r == nil {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.stage = stage
}

// print shows the current stage now, and again after the interval.
func (r *stageReporter) print() {
	if r == nil {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.timer == nil {
		return // the stage ended while the timer fired
	}
	if r.midLine && r.terminal {
		fmt.Fprint(r.stderr, "\r\x1b[K") // Erase the progress bar. It is drawn again when it changes.
	}
	r.midLine = false
	fmt.Fprintf(r.stderr, "%s (%s so far)\n", display.Clean(r.stage), time.Since(r.began).Round(time.Second))
	r.timer.Reset(r.interval)
}
