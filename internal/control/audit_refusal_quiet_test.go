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
	c.Events.ObserveRefusal(httpapi.Refusal{Caller: api.Caller{Source: source}, Operation: "login", Code: api.CodeUnauthenticated})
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
	_, hookErr := c.Webhooks.SaveWebhook(ctx, c.Core.Now(), root, api.AddWebhookRequest{Name: "w", URL: "http://192.0.2.1/", Kinds: []string{"node"}})
	if err := errors.Join(authErr, hookErr, c.Webhooks.QueueWebhookEvents(ctx, c.Core.Now(), "w")); err != nil {
		t.Fatal(err)
	}
	// observe returns what the readers that wait for a change compare.
	observe := func() string {
		c.Keys.Refresh(ctx, c.Core.Now())
		feed, feedErr := c.Netboot.BooterFeed(ctx, 0)
		status, statusErr := c.Status.ReadVersion(ctx)
		due, dueErr := c.Webhooks.WebhooksDue(ctx, c.Core.Now(), true)
		if err := errors.Join(feedErr, statusErr, dueErr); err != nil {
			t.Fatal(err)
		}
		return fmt.Sprintf("cache flushes %d, booter feed %d, head %d, commits %d, due webhooks %v", c.Keys.Mark(), feed.Seq, status.Head, status.Commits, due)
	}
	before, changed, committed := observe(), c.Core.Store.Changed(), c.Core.Store.Committed()
	refuseAnonymous(c, "192.0.2.1")
	refuseAnonymous(c, "192.0.2.2")
	if err := c.Events.SaveRefusals(ctx, c.Refusals.TakeDue); err != nil {
		t.Fatal(err)
	}
	if after := observe(); after != before {
		t.Errorf("before: %s\nafter:  %s", before, after)
	}
	if isClosed(changed) || !isClosed(committed) {
		t.Errorf("woke the planner: %v; woke the readers of the audit log: %v", isClosed(changed), isClosed(committed))
	}
	newKey(t, c, api.CreateKeyRequest{Scope: api.ScopeFull})
	head, _ := c.Core.Store.Head(ctx)
	if change, err := c.Core.Store.ChangeHead(ctx); err != nil || change != head {
		t.Errorf("after a change at %d, ChangeHead = %d, %v", head, change, err)
	}
	wantMetrics(t, c, `muster_refusals_total{class="anonymous"} 2`, `muster_refusals_total{class="operator"} 0`)
}

func TestRefusalsOutlastDatabaseOutage(t *testing.T) {
	t.Parallel()
	c, clock := openControl(t)
	c.Core.Store.InjectFault(func(*sql.Conn, string) error { return errors.New("disk failure") })
	for range 50 {
		refuseAnonymous(c, "192.0.2.1")
		clock.advance(time.Hour)
		if c.Events.SaveRefusals(t.Context(), c.Refusals.TakeDue) == nil {
			t.Fatal("the write succeeded")
		}
	}
	c.Core.Store.InjectFault(nil)
	if err := c.Events.SaveRefusals(t.Context(), c.Refusals.TakeDue); err != nil {
		t.Fatal(err)
	}
	var counts string
	err := c.Core.Store.ReadPool().QueryRow(`SELECT group_concat(detail ->> 'count') FROM audit WHERE subject = 'request/login'`).Scan(&counts)
	if err != nil || counts != "1,49" {
		t.Errorf("the entries count %s refusals, want 1,49: %v", counts, err)
	}
}
