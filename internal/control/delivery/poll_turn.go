package delivery

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/ratelimit"
)

const (
	// maxTurnOvertime is how long an agent's long poll may go on waiting in FleetQueue after the time at
	// which the poll should have returned. It is short enough that the agent does not time out.
	maxTurnOvertime = 10 * time.Second
	// missedTurnPause is how long a poll that timed out in FleetQueue waits before it tries to queue again.
	missedTurnPause = 10 * time.Second
)

// checkInTurn waits for a turn in the queue that all nodes share, and then calls Check. One change can
// wake the long polls of many agents, and without the queue their database queries would crowd out
// operators and the planner. returnAt is the time at which the poll should return.
//
// The caller must have subscribed to the node's updates, because the poll of a node that is known to be idle
// is answered from memory, without a turn.
//
// A poll that gets no turn receives only updates of the DNS zone and the overlay's peers, which need no query,
// and its node stays connected. A poll that must ask its agent for a health probe skips the queue, because the
// planner can use the probe's result only within seconds of having asked for it.
func (q *Poll) checkInTurn(ctx context.Context, returnAt time.Time) (a api.LinkResponse, hasUpdate bool, err error) {
	if err := q.saveProbeAnswer(ctx); err != nil {
		return a, false, err
	}
	// To finish withdrawing a DNS record, the planner needs to know which version of the zone this node has
	// loaded. Pass that on before queuing, so that the queue does not delay the withdrawal.
	q.saveZoneVersionIfAwaited()
	q.missedTurn = false
	if !q.handle.IsProbeWanted() {
		queue, node := q.service.FleetQueue, q.by.NodeID
		if generation, isIdle := q.service.idle.find(node, &q.request); isIdle {
			q.wasChecked = true
			a = api.LinkResponse{Generation: generation, Shared: q.sharedUpdates(), Orders: &[]api.Order{}, NextSeconds: nextPollSeconds()}
			return a, len(a.Shared) > 0, nil
		}
		if queue.Acquire(ctx, node, min(ratelimit.TurnTimeout, time.Until(returnAt)+maxTurnOvertime)) != nil {
			q.missedTurn = true
			a = api.LinkResponse{Shared: q.sharedUpdates(), NextSeconds: nextPollSeconds()}
			return a, len(a.Shared) > 0, nil
		}
		defer queue.Release(node)
	}
	check := q.service.idle.begin(q.by, &q.request)
	a, hasUpdate, err = q.Check(ctx)
	if err == nil && q.isIdle {
		q.service.idle.confirm(check, a.Generation)
	}
	return a, hasUpdate, err
}

// saveProbeAnswer saves the node's connection state at once if the poll says that the agent has made a
// requested health probe, because the planner on any replica may be waiting for that. It saves the state only
// once for each poll.
func (q *Poll) saveProbeAnswer(ctx context.Context) error {
	if !q.handle.AnswersProbe {
		return nil
	}
	q.handle.AnswersProbe = false
	return q.saveEvidence(ctx)
}
