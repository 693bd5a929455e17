package lab

import (
	"context"
	"fmt"
	"io"
	"regexp"
	"strings"
	"sync"
	"time"
)

// A Transcript records the output of a machine or program as timestamped lines. It is
// an io.Writer, and callers can wait for a matching line.
type Transcript struct {
	source string

	mu      sync.Mutex
	changed chan struct{} // closed and replaced on each write
	lines   []Line
	partial string // the output after the last complete line
	start   time.Time
	ended   string // why the output ended; empty while running
	copy    io.Writer
	watch   func(who string, l Line)
}

// A Line is one line of output.
type Line struct {
	At   time.Duration // since the time passed to Transcript.Begin
	Text string
}

// NewTranscript returns an empty transcript. Its errors name the source.
func NewTranscript(source string) *Transcript {
	return &Transcript{source: source, changed: make(chan struct{}), ended: "was never started"}
}

// Begin starts recording a run. Subsequent lines are timed from the given instant, and are also
// copied to w.
func (t *Transcript) Begin(at time.Time, w io.Writer) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.start, t.copy = at, w
	t.ended, t.partial = "", ""
}

// MarkEnded records that no more output will come. WaitFor then fails unless a recorded line matches,
// and its error includes reason, such as "has exited".
func (t *Transcript) MarkEnded(reason string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.ended, t.copy = reason, nil
	t.notifyWaiters()
}

func (t *Transcript) notifyWaiters() {
	close(t.changed)
	t.changed = make(chan struct{})
}

// Watch calls f with every subsequent line. f must not block.
func (t *Transcript) Watch(f func(source string, l Line)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.watch = f
}

var escapes = regexp.MustCompile(`\x1b\[[0-9;?=]*[A-Za-z]|\x1b[=>()c78][0-9A-B]?|[\x00-\x08\x0b\x0c\x0e-\x1a]`)

// Write records output. Lines end with any mix of CR and LF. Escape sequences and empty
// lines are dropped.
func (t *Transcript) Write(p []byte) (int, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.copy != nil {
		t.copy.Write(p) // the log is only for debugging, so a full disk must not stop the machine
	}
	at := time.Since(t.start)
	t.partial += string(p)
	for {
		i := strings.IndexAny(t.partial, "\r\n")
		if i < 0 {
			break
		}
		if text := strings.TrimSpace(escapes.ReplaceAllString(t.partial[:i], "")); text != "" {
			t.lines = append(t.lines, Line{at, text})
			if t.watch != nil {
				t.watch(t.source, Line{at, text})
			}
		}
		t.partial = t.partial[i+1:]
	}
	if len(t.partial) > 8192 { // drop the start of an overlong line, to bound memory
		t.partial = t.partial[4096:]
	}
	t.notifyWaiters()
	return len(p), nil
}

// Since returns how long ago the current run began (see Begin). For a machine, that is the time since
// power-on.
func (t *Transcript) Since() time.Duration {
	t.mu.Lock()
	defer t.mu.Unlock()
	return time.Since(t.start)
}

// Lines returns the lines from the given position onward, which is 0 or a result of Mark.
func (t *Transcript) Lines(mark int) []Line {
	t.mu.Lock()
	defer t.mu.Unlock()
	return append([]Line(nil), t.lines[min(mark, len(t.lines)):]...)
}

// Mark returns the number of lines so far. Pass it to Lines or WaitFor to consider only later lines.
func (t *Transcript) Mark() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.lines)
}

// WaitFor waits for a line that matches re, and returns it. It skips the lines before the given
// position, which is 0 or a result of Mark. It fails if the output or ctx ends first.
func (t *Transcript) WaitFor(ctx context.Context, mark int, re *regexp.Regexp) (Line, error) {
	for {
		t.mu.Lock()
		changed, lines, ended := t.changed, t.lines, t.ended
		t.mu.Unlock()
		for ; mark < len(lines); mark++ {
			if re.MatchString(lines[mark].Text) {
				return lines[mark], nil
			}
		}
		if ended != "" {
			return Line{}, fmt.Errorf("%s %s and never printed %q%s", t.source, ended, re, t.Tail())
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return Line{}, fmt.Errorf("%s did not print %q: %w%s", t.source, re, ctx.Err(), t.Tail())
		}
	}
}

// Tail formats the last lines for appending to an error message.
func (t *Transcript) Tail() string {
	var b strings.Builder
	b.WriteString("; last output:")
	for _, l := range t.Lines(max(0, t.Mark()-15)) {
		fmt.Fprintf(&b, "\n  %7.1f %s", l.At.Seconds(), l.Text)
	}
	return b.String()
}
