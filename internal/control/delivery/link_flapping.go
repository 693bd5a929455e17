package delivery

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"muster.internal/internal/control/ratelimit"
)

// flapRate limits placement health events per node, so that endless flapping cannot
// fill the audit log.
var flapRate = ratelimit.Rate{Interval: 10 * time.Minute, Burst: 60}

// A flapTracker counts the health changes per node whose events were suppressed.
// Current health is always stored. The counts are kept in memory by each replica and
// are lost on restart.
type flapTracker struct {
	mu    sync.Mutex
	Nodes map[string]*flapState

	anySuppressed bool      // false only if no node has suppressed changes
	scannedAt     time.Time // when takeDue last looked at the nodes
}

type flapState struct {
	arrival    ratelimit.ArrivalTime // the state of the node's rate limit; once it has passed, a full burst is allowed
	suppressed int                   // the number of changes that got no event
	Since      time.Time             // when the first of those changes happened
	emitting   bool                  // takeDue has returned a summary, and finishSummary has not been called yet
}

func newFlapTracker() *flapTracker { return &flapTracker{Nodes: map[string]*flapState{}} }

// mayEmit reports whether the node's next health change gets its own event.
func (f *flapTracker) mayEmit(now time.Time, node string) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	n := f.Nodes[node]
	if n == nil {
		return true
	}
	// Single events resume only after the summary of the suppressed changes.
	awaitsSummary := n.suppressed > 0 || n.emitting
	return !awaitsSummary && flapRate.Wait(n.arrival, now) == 0
}

// recordChanges accounts for the given number of health changes on a node. If events were emitted for
// them, they count once against the node's rate limit. Otherwise they are counted for its next summary.
func (f *flapTracker) recordChanges(now time.Time, node string, changes int, emitted bool) {
	if changes == 0 {
		return
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	n := f.Nodes[node]
	if n == nil {
		n = new(flapState)
		f.Nodes[node] = n
	}
	if emitted {
		n.arrival = flapRate.Add(n.arrival, now)
		return
	}
	if n.suppressed == 0 {
		n.Since = now
	}
	n.suppressed += changes
	f.anySuppressed = true
}

// takeDue returns the state of each node that has suppressed health changes and whose rate limit now
// allows a summary event, and resets that node's count. The caller must call finishSummary for each.
// takeDue also forgets the nodes whose rate limit has fully recovered.
func (f *flapTracker) takeDue(now time.Time) map[string]flapState {
	f.mu.Lock()
	defer f.mu.Unlock()
	// After a rollout, most nodes are in the map. Forgetting them is not urgent.
	if !f.anySuppressed && now.Sub(f.scannedAt).Abs() < time.Minute {
		return nil
	}
	f.anySuppressed, f.scannedAt = false, now
	all := map[string]flapState{}
	for node, n := range f.Nodes {
		switch {
		case n.suppressed > 0 && flapRate.Wait(n.arrival, now) == 0:
			all[node] = *n
			n.arrival = flapRate.Add(n.arrival, now)
			n.suppressed, n.emitting = 0, true
		case n.suppressed == 0 && !n.emitting && !n.arrival.After(now):
			delete(f.Nodes, node)
		}
		f.anySuppressed = f.anySuppressed || n.suppressed > 0
	}
	return all
}

// finishSummary records the outcome of emitting the summary n, which takeDue returned. If err is set, the
// summary's changes are included in the node's next summary.
func (f *flapTracker) finishSummary(node string, n flapState, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	state := f.Nodes[node]
	state.emitting = false
	if err != nil {
		state.suppressed += n.suppressed
		state.Since = n.Since
		f.anySuppressed = true
	}
}

// EmitFlapSummaries emits one summary event, with the current health, for each node
// that is due for one.
func (s *Service) EmitFlapSummaries(ctx context.Context) (err error) {
	now := s.Now()
	due := s.flaps.takeDue(now)
	for _, node := range slices.Sorted(maps.Keys(due)) {
		n := due[node]
		emitErr := s.EmitFlapping(ctx, now, node, n.suppressed, n.Since)
		s.flaps.finishSummary(node, n, emitErr)
		err = errors.Join(err, emitErr)
	}
	return err
}
