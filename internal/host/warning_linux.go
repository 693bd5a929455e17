package host

import (
	"context"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/linux"
	"muster.internal/internal/host/logstream"
)

// maxConcurrentWarnings is how many of the modules' "warnings" commands may run at once. It is low because such
// a command often starts an interpreter, which is expensive.
const maxConcurrentWarnings = 4

// A warningRunner periodically runs each placement's "warnings" command, with which a module reports problems.
// It is separate from the health probes, which must not wait for these commands. It sets no timer while the
// declaration has no such command.
type warningRunner struct {
	monitor *monitor
	wake    chan struct{}

	mu      sync.Mutex
	tracker agent.WarningTracker
}

// start runs the "warnings" commands periodically, until the returned function is called. The log server is
// used to mask secrets in the commands' output.
func (r *warningRunner) start(ctx context.Context, logs *logstream.Server) (stop func()) {
	return runInBackground(ctx, func(ctx context.Context) {
		for ctx.Err() == nil {
			var due <-chan time.Time
			if commands := r.runAll(ctx, logs); commands > 0 {
				due = time.After(agent.WarningInterval)
			}
			select {
			case <-due:
			case <-r.wake:
			case <-ctx.Done():
			}
		}
	})
}

// runAll runs each command once, and returns how many there are.
func (r *warningRunner) runAll(ctx context.Context, logs *logstream.Server) int {
	r.mu.Lock()
	checks := r.tracker.Checks()
	r.mu.Unlock()
	slots := make(chan struct{}, maxConcurrentWarnings)
	var all sync.WaitGroup
	for _, c := range checks {
		slots <- struct{}{}
		all.Go(func() {
			defer func() { <-slots }()
			o, lines := linux.ReadModuleCommand(ctx, c.Command, c.Environment, agent.WarningTimeout)
			o.Output = logs.SanitizeOutput(o.Output)
			for i := range lines {
				lines[i] = logs.SanitizeLine(lines[i])
			}
			r.mu.Lock()
			defer r.mu.Unlock()
			if ctx.Err() == nil && c.Record(o, lines, uptime()) {
				r.monitor.updates.Wake()
			}
		})
	}
	all.Wait()
	return len(checks)
}

// setDeclaration switches to the commands of d, which has just been applied.
func (r *warningRunner) setDeclaration(d *resource.Declaration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.tracker.Applied(d) {
		notify(r.wake)
	}
}

// annotate adds each placement's active warnings to its entry in the given health report.
func (r *warningRunner) annotate(all []api.PlacementHealth) []api.PlacementHealth {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.tracker.Annotate(all)
}
