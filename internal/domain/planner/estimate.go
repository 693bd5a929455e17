package planner

import (
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
)

// This file estimates how long a rollout takes. A preview skips every wait, so each of its steps is
// one batch. The estimate multiplies the number of batches by the time that a real batch waits.

const (
	// batchOverhead is the time for the health checks before and after a batch of restarts, and for
	// delivering the batch's declarations.
	batchOverhead = 5 * time.Second
	// withdrawalOverhead is the time for the health checks before a placement is taken out of DNS, and
	// for delivering the changed zone.
	withdrawalOverhead = 3 * time.Second
)

// A batchCounter counts the placements that each step of a preview starts or restarts.
type batchCounter struct {
	since map[string]int64 // by placement ID, the generation of its last known change (BlueprintPlacement.Since)
	sizes map[string][]int // the size of each batch, by module name
}

func newBatchCounter(parent *api.Blueprint) *batchCounter {
	c := &batchCounter{since: map[string]int64{}, sizes: map[string][]int{}}
	for id, pl := range livePlacementsByID(parent) {
		c.since[id] = pl.Since
	}
	return c
}

// add counts the placements that b, the next step of the preview, starts or restarts.
func (c *batchCounter) add(b *api.Blueprint) {
	started := map[string]int{}
	for i := range b.Nodes {
		for at := range b.Nodes[i].Placements {
			// A start or restart changes Since. So does the end of a live migration, but only a start
			// sets Unverified.
			pl := &b.Nodes[i].Placements[at]
			if pl.Declared() && pl.Since != c.since[pl.ID] && pl.Unverified != nil {
				c.since[pl.ID] = pl.Since
				started[pl.Module]++
			}
		}
	}
	for name, size := range started {
		c.sizes[name] = append(c.sizes[name], size)
	}
}

// addEstimates adds to each impact how long its module's restarts and replacements take. isUnfinished is
// true if the preview reached its limit of steps. The remaining placements are then assumed to follow in
// batches as large as the largest so far.
func (c *batchCounter) addEstimates(in Input, impacts []api.Impact, isUnfinished bool) {
	var p *plan
	for _, impact := range impacts {
		e, sizes := impact.Effect, c.sizes[impact.Module]
		m := module.Find(in.Modules, impact.Module)
		if m == nil || len(sizes) == 0 || len(e.Restarts)+len(e.Changes)+len(e.Moves) == 0 {
			continue
		}
		if p == nil {
			p = loadPlan(&in, newInvalidDeclarations())
		}
		e.Estimate = &api.Estimate{Batches: len(sizes), BatchSize: slices.Max(sizes)}
		if size := e.Estimate.BatchSize; isUnfinished {
			left := len(e.Restarts) + len(e.Changes) + len(e.Moves) + len(e.Waits)
			for _, started := range sizes {
				left -= started
			}
			e.Estimate.Batches += (max(left, 0) + size - 1) / size // rounded up
		}
		// Explain batches of one, unless the module itself sets both its batch size and its minimum.
		if e.Estimate.BatchSize == 1 && (m.Rollout.Batch == "" || m.Place.Minimum == nil) {
			e.Estimate.Reason = m.Pace().Reason
		}
		e.Estimate.Seconds = int64(time.Duration(e.Estimate.Batches) * p.batchTime(m) / time.Second)
	}
}

// batchTime returns how long one batch of m takes, assuming that its placements come up without delay.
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
	// If only one of a module's placements is in DNS, it is restarted without being taken out first.
	if published == 0 || published == 1 && !m.Surges() {
		return d
	}
	// Each batch is first taken out of DNS, and waits for cached records to expire. Batches also cannot
	// follow each other faster than the zone may change.
	return max(d+withdrawalOverhead+z.ttl, z.changeInterval())
}
