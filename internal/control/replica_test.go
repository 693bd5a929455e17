package control_test

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control"
)

// replica starts a second control plane on the same database.
func (p *testServer) replica() *testServer {
	p.Helper()
	q := &testServer{TB: p.TB, dir: p.TempDir(), store: p.store, log: new(lockedBuffer), now: p.clock()}
	key, err := os.ReadFile(filepath.Join(p.dir, "master.key"))
	p.ok(err)
	p.ok(os.WriteFile(filepath.Join(q.dir, "master.key"), key, 0o600))
	q.start()
	if _, err := control.ReadFirstLogin(q.dir); !errors.Is(err, fs.ErrNotExist) {
		p.Errorf("the second control plane created another first operator: %v", err)
	}
	q.secrets = p.secrets
	q.login()
	q.booter, q.enroll = q.newKeyClient(api.ScopeBooter), q.newKeyClient(api.ScopeURenroll)
	return q
}

// Two control planes on one database see each other's changes.
func TestTwoControlPlanes(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, postgresURL(t))
	p.addBootImage()
	q := p.replica()
	ctx := t.Context()

	// A change at one replica wakes a booter that waits at the other.
	feed, err := q.booter.Feed(ctx, "b1", 0, 0)
	p.ok(err)
	var woken api.BooterFeed
	var wg sync.WaitGroup
	wg.Go(func() { woken, err = q.booter.Feed(ctx, "b1", feed.Seq, time.Minute) })
	m := p.newBareMachine(1)
	m.reportSighting()
	wg.Wait()
	p.ok(err)
	if woken.Seq <= feed.Seq {
		t.Errorf("woken at %d, which is not past %d", woken.Seq, feed.Seq)
	}

	// Approve at p, take the bundle at q, complete at p.
	grant := m.startSetup()
	m.p = q
	b := m.openBundle(grant.Epoch)
	m.p = p
	p.ok(m.complete(b))

	// A machine disabled at p is rejected at q within the documented bound.
	host := q.anonymous.WithToken(b.APIKey)
	for range 2 {
		if _, err := host.Heartbeat(ctx, api.Heartbeat{}); err != nil {
			t.Fatal(err)
		}
	}
	must(p, func(ctx context.Context) (api.Registration, error) {
		return p.admin.TransitionRegistration(ctx, m.uuid, "disable")
	})
	q.advance(250 * time.Millisecond)
	_, err = host.Heartbeat(ctx, api.Heartbeat{})
	p.wantProblem(err, api.CodeUnauthenticated)

	// Of two concurrent approvals, one succeeds.
	n := p.newBareMachine(2)
	plan := n.readyForApproval()
	errs := make([]error, 2)
	for i, c := range []*testServer{p, q} {
		wg.Go(func() {
			_, errs[i] = c.admin.ApproveSetup(ctx, n.uuid, api.SetupApproval{Plan: plan.Digest, Confirm: n.serial})
		})
	}
	wg.Wait()
	if (errs[0] == nil) == (errs[1] == nil) || !api.IsCode(errs[0], api.CodeConflict) && !api.IsCode(errs[1], api.CodeConflict) {
		t.Errorf("approved at both: %v, %v", errs[0], errs[1])
	}
}
