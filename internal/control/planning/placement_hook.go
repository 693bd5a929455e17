package planning

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/control/webhooks"
	"muster.internal/internal/domain/audit"
)

var (
	addHookQuery = db.Define("hooks/add", `
INSERT INTO hook_calls (call_id, placement_id, node_id, module, url, body, created_at, attempts, retry_at, error) VALUES ($1, $2, $3, $4, $5, $6, $7, 0, $7, '')
ON CONFLICT (call_id) DO NOTHING`)
	// Limit the hook calls per receiver, so that an unresponsive one cannot starve
	// the others.
	hooksDueQuery = db.Define("hooks/due", `
SELECT call_id, node_id, url, body, attempts, retry_at FROM (
 SELECT call_id, node_id, url, body, attempts, retry_at, ROW_NUMBER() OVER (PARTITION BY url ORDER BY retry_at, call_id) AS url_rank
 FROM hook_calls WHERE done_at IS NULL AND (retry_at <= $1 OR retry_at > $2)) due
WHERE url_rank <= 64 ORDER BY retry_at, call_id`)
	leaseHookQuery = db.Define("hooks/take", `UPDATE hook_calls SET attempts = attempts + 1, retry_at = $2 WHERE call_id = $1 AND retry_at = $3 AND done_at IS NULL`)
	renewHookQuery = db.Define("hooks/renew", `UPDATE hook_calls SET retry_at = $2 WHERE call_id = $1 AND retry_at = $3 AND done_at IS NULL`)
	hookCallList   = db.DefineList(&db.List{Name: "hooks/list", Key: []db.Key{db.TextKey("call_id")},
		Select: `SELECT call_id, placement_id, COALESCE((SELECT p.name FROM placements p WHERE p.placement_id = hook_calls.placement_id), ''),
 node_id, ` + store.NodeNameOf("hook_calls.node_id") + `, module, url, created_at, attempts, retry_at, error, done_at FROM hook_calls`})
	setHookQuery = db.Define("hooks/set", `UPDATE hook_calls SET done_at = $2, retry_at = $3, error = $4 WHERE call_id = $1 AND done_at IS NULL`)
)

// Audit actions for hook calls.
const (
	ActionHook       = "hook"
	ActionHookDone   = "hook_done"
	ActionHookFailed = "hook_failed"
)

// Backoff and attempt budget for hook calls. Retries span about ten hours.
const (
	HookLease         = store.WorkLease // unless it is renewed, another replica may then take the call
	hookRetryDelay    = time.Second
	MaxHookRetryDelay = 30 * time.Minute
	HookRetryBudget   = 30
)

// HookCall is a pending hook call. Delivery is at least once.
type HookCall struct {
	ID       string // lets the receiver detect duplicates
	NodeID   string
	URL      string
	Body     []byte
	Attempts int // number of attempts
	retryAt  int64
}

// triggerHooks triggers a module's hooks for a lost placement. Event hooks are audited
// immediately; hook calls are queued for delivery.
func (f *placementSync) triggerHooks(node string, p *api.BlueprintPlacement) error {
	m := moduleOf(f.next, p)
	if m == nil {
		m = moduleOf(f.prev, p)
	}
	if m == nil {
		return nil
	}
	detail := db.Detail{"placement_id": p.ID, "name": p.Name, "module": p.Module, "version": p.Version, "node_id": node, "blueprint_id": f.next.ID}
	if p.Disk != "" {
		detail["disk_id"] = p.Disk
	}
	for i, h := range m.OnExpunge {
		if h.Event != "" {
			if _, err := f.Audit(audit.ModuleEventPrefix+h.Event, "placement/"+p.ID, detail); err != nil {
				return err
			}
			continue
		}
		// Include the feed position: restoring an older blueprint can bring a lost
		// placement back, and it can then be lost again.
		id := fmt.Sprintf("%s.%d.%d", p.ID, f.seq, i+1)
		body, err := json.Marshal(struct {
			ID    string    `json:"id"`
			Event string    `json:"event"`
			At    time.Time `json:"at"`
			Lost  db.Detail `json:"lost"`
		}{id, string(api.PlacementLost) + "_placement", f.Now, detail})
		if err != nil {
			return err
		}
		n, err := f.Exec(addHookQuery, id, p.ID, node, p.Module, h.Webhook, string(body), db.Micros(f.Now))
		if err != nil {
			return err
		}
		if n == 0 {
			continue // already queued, but later hooks may not be
		}
		if _, err := f.Audit(ActionHook, "placement/"+p.ID, db.Detail{"call": id, "node_id": node}); err != nil {
			return err
		}
	}
	return nil
}

func moduleOf(b *api.Blueprint, p *api.BlueprintPlacement) *module.Module {
	for i := range b.Modules {
		if m := &b.Modules[i]; m.Name == p.Module && m.Version == p.Version {
			return m
		}
	}
	return nil
}

// HooksDue returns the hook calls that are due for an attempt.
func (s *Service) HooksDue(ctx context.Context, now time.Time) (due []HookCall, err error) {
	err = s.Read(ctx, "finding due hook calls", func(r *db.ReadTx) error {
		due = due[:0]
		return r.Each(hooksDueQuery, []any{db.Micros(now), db.Micros(store.RetryHorizon(now, MaxHookRetryDelay))}, func(scan func(...any) error) error {
			var c HookCall
			var body string
			err := scan(&c.ID, &c.NodeID, &c.URL, &body, &c.Attempts, &c.retryAt)
			c.Body = []byte(body)
			due = append(due, c)
			return err
		})
	})
	return due, err
}

// HookCalls returns one page of hook calls.
func (s *Service) HookCalls(ctx context.Context, f api.HookFilter) (api.Page[api.HookCall], error) {
	q := hookCallList.Page(f.Paging)
	db.EqualOneOf(q, "state", "CASE WHEN done_at IS NOT NULL THEN 'done' WHEN retry_at IS NULL THEN 'given_up' ELSE 'waiting' END", f.State, api.HookStates)
	q.Equal("placement_id", f.Placement)
	return db.QueryPage(ctx, s.DB, "listing hook calls", q, scanHookCall)
}

// PlacementHooks returns the hook calls for one placement.
func (s *Service) PlacementHooks(ctx context.Context, placementID string) ([]api.HookCall, error) {
	return api.All(ctx, s.HookCalls, api.HookFilter{Placement: placementID})
}

func scanHookCall(scan func(...any) error) (c api.HookCall, err error) {
	var address string
	var created int64
	var retryAt, done *int64
	err = scan(&c.ID, &c.Placement, &c.Name, &c.Node, &c.NodeName, &c.Module, &address, &created, &c.Attempts, &retryAt, &c.Error, &done)
	c.Receiver, c.CreatedAt, c.RetryAt, c.DoneAt = module.WebhookOrigin(address), db.FromMicros(created), db.FromNullableMicros(retryAt), db.FromNullableMicros(done)
	switch {
	case done != nil:
		c.State = api.HookDone
	case retryAt == nil:
		c.State = api.HookGivenUp
	default:
		c.State = api.HookWaiting
	}
	return c, err
}

// LeaseHook leases a hook call to the caller, and reports false if another replica
// took it first. If the caller dies, the lease expires.
func (s *Service) LeaseHook(ctx context.Context, now time.Time, c HookCall) (taken bool, err error) {
	err = s.Write(ctx, "leasing a hook call", now, api.SystemCaller, func(t *store.Tx) error {
		n, err := t.Exec(leaseHookQuery, c.ID, db.Micros(t.Now.Add(HookLease)), c.retryAt)
		taken = n == 1
		return err
	})
	return taken, err
}

// HookLeaseRenewer returns a function that renews the lease that LeaseHook took at leasedAt,
// and reports false if it was lost.
func (s *Service) HookLeaseRenewer(c HookCall, leasedAt time.Time) func(context.Context, time.Time) (bool, error) {
	until := db.Micros(leasedAt.Add(HookLease))
	return func(ctx context.Context, now time.Time) (bool, error) {
		return s.RenewLease(ctx, now, renewHookQuery, c.ID, &until)
	}
}

// RecordHookResult records the result of a leased hook call.
func (s *Service) RecordHookResult(ctx context.Context, now time.Time, c HookCall, failure error) error {
	return s.Write(ctx, "recording a hook call's result", now, api.SystemCaller, func(t *store.Tx) error {
		done, attempts, text := db.Micros(t.Now), c.Attempts+1, ""
		if failure == nil {
			if n, err := t.Exec(setHookQuery, c.ID, &done, nil, ""); err != nil || n == 0 {
				return err
			}
			_, err := t.Audit(ActionHookDone, store.NodeSubject(c.NodeID), db.Detail{"call": c.ID, "tries": attempts})
			return err
		}
		text = failure.Error()
		retryAt := db.Micros(t.Now.Add(min(hookRetryDelay<<min(attempts-1, 20), MaxHookRetryDelay)))
		next := &retryAt
		if attempts >= HookRetryBudget {
			next = nil
		}
		if n, err := t.Exec(setHookQuery, c.ID, nil, next, text); err != nil || n == 0 || attempts != 1 && attempts != HookRetryBudget {
			return err
		}
		_, err := t.Audit(ActionHookFailed, store.NodeSubject(c.NodeID), db.Detail{"call": c.ID, "tries": attempts, "error": text, "given_up": next == nil})
		return err
	})
}

// hookIDHeader carries the call ID, which lets receivers detect duplicates.
const hookIDHeader = "Muster-Hook-Id"

// hookSigningSecret names the secret with which hook calls are signed, if it is set.
const hookSigningSecret = "hook_signing_key"

// ProcessHooks makes the hook calls that are due, in parallel. Several replicas may call
// it at once, because each call is leased.
func (s *Service) ProcessHooks(ctx context.Context) error {
	due, err := s.HooksDue(ctx, s.Now())
	if err != nil {
		return err
	}
	var all sync.WaitGroup
	for _, call := range due {
		all.Go(func() {
			if err := s.processHook(ctx, call); err != nil && ctx.Err() == nil {
				s.Log.Warn("cannot record the result of a hook call; it will be repeated", "call", call.ID, "error", err)
			}
		})
	}
	all.Wait()
	return nil
}

func (s *Service) processHook(ctx context.Context, call HookCall) error {
	now := s.Now()
	taken, err := s.LeaseHook(ctx, now, call)
	if err != nil || !taken {
		return err
	}
	var failure error
	held := s.WhileLeased(ctx, s.HookLeaseRenewer(call, now), func(ctx context.Context) {
		failure = s.sendHook(ctx, call)
	})
	if !held || ctx.Err() != nil {
		return nil // retried when the lease expires
	}
	return s.RecordHookResult(ctx, s.Now(), call, failure)
}

func (s *Service) sendHook(ctx context.Context, call HookCall) error {
	secret, err := s.secrets.SecretValue(ctx, hookSigningSecret)
	if err != nil {
		return err
	}
	header := http.Header{}
	if secret != "" {
		header = webhooks.SignatureHeaders(hookKey(secret), call.ID, s.Now(), call.Body)
	}
	header.Set(hookIDHeader, call.ID)
	_, err = s.webhooks.Sender.Post(ctx, call.URL, header, call.Body)
	return err
}

// hookKey decodes a secret in the format of Standard Webhooks. Any other text is itself the key.
func hookKey(secret string) []byte {
	encoded, prefixed := strings.CutPrefix(secret, "whsec_")
	if key, err := base64.StdEncoding.DecodeString(encoded); prefixed && err == nil {
		return key
	}
	return []byte(secret)
}
