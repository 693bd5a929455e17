package imagecmd

import (
	"fmt"
	"io"
	"strings"
	"sync"

	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/display"
)

// A progressBar shows the steps of a long transfer on standard error. Without a terminal, it
// prints a line for each quarter of a step.
type progressBar struct {
	app *cmdutil.App

	mu   sync.Mutex // net/http reads a request's body in another goroutine
	step string
	mark int64 // what was shown last: a percentage, or a size if the total is unknown
}

// show reports that done of a step's total bytes are complete. total is negative if unknown.
func (b *progressBar) show(step string, done, total int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	const width = 30
	mark, text := done>>23, display.Size(done)
	if total > 0 {
		mark = min(100*done/total, 100)
		text = fmt.Sprintf("%3d%% of %s", mark, display.Size(total))
	}
	if !b.app.Terminal {
		mark /= 25
	}
	if step == b.step && mark == b.mark {
		return
	}
	if step != b.step {
		b.endLine()
	}
	b.step, b.mark = step, mark
	if !b.app.Terminal {
		fmt.Fprintf(b.app.Stderr, "%s %s\n", step, text)
		return
	}
	if total > 0 {
		text = fmt.Sprintf("[%-*s] %s", width, strings.Repeat("=", int(mark)*width/100), text)
	}
	fmt.Fprintf(b.app.Stderr, "\r%-11s %-10s", step, text)
}

// finish moves the cursor below the bar.
func (b *progressBar) finish() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.endLine()
}

func (b *progressBar) endLine() {
	if b.step != "" && b.app.Terminal {
		fmt.Fprintln(b.app.Stderr)
	}
	b.step = ""
}

// A progressReader reports its position after each read. It can seek, so that an upload can be
// repeated.
type progressReader struct {
	io.ReadSeeker
	show func(done int64)
}

func (r *progressReader) Read(p []byte) (int, error) {
	n, err := r.ReadSeeker.Read(p)
	if at, err := r.Seek(0, io.SeekCurrent); err == nil && n > 0 {
		r.show(at)
	}
	return n, err
}
