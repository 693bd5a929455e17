package delivery

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/ratelimit"
)

const (
	// maxTurnOvertime is how long a poll may wait for a turn beyond its duration. Agents allow more.
	maxTurnOvertime = 10 * time.Second
	// missedTurnPause is how long a poll that got no turn stays out of the queue.
	missedTurnPause = 10 * time.Second
)

// checkInTurn is Check in the fleet's queue, so that the polls that one change wakes do not crowd out
// operators and the planner. A poll that gets no turn receives only the shared sets, which need no query,
// and its node stays connected.
// Probes skip the queue, because their answers expire within seconds.
func (q *Poll) checkInTurn(ctx context.Context, ends time.Time) (a api.LinkResponse, hasUpdate bool, err error) {
	if err := q.saveAnswer(ctx); err != nil {
		return a, false, err
	}
	q.shareAcknowledgement() // a withdrawal must not wait for the turn
	if q.missedTurn = false; !q.handle.IsProbeWanted() {
		queue, node := q.service.FleetQueue, q.by.NodeID
		if queue.Acquire(ctx, node, min(ratelimit.TurnTimeout, time.Until(ends)+maxTurnOvertime)) != nil {
			q.missedTurn = true
			a = api.LinkResponse{Shared: q.sharedUpdates(), NextSeconds: nextPollSeconds()}
			return a, len(a.Shared) > 0, nil
		}
		defer queue.Release(node)
	}
	return q.Check(ctx)
}

// saveAnswer saves the poll at once if it answers a request for a probe.
func (q *Poll) saveAnswer(ctx context.Context) error {
	if !q.handle.AnswersProbe {
		return nil
	}
	q.handle.AnswersProbe = false
	return q.saveEvidence(ctx)
}
