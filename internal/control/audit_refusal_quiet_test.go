package control

import (
	"database/sql"
	"errors"
	"fmt"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/httpapi"
)

func refuseAnonymous(c *Control, source string) {
	c.observeRefusal(httpapi.Refusal{Caller: api.Caller{Source: source}, Operation: "login", Code: api.CodeUnauthenticated})
}

func isClosed(ch <-chan struct{}) bool {
	select {
	case <-ch:
		return true
	default:
		return false
	}
}

func TestRefusalsAreNotChanges(t *testing.T) {
	t.Parallel()
	c, _ := openControl(t)
	ctx := t.Context()
	key := newKey(t, c, api.CreateKeyRequest{Scope: api.ScopeFull})
	_, authErr := c.Authenticate(ctx, httpapi.Credentials{Bearer: key.Secret}, "192.0.2.1")
	_, hookErr := c.store.SaveWebhook(ctx, c.now(), root, api.AddWebhookRequest{Name: "w", URL: "http://192.0.2.1/", Kinds: []string{"node"}})
	if err := errors.Join(authErr, hookErr, c.store.QueueWebhookEvents(ctx, c.now(), "w")); err != nil {
		t.Fatal(err)
	}
	// observe returns what the readers that wait for a change compare.
	observe := func() string {
		c.keys.refresh(ctx, c.now())
		feed, feedErr := c.store.BooterFeed(ctx, 0)
		status, statusErr := c.status.readVersion(ctx)
		due, dueErr := c.store.WebhooksDue(ctx, c.now())
		if err := errors.Join(feedErr, statusErr, dueErr); err != nil {
			t.Fatal(err)
		}
		return fmt.Sprintf("cache flushes %d, booter feed %d, head %d, commits %d, due webhooks %v", c.keys.mark(), feed.Seq, status.head, status.commits, due)
	}
	before, changed, committed := observe(), c.store.Changed(), c.store.Committed()
	refuseAnonymous(c, "192.0.2.1")
	refuseAnonymous(c, "192.0.2.2")
	if err := c.saveRefusals(ctx, c.refusals.TakeDue); err != nil {
		t.Fatal(err)
	}
	if after := observe(); after != before {
		t.Errorf("before: %s\nafter:  %s", before, after)
	}
	if isClosed(changed) || !isClosed(committed) {
		t.Errorf("woke the planner: %v; woke the readers of the audit log: %v", isClosed(changed), isClosed(committed))
	}
	newKey(t, c, api.CreateKeyRequest{Scope: api.ScopeFull})
	head, _ := c.store.Head(ctx)
	if change, err := c.store.ChangeHead(ctx); err != nil || change != head {
		t.Errorf("after a change at %d, ChangeHead = %d, %v", head, change, err)
	}
	wantMetrics(t, c, `muster_refusals_total{class="anonymous"} 2`, `muster_refusals_total{class="operator"} 0`)
}

func TestRefusalsOutlastDatabaseOutage(t *testing.T) {
	t.Parallel()
	c, clock := openControl(t)
	c.store.InjectFault(func(*sql.Conn, string) error { return errors.New("disk failure") })
	for range 50 {
		refuseAnonymous(c, "192.0.2.1")
		clock.advance(time.Hour)
		if c.saveRefusals(t.Context(), c.refusals.TakeDue) == nil {
			t.Fatal("the write succeeded")
		}
	}
	c.store.InjectFault(nil)
	if err := c.saveRefusals(t.Context(), c.refusals.TakeDue); err != nil {
		t.Fatal(err)
	}
	var counts string
	err := c.store.ReadPool().QueryRow(`SELECT group_concat(detail ->> 'count') FROM audit WHERE subject = 'request/login'`).Scan(&counts)
	if err != nil || counts != "1,49" {
		t.Errorf("the entries count %s refusals, want 1,49: %v", counts, err)
	}
}
