package controlplane_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/store"
)

func TestCheckpointIsRefusedInRecovery(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	saved := MustCall(p, p.Admin.AuditCheckpoint)
	p.OK(p.Control.Close())
	p.ExecBehindItsBack(`DELETE FROM audit WHERE seq = (SELECT max(seq) FROM audit);
UPDATE audit_head SET (seq, hash) = (SELECT seq, hash FROM audit ORDER BY seq DESC LIMIT 1)`)
	p.Start()
	s := p.Control.As(api.Caller{Operator: "admin", Role: api.Admin})
	p.WantProblem(ErrorOf(s.AuditCheckpoint(p.Context())), api.CodeConflict)
	if v := MustCall(p, s.VerifyAudit); v.OK {
		t.Errorf("the truncated log passes: %+v", v)
	}
	p.OK(s.ResumeFromRecovery(p.Context()))
	if now := MustCall(p, s.AuditCheckpoint); now.PublicKey != saved.PublicKey {
		t.Errorf("the public key changed from %s to %s", saved.PublicKey, now.PublicKey)
	}
}

func TestReadersOfArchivedEntries(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := p.Context()
		admin := api.Caller{Operator: "admin", Role: api.Admin}
		s := p.Control.As(admin)
		p.AddBootImage()
		live, gone := p.NewAgent(1), p.NewAgent(2)
		expunge := api.ExpungeRequest{Confirm: gone.UUID, Reason: "stolen"}
		p.OK(ErrorOf(s.ExpungeNode(ctx, gone.Node, expunge)))
		early, err := p.Control.Core.History.Checkpoint(ctx)
		p.OK(err)
		for range 110 {
			p.OK(ErrorOf(s.CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeReadOnly})))
		}
		// read returns what depends on old entries.
		read := func() []any {
			page, historyErr := s.RegistrationHistory(ctx, live.UUID, api.HistoryFilter{})
			history := slices.DeleteFunc(page.Items, func(e api.HistoryEntry) bool { return e.State == "" })
			entries, listErr := api.All(ctx, s.Audit, api.AuditFilter{Archived: true, Kind: "registration.approve_setup", Paging: api.Paging{Limit: 1}})
			if p.OK(errors.Join(historyErr, listErr)); len(history) != 3 || len(entries) != 2 {
				p.Fatalf("history %+v, approvals %+v", history, entries)
			}
			p.OK(ErrorOf(s.ExpungeNode(ctx, gone.Node, expunge)))
			return []any{history, entries, ErrorOf(s.ExpungeNode(ctx, gone.Node, api.ExpungeRequest{Confirm: gone.UUID, Reason: "lost"})).Error()}
		}
		before := read()
		isMarked := func() bool {
			page, err := s.RegistrationHistory(ctx, live.UUID, api.HistoryFilter{})
			p.OK(err)
			return slices.ContainsFunc(page.Items, func(e api.HistoryEntry) bool { return strings.Contains(e.Text, "were archived") })
		}
		if isMarked() {
			p.Error("the history mentions an archive before there is one")
		}

		p.Advance(store.DefaultAuditRetention + 48*time.Hour)
		var replicas sync.WaitGroup
		for range 3 {
			replicas.Go(func() {
				if err := p.Control.Expiry.ApplyRetention(ctx); err != nil {
					p.Error(err)
				}
			})
		}
		replicas.Wait()
		p.OK(p.Control.Close())
		p.Start()
		s = p.Control.As(admin)

		v := MustCall(p, s.VerifyAudit)
		if !v.OK || v.ArchivedTo == 0 {
			p.Fatalf("%+v", v)
		}
		if !isMarked() {
			p.Error("the history does not say that entries were archived")
		}
		if diff := cmp.Diff(before, read()); diff != "" {
			p.Errorf("(-before +after):\n%s", diff)
		}
		p.OK(p.Control.Recovery.ObserveCheckpoint(ctx, early, "192.0.2.1"))
		if r := MustCall(p, s.Recovery); r.Active {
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
		p.OK(ErrorOf(api.All(ctx, s.Audit, api.AuditFilter{NewestFirst: true, Paging: api.Paging{Limit: 7}})))
		for name, err := range map[string]error{
			"events":       ErrorOf(firstEvent(api.EventQuery{After: v.ArchivedTo - 1})),
			"oldest first": ErrorOf(s.Audit(ctx, api.AuditFilter{Paging: api.AfterSeq(v.ArchivedTo - 1)})),
			"newest first": ErrorOf(s.Audit(ctx, api.AuditFilter{Paging: api.AfterSeq(v.ArchivedTo), NewestFirst: true})),
		} {
			if !api.IsCode(err, api.CodeGone) || !strings.Contains(err.Error(), "muster audit export") {
				p.Errorf("%s, from a cursor before the boundary: %v", name, err)
			}
		}
	})
}
