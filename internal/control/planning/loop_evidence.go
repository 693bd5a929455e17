package planning

import (
	"context"
	"time"

	"muster.internal/internal/domain/planner"
	"muster.internal/internal/sys/ctxtime"
)

const (
	// maxAnswerWait is how long the planner waits for more answers to probes after the first. The rest of
	// planner.MaxEvidenceAge is for opening the snapshot.
	maxAnswerWait      = planner.MaxEvidenceAge - 1500*time.Millisecond
	answerPollInterval = 100 * time.Millisecond

	// maxReadTime is how much of a slow read does not count toward the age of its evidence.
	maxReadTime = 30 * time.Second
)

// timeOf returns the time for which a state is planned: that of its snapshot. By the time at which a slow
// read ends, all evidence would have expired, and deadlines would have passed that nodes have met meanwhile.
func (p *planLoop) timeOf(state *FleetState) time.Time {
	if limit := p.service.Now().Add(-maxReadTime); state.ReadAt.Before(limit) {
		return limit
	}
	return state.ReadAt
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
