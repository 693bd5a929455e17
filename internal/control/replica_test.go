package control_test

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/control"
	"muster.internal/internal/proto/enrolltoken"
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
	q.booterKey, q.enrollKey = p.booterKey, p.enrollKey
	q.connectBooter()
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

func TestClientsLearnReplicas(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, postgresURL(t))
	q := p.replica()
	addresses, err := client.NewAddresses(p.c.URL(), nil, nil)
	p.ok(err)
	key := must(p, func(ctx context.Context) (api.CreatedKey, error) {
		return p.admin.CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeReadOnly})
	})
	c, err := client.NewWithAddresses(addresses, key.Secret, client.Trust{CA: slices.Concat(p.c.CA(), q.c.CA())})
	p.ok(err)
	defer c.Close()
	statuses := func() (all []string) {
		for _, r := range must(p, c.Replicas) {
			all = append(all, fmt.Sprint(r.URL, " ", r.Status, " ", r.Answering))
		}
		return all
	}
	for deadline := time.Now().Add(time.Minute); len(statuses()) != 2 || len(addresses.All()) != 2; time.Sleep(50 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("replicas %q, addresses %q; want two of each", statuses(), addresses.All())
		}
	}

	issued := must(p, func(ctx context.Context) (api.IssuedEnrollmentToken, error) {
		return p.admin.IssueEnrollmentToken(ctx, api.IssueEnrollmentTokenRequest{})
	})
	if token, err := enrolltoken.Decode(issued.Token); err != nil || token.Addresses() != p.c.URL()+","+q.c.URL() {
		t.Errorf("the token has the addresses %s: %v", token.Addresses(), err)
	}

	p.ok(p.c.Close())
	if got := statuses(); !slices.Contains(got, p.c.URL()+" stopped false") || !slices.Contains(got, q.c.URL()+" running true") {
		t.Errorf("after the first replica stopped: %q", got)
	}
}
