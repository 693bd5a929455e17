package cmdutil

import (
	"bytes"
	"fmt"
	"regexp"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/internal/sys/ctxtime"
)

// Limits of the pause between two runs of a watched list.
const (
	listWatchInterval    = time.Second
	maxListWatchInterval = 15 * time.Second
)

// watchPause polls a list that is expensive to produce less often. A run is also slow when it
// meets a dropped connection, which must not leave the list stale for minutes.
func watchPause(took time.Duration) time.Duration {
	return min(max(listWatchInterval, 5*took), maxListWatchInterval)
}

// withWatch wraps a list command so that --watch runs it repeatedly. On a terminal
// the table is redrawn in place. Elsewhere the list is printed again only when it
// has changed.
//
// It polls because the event feed does not report heartbeats, and read-only keys
// may not read it.
func (a *App) withWatch(run func(*cobra.Command, []string) error) func(*cobra.Command, []string) error {
	return func(c *cobra.Command, args []string) error {
		if !a.Flags.Watch {
			return run(c, args)
		}
		ctx := c.Context()
		redraw := a.Terminal && !a.Structured()
		var previous []byte
		for unreachable := false; ; {
			start := time.Now()
			out, notes, err := a.captureOutput(func() error { return run(c, args) })
			switch {
			case ctx.Err() != nil:
				return nil // an interrupt is the normal way to end a watch
			case err != nil && (previous == nil || !IsTransient(err)):
				return err
			case err != nil && !unreachable:
				fmt.Fprintf(a.Stderr, "cannot reach the control plane; retrying (%v)\n", err)
			case err == nil:
				data := a.watchFingerprint(out)
				if redraw || !bytes.Equal(data, previous) {
					if _, err := a.Stdout.Write(append([]byte(a.watchSeparator(redraw, previous == nil)), out...)); err != nil {
						return err
					}
					fmt.Fprintf(a.Stderr, "%s", notes)
				}
				previous = data
			}
			unreachable = err != nil
			if ctxtime.Sleep(ctx, watchPause(time.Since(start))) != nil {
				return nil
			}
		}
	}
}

// watchSeparator returns the text to print before a version of a watched list.
func (a *App) watchSeparator(redraw, isFirst bool) string {
	switch {
	case redraw:
		return "\x1b[H\x1b[2J" // clear the screen
	case isFirst || a.Output == "json":
		return ""
	case a.Output == "yaml":
		return "---\n"
	}
	return "\n"
}

// captureOutput calls run and returns what it wrote to standard output and error.
func (a *App) captureOutput(run func() error) (stdout, stderr []byte, err error) {
	var out, notes bytes.Buffer
	realOut, realErr := a.Stdout, a.Stderr
	defer func() { a.Stdout, a.Stderr = realOut, realErr }()
	a.Stdout, a.Stderr, a.titles = &out, &notes, nil
	err = run()
	return out.Bytes(), notes.Bytes(), err
}

// relativeTimes matches the ages in a table, which change without anything happening.
var relativeTimes = regexp.MustCompile(`\b(\d+[smhd]( ago)?|now)\b`)

// heartbeatFields matches the JSON and YAML fields that a heartbeat, or the watch's own
// requests, update.
var heartbeatFields = regexp.MustCompile(`(?m)^([ -]*"?(?:last_seen|last_linked|last_used|refreshed_at)"?): .*$`)

// watchFingerprint returns the part of a list's output whose change is worth printing.
func (a *App) watchFingerprint(out []byte) []byte {
	if a.Structured() {
		out = heartbeatFields.ReplaceAll(out, []byte("$1"))
	} else {
		out = bytes.Join(bytes.Fields(relativeTimes.ReplaceAll(out, nil)), []byte(" "))
	}
	return append([]byte{}, out...) // never nil, even for an empty list
}
