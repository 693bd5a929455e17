package webhooks

import (
	"context"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// A call of a module's on_expunge hook is a delivery to a webhook that belongs to the module. That
// webhook exists only while it has deliveries, subscribes to no events, and is hidden from the webhook operations.

// Audit actions for hook calls.
const (
	actionHook       = "hook"
	ActionHookDone   = "hook_done"
	ActionHookFailed = "hook_failed"
)

const (
	// hookIDHeader carries the call ID, which lets receivers detect duplicates.
	hookIDHeader = "Muster-Hook-Id"
	// hookSigningSecret is the name of the secret that signs hook calls, if such a secret exists.
	hookSigningSecret = "hook_signing_key"
)

const hookState = `CASE d.state WHEN 'delivered' THEN 'done' WHEN 'failed' THEN 'given_up' ELSE 'waiting' END`

var (
	hookCallList = db.DefineList(&db.List{Name: "hooks/list", Key: []db.Key{db.TextKey("message_id")}, Select: `
SELECT message_id AS id, d.placement_id AS placement,
 COALESCE((SELECT p.name FROM placements p WHERE p.placement_id = d.placement_id), '') AS name,
 d.node_id AS node, ` + store.NodeNameOf("d.node_id") + ` AS node_name,
 (SELECT w.module FROM webhooks w WHERE w.name = d.webhook) AS module,
 (SELECT w.receiver FROM webhooks w WHERE w.name = d.webhook) AS receiver,
 ` + hookState + ` AS state, created_at, attempts, retry_at, error,
 CASE WHEN d.state = 'delivered' THEN attempted_at END AS done_at
FROM (SELECT * FROM webhook_deliveries WHERE placement_id <> '') d`})
	hookQueuedQuery = db.Define("hooks/queued", `SELECT 1 FROM webhook_deliveries WHERE placement_id <> '' AND message_id = $1`)
	hookOfQuery     = db.Define("hooks/get", `SELECT node_id, body FROM webhook_deliveries WHERE webhook = $1 AND number = $2`)
	hookHealthQuery = db.Define("hooks/health", `
SELECT module AS name, receiver, failures, error,
 (SELECT count(*) FROM webhook_deliveries d WHERE d.webhook = webhooks.name AND d.state = 'pending') AS pending,
 (SELECT count(*) FROM webhook_deliveries d WHERE d.webhook = webhooks.name AND d.state = 'failed' AND d.attempted_at >= $1) AS failed
FROM webhooks
WHERE module <> ''
ORDER BY webhooks.name`)
	dropIdleHookQuery = db.Define("hooks/drop-idle", `
DELETE FROM webhooks WHERE name = $1 AND NOT EXISTS (SELECT 1 FROM webhook_deliveries d WHERE d.webhook = $1)`)
)

// A HookCall is an HTTP request to a module's on_expunge URL. It reports that one of the module's
// placements was lost with its node or disk.
type HookCall struct {
	ID                  string // lets the receiver detect duplicates
	Module, URL         string
	PlacementID, NodeID string
	Body                []byte
}

// QueueHookCall queues and audits a call within t, unless a call with the same ID exists.
func QueueHookCall(t *store.Tx, c HookCall) error {
	isQueued, err := t.Get(hookQueuedQuery, []any{c.ID}, new(int))
	if err != nil {
		return err
	}
	if isQueued {
		return nil
	}
	// The webhook's name has only a hash of the URL, because names are logged and the URL may hold a token.
	sum := sha256.Sum256([]byte(c.URL))
	name := fmt.Sprintf("%s/%x", c.Module, sum[:16])
	// Encrypt and store the URL even if the webhook exists, because the stored copy may have been
	// encrypted with a master key that is lost.
	receiver := api.Webhook{Name: name, Receiver: module.WebhookOrigin(c.URL), CreatedBy: t.Caller.String()}
	if err := putRow(t, row{Webhook: receiver, Module: c.Module}, Endpoint{URL: c.URL}); err != nil {
		return err
	}
	w, err := loadRow(t, name)
	if err != nil {
		return err
	}
	seq, err := t.Audit(actionHook, "placement/"+c.PlacementID, db.Detail{"call": c.ID, "node_id": c.NodeID})
	if err != nil {
		return err
	}
	if _, err := t.Exec(addDeliveryQuery, name, w.LastNumber+1, c.ID, seq, "placement."+actionHook, "placement/"+c.PlacementID,
		t.Now, c.PlacementID, c.NodeID, string(c.Body)); err != nil {
		return err
	}
	// Record the new delivery's number as the webhook's last.
	return t.UpdateOne(advanceQuery, name, w.FeedSeq, w.LastNumber+1)
}

// hookKey returns the signing key in the value of hookSigningSecret. A value in the format of Standard
// Webhooks, "whsec_" followed by base64, is decoded. Any other value is used as the key directly.
func hookKey(secret string) []byte {
	encoded, prefixed := strings.CutPrefix(secret, "whsec_")
	if key, err := base64.StdEncoding.DecodeString(encoded); prefixed && err == nil {
		return key
	}
	return []byte(secret)
}

// auditHookResult audits an attempt of a hook call if it succeeded, was the first to fail, or was the last
// before giving up. d is the delivery after the attempt, and failure is the attempt's error message.
func auditHookResult(t *store.Tx, nodeID string, d api.WebhookDelivery, failure string) error {
	action, detail := ActionHookDone, db.Detail{"call": d.MessageID, "tries": d.Attempts}
	if d.State != api.DeliveryDelivered {
		if d.State == api.DeliveryPending && d.Attempts > 1 {
			return nil
		}
		action = ActionHookFailed
		detail["error"] = failure
		detail["given_up"] = d.State == api.DeliveryFailed
	}
	t.LastSeenOnly = false // the flag is for transactions without an audit entry
	_, err := t.Audit(action, store.NodeSubject(nodeID), detail)
	return err
}

// HookCalls returns one page of hook calls.
func (s *Service) HookCalls(ctx context.Context, f api.HookFilter) (api.Page[api.HookCall], error) {
	q := hookCallList.Page(f.Paging)
	db.EqualOneOf(q, "state", hookState, f.State, api.HookStates)
	q.Equal("d.placement_id", f.Placement)
	return db.QueryPage(ctx, s.DB, "listing hook calls", q, db.Row[api.HookCall])
}

// PlacementHooks returns the hook calls for one placement.
func (s *Service) PlacementHooks(ctx context.Context, placementID string) ([]api.HookCall, error) {
	return api.All(ctx, s.HookCalls, api.HookFilter{Placement: placementID})
}

// HookReceivers returns the health of the receivers of hook calls, each with the name of its module.
// Failed counts the calls that were abandoned within store.WebhookRetention.
func (s *Service) HookReceivers(ctx context.Context, now time.Time) ([]api.Webhook, error) {
	return db.QueryRows[api.Webhook](ctx, s.DB, "listing the receivers of hook calls", hookHealthQuery, now.Add(-store.WebhookRetention))
}
