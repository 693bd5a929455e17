package planner

import (
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/backoff"
)

// A node can report any number of interruptions of a placement, and each could create a blueprint.
// So the planner counts every interruption that changes the blueprint: a placement that becomes healthy
// anew while a rollout verifies it, an encrypted disk that is locked, a node that is put on hold, and a
// placement's removal from DNS. After the second interruption the planner
// ignores the placement's recovery for minFlapDelay. Each further interruption doubles that delay,
// up to maxFlapDelay.
const (
	minFlapDelay = 15 * time.Second
	maxFlapDelay = 16 * time.Minute
	// flapMemory is how long a placement must stay up, after its flapDelay has passed, for its count of
	// interruptions to be reset.
	flapMemory = 10 * time.Minute
	// flappingCount is the number of interruptions from which a placement is shown as flapping.
	flappingCount = 3
)

// flapDelay returns how long after a placement's last interruption the planner ignores that it is
// healthy again. f counts the placement's interruptions, and may be nil.
func flapDelay(f *api.Flaps) time.Duration {
	if f == nil || f.Count < 2 {
		return 0
	}
	return backoff.Delay(minFlapDelay, maxFlapDelay, f.Count-2)
}

// countFlap records an interruption of the placement with the given index on node n. The count starts
// again at 1 if the previous interruption was long ago.
func (p *plan) countFlap(n *node, at int) {
	pl, count := n.editPlacement(at), 1
	if f := pl.Flaps; f != nil && p.input.CreatedAt.Sub(f.At) <= flapDelay(f)+flapMemory {
		count += f.Count
	}
	pl.Flaps = &api.Flaps{Count: count, At: p.input.CreatedAt}
}

// isDamped reports whether a placement was interrupted so often that its recovery is ignored for now.
func (p *plan) isDamped(pl *api.BlueprintPlacement) bool {
	delay := flapDelay(pl.Flaps)
	return delay > 0 && !p.input.previewSkipsWaits && !p.hasPassed(pl.Flaps.At.Add(delay))
}

// flappingUntil returns until when a placement is shown as flapping, or zero if it is not. The status
// lasts for twice the flapDelay after the last interruption. No new interruption can be counted during
// the first flapDelay, so a shorter status would lapse even for a placement that keeps failing.
func flappingUntil(pl *api.BlueprintPlacement) time.Time {
	if pl.Flaps == nil || pl.Flaps.Count < flappingCount || !pl.Declared() {
		return time.Time{}
	}
	return pl.Flaps.At.Add(2 * flapDelay(pl.Flaps))
}

func describeFlaps(f *api.Flaps) string {
	return "it was interrupted " + api.Times(f.Count) + ", so a recovery counts only after " + flapDelay(f).String()
}

// reportFlapping reports a placement that keeps being interrupted.
func (p *plan) reportFlapping(n *node, pl *api.BlueprintPlacement) {
	if !p.input.previewSkipsWaits && !p.hasPassed(flappingUntil(pl)) {
		p.reportNeed(n.subjectOf(pl), api.AttentionPlacementFlapping, remedy{"look for the cause in its logs", "module logs " + pl.ID},
			placementFlapping, pl.Name, n.title(), describeFlaps(pl.Flaps))
	}
}
