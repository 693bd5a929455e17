package control

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"
)

// flapPace is how often it is told of one node that placements came up or are down:
// what goes on for ever must not fill the audit, which is kept for good.
var flapPace = pace{every: 10 * time.Minute, burst: 60}

// Flaps know of which nodes more has changed than was told. How it stands is always
// known, and each control plane tells by itself how often it was otherwise; a restart
// forgets that.
type flaps struct {
	mu    sync.Mutex
	nodes map[string]*flap
}

type flap struct {
	told    debt
	untold  int // changes since
	since   time.Time
	telling bool
}

func newFlaps() *flaps { return &flaps{nodes: map[string]*flap{}} }

// may tells whether the next change of a node is told by itself.
func (f *flaps) may(now time.Time, node string) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	n := f.nodes[node]
	return n == nil || n.untold == 0 && !n.telling && flapPace.wait(n.told, now) == 0
}

// changed notes what changed on a node, and whether that was told.
func (f *flaps) changed(now time.Time, node string, changes int, told bool) {
	if changes == 0 {
		return
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	n := f.nodes[node]
	if n == nil {
		n = new(flap)
		f.nodes[node] = n
	}
	if told {
		n.told = flapPace.add(n.told, now)
		return
	}
	if n.untold == 0 {
		n.since = now
	}
	n.untold += changes
}

// due are the nodes of which something untold is to be told, and forgets those that
// have been calm for long.
func (f *flaps) due(now time.Time) map[string]flap {
	f.mu.Lock()
	defer f.mu.Unlock()
	all := map[string]flap{}
	for node, n := range f.nodes {
		switch {
		case n.untold > 0 && flapPace.wait(n.told, now) == 0:
			all[node] = *n
			n.told, n.untold, n.telling = flapPace.add(n.told, now), 0, true
		case n.untold == 0 && !n.telling && !n.told.After(now):
			delete(f.nodes, node)
		}
	}
	return all
}

// done ends a telling; what could not be told is told later.
func (f *flaps) done(node string, n flap, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	is := f.nodes[node]
	if is.telling = false; err != nil {
		is.untold, is.since = is.untold+n.untold, n.since
	}
}

// tellFlaps tells what was left out, as it stands by now.
func (c *Control) tellFlaps(ctx context.Context) (err error) {
	now := c.now()
	due := c.flaps.due(now)
	for _, node := range slices.Sorted(maps.Keys(due)) {
		n := due[node]
		e := c.store.EmitFlapping(ctx, now, node, n.untold, n.since)
		c.flaps.done(node, n, e)
		err = errors.Join(err, e)
	}
	return err
}
