package webhooks

import (
	"context"
	"encoding/base64"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/egress"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/audit"
)

const selectWebhooks = `
SELECT kinds, name, receiver, created_at, created_by, failures, error, delivered_at,
 (SELECT count(*) FROM webhook_deliveries d WHERE d.webhook = webhooks.name AND d.state = 'pending') AS pending,
 (SELECT count(*) FROM webhook_deliveries d
  WHERE d.webhook = webhooks.name AND d.state = 'failed' AND d.kind <> '` + api.WebhookTestKind + `') AS failed,
 sealed, feed_seq, last_number, lease_until, retry_at, module
FROM webhooks `

var (
	listQuery    = db.Define("webhooks/list", selectWebhooks+`WHERE module = '' ORDER BY name`)
	listAllQuery = db.Define("webhooks/list-all", selectWebhooks+`ORDER BY name`)
	getQuery     = db.Define("webhooks/get", selectWebhooks+`WHERE name = $1`)
	addQuery     = db.Define("webhooks/add", `
INSERT INTO webhooks (name, receiver, kinds, sealed, created_at, created_by, feed_seq, last_number, lease_until, retry_at, failures, error, module)
VALUES ($1, $2, $3, $4, $5, $6, $7, 0, 0, 0, 0, '', $8)
ON CONFLICT (name) DO UPDATE SET sealed = excluded.sealed`)
	dropQuery           = db.Define("webhooks/drop", `DELETE FROM webhooks WHERE name = $1`)
	dropDeliveriesQuery = db.Define("webhook-deliveries/drop", `DELETE FROM webhook_deliveries WHERE webhook = $1`)
)

// A row is a stored webhook.
type row struct {
	api.Webhook
	Sealed              []byte // the encrypted Endpoint
	FeedSeq, LastNumber int64  // the last audit entry that was examined, and the number of the last delivery
	LeaseUntil, RetryAt int64  // in microseconds since the Unix epoch, or 0
	Module              string // set if the webhook exists to deliver this module's hooks; empty if an operator added it
}

// An Endpoint holds the secret parts of a webhook.
type Endpoint struct {
	URL string `json:"url"`
	Key []byte `json:"key"` // signs the requests
}

func subject(name string) string { return "webhook/" + name }

func loadRows(r db.Querier, q *db.Query, args ...any) ([]row, error) {
	return db.Collect(r, q, args, func(scan db.Scan) (w row, err error) {
		var kinds string
		err = scan(&kinds, db.Fields(&w))
		w.Kinds = strings.Fields(kinds)
		return w, err
	})
}

// loadRow returns a webhook, or a CodeNotFound problem.
func loadRow(r db.Querier, name string) (row, error) {
	found, err := loadRows(r, getQuery, name)
	if err != nil {
		return row{}, err
	}
	if len(found) == 0 {
		return row{}, api.NoWebhook(name)
	}
	return found[0], nil
}

// loadOperatorRow is like loadRow, but finds only webhooks that an operator added, not those that
// belong to a module.
func loadOperatorRow(r db.Querier, name string) (row, error) {
	w, err := loadRow(r, name)
	if w.Module != "" {
		return row{}, api.NoWebhook(name)
	}
	return w, err
}

// putRow adds a webhook. If one of that name exists, only its endpoint is updated.
func putRow(t *store.Tx, w row, e Endpoint) error {
	sealed, err := t.SealJSON(e, subject(w.Name))
	if err != nil {
		return err
	}
	_, err = t.Exec(addQuery, w.Name, w.Receiver, strings.Join(w.Kinds, " "), sealed, t.Now, w.CreatedBy, w.FeedSeq, w.Module)
	return err
}

// Webhooks returns all webhooks, sorted by name.
func (s *Service) Webhooks(ctx context.Context) (all []api.Webhook, err error) {
	err = s.Read(ctx, "listing webhooks", func(r *db.ReadTx) error {
		rows, err := loadRows(r, listQuery)
		all = make([]api.Webhook, len(rows))
		for i, w := range rows {
			all[i] = w.Webhook
		}
		return err
	})
	return all, err
}

// FindAdded is a store.AccessFinder for webhooks. They are kept, because alerts may depend on them.
func FindAdded(from db.Querier, _ time.Time, creator string) (all []store.Access, _ error) {
	rows, err := loadRows(from, listQuery)
	for _, w := range rows {
		if w.CreatedBy == creator {
			description := "sends events to " + w.Receiver + "; if that is theirs, run muster webhook rm " + w.Name
			all = append(all, store.Access{CreatedAccess: api.CreatedAccess{Subject: subject(w.Name), Description: description}})
		}
	}
	return all, err
}

// Webhook returns one webhook.
func (s *Service) Webhook(ctx context.Context, name string) (api.Webhook, error) {
	var w row
	err := s.Read(ctx, "reading a webhook", func(r *db.ReadTx) (err error) {
		w, err = loadOperatorRow(r, name)
		return err
	})
	return w.Webhook, err
}

// AddWebhook validates and stores a webhook. It checks the URL's host now, so that a mistake is reported at
// once. The sender checks the host again for every connection.
func (op Operations) AddWebhook(ctx context.Context, r api.AddWebhookRequest) (api.CreatedWebhook, error) {
	if err := r.Validate(); err != nil {
		return api.CreatedWebhook{}, err
	}
	if err := checkKinds(r.Kinds); err != nil {
		return api.CreatedWebhook{}, err
	}
	u, err := egress.ParseURL(r.URL)
	if err != nil {
		return api.CreatedWebhook{}, api.Invalid("url", "%v", err)
	}
	if err := op.sender.CheckHost(ctx, u.Hostname()); err != nil {
		return api.CreatedWebhook{}, api.Invalid("url", "%v", err)
	}
	return op.SaveWebhook(ctx, op.Now(), op.by, r)
}

// SaveWebhook stores a webhook with a new signing key. The caller must have validated r and
// its URL.
func (s *Service) SaveWebhook(ctx context.Context, now time.Time, by api.Caller, r api.AddWebhookRequest) (api.CreatedWebhook, error) {
	key, err := s.RandomBytes(32)
	if err != nil {
		return api.CreatedWebhook{}, err
	}
	w := api.Webhook{Name: r.Name, Receiver: module.WebhookOrigin(r.URL), Kinds: r.Kinds, CreatedBy: by.String()}
	err = s.Write(ctx, "adding a webhook", now, by, func(t *store.Tx) error {
		existing, err := loadRows(t, listQuery)
		if err != nil {
			return err
		}
		for _, other := range existing {
			if other.Name == w.Name {
				return api.Problemf(api.CodeConflict, "webhook %s already exists, for %s; remove it first, or choose another name", w.Name, other.Receiver)
			}
		}
		if len(existing) >= api.MaxWebhooks {
			return api.Problemf(api.CodeConflict, "cannot add webhook %s: the limit of %d webhooks is reached; remove one first", w.Name, api.MaxWebhooks)
		}
		w.CreatedAt = t.Now
		seq, err := t.Audit("add", subject(w.Name), db.Detail{"receiver": w.Receiver, "kinds": w.Kinds})
		if err != nil {
			return err
		}
		return putRow(t, row{Webhook: w, FeedSeq: seq}, Endpoint{r.URL, key})
	})
	if err != nil {
		return api.CreatedWebhook{}, err
	}
	return api.CreatedWebhook{Webhook: w, Secret: "whsec_" + base64.StdEncoding.EncodeToString(key)}, nil
}

// RemoveWebhook deletes a webhook and its deliveries.
func (op Operations) RemoveWebhook(ctx context.Context, name string) error {
	return op.Write(ctx, "removing a webhook", op.Now(), op.by, func(t *store.Tx) error {
		if _, err := loadOperatorRow(t, name); err != nil {
			return err
		}
		_, err := Remove(t, name)
		return err
	})
}

// Remove deletes a webhook and its deliveries within t, and reports whether it existed.
func Remove(t *store.Tx, name string) (bool, error) {
	found, err := loadRows(t, getQuery, name)
	if err != nil {
		return false, err
	}
	if len(found) == 0 {
		return false, nil
	}
	for _, q := range []*db.Query{dropDeliveriesQuery, dropQuery} {
		if _, err := t.Exec(q, name); err != nil {
			return false, err
		}
	}
	_, err = t.Audit("remove", subject(name), db.Detail{"receiver": found[0].Receiver, "pending": found[0].Pending})
	return true, err
}

// SubjectTypes lists the types of the audit log's subjects, sorted. An event's kind is its
// subject type, a dot and its action.
var SubjectTypes = []string{
	"blueprint", "boot-policy", "boot-record", "boot-records", "booter", "budget", "claim", "condition", "disk",
	"enrollment-token", "expected-machine", "firmware", "image", "key", "machine", "machine-of", "module",
	"node", "operator", "package", "placement", "power", "provider", "quorum", "quorum-policy", "registration", "rollout", "secret", "shared-identity", "store",
	"webhook", "window",
}

// checkKinds returns a CodeInvalid problem for a kind that no event has.
func checkKinds(kinds []string) error {
	for _, kind := range kinds {
		if err := audit.CheckKindPrefix("kinds", kind, SubjectTypes); err != nil {
			return err
		}
	}
	return nil
}
