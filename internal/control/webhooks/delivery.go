package webhooks

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

const selectDeliveries = `
SELECT number, message_id, seq AS event_id, kind, subject, state, created_at, attempts, retry_at, attempted_at,
 status, duration_ms AS duration, error
FROM webhook_deliveries`

var (
	deliveryList     = db.DefineList(&db.List{Name: "webhook-deliveries/page", Key: []db.Key{db.IntKey("number")}, Descending: true, Select: selectDeliveries})
	getDeliveryQuery = db.Define("webhook-deliveries/get", selectDeliveries+` WHERE webhook = $1 AND number = $2`)
	addDeliveryQuery = db.Define("webhook-deliveries/add", `
INSERT INTO webhook_deliveries (webhook, number, message_id, seq, kind, subject, state, created_at, attempts, retry_at, status, duration_ms, error,
 placement_id, node_id, body)
VALUES ($1, $2, $3, $4, $5, $6, 'pending', $7, 0, $7, 0, 0, '', $8, $9, $10)`)
	requeueQuery = db.Define("webhook-deliveries/requeue", `
UPDATE webhook_deliveries SET state = 'pending', attempts = 0, retry_at = $3, attempted_at = NULL, status = 0, duration_ms = 0, error = ''
WHERE webhook = $1 AND number = $2`)
	purgeQuery = db.Define("webhook-deliveries/purge", `
DELETE FROM webhook_deliveries WHERE webhook = $1 AND (state <> 'pending' AND attempted_at < $2 OR state = 'delivered' AND number <= $3)`)

	advanceQuery    = db.Define("webhooks/advance", `UPDATE webhooks SET feed_seq = $2, last_number = $3 WHERE name = $1`)
	endBackoffQuery = db.Define("webhooks/end-backoff", `UPDATE webhooks SET retry_at = 0 WHERE name = $1`)
	auditEntryQuery = db.Define("audit/get", `SELECT seq, at, actor, action, subject, detail, prev_hash, hash FROM audit WHERE seq = $1`)
)

// loadDelivery returns a delivery, or a CodeNotFound problem. The delivery has a payload unless its event
// has been archived.
func loadDelivery(r db.Querier, name string, number int64) (api.WebhookDelivery, error) {
	d, found, err := db.Get[api.WebhookDelivery](r, getDeliveryQuery, name, number)
	if err != nil {
		return d, err
	}
	if !found {
		return d, api.Problemf(api.CodeNotFound, "webhook %s has no delivery %d; see muster webhook deliveries %[1]s", name, number)
	}
	entry, found, err := db.CollectOne(r, auditEntryQuery, []any{d.EventID}, db.ScanAuditEntry)
	if found {
		e := entry.Event()
		d.Payload = &api.WebhookPayload{Type: e.Kind, Timestamp: e.At, Data: e}
	}
	return d, err
}

// queueEvents adds a delivery to the webhook w for each event, and records that the audit log has been
// read for w up to the entry numbered seq.
func queueEvents(t *store.Tx, w row, seq int64, events ...api.FeedEvent) error {
	for _, e := range events {
		// The message ID is random, so it stays unique even if a restored database reuses delivery numbers.
		id, err := t.Store.RandomHex(16)
		if err != nil {
			return err
		}
		w.LastNumber++
		if _, err := t.Exec(addDeliveryQuery, w.Name, w.LastNumber, "msg_"+id, e.ID, e.Kind, e.Subject, t.Now, "", "", ""); err != nil {
			return err
		}
	}
	return t.UpdateOne(advanceQuery, w.Name, seq, w.LastNumber)
}

// WebhookDeliveries returns one page of a webhook's deliveries, newest first.
func (s *Service) WebhookDeliveries(ctx context.Context, f api.WebhookDeliveryFilter) (api.Page[api.WebhookDelivery], error) {
	if _, err := s.Webhook(ctx, f.Webhook); err != nil {
		return api.Page[api.WebhookDelivery]{}, err
	}
	q := deliveryList.Page(f.Paging)
	q.Equal("webhook", f.Webhook)
	db.EqualOneOf(q, "state", "state", f.State, api.DeliveryStates)
	return db.QueryPage(ctx, s.DB, "listing webhook deliveries", q, db.Row[api.WebhookDelivery])
}

// WebhookDelivery returns one delivery with its payload.
func (s *Service) WebhookDelivery(ctx context.Context, name string, number int64) (d api.WebhookDelivery, err error) {
	err = s.Snapshot(ctx, "reading a webhook delivery", func(r *db.ReadTx) error {
		if _, err := loadOperatorRow(r, name); err != nil {
			return err
		}
		d, err = loadDelivery(r, name, number)
		return err
	})
	return d, err
}

// TestWebhook queues a test event for one webhook. The event is the test's own audit entry.
func (op Operations) TestWebhook(ctx context.Context, name string) (d api.WebhookDelivery, err error) {
	err = op.Write(ctx, "testing a webhook", op.Now(), op.by, func(t *store.Tx) error {
		w, err := loadOperatorRow(t, name)
		if err != nil {
			return err
		}
		seq, err := t.Audit("test", subject(name), db.Detail{})
		if err != nil {
			return err
		}
		if err := queueEvents(t, w, w.FeedSeq, api.FeedEvent{ID: seq, Kind: api.WebhookTestKind, Subject: subject(name)}); err != nil {
			return err
		}
		if _, err := t.Exec(endBackoffQuery, name); err != nil {
			return err
		}
		d, err = loadDelivery(t, name, w.LastNumber+1)
		return err
	})
	return d, err
}

// RedeliverWebhook queues a delivery to be sent again now, and resets its count of attempts.
func (op Operations) RedeliverWebhook(ctx context.Context, name string, number int64) (d api.WebhookDelivery, err error) {
	err = op.Write(ctx, "redelivering an event", op.Now(), op.by, func(t *store.Tx) error {
		if _, err := loadOperatorRow(t, name); err != nil {
			return err
		}
		if _, err := t.Exec(requeueQuery, name, number, t.Now); err != nil {
			return err
		}
		if d, err = loadDelivery(t, name, number); err != nil {
			return err
		}
		if _, err := t.Exec(endBackoffQuery, name); err != nil {
			return err
		}
		_, err = t.Audit("redeliver", subject(name), db.Detail{"delivery": number, "event_id": d.EventID})
		return err
	})
	return d, err
}

// PurgeWebhookDeliveries deletes the deliveries that are past their retention.
func (s *Service) PurgeWebhookDeliveries(ctx context.Context, now time.Time) error {
	return s.Write(ctx, "purging webhook deliveries", now, api.SystemCaller, func(t *store.Tx) error {
		t.LastSeenOnly = true
		all, err := loadRows(t, listAllQuery)
		if err != nil {
			return err
		}
		for _, w := range all {
			if err := purge(t, w); err != nil {
				return err
			}
		}
		return nil
	})
}

// purge deletes a webhook's old deliveries. A webhook that only receives a module's hook calls is deleted too
// once it has no deliveries left.
func purge(t *store.Tx, w row) error {
	if w.Module == "" {
		_, err := t.Exec(purgeQuery, w.Name, t.Now.Add(-store.WebhookRetention), w.LastNumber-store.MaxDelivered)
		return err
	}
	if _, err := t.Exec(purgeQuery, w.Name, t.Now.Add(-store.HookRetention), 0); err != nil {
		return err
	}
	_, err := t.Exec(dropIdleHookQuery, w.Name)
	return err
}
