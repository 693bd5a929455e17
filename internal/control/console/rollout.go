package console

import (
	"fmt"

	"muster.internal/api"
	"muster.internal/internal/domain/explain"
)

// rolloutTable lists rollouts with their progress.
func rolloutTable(rollouts []api.Rollout, ifEmpty empty) *table {
	t := newTable(ifEmpty, "Rollout", "State", "Progress", "Started")
	for _, o := range rollouts {
		t.add(o.ID, rolloutLink(o), rolloutState(o).withDetail(o.Reason), rolloutProgress(o), at(o.StartedAt))
	}
	return t
}

func rolloutLink(o api.Rollout) value { return link(rolloutName(o), href("/rollouts", o.ID)) }

// rolloutName names a rollout by what it changes, as in "web: version 1 to 2".
func rolloutName(o api.Rollout) string {
	if o.Kind == api.RolloutModule {
		return o.Module + ": " + explain.RolloutChange(o)
	}
	return api.Count(o.Total, "node") + ": " + explain.RolloutChange(o)
}

func rolloutState(o api.Rollout) value {
	v := badge(o.State)
	if o.Forced {
		v.Text += " (forced)"
	}
	return v
}

func rolloutProgress(o api.Rollout) value {
	v := progress(o.Verified, o.Total, toneOf(o.State), fmt.Sprintf("%d of %d verified", o.Verified, o.Total))
	if n := o.Updated - o.Verified; n > 0 && !o.State.Ended() {
		v.Detail = fmt.Sprintf("%d more updated", n)
	}
	return v
}
