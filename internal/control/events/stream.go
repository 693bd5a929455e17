package events

import (
	"context"
	"encoding/json"
	"maps"
	"strings"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/feed"
	"muster.internal/internal/domain/audit"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/sys/ctxtime"
	"muster.internal/internal/sys/safego"
)

// Parameters of the event stream.
const (
	eventBuffer       = 512              // events buffered per subscriber
	eventMarkInterval = 15 * time.Second // how often a subscriber receives its current position
)

// An eventHub reads the change feed once and fans it out to all subscribers in this
// process. The feed comes from the database, so it includes other replicas' commits.
// The hub runs only while it has subscribers.
type eventHub struct {
	service *Service

	mu   sync.Mutex
	subs map[*subscriber]struct{}
	pos  int64 // last feed entry broadcast
	stop context.CancelFunc
	seen map[string]int64 // last line broadcast for each running install
	work sync.WaitGroup
}

// A subscriber receives events from the hub. Its channel is closed if it falls behind.
type subscriber struct{ in chan api.FeedEvent }

func newEventHub(s *Service) *eventHub {
	return &eventHub{service: s, subs: map[*subscriber]struct{}{}}
}

// subscribe adds a subscriber, which receives every event after pos.
func (h *eventHub) subscribe(ctx context.Context) (s *subscriber, pos int64, err error) {
	s = &subscriber{make(chan api.FeedEvent, eventBuffer)}
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.subs) == 0 {
		if h.pos, err = h.service.Head(ctx); err != nil {
			return nil, 0, err
		}
		if _, h.seen, err = h.service.registration.InstallProgressSince(ctx, nil); err != nil {
			return nil, 0, err
		}
		var running context.Context
		running, h.stop = context.WithCancel(context.Background())
		safego.Go(&h.work, func() { h.run(running) })
	}
	h.subs[s] = struct{}{}
	return s, h.pos, nil
}

func (h *eventHub) unsubscribe(s *subscriber) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if _, ok := h.subs[s]; ok {
		h.dropLocked(s)
	}
}

// dropLocked removes a subscriber and stops the hub if it was the last. h.mu must be
// held.
func (h *eventHub) dropLocked(s *subscriber) {
	delete(h.subs, s)
	close(s.in)
	if len(h.subs) == 0 {
		h.stop()
	}
}

// close drops all subscribers and waits for the hub to stop.
func (h *eventHub) close() {
	h.dropAll()
	h.work.Wait()
}

func (h *eventHub) dropAll() {
	h.mu.Lock()
	defer h.mu.Unlock()
	for s := range h.subs {
		h.dropLocked(s)
	}
}

func (h *eventHub) run(ctx context.Context) {
	for ctx.Err() == nil {
		changed := h.service.Committed()
		if err := safego.Call(func() error { return h.broadcastNew(ctx) }); err != nil {
			if h.service.Outdated() != nil { // no more events will arrive here
				h.dropAll()
			}
			if ctx.Err() == nil {
				h.service.Log.Warn("cannot read the change feed for the event stream; retrying", "error", err)
				ctxtime.Sleep(ctx, time.Second)
			}
			continue
		}
		select {
		case <-changed:
		case <-h.service.PollTimer():
		case <-ctx.Done():
		}
		ctxtime.Sleep(ctx, feed.CommitBatchDelay)
	}
}

// broadcastNew broadcasts new events. Install log lines precede changes, so an
// install's final lines arrive before its completion. An install that started and
// finished since the last call is found through its approval entry.
func (h *eventHub) broadcastNew(ctx context.Context) error {
	for {
		h.mu.Lock()
		pos, seen := h.pos, maps.Clone(h.seen)
		h.mu.Unlock()
		entries, err := h.service.AuditAfter(ctx, pos, "", feed.PageSize)
		if err != nil {
			return err
		}
		for _, e := range entries {
			var d struct {
				Operation string `json:"operation_id"`
			}
			if e.Action != string(lifecycle.ApproveSetup) || json.Unmarshal(e.Detail, &d) != nil || d.Operation == "" {
				continue
			}
			if _, known := seen[d.Operation]; !known {
				seen[d.Operation] = 0
			}
		}
		logs, next, err := h.service.registration.InstallProgressSince(ctx, seen)
		if err != nil {
			return err
		}
		var es []api.FeedEvent
		for _, l := range logs {
			es = append(es, progressEvents(l)...)
		}
		for _, e := range entries {
			es = append(es, e.Event())
			pos = e.Seq
		}
		h.broadcast(ctx, es, pos, next)
		if len(entries) < feed.PageSize {
			return nil
		}
	}
}

// broadcast sends events to every subscriber without blocking. A subscriber whose
// buffer is full is dropped and must resume from its last event. A stopped hub sends
// nothing, because another run may have replaced it.
func (h *eventHub) broadcast(ctx context.Context, es []api.FeedEvent, pos int64, seen map[string]int64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if ctx.Err() != nil {
		return
	}
	h.pos, h.seen = pos, seen
	for s := range h.subs {
		if cap(s.in)-len(s.in) < len(es) && len(s.in) > 0 {
			h.dropLocked(s)
			continue
		}
		for _, e := range es {
			select {
			case s.in <- e:
				continue
			default: // the batch exceeds the buffer; the client resumes from the database
			}
			h.dropLocked(s)
			break
		}
	}
}

func progressEvents(l api.InstallLog) []api.FeedEvent {
	var es []api.FeedEvent
	for _, line := range l.Lines {
		d, err := json.Marshal(api.ProgressDetail{OperationID: l.OperationID, Attempt: l.Attempt, InstallLine: line})
		if err != nil {
			continue // unreachable: the value has only numbers and strings
		}
		es = append(es, api.FeedEvent{Kind: api.ProgressKind, Subject: "registration/" + l.ServerUUID, At: line.At, Detail: d})
	}
	return es
}

// Events calls f for each event that matches q. It replays past events from the
// database at the caller's pace, then streams new ones.
func (op Operations) Events(ctx context.Context, q api.EventQuery, f func(api.FeedEvent) error) (err error) {
	if err := checkKindPrefix(q.Kind); err != nil {
		return err
	}
	if q.Subject, err = op.resolveSubject(ctx, q.Subject, true, false); err != nil {
		return err
	}
	r := eventReader{Operations: op, q: q, f: f, changes: op.by.May(api.ActAuditRead), progress: op.by.May(api.ActRegistrationRead)}
	head, err := op.Head(ctx)
	if err != nil {
		return err
	}
	switch r.pos = q.After; {
	case q.After == api.FromNow:
		archived, err := op.NewestArchive(ctx)
		if err != nil {
			return err
		}
		r.pos = max(archived.Last, head-int64(max(0, q.Last)))
	case q.After < 0:
		return api.Invalid("after", "must be an event number; omit it to receive only new events")
	case q.After > head:
		return api.Invalid("after", "is %d, but the feed ends at %d; if the database was restored from a backup, resume from an earlier event", q.After, head)
	}
	if err := r.replay(ctx, head); err != nil {
		return err
	}
	sub, pos, err := op.hub.subscribe(ctx)
	if err != nil {
		return err
	}
	defer op.hub.unsubscribe(sub)
	if err := r.replay(ctx, pos); err != nil { // events committed during the first replay
		return err
	}
	return r.streamLive(ctx, sub)
}

type eventReader struct {
	Operations
	q                 api.EventQuery
	f                 func(api.FeedEvent) error
	changes, progress bool // kinds of event that the caller may see
	pos               int64
}

// replay emits stored events up to position to.
func (r *eventReader) replay(ctx context.Context, to int64) error {
	var q audit.Query
	if r.q.Subject != "" {
		q.Subjects = []string{r.q.Subject}
	}
	for after := api.AfterSeq(r.pos).After; r.changes && r.pos < to && after != ""; {
		page, err := r.SearchAudit(ctx, q, api.Paging{After: after, Limit: feed.PageSize}, false)
		if err != nil {
			return err
		}
		for _, e := range page.Items {
			if e.Seq > to {
				r.pos = to
				return nil
			}
			if err := r.emit(e.Event()); err != nil {
				return err
			}
		}
		after = page.Next
	}
	r.pos = max(r.pos, to)
	return nil
}

func (r *eventReader) streamLive(ctx context.Context, sub *subscriber) error {
	mark := time.NewTicker(eventMarkInterval)
	defer mark.Stop()
	if err := r.f(api.FeedEvent{ID: r.pos, At: r.Now()}); err != nil {
		return err
	}
	for {
		select {
		case e, ok := <-sub.in:
			if !ok {
				if err := r.Outdated(); err != nil {
					return err
				}
				return errTooSlow(r.pos)
			}
			if e.ID != 0 && e.ID <= r.pos {
				continue // already replayed
			}
			if err := r.emit(e); err != nil {
				return err
			}
		case <-mark.C:
			if err := r.f(api.FeedEvent{ID: r.pos, At: r.Now()}); err != nil {
				return err
			}
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

func errTooSlow(pos int64) error {
	p := api.Problemf(api.CodeUnavailable, "the client is reading events too slowly, or the control plane is stopping; resume after event %d", pos)
	p.RetryAfter = 1
	return p
}

// emit passes an event to the callback if it matches the query and the caller may see
// it.
func (r *eventReader) emit(e api.FeedEvent) error {
	if e.ID != 0 {
		r.pos = e.ID
	}
	switch {
	case e.ID != 0 && !r.changes, e.ID == 0 && !r.progress:
	case r.q.Subject != "" && e.Subject != r.q.Subject, !strings.HasPrefix(e.Kind, r.q.Kind):
	default:
		return r.f(e)
	}
	return nil
}
