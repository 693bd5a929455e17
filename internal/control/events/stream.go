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
	pos  int64 // sequence number of the last audit entry that was broadcast
	stop context.CancelFunc
	seen map[string]int64 // last log line broadcast for each running install, by operation ID
	work sync.WaitGroup
}

// A subscriber receives events from the hub. Its channel is closed if it falls behind.
type subscriber struct{ in chan api.FeedEvent }

func newEventHub(s *Service) *eventHub {
	return &eventHub{service: s, subs: map[*subscriber]struct{}{}}
}

// subscribe adds a subscriber, which receives every event after the returned position. The first
// subscriber starts the hub.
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

// run broadcasts new events after each commit, until ctx ends.
func (h *eventHub) run(ctx context.Context) {
	for ctx.Err() == nil {
		changed := h.service.Committed()
		if err := safego.Call(func() error { return h.broadcastNew(ctx) }); err != nil {
			if h.service.Outdated() != nil {
				// A newer musterd has migrated the database, so this replica will deliver no more events.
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

// broadcastNew broadcasts the new audit entries and the new lines of install logs. The log lines go
// first, so that an install's final lines arrive before the entry that records its completion.
func (h *eventHub) broadcastNew(ctx context.Context) error {
	for {
		h.mu.Lock()
		pos, seen := h.pos, maps.Clone(h.seen)
		h.mu.Unlock()
		entries, err := h.service.AuditAfter(ctx, pos, "", feed.PageSize)
		if err != nil {
			return err
		}
		// An install that both started and finished since the last call is no longer running, so its log
		// must be requested explicitly.
		for _, e := range entries {
			id := approvedOperation(e)
			if _, known := seen[id]; id != "" && !known {
				seen[id] = 0
			}
		}
		logs, next, err := h.service.registration.InstallProgressSince(ctx, seen)
		if err != nil {
			return err
		}
		var events []api.FeedEvent
		for _, l := range logs {
			events = append(events, progressEvents(l)...)
		}
		for _, e := range entries {
			events = append(events, e.Event())
			pos = e.Seq
		}
		h.broadcast(ctx, events, pos, next)
		if len(entries) < feed.PageSize {
			return nil
		}
	}
}

// approvedOperation returns the ID of the install that e approves, or "" if e is not such an approval.
func approvedOperation(e api.AuditEntry) string {
	if e.Action != string(lifecycle.ApproveSetup) {
		return ""
	}
	var d struct {
		Operation string `json:"operation_id"`
	}
	if err := json.Unmarshal(e.Detail, &d); err != nil {
		return ""
	}
	return d.Operation
}

// broadcast sends events to every subscriber without blocking, and records in h.pos and h.seen how
// far the audit log and the install logs have been sent. A subscriber whose buffer is full is dropped
// and must resume from its last event. If ctx has ended, broadcast does nothing, because the hub was
// stopped and may since have been restarted in a new goroutine.
func (h *eventHub) broadcast(ctx context.Context, events []api.FeedEvent, pos int64, seen map[string]int64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if ctx.Err() != nil {
		return
	}
	h.pos, h.seen = pos, seen
	for s := range h.subs {
		if !s.send(events) {
			h.dropLocked(s)
		}
	}
}

// send queues events without blocking, and reports whether all of them fit. If they do not all fit,
// it queues none, unless the buffer is empty. In that case it queues as many as fit.
func (s *subscriber) send(events []api.FeedEvent) bool {
	free := cap(s.in) - len(s.in)
	if free < len(events) && len(s.in) > 0 {
		return false
	}
	for _, e := range events {
		select {
		case s.in <- e:
		default:
			return false
		}
	}
	return true
}

// progressEvents returns one event for each line of an install log.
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
	r := eventReader{
		Operations:     op,
		query:          q,
		deliver:        f,
		maySeeChanges:  op.by.May(api.ActAuditRead),
		maySeeProgress: op.by.May(api.ActRegistrationRead),
	}
	head, err := op.Head(ctx)
	if err != nil {
		return err
	}
	r.pos = q.After
	switch {
	case q.After == api.FromNow:
		archived, err := op.NewestArchive(ctx)
		if err != nil {
			return err
		}
		// Begin q.Last entries before the end of the feed, but not within the archives.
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

// An eventReader is the state of one call of Events.
type eventReader struct {
	Operations
	query          api.EventQuery
	deliver        func(api.FeedEvent) error
	maySeeChanges  bool  // the caller may see audit entries
	maySeeProgress bool  // the caller may see the lines of install logs
	pos            int64 // sequence number of the last audit entry that was delivered or skipped
}

// replay emits the audit entries after r.pos, up to and including the given sequence number.
func (r *eventReader) replay(ctx context.Context, to int64) error {
	if !r.maySeeChanges {
		r.pos = max(r.pos, to)
		return nil
	}
	var q audit.Query
	if r.query.Subject != "" {
		q.Subjects = []string{r.query.Subject}
	}
	after := api.AfterSeq(r.pos).After
	for r.pos < to && after != "" {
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

// streamLive emits the hub's events until ctx ends or the hub drops sub. At the start and then every
// eventMarkInterval, it also sends an empty event that tells the client its current position.
func (r *eventReader) streamLive(ctx context.Context, sub *subscriber) error {
	mark := time.NewTicker(eventMarkInterval)
	defer mark.Stop()
	if err := r.deliver(api.FeedEvent{ID: r.pos, At: r.Now()}); err != nil {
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
			if err := r.deliver(api.FeedEvent{ID: r.pos, At: r.Now()}); err != nil {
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

// emit passes e to r.deliver if e matches r.query and the caller may see it.
func (r *eventReader) emit(e api.FeedEvent) error {
	maySee := r.maySeeProgress
	if e.ID != 0 { // only audit entries have an ID
		r.pos = e.ID
		maySee = r.maySeeChanges
	}
	matchesSubject := r.query.Subject == "" || e.Subject == r.query.Subject
	if maySee && matchesSubject && strings.HasPrefix(e.Kind, r.query.Kind) {
		return r.deliver(e)
	}
	return nil
}
