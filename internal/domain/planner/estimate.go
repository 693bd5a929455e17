package planner

import (
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
)

// A preview skips every wait, so each of its steps is one batch. The estimate adds the waits back.

const (
	// batchOverhead allows for the probes before a batch, its delivery, and the probes that verify it.
	batchOverhead = 5 * time.Second
	// withdrawalOverhead allows for the probes before a withdrawal from DNS, and for its delivery.
	withdrawalOverhead = 3 * time.Second
)

// A batchCounter counts the placements that each step of a preview starts or restarts.
type batchCounter struct {
	since map[string]int64 // by placement ID
	sizes map[string][]int // by module
}

func newBatchCounter(parent *api.Blueprint) *batchCounter {
	c := &batchCounter{since: map[string]int64{}, sizes: map[string][]int{}}
	for id, pl := range livePlacementsByID(parent) {
		c.since[id] = pl.Since
	}
	return c
}

func (c *batchCounter) add(b *api.Blueprint) {
	started := map[string]int{}
	for i := range b.Nodes {
		for at := range b.Nodes[i].Placements {
			// A hand-over changes Since without a start.
			if pl := &b.Nodes[i].Placements[at]; pl.Declared() && pl.Since != c.since[pl.ID] && pl.Unverified != nil {
				c.since[pl.ID] = pl.Since
				started[pl.Module]++
			}
		}
	}
	for name, size := range started {
		c.sizes[name] = append(c.sizes[name], size)
	}
}

// addEstimates says how long the restarts and replacements of each module take. If the preview
// is unfinished, the placements that still wait follow in batches like the largest so far.
func (c *batchCounter) addEstimates(in Input, impacts []api.Impact, unfinished bool) {
	var p *plan
	for _, i := range impacts {
		e, m, sizes := i.Effect, module.Find(in.Modules, i.Module), c.sizes[i.Module]
		if m == nil || len(sizes) == 0 || len(e.Restarts)+len(e.Moves) == 0 {
			continue
		}
		if p == nil {
			p = loadPlan(&in, newInvalidDeclarations())
		}
		e.Estimate = &api.Estimate{Batches: len(sizes), BatchSize: slices.Max(sizes)}
		if size := e.Estimate.BatchSize; unfinished {
			left := len(e.Restarts) + len(e.Moves) + len(e.Waits)
			for _, started := range sizes {
				left -= started
			}
			e.Estimate.Batches += (max(left, 0) + size - 1) / size
		}
		if e.Estimate.BatchSize == 1 && (m.Rollout.Batch == "" || m.Place.Minimum == nil) {
			e.Estimate.Reason = m.Pace().Reason
		}
		e.Estimate.Seconds = int64(time.Duration(e.Estimate.Batches) * p.batchTime(m) / time.Second)
	}
}

// batchTime returns how long one batch of m takes if its placements start at once.
func (p *plan) batchTime(m *module.Module) time.Duration {
	d, z := p.minHealthy(m)+batchOverhead, p.zone
	if !z.isServed() {
		return d
	}
	published := 0
	for _, r := range z.byModule[m.Name] {
		if r.Published {
			published++
		}
	}
	if published == 0 || published == 1 && !m.Surges() { // the only placement restarts in DNS
		return d
	}
	return max(d+withdrawalOverhead+z.ttl, z.changeInterval())
}
