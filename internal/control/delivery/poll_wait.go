package delivery

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/control/ratelimit"
	"muster.internal/internal/sys/ctxtime"
)

// LinkNext waits until there is a newer declaration or a command for the node, or the
// poll times out.
func (op Operations) LinkNext(ctx context.Context, p api.LinkPoll) (api.LinkResponse, error) {
	w := op.NewLongPoll(p)
	defer w.End()
	for {
		a, done, err := w.Advance(ctx)
		if done {
			return a, err
		}
		w.Wait(ctx)
	}
}

// NewLongPoll returns the steps of LinkNext, for a caller that runs them on different goroutines.
func (op Operations) NewLongPoll(p api.LinkPoll) httpapi.LongPoll {
	return &longPoll{op: op, request: p}
}

// A longPoll checks for updates, and checks again whenever it is woken. It is done once there is an
// update, its time is up, or its context ends.
type longPoll struct {
	op      Operations
	request api.LinkPoll
	poll    *Poll            // nil until the first Advance, and after End
	latest  api.LinkResponse // the result of the last check

	updates      <-chan struct{}
	unsubscribe  func() // nil until the poll has subscribed to updates
	addressAdded <-chan struct{}
	recheck      <-chan time.Time
	timeout      *time.Timer
	endsAt       time.Time

	ended         bool // the poll's time is up, or a replica was added
	sharedChanged bool // the last Wait ended because the DNS zone or the overlay's peer list had changed
}

// Advance implements httpapi.LongPoll.
func (w *longPoll) Advance(ctx context.Context) (a api.LinkResponse, done bool, err error) {
	if w.poll == nil {
		err := w.begin(ctx)
		if missing, lacksSome := errors.AsType[MissingDocuments](err); lacksSome {
			return api.LinkResponse{Missing: missing}, true, nil
		}
		if err != nil && ctx.Err() != nil && w.request.Skipped != nil {
			// The agent would take any response for a confirmation of the documents that it has skipped.
			return a, true, api.Problemf(api.CodeUnavailable, "the poll ended before the node's documents were checked")
		}
		if err != nil {
			a, err = retryIfStopping(ctx, a, err)
			return a, true, err
		}
		if w.request.Busy {
			a, err = w.poll.AnswerKeepalive(ctx)
			return a, true, err
		}
	}
	done, err = w.check(ctx)
	if err == nil && !done {
		return a, false, nil
	}

	op, a := w.op, w.latest
	if errors.Is(context.Cause(ctx), context.Canceled) && !op.Stopping.Load() { // the agent closed the connection
		if err := w.poll.MarkBroken(context.WithoutCancel(ctx)); err != nil {
			op.Log.Warn("cannot save an agent's connection state; will retry", "node", op.by.NodeID, "error", err)
		}
	}
	if err == nil {
		a.Checkpoint, err = w.poll.checkpointFor(ctx, a)
	}
	a, err = retryIfStopping(ctx, op.withTime(a), err)
	return a, true, err
}

// retryIfStopping returns a and err, unless the error is due to a shutdown. In that case it returns a
// response that has the agent poll again soon.
func retryIfStopping(ctx context.Context, a api.LinkResponse, err error) (api.LinkResponse, error) {
	if err != nil && ctx.Err() != nil {
		return api.LinkResponse{NextSeconds: nextPollSeconds()}, nil
	}
	return a, err
}

// begin makes the node count as connected.
func (w *longPoll) begin(ctx context.Context) (err error) {
	if w.poll, err = w.op.BeginPoll(ctx, w.op.by, w.request); err != nil {
		return err
	}
	w.request.Skipped = nil // frees their memory while the poll waits
	// Mark the poll as broken if the agent stops acknowledging TCP segments. The callback outlives this
	// request, so it captures only the handle, and the rest of the poll can be freed.
	handle := w.poll.handle
	ratelimit.WatchPeer(ctx, func() { handle.MarkBroken() })
	return nil
}

// subscribe sets up everything that ends a Wait.
func (w *longPoll) subscribe(ctx context.Context) error {
	updates, unsubscribe, err := w.op.Watcher.Subscribe(ctx, w.op.by.NodeID)
	if err != nil {
		return err
	}
	// A new DNS zone ends all polls at once. If the watcher stopped then, the idle cache would be emptied, and
	// every node's next poll would need a query. So from the first poll on, the watcher runs until it is closed.
	w.op.keepWatching.Do(func() {
		_, _ = w.op.Watcher.Retain(ctx) // cannot fail, because the subscription has started the watcher
	})
	wait := ctxtime.Align(linkWait + rand.N(linkJitter))
	if w.request.Shared.Error != "" {
		wait = sharedRetryWait
	}
	w.updates, w.unsubscribe = updates, unsubscribe
	w.endsAt, w.timeout = time.Now().Add(wait), time.NewTimer(wait)
	w.addressAdded = w.op.replicas.AddressAdded()
	return nil
}

// check updates w.latest, and reports whether that response is to be sent.
func (w *longPoll) check(ctx context.Context) (done bool, err error) {
	if w.unsubscribe == nil {
		if err := w.subscribe(ctx); err != nil {
			return false, err
		}
	}
	q, a := w.poll, &w.latest
	// The end of the poll's time, a new DNS zone and a new list of peers happen to every poll of the fleet,
	// so they are answered from memory, and the agent's next poll fetches any other updates. A response with
	// commands or orders needs a new query, because they may have been completed during the wait.
	hasCommands := len(a.Commands) > 0 || a.HasOrders()
	if (w.sharedChanged || w.ended) && !hasCommands {
		a.Shared = q.sharedUpdates()
		return len(a.Shared) > 0 || w.ended, nil
	}
	var hasUpdate bool
	if *a, hasUpdate, err = q.checkInTurn(ctx, w.endsAt); err != nil {
		return false, err
	}
	w.recheck = nil
	if q.missedTurn {
		w.recheck = time.After(missedTurnPause)
	} else if q.rebootWaits {
		w.recheck = time.After(waitingRebootInterval)
	}
	return hasUpdate || w.ended || ctx.Err() != nil, nil
}

// Wait implements httpapi.LongPoll.
func (w *longPoll) Wait(ctx context.Context) {
	w.sharedChanged = false
	select {
	case <-w.poll.sharedOutdated:
		w.sharedChanged = true
	case <-w.updates:
	case <-w.recheck:
	case <-w.timeout.C:
		w.ended = true
	case <-w.addressAdded: // the response tells the agent of the new replica
		w.ended = true
	case <-ctx.Done():
	}
}

// End implements httpapi.LongPoll.
func (w *longPoll) End() {
	if w.poll == nil {
		return
	}
	if w.unsubscribe != nil {
		w.timeout.Stop()
		w.unsubscribe()
	}
	w.poll.End()
	w.poll = nil
}
