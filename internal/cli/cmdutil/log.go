package cmdutil

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/sys/ctxtime"
)

// LogHelp ends the help of the logs commands.
const LogHelp = `The node's agent sends the lines over its own connection, so the node must be
connected. Reading logs needs the admin role or a full key, and is audited. Terminal
escapes are removed, and the node's secrets are shown as [secret]. Times are in UTC, by
the node's clock.

A line is cut at 4096 bytes. If a node logs faster than --follow can deliver, the number
of dropped lines is reported. --follow ends after an hour or 64 MiB.

With --output json, each line is one object with time, source, priority and message.`

// LogOptions holds the flags of the logs commands.
type LogOptions struct {
	Query api.LogQuery
	since sinceFlag
}

// AddLogFlags adds --since, --tail and --follow.
func AddLogFlags(c *cobra.Command, o *LogOptions) {
	f := c.Flags()
	f.Var(&o.since, "since", "omit lines older than a duration (30m, 2d) or an RFC 3339 time")
	o.Query.Tail = api.DefaultLogTail
	f.VarP(intFlag[int]{&o.Query.Tail, 0, api.MaxLogTail}, "tail", "n",
		"number of past lines, at most 10000, which is the default with --since")
	f.BoolVarP(&o.Query.Follow, "follow", "f", false, "stream new lines until interrupted")
}

// A sinceFlag is a flag that takes a time or an age.
type sinceFlag struct {
	text string
	at   time.Time
	age  time.Duration
}

func (f *sinceFlag) Set(s string) (err error) {
	*f = sinceFlag{text: s}
	if f.at, err = time.Parse(time.RFC3339, s); err == nil {
		return nil
	}
	if f.age, err = parseDuration(s); err != nil {
		return fmt.Errorf("%q is neither a duration such as 30m or 2d, nor a time such as 2026-03-01T12:00:00Z", s)
	}
	return nil
}

func (f *sinceFlag) String() string { return f.text }
func (f *sinceFlag) Type() string   { return "time" }

// A logReader streams the log of a node or placement.
type logReader func(ctx context.Context, id string, q api.LogQuery, f func(api.LogBatch) error) error

type logLineKey struct {
	time            int64
	source, message string
}

func keyOfLogLine(l api.LogLine) logLineKey {
	return logLineKey{l.Time.UnixNano(), l.Source, l.Message}
}

// resumingLogs wraps the given reader so that a log stream reconnects when its connection is lost. Several lines
// can have the same time, so the stream resumes at the time of its last line, and omits the lines that
// it has already delivered.
func resumingLogs(warn func(string), read logReader) logReader {
	return func(ctx context.Context, id string, q api.LogQuery, f func(api.LogBatch) error) error {
		resumeAt, err := firstNewLogTime(ctx, read, id, q)
		if err != nil {
			return err
		}
		started := false
		var newest []api.LogLine // the delivered lines that the server will send again after a reconnect
		for failures := 0; ; failures++ {
			repeats := map[logLineKey]int{}
			for _, l := range newest {
				repeats[keyOfLogLine(l)]++
			}
			err := read(ctx, id, q, func(b api.LogBatch) error {
				started, failures = true, 0
				var fresh []api.LogLine
				for _, l := range b.Lines {
					if key := keyOfLogLine(l); repeats[key] > 0 {
						repeats[key]--
						continue
					}
					// The stream would now resume at this line's time, so older lines cannot be sent again.
					if l.Time.After(q.Since) {
						newest = slices.DeleteFunc(newest, func(old api.LogLine) bool { return old.Time.Before(l.Time) })
					}
					fresh = append(fresh, l)
					newest = append(newest, l)
					q.Since, q.Tail = l.Time, api.MaxLogTail
				}
				b.Lines = fresh
				return f(b)
			})
			// Reconnect only if the stream has worked before, and the control plane is now unreachable.
			if !started || !errors.As(err, new(*client.Unreachable)) {
				return err
			}
			if q.Tail == api.NoLogTail { // no line has arrived yet
				q.Since, q.Tail = resumeAt, api.MaxLogTail
			}
			if failures == 0 {
				warn("the log stream was interrupted; resuming (" + err.Error() + ")")
			}
			if err := ctxtime.Sleep(ctx, RetryDelay(failures)); err != nil {
				return err
			}
		}
	}
}

// firstNewLogTime returns the time from which to resume q if the stream breaks before any line has
// arrived. If q wants only new lines, that is just after the last existing line. It asks the node for
// that line instead of using the current time, because the node's clock may differ from this computer's.
func firstNewLogTime(ctx context.Context, read logReader, id string, q api.LogQuery) (time.Time, error) {
	first := q.Since
	if q.Tail != api.NoLogTail {
		return first, nil
	}
	q.Tail, q.Follow = 1, false
	err := read(ctx, id, q, func(b api.LogBatch) error {
		for _, l := range b.Lines {
			if !l.Time.Before(first) {
				first = l.Time.Add(time.Nanosecond)
			}
		}
		return nil
	})
	return first, err
}

// StreamLogs prints the log of the node or placement with the given ID, which it fetches with the given
// reader. Notices go to standard error.
func (a *App) StreamLogs(c *cobra.Command, read logReader, id string, o LogOptions) error {
	out := logOutput{
		lines: func(lines []api.LogLine) error { return a.printLogLines(withPlacement("", lines)) },
		warn:  func(text string) { a.Warn(a.Stderr, "%s", text) },
	}
	isEmpty, err := a.newLogRequest(c, o).run(c.Context(), read, id, out)
	if isEmpty {
		fmt.Fprintln(a.Stderr, "no log lines found")
	}
	return err
}

// A logRequest is the log query that results from the flags --since, --tail and --follow.
type logRequest struct {
	api.LogQuery
	wantsAll bool // --since was given without --tail, so the user wants every line since that time
}

func (a *App) newLogRequest(c *cobra.Command, o LogOptions) logRequest {
	q := o.Query
	q.Since = o.since.at
	if o.since.age > 0 {
		q.Since = a.Now().Add(-o.since.age)
	}
	wantsAll := !q.Since.IsZero() && !c.Flags().Changed("tail")
	if wantsAll {
		q.Tail = api.MaxLogTail
	} else if q.Tail == 0 {
		q.Tail = api.NoLogTail
	}
	return logRequest{q, wantsAll}
}

// A logOutput receives the lines of one log, and the warnings about it.
type logOutput struct {
	lines func([]api.LogLine) error
	warn  func(string)
}

// run passes the log of the node or placement with the given ID to out, until the log ends or, with
// --follow, until ctx is canceled. The result isEmpty is true if no line matches the query.
func (q logRequest) run(ctx context.Context, read logReader, id string, out logOutput) (isEmpty bool, err error) {
	if q.Follow {
		read = resumingLogs(out.warn, read)
	}
	count, omitsOlder := 0, false
	err = read(ctx, id, q.LogQuery, func(b api.LogBatch) error {
		omitsOlder = omitsOlder || b.Older
		if b.Older && q.wantsAll && q.Follow {
			out.warn("older lines were omitted, because the log exceeds the size limit")
		}
		if b.Dropped > 0 {
			out.warn("dropped " + api.Count(b.Dropped, "line") + ": the node logs faster than they can be delivered")
		}
		count += len(b.Lines)
		return out.lines(b.Lines)
	})
	switch {
	case q.Follow && ctx.Err() != nil:
		return false, nil // An interrupt is the normal way to stop following.
	case err != nil:
		return false, err
	case omitsOlder && (q.wantsAll || count < q.Tail):
		out.warn("showing only the last " + api.Count(count, "line") + ", because the log exceeds the size limit")
	}
	return count == 0 && !omitsOlder, nil
}

// A logEntry is a log line that has been sanitized for a terminal. Placement is set only in the merged
// log of a module.
type logEntry struct {
	Placement string `json:"placement,omitempty"`
	api.LogLine
}

// withPlacement sanitizes lines, and marks each with the name of its placement, which may be empty.
func withPlacement(name string, lines []api.LogLine) (entries []logEntry) {
	for _, l := range lines {
		entries = append(entries, logEntry{name, l.Sanitized()})
	}
	return entries
}

func (a *App) printLogLines(entries []logEntry) (err error) {
	for _, e := range entries {
		switch {
		case a.Structured():
			err = a.WriteStreamItem(a.Stdout, e)
		case e.Placement != "":
			prefix := display.Clean(e.Placement) + "  "
			_, err = fmt.Fprintln(a.Stdout, prefix+strings.ReplaceAll(a.formatLogEntry(e.LogLine), "\n", "\n"+prefix))
		default:
			_, err = fmt.Fprintln(a.Stdout, a.formatLogEntry(e.LogLine))
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// formatLogEntry formats a sanitized line. Continuation lines are indented, so that a
// message cannot imitate another entry.
func (a *App) formatLogEntry(l api.LogLine) string {
	// Do not use Plain or Colorize here, because they would replace the message's tabs and line breaks.
	message := Styled(strings.ReplaceAll(l.Message, "\n", "\n    "))
	message = a.applyStyle(StyleOf(display.LogPriority(l.Priority)), message)
	if l.Truncated {
		message += a.Colorize(Dim, " [truncated]")
	}
	at := l.Time.UTC().Format(time.DateTime)
	if l.Time.IsZero() {
		at = fmt.Sprintf("%-*s", len(at), "(time unknown)")
	}
	return fmt.Sprintf("%s  %s: %s", a.Colorize(Dim, at), l.Source, message)
}

// PrintLogExcerpt prints the last log lines of a failed resource or an unhealthy
// placement, if there are any.
func PrintLogExcerpt(w io.Writer, name string, lines []string) {
	if len(lines) == 0 {
		return
	}
	fmt.Fprintf(w, "\nlast log lines of %s:\n", display.Clean(name))
	for _, line := range lines {
		fmt.Fprintf(w, "  %s\n", display.Clean(line))
	}
}
