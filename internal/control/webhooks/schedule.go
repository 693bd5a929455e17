package webhooks

import (
	"context"
	"encoding/json"
	"errors"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/backoff"
	"muster.internal/internal/domain/clock"
)

// A failed attempt causes two delays: a long one before that delivery is retried, and a short one before
// the webhook sends anything at all. So an event that the receiver rejects does not hold up the other
// events for long, and a dead receiver gets one request a minute however many events wait.
const (
	MaxAttempts = 32 // per delivery; with their delays, the attempts span at least 22 hours

	firstDeliveryDelay, MaxDeliveryDelay = 5 * time.Second, time.Hour
	firstWebhookDelay, maxWebhookDelay   = time.Second, time.Minute

	queueBatch = 100 // audit entries per transaction
)

var (
	// nextDueQuery selects the next delivery that the webhook $1 should attempt at the time $2. It prefers
	// test events, then the deliveries with the fewest attempts, then the oldest. $3 is the latest plausible
	// retry time; a later one came from a wrong clock, and counts as due.
	nextDueQuery = db.Define("webhook-deliveries/next-due", `
SELECT number FROM webhook_deliveries WHERE webhook = $1 AND state = 'pending' AND (attempts = 0 OR retry_at <= $2 OR retry_at > $3)
ORDER BY kind <> '`+api.WebhookTestKind+`', attempts, number LIMIT 1`)
	leaseQuery     = db.Define("webhooks/lease", `UPDATE webhooks SET lease_until = $2 WHERE name = $1`)
	renewQuery     = db.Define("webhooks/renew", `UPDATE webhooks SET lease_until = $2 WHERE name = $1 AND lease_until = $3`)
	setHealthQuery = db.Define("webhooks/set-health", `
UPDATE webhooks SET lease_until = 0, retry_at = $2, failures = $3, error = $4, delivered_at = $5 WHERE name = $1`)
	setResultQuery = db.Define("webhook-deliveries/set-result", `
UPDATE webhook_deliveries SET state = $3, attempts = $4, retry_at = $5, attempted_at = $6, status = $7, duration_ms = $8, error = $9
WHERE webhook = $1 AND number = $2`)
)

// isAhead reports whether a stored time, given in microseconds, is in the future. maxAhead is the
// furthest that a correct time can be ahead of now. A time well beyond that came from a wrong clock, and
// counts as past.
func isAhead(at int64, now time.Time, maxAhead time.Duration) bool {
	return at > db.Micros(now) && at <= db.Micros(clock.Horizon(now, maxAhead))
}

// nextDue returns the number of the delivery that w should attempt now, or 0.
func nextDue(r db.Querier, w row, now time.Time) (number int64, err error) {
	if w.Pending == 0 || isAhead(w.LeaseUntil, now, store.WorkLease) || isAhead(w.RetryAt, now, maxWebhookDelay) {
		return 0, nil
	}
	_, err = r.Get(nextDueQuery, []any{w.Name, now, clock.Horizon(now, MaxDeliveryDelay)}, &number)
	return number, err
}

// takesEvents reports whether more audit events can be queued for w: it is an event webhook rather than
// the receiver of a module's hook, and its queue has room.
func (w row) takesEvents() bool { return w.Module == "" && w.Pending < api.WebhookQueueLimit }

// WebhooksDue returns the names of the webhooks that have events to queue or to send. It
// includes the receivers of modules' on_expunge hooks only if withHooks is true. In recovery mode,
// withHooks must be false.
func (s *Service) WebhooksDue(ctx context.Context, now time.Time, withHooks bool) (names []string, err error) {
	err = s.Snapshot(ctx, "finding due webhooks", func(r *db.ReadTx) error {
		names = nil
		q := listQuery
		if withHooks {
			q = listAllQuery
		}
		all, err := loadRows(r, q)
		if err != nil {
			return err
		}
		if len(all) == 0 {
			return nil
		}
		var head int64
		if _, err := r.Get(db.ChangeHeadQuery, nil, &head); err != nil {
			return err
		}
		for _, w := range all {
			number, err := nextDue(r, w, now)
			if err != nil {
				return err
			}
			hasEventsToQueue := w.FeedSeq < head && w.takesEvents()
			if number != 0 || hasEventsToQueue {
				names = append(names, w.Name)
			}
		}
		return nil
	})
	return names, err
}

// QueueWebhookEvents creates deliveries for a webhook's new events, until it reaches the end
// of the audit log or its queue is full. Replicas may call it concurrently.
func (s *Service) QueueWebhookEvents(ctx context.Context, now time.Time, name string) error {
	for {
		seen, err := db.Load(ctx, s.Read, "reading a webhook's position", func(r *db.ReadTx) (row, error) {
			return loadRow(r, name)
		})
		if err != nil {
			return err
		}
		if !seen.takesEvents() {
			return nil
		}
		// Read the audit log outside the write transaction. On PostgreSQL, a transaction that read the log
		// would conflict with every concurrent change, because each change appends to the log.
		entries, err := s.AuditAfter(ctx, seen.FeedSeq, "", queueBatch)
		if err != nil {
			return err
		}
		if len(entries) == 0 {
			return nil
		}
		err = s.Write(ctx, "queuing events for a webhook", now, api.SystemCaller, func(t *store.Tx) error {
			t.LastSeenOnly = true
			w, err := loadRow(t, name)
			if err != nil {
				return err
			}
			if w.FeedSeq != seen.FeedSeq {
				return nil // another replica has queued these entries
			}
			if first := entries[0].Seq; first > w.FeedSeq+1 {
				// Entries were archived before they could be queued. Archiving does not wait for webhooks,
				// because a dead receiver would block archiving forever.
				if _, err := t.Audit("skip_archived", subject(name), db.Detail{"first": w.FeedSeq + 1, "last": first - 1}); err != nil {
					return err
				}
			}
			var events []api.FeedEvent
			for _, entry := range entries {
				// Events about refused API requests are not sent. If the receiver reacted with an API call
				// that is refused too, each event would cause another, without end.
				if e := entry.Event(); w.Matches(e.Kind) && !api.IsRefusalSubject(e.Subject) {
					events = append(events, e)
				}
			}
			return queueEvents(t, w, entries[len(entries)-1].Seq, events...)
		})
		if err != nil {
			return err
		}
		if len(entries) < queueBatch {
			return nil // the end of the audit log is reached
		}
	}
}

// An Attempt is one try at sending a delivery. LeaseWebhook returns it to the replica that must send it.
type Attempt struct {
	Webhook  string
	Delivery api.WebhookDelivery
	HookBody []byte // for a module's hook, the request body to send instead of Delivery.Payload

	hookNodeID string
	sealed     []byte // the webhook's encrypted URL and signing key
	leaseUntil int64  // when the lease on the webhook ends, in microseconds
}

// LeaseWebhook gives this replica the exclusive right (a lease) to send to the named webhook, and returns
// the delivery to attempt. It returns nil if no delivery is due or another replica holds the lease. The
// lease expires unless it is renewed, so another replica takes over if this one dies.
func (s *Service) LeaseWebhook(ctx context.Context, now time.Time, name string) (a *Attempt, err error) {
	err = s.Write(ctx, "leasing a webhook", now, api.SystemCaller, func(t *store.Tx) error {
		a = nil // the transaction may be retried
		t.LastSeenOnly = true
		w, err := loadRow(t, name)
		if err != nil {
			return err
		}
		number, err := nextDue(t, w, t.Now)
		if err != nil {
			return err
		}
		if number == 0 {
			return nil
		}
		a = &Attempt{Webhook: name, sealed: w.Sealed, leaseUntil: db.Micros(t.Now.Add(store.WorkLease))}
		if a.Delivery, err = loadDelivery(t, name, number); err != nil {
			return err
		}
		if w.Module != "" {
			if _, err := t.Get(hookOfQuery, []any{name, number}, &a.hookNodeID, &a.HookBody); err != nil {
				return err
			}
		}
		return t.UpdateOne(leaseQuery, name, a.leaseUntil)
	})
	return a, err
}

// RenewWebhookLease extends the lease of an attempt, and reports false if the lease was lost.
func (s *Service) RenewWebhookLease(ctx context.Context, now time.Time, a *Attempt) (bool, error) {
	return s.RenewLease(ctx, now, renewQuery, a.Webhook, &a.leaseUntil)
}

// WebhookEndpoint decrypts the URL and the signing key for an attempt.
func (s *Service) WebhookEndpoint(a *Attempt) (e Endpoint, err error) {
	text, err := s.Vault.Open(a.sealed, subject(a.Webhook))
	switch {
	case err != nil && a.HookBody != nil:
		return e, errors.New("cannot decrypt the hook's URL, which was stored under another master key; tell its receiver by hand which placement was lost")
	case err != nil:
		return e, errors.New("cannot decrypt the URL and secret, which were stored under another master key; remove the webhook and add it again")
	}
	return e, json.Unmarshal(text, &e)
}

// A Result is the outcome of an attempt.
type Result struct {
	Status   int // HTTP status; 0 if there was no response
	Duration time.Duration
	Err      error // nil if the receiver accepted the event; must not contain secrets
}

// RecordWebhookResult saves the result of an attempt, schedules the next one and releases the
// lease. It does nothing if another replica has taken over the lease.
func (s *Service) RecordWebhookResult(ctx context.Context, now time.Time, a *Attempt, r Result) error {
	return s.Write(ctx, "recording a webhook delivery", now, api.SystemCaller, func(t *store.Tx) error {
		t.LastSeenOnly = true
		w, err := loadRow(t, a.Webhook)
		if err != nil {
			return err
		}
		if w.LeaseUntil != a.leaseUntil {
			return nil // another replica holds the lease now
		}
		// Read the delivery again: an operator may have queued it anew during the attempt, which resets
		// its count of attempts.
		d, err := loadDelivery(t, a.Webhook, a.Delivery.Number)
		if err != nil {
			return err
		}
		d.Attempts++
		if r.Err == nil {
			d.State, d.RetryAt = api.DeliveryDelivered, nil
			w.RetryAt = 0
			w.Failures = 0
			w.Error = ""
			w.DeliveredAt = &t.Now
		} else {
			w.Failures++
			w.Error = api.OneLine(r.Err.Error())
			w.RetryAt = db.Micros(t.Now.Add(backoff.Delay(firstWebhookDelay, maxWebhookDelay, w.Failures-1)))
			d.RetryAt = new(t.Now.Add(backoff.Delay(firstDeliveryDelay, MaxDeliveryDelay, d.Attempts-1)))
			// Without a payload, the event's audit entry has been archived, and there is nothing left to send.
			isArchived := d.Payload == nil && a.HookBody == nil
			if d.Attempts >= MaxAttempts || d.Kind == api.WebhookTestKind || isArchived {
				d.State, d.RetryAt = api.DeliveryFailed, nil
			}
		}
		if err := t.UpdateOne(setResultQuery, w.Name, d.Number, string(d.State), d.Attempts, d.RetryAt,
			t.Now, r.Status, r.Duration.Milliseconds(), w.Error); err != nil {
			return err
		}
		if a.HookBody != nil {
			if err := auditHookResult(t, a.hookNodeID, d, w.Error); err != nil {
				return err
			}
		}
		return t.UpdateOne(setHealthQuery, w.Name, w.RetryAt, w.Failures, w.Error, w.DeliveredAt)
	})
}
