package control_test

import (
	"context"
	"errors"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	"muster.internal/internal/control/events"
)

func TestCheckpointIsRefusedInRecovery(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	saved := must(p, p.admin.AuditCheckpoint)
	p.ok(p.c.Close())
	p.execSQL(filepath.Join(p.dir, "muster.db"), `DELETE FROM audit WHERE seq = (SELECT max(seq) FROM audit);
UPDATE audit_head SET (seq, hash) = (SELECT seq, hash FROM audit ORDER BY seq DESC LIMIT 1)`)
	p.start()
	s := p.c.As(api.Caller{Operator: "admin", Role: api.Admin})
	p.wantProblem(errorOf(s.AuditCheckpoint(p.Context())), api.CodeConflict)
	if v := must(p, s.VerifyAudit); v.OK {
		t.Errorf("the truncated log passes: %+v", v)
	}
	p.ok(s.ResumeFromRecovery(p.Context()))
	if now := must(p, s.AuditCheckpoint); now.PublicKey != saved.PublicKey {
		t.Errorf("the public key changed from %s to %s", saved.PublicKey, now.PublicKey)
	}
}

func TestReadersOfArchivedEntries(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx := p.Context()
		admin := api.Caller{Operator: "admin", Role: api.Admin}
		s := p.c.As(admin)
		p.addBootImage()
		live, gone := p.newAgent(1), p.newAgent(2)
		expunge := api.ExpungeRequest{Confirm: gone.uuid, Reason: "stolen"}
		p.ok(errorOf(s.ExpungeNode(ctx, gone.node, expunge)))
		early, err := p.c.Core.History.Checkpoint(ctx)
		p.ok(err)
		for range 110 {
			p.ok(errorOf(s.CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeReadOnly})))
		}
		// read returns what depends on old entries.
		read := func() []any {
			history, historyErr := s.RegistrationHistory(ctx, live.uuid)
			entries, listErr := api.All(ctx, s.Audit, api.AuditFilter{Archived: true, Kind: "registration.approve_setup", Paging: api.Paging{Limit: 1}})
			if p.ok(errors.Join(historyErr, listErr)); len(history) != 3 || len(entries) != 2 {
				p.Fatalf("history %+v, approvals %+v", history, entries)
			}
			p.ok(errorOf(s.ExpungeNode(ctx, gone.node, expunge)))
			return []any{history, entries, errorOf(s.ExpungeNode(ctx, gone.node, api.ExpungeRequest{Confirm: gone.uuid, Reason: "lost"})).Error()}
		}
		before := read()

		p.advance(events.DefaultAuditRetention + 48*time.Hour)
		var replicas sync.WaitGroup
		for range 3 {
			replicas.Go(func() {
				if err := p.c.Expiry.ApplyRetention(ctx); err != nil {
					p.Error(err)
				}
			})
		}
		replicas.Wait()
		p.ok(p.c.Close())
		p.start()
		s = p.c.As(admin)

		v := must(p, s.VerifyAudit)
		if !v.OK || v.ArchivedTo == 0 {
			p.Fatalf("%+v", v)
		}
		if diff := cmp.Diff(before, read()); diff != "" {
			p.Errorf("(-before +after):\n%s", diff)
		}
		p.ok(p.c.Recovery.ObserveCheckpoint(ctx, early, "192.0.2.1"))
		if r := must(p, s.Recovery); r.Active {
			p.Errorf("a checkpoint of an archived entry started recovery mode: %s", r.Cause)
		}

		// firstEvent returns the ID of the first event that a query yields.
		firstEvent := func(q api.EventQuery) (id int64, err error) {
			err = s.Events(ctx, q, func(e api.FeedEvent) error { id = e.ID; return context.Canceled })
			return id, err
		}
		for _, q := range []api.EventQuery{{After: v.ArchivedTo}, {After: api.FromNow, Last: 1000}} {
			if id, err := firstEvent(q); id != v.ArchivedTo+1 {
				p.Errorf("%+v starts with event %d: %v", q, id, err)
			}
		}
		for _, f := range []api.AuditFilter{{}, {Paging: api.AfterSeq(v.ArchivedTo)}} {
			if page, err := s.Audit(ctx, f); err != nil || page.Items[0].Seq != v.ArchivedTo+1 {
				p.Errorf("%+v: %v", f, err)
			}
		}
		p.ok(errorOf(api.All(ctx, s.Audit, api.AuditFilter{NewestFirst: true, Paging: api.Paging{Limit: 7}})))
		for name, err := range map[string]error{
			"events":       errorOf(firstEvent(api.EventQuery{After: v.ArchivedTo - 1})),
			"oldest first": errorOf(s.Audit(ctx, api.AuditFilter{Paging: api.AfterSeq(v.ArchivedTo - 1)})),
			"newest first": errorOf(s.Audit(ctx, api.AuditFilter{Paging: api.AfterSeq(v.ArchivedTo), NewestFirst: true})),
		} {
			if !api.IsCode(err, api.CodeGone) || !strings.Contains(err.Error(), "muster audit export") {
				p.Errorf("%s, from a cursor before the boundary: %v", name, err)
			}
		}
	})
}
