package cmdutil

import (
	"fmt"
	"strings"
	"sync"

	"muster.internal/internal/domain/display"
)

// A ProgressBar shows the steps of a long transfer on standard error. Without a terminal, it
// prints a line for each quarter of a step.
type ProgressBar struct {
	app      *App
	endStage func()

	mu   sync.Mutex // needed because net/http reads an upload, and so calls Show, in another goroutine
	step string
	mark int64 // the progress that was printed last, coarsely rounded; Show prints again only when it changes
}

// NewProgressBar returns a bar that has shown nothing yet. stage describes the whole transfer, for
// the periodic messages about slow work (see App.BeginStage). The caller must call Finish, which stops
// those messages.
func NewProgressBar(a *App, stage string) *ProgressBar {
	return &ProgressBar{app: a, endStage: a.BeginStage(stage)}
}

// Show displays the progress of the named step. done is the number of bytes transferred so far, and
// total is the step's size in bytes, or negative if unknown.
func (b *ProgressBar) Show(step string, done, total int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	const width = 30

	// Progress is printed only when mark changes. mark is a percentage or, if the total is unknown, a
	// number of 8 MiB units. Without a terminal, each update takes a new line, so mark is
	// divided by 25 to print less often.
	const sizeUnit = 8 << 20
	mark, text := done/sizeUnit, display.Size(done)
	if total > 0 {
		mark = min(100*done/total, 100)
		text = fmt.Sprintf("%3d%% of %s", mark, display.Size(total))
	}
	b.app.stages.set(step + " " + strings.TrimSpace(text))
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

// Finish moves the cursor below the bar, and ends the stage that NewProgressBar began.
func (b *ProgressBar) Finish() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.endLine()
	b.endStage()
}

func (b *ProgressBar) endLine() {
	if b.step != "" && b.app.Terminal {
		fmt.Fprintln(b.app.Stderr)
	}
	b.step = ""
}
