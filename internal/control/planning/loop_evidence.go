package planning

import (
	"context"
	"time"

	"muster.internal/internal/domain/planner"
	"muster.internal/internal/sys/ctxtime"
)

const (
	// maxAnswerWait is how long the planner waits for more answers to probes after the first. The rest of
	// planner.MaxEvidenceAge is for reading the fleet.
	maxAnswerWait      = planner.MaxEvidenceAge - 1500*time.Millisecond
	answerPollInterval = 100 * time.Millisecond

	// maxReadTime is how much of a slow read does not count toward deadlines.
	maxReadTime = 30 * time.Second
)

// timeOf returns the time for which a state is planned: that of its snapshot. By the time at which a slow
// read ends, deadlines would have passed that nodes have met meanwhile.
func (p *planLoop) timeOf(state *FleetState) time.Time {
	if limit := p.service.Now().Add(-maxReadTime); state.ReadAt.Before(limit) {
		return limit
	}
	return state.ReadAt
}

// ageEvidence counts the time from the snapshot until now toward the age of evidence. A node may have
// died during a slow read, so that time must not permit a stop.
func ageEvidence(in *planner.Input, now time.Time) {
	elapsed := now.Sub(in.CreatedAt).Truncate(time.Microsecond) // the precision of CreatedAt
	for i := 0; i < len(in.Nodes) && elapsed > 0; i++ {
		if seen := in.Nodes[i].Seen; seen != nil {
			seen.Age += elapsed
		}
	}
}

// awaitAnswers pauses after probes were requested, and for longer while their answers keep arriving. A slow
// control plane would otherwise read only some of them, and those would expire before its next pass.
func awaitAnswers(ctx context.Context, pause time.Duration, unanswered func() int) {
	began, missing := time.Now(), unanswered()
	first, last := time.Time{}, began // bounds of the times of the answers
	for before := began; ctxtime.Sleep(ctx, answerPollInterval) == nil; before = time.Now() {
		if n := unanswered(); n < missing {
			if missing, last = n, time.Now(); first.IsZero() {
				first = before
			}
		}
		expiring := !first.IsZero() && time.Since(first) >= maxAnswerWait
		if expiring || time.Since(last) >= pause || missing == 0 && time.Since(began) >= pause {
			return
		}
	}
}
