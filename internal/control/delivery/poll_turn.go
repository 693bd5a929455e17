package delivery

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/ratelimit"
)

const (
	// maxTurnOvertime is how long past its planned end a poll may wait in the fleet's queue. An agent waits
	// longer than that for the response.
	maxTurnOvertime = 10 * time.Second
	// missedTurnPause is how long a poll that got no turn stays out of the queue.
	missedTurnPause = 10 * time.Second
)

// checkInTurn waits for a turn in the queue that all nodes share, and then calls Check. The queue keeps the
// many polls that one change wakes from crowding out operators and the planner. ends is when the poll
// should return.
//
// A poll that gets no turn receives only updates of the DNS zone and the overlay's peers, which need no query,
// and its node stays connected. A poll that must request a health probe skips the queue, because the probe's
// result is valid only for seconds from the planner's request.
func (q *Poll) checkInTurn(ctx context.Context, ends time.Time) (a api.LinkResponse, hasUpdate bool, err error) {
	if err := q.saveProbeAnswer(ctx); err != nil {
		return a, false, err
	}
	q.saveZoneVersionIfAwaited() // before queuing, so that the queue does not delay the withdrawal of a DNS record
	q.missedTurn = false
	if !q.handle.IsProbeWanted() {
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

// saveProbeAnswer saves the node's connection state at once if the poll says that the agent has made a
// requested health probe. It does so only once for each poll.
func (q *Poll) saveProbeAnswer(ctx context.Context) error {
	if !q.handle.AnswersProbe {
		return nil
	}
	q.handle.AnswersProbe = false
	return q.saveEvidence(ctx)
}
