package cmdutil

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/spf13/cobra"

	"muster.internal/api"
)

// maxConcurrentLogs is how many logs are read at once without --follow. It stays below the number of
// log streams that one node allows, because a module may have a placement on each disk of a node.
const maxConcurrentLogs = 3

// StreamModuleLogs prints the logs of all the given placements of a module. The lines are merged by
// time or, with --follow, printed as they arrive. If a placement's log cannot be read, the other logs
// are still printed, and the command fails at the end.
func (a *App) StreamModuleLogs(c *cobra.Command, read logReader, module string, all []api.PlacementRecord, o LogOptions) error {
	ctx, cancel := context.WithCancel(c.Context())
	defer cancel()
	m := &moduleLog{App: a, request: a.newLogRequest(c, o), cancel: cancel, failed: map[string]error{}}
	slots := make(chan struct{}, maxConcurrentLogs)
	if m.request.Follow {
		if len(all) > api.MaxLogStreams {
			err := Usagef("cannot follow the %d placements of module %s: at most %d logs can be open at once",
				len(all), module, api.MaxLogStreams)
			return WithHint(err, "omit --follow, or name one of those that muster module placements "+module+" lists")
		}
		slots = make(chan struct{}, len(all))
	}
	var readers sync.WaitGroup
	for _, p := range all {
		slots <- struct{}{}
		readers.Go(func() {
			m.read(ctx, read, p)
			<-slots
		})
	}
	readers.Wait()
	if m.writeErr != nil {
		return m.writeErr
	}
	if err := ctx.Err(); err != nil && !m.request.Follow {
		return err
	}

	slices.SortStableFunc(m.entries, func(x, y logEntry) int {
		return cmp.Or(x.Time.Compare(y.Time), cmp.Compare(x.Placement, y.Placement))
	})
	if err := a.printLogLines(m.entries); err != nil {
		return err
	}

	failed := slices.Sorted(maps.Keys(m.failed))
	switch {
	case len(failed) == len(all):
		// Every log has failed. Return only the first error, which also decides the exit code.
		a.Warn(a.Stderr, "no placement of module %s can be read", module)
		return m.failed[failed[0]]
	case len(failed) > 0:
		if !m.request.Follow {
			for _, name := range failed {
				a.Warn(a.Stderr, "%s: %s", name, m.failed[name].Error())
			}
		}
		err := fmt.Errorf("the log of module %s is incomplete: cannot read %s", module, api.ListSome(failed))
		return WithHint(err, "muster module explain "+module)
	case m.empty == len(all):
		fmt.Fprintln(a.Stderr, "no log lines found")
	}
	return nil
}

// A moduleLog joins the logs of several placements.
type moduleLog struct {
	*App
	request logRequest
	cancel  context.CancelFunc // ends all readers

	mu       sync.Mutex       // guards the output and the fields below
	entries  []logEntry       // the lines that are waiting to be sorted and printed
	failed   map[string]error // the errors of reading, by placement name
	empty    int              // the number of logs without a matching line
	writeErr error
}

// read adds the log of one placement to m, and records whether that log failed or was empty.
func (m *moduleLog) read(ctx context.Context, read logReader, p api.PlacementRecord) {
	name := cmp.Or(p.Name, p.ID)
	warn := func(text string) {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.Warn(m.Stderr, "%s: %s", name, text)
	}
	lines := func(lines []api.LogLine) error { return m.add(withPlacement(name, lines)) }
	isEmpty, err := m.request.run(ctx, read, p.ID, logOutput{lines, warn})
	if ctx.Err() != nil {
		return
	}
	// With --follow, report the failure now, because the other placements' logs may never end.
	if err != nil && m.request.Follow {
		warn(err.Error())
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if err != nil {
		m.failed[name] = err
	}
	if isEmpty {
		m.empty++
	}
}

// add prints entries at once with --follow, and otherwise keeps them to be sorted. A failure to print
// cancels all readers.
func (m *moduleLog) add(entries []logEntry) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if !m.request.Follow {
		m.entries = append(m.entries, entries...)
		return nil
	}
	if err := m.printLogLines(entries); err != nil {
		m.writeErr = err
		m.cancel()
	}
	return m.writeErr
}
