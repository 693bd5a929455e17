package controlplane_test

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/proto/enrolltoken"
	"muster.internal/internal/testbed"
)

// Two control planes on one database see each other's changes.
func TestTwoControlPlanes(t *testing.T) {
	t.Parallel()
	p := NewServer(t, NewPostgresURL(t))
	p.AddBootImage()
	q := p.Replica()
	ctx := t.Context()

	// A change at one replica wakes a booter that waits at the other.
	feed, err := q.Booter.Feed(ctx, "b1", 0, 0)
	p.OK(err)
	var woken api.BooterFeed
	var wg sync.WaitGroup
	wg.Go(func() { woken, err = q.Booter.Feed(ctx, "b1", feed.Seq, time.Minute) })
	m := p.NewBareMachine(1)
	m.ReportSighting()
	wg.Wait()
	p.OK(err)
	if woken.Seq <= feed.Seq {
		t.Errorf("woken at %d, which is not past %d", woken.Seq, feed.Seq)
	}

	// Approve at p, take the bundle at q, complete at p.
	grant := m.StartSetup()
	m.Server = q
	b := m.OpenBundle(grant.Attempt)
	m.Server = p
	p.OK(m.Complete(b))

	// A machine disabled at p is rejected at q within the documented bound.
	host := q.Anonymous.WithToken(b.APIKey)
	for range 2 {
		if _, err := host.Heartbeat(ctx, api.Heartbeat{}); err != nil {
			t.Fatal(err)
		}
	}
	MustCall(p, func(ctx context.Context) (api.Registration, error) {
		return p.Admin.TransitionRegistration(ctx, m.UUID, "disable")
	})
	q.Advance(250 * time.Millisecond)
	_, err = host.Heartbeat(ctx, api.Heartbeat{})
	p.WantProblem(err, api.CodeUnauthenticated)

	// Of two concurrent approvals, one succeeds.
	n := p.NewBareMachine(2)
	plan := n.ReadyForApproval()
	errs := make([]error, 2)
	for i, c := range []*Server{p, q} {
		wg.Go(func() {
			_, errs[i] = c.Admin.ApproveSetup(ctx, n.UUID, api.SetupApproval{Plan: plan.Digest, Confirm: n.Serial})
		})
	}
	wg.Wait()
	if (errs[0] == nil) == (errs[1] == nil) || !api.IsCode(errs[0], api.CodeConflict) && !api.IsCode(errs[1], api.CodeConflict) {
		t.Errorf("approved at both: %v, %v", errs[0], errs[1])
	}
}

func TestClientsLearnReplicas(t *testing.T) {
	t.Parallel()
	p := NewServer(t, NewPostgresURL(t))
	q := p.Replica()
	addresses, err := client.NewAddresses(p.Control.URL(), nil, nil)
	p.OK(err)
	key := MustCall(p, func(ctx context.Context) (api.CreatedKey, error) {
		return p.Admin.CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeReadOnly})
	})
	c, err := client.NewWithAddresses(addresses, key.Secret, client.Trust{CA: slices.Concat(p.Control.CA(), q.Control.CA())})
	p.OK(err)
	defer c.Close()
	statuses := func() (all []string) {
		for _, r := range MustCall(p, c.Replicas) {
			all = append(all, fmt.Sprint(r.URL, " ", r.Status, " ", r.Answering))
		}
		return all
	}
	if !testbed.Poll(func() bool { return len(statuses()) == 2 && len(addresses.All()) == 2 }) {
		t.Fatalf("replicas %q, addresses %q; want two of each", statuses(), addresses.All())
	}

	issued := MustCall(p, func(ctx context.Context) (api.IssuedEnrollmentToken, error) {
		return p.Admin.IssueEnrollmentToken(ctx, api.IssueEnrollmentTokenRequest{})
	})
	if token, err := enrolltoken.Decode(issued.Token); err != nil || token.Addresses() != p.Control.URL()+","+q.Control.URL() {
		t.Errorf("the token has the addresses %s: %v", token.Addresses(), err)
	}

	p.OK(p.Control.Close())
	if got := statuses(); !slices.Contains(got, p.Control.URL()+" stopped false") || !slices.Contains(got, q.Control.URL()+" running true") {
		t.Errorf("after the first replica stopped: %q", got)
	}
}
