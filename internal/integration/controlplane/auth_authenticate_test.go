package controlplane_test

import (
	"crypto/x509"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control"
	"muster.internal/internal/control/auth"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/history"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/statedir"
)

// The request after a revocation fails, even if the key was cached or another process
// revoked it.
func TestRevocationIsImmediate(t *testing.T) {
	c, clock := OpenControl(t)
	master, err := LoadMasterKey(filepath.Join(c.Core.Dir, "master.key"))
	if err != nil {
		t.Fatal(err)
	}
	other, err := OpenFixture(t.Context(), store.Options{URL: filepath.Join(c.Core.Dir, "muster.db"), MasterKey: master})
	if err != nil {
		t.Fatal(err)
	}
	defer other.Close()
	for name, revoke := range map[string]func(id string) error{
		"here": func(id string) error { return c.As(Root).RevokeKey(t.Context(), id) },
		"there": func(id string) error {
			err := other.At(clock.Now(), Root).RevokeKey(t.Context(), id)
			clock.Advance(history.MaxLag) // the documented bound
			return err
		},
	} {
		k := NewKey(t, c, api.CreateKeyRequest{Scope: api.ScopeMetrics})
		for range 3 {
			if _, err := c.Authenticate(t.Context(), httpapi.Credentials{Bearer: k.Secret}, "192.0.2.1"); err != nil {
				t.Fatal(err)
			}
		}
		if len(c.Auth.CacheForTest().Entries) == 0 {
			t.Fatal("the key was not cached, so the test is ineffective")
		}
		if err := revoke(k.ID); err != nil {
			t.Fatal(err)
		}
		if _, err := c.Authenticate(t.Context(), httpapi.Credentials{Bearer: k.Secret}, "192.0.2.1"); !api.IsCode(err, api.CodeUnauthenticated) {
			t.Errorf("revoked %s: %v", name, err)
		}
	}
}

// Neither a new machine nor the revocation of one node's key makes the other nodes authenticate again.
func TestRevocationKeepsOtherNodesCached(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		kept, revoked := p.NewAgent(1), p.NewAgent(2)
		authenticate := func(h *Agent) error {
			cert, err := x509.ParseCertificate(h.Pair.Certificate[0])
			p.OK(err)
			_, err = p.Control.Authenticate(p.Context(), httpapi.Credentials{Certificate: cert}, "192.0.2.1")
			return err
		}
		p.OK(authenticate(kept))
		p.OK(authenticate(revoked))
		p.EnrollByToken(3, "third", SampleSysinfo(3))
		p.OK(ErrorOf(p.Admin.TransitionRegistration(p.Context(), revoked.UUID, lifecycle.Disable)))
		if err := authenticate(revoked); !api.IsCode(err, api.CodeUnauthenticated) {
			p.Errorf("the revoked node: %v", err)
		}
		if got := p.Control.Auth.CachedNodesForTest(); !slices.Equal(got, []string{kept.Node}) {
			p.Errorf("cached nodes: %v, want %s", got, kept.Node)
		}
	})
}

// An expired key is rejected within the documented bound.
func TestExpiredKey(t *testing.T) {
	c, clock := OpenControl(t)
	k := NewKey(t, c, api.CreateKeyRequest{Scope: api.ScopeFull, ExpiresIn: 60})
	clock.Advance(59 * time.Second)
	if _, err := c.Authenticate(t.Context(), httpapi.Credentials{Bearer: k.Secret}, ""); err != nil {
		t.Fatal(err)
	}
	clock.Advance(time.Second + auth.CacheTTL)
	if _, err := c.Authenticate(t.Context(), httpapi.Credentials{Bearer: k.Secret}, ""); !api.IsCode(err, api.CodeUnauthenticated) {
		t.Errorf("%v", err)
	}
}

// The cache authenticates no caller while the database is unavailable.
func TestAuthCacheFailsClosed(t *testing.T) {
	c, clock := OpenControl(t)
	k := NewKey(t, c, api.CreateKeyRequest{Scope: api.ScopeFull})
	for range 2 {
		if _, err := c.Authenticate(t.Context(), httpapi.Credentials{Bearer: k.Secret}, ""); err != nil {
			t.Fatal(err)
		}
	}
	c.Core.Store.Close()
	clock.Advance(history.MaxLag)
	if caller, err := c.Authenticate(t.Context(), httpapi.Credentials{Bearer: k.Secret}, ""); err == nil {
		t.Errorf("authenticated %v without a database", caller)
	}
}

// A caller that arrived before a feed read shares that read, regardless of later
// commits. A caller that arrived after it needs a new one.
func TestAuthCacheSharesFeedReads(t *testing.T) {
	c, clock := OpenControl(t)
	k := NewKey(t, c, api.CreateKeyRequest{Scope: api.ScopeFull})
	if _, err := c.Authenticate(t.Context(), httpapi.Credentials{Bearer: k.Secret}, ""); err != nil {
		t.Fatal(err)
	}
	readsAtArrival := c.Auth.CacheForTest().ReadsStarted.Load()
	c.Auth.RefreshCacheForTest(t.Context(), clock.Now())
	NewKey(t, c, api.CreateKeyRequest{Scope: api.ScopeMetrics})
	c.Core.Store.Close() // any further read fails
	if !c.Auth.CacheForTest().CatchUp(t.Context(), clock.Now(), readsAtArrival) {
		t.Error("a caller that arrived before the feed read caused another read")
	}
	if c.Auth.CacheForTest().CatchUp(t.Context(), clock.Now(), c.Auth.CacheForTest().ReadsStarted.Load()) {
		t.Error("a caller that arrived after the feed read reused it")
	}
}

func TestGuessesAreLimited(t *testing.T) {
	c, clock := OpenControl(t)
	k := NewKey(t, c, api.CreateKeyRequest{Scope: api.ScopeFull})
	guess := k.Secret[:len(k.Secret)-12] + "AAAAAAAAAAAA"
	var err error
	for range 11 {
		_, err = c.Authenticate(t.Context(), httpapi.Credentials{Bearer: guess}, "192.0.2.66")
	}
	if !api.IsCode(err, api.CodeTooMany) {
		t.Fatalf("after 11 guesses: %v", err)
	}
	if _, err := c.Authenticate(t.Context(), httpapi.Credentials{Bearer: k.Secret}, "192.0.2.1"); err != nil {
		t.Errorf("valid key from another address: %v", err)
	}
	if _, err := c.Authenticate(t.Context(), httpapi.Credentials{Bearer: k.Secret}, "192.0.2.66"); err != nil {
		t.Errorf("valid key from the throttled address: %v", err)
	}
	clock.Advance(time.Minute)
	if _, err = c.Authenticate(t.Context(), httpapi.Credentials{Bearer: guess}, "192.0.2.66"); !api.IsCode(err, api.CodeUnauthenticated) {
		t.Errorf("a minute later: %v", err)
	}
}

// Password guessing throttles the attacker but not the operator.
func TestPasswordGuesses(t *testing.T) {
	dir, now := MigratedDir(t), time.Unix(1_800_000_000, 0)
	c, err := control.Open(t.Context(), control.Config{Dir: dir, Now: func() time.Time { return now }})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	first, err := statedir.ReadFirstLogin(dir)
	if err != nil {
		t.Fatal(err)
	}
	password := first.Password
	login := func(source, password string) error {
		_, err := c.As(api.Caller{Source: source}).Login(t.Context(), api.Login{Name: statedir.FirstOperator, Password: password})
		return err
	}
	for range 11 {
		err = login("192.0.2.66", "a wrong password")
	}
	if p := new(api.Problem); !errors.As(err, &p) || p.Code != api.CodeTooMany || p.RetryAfter < 1 {
		t.Errorf("after 11 guesses: %v", err)
	}
	if err := login("192.0.2.1", password); err != nil {
		t.Errorf("one attacker locked the operator out: %v", err)
	}
	// Simulate many attackers, each with its own address.
	for range 60 {
		c.Auth.OperatorLimiterForTest().RecordFailure(c.Core.Now(), "operator "+statedir.FirstOperator)
	}
	if err := login("192.0.2.67", "a wrong password"); !api.IsCode(err, api.CodeTooMany) {
		t.Errorf("guess during a distributed attack: %v", err)
	}
	if err := login("192.0.2.1", password); err != nil {
		t.Errorf("login from a known address: %v", err)
	}
}

// After a flush, every waiting poll authenticates again.
func TestAnonymousClientsCannotFlushCache(t *testing.T) {
	c, _ := OpenControl(t)
	c.Auth.CacheForTest().Get(t.Context(), c.Core.Now(), [32]byte{})
	before := c.Auth.CacheForTest().Mark()
	const uuid = "4c4c4544-0000-4000-8000-000000000001"
	for serial, conflict := range []bool{false, true} {
		sysinfo := fmt.Appendf(nil, `{"UUID":%q,"Serial Number":"D-%d"}`, uuid, serial)
		_, err := c.As(api.Caller{Source: "192.0.2.9"}).Register(t.Context(), api.RegisterRequest{ServerUUID: uuid, Sysinfo: sysinfo})
		if api.IsCode(err, api.CodeConflict) != conflict {
			t.Fatal(err)
		}
	}
	if c.Auth.RefreshCacheForTest(t.Context(), c.Core.Now()); c.Auth.CacheForTest().Mark() != before {
		t.Error("a conflicting machine flushed the cache")
	}
}

func TestRefusalsAreNotChanges(t *testing.T) {
	t.Parallel()
	c, _ := OpenControl(t)
	ctx := t.Context()
	key := NewKey(t, c, api.CreateKeyRequest{Scope: api.ScopeFull})
	_, authErr := c.Authenticate(ctx, httpapi.Credentials{Bearer: key.Secret}, "192.0.2.1")
	_, hookErr := c.Webhooks.SaveWebhook(ctx, c.Core.Now(), Root, api.AddWebhookRequest{Name: "w", URL: "http://192.0.2.1/", Kinds: []string{"node"}})
	if err := errors.Join(authErr, hookErr, c.Webhooks.QueueWebhookEvents(ctx, c.Core.Now(), "w")); err != nil {
		t.Fatal(err)
	}
	// observe returns what the readers that wait for a change compare.
	observe := func() string {
		c.Auth.RefreshCacheForTest(ctx, c.Core.Now())
		feed, feedErr := c.Netboot.BooterFeed(ctx, BooterCaller, 0)
		head, headErr := c.Core.ChangeHead(ctx)
		due, dueErr := c.Webhooks.WebhooksDue(ctx, c.Core.Now(), true)
		if err := errors.Join(feedErr, headErr, dueErr); err != nil {
			t.Fatal(err)
		}
		return fmt.Sprintf("cache flushes %d, booter feed %d, head %d, commits %d, due webhooks %v", c.Auth.CacheForTest().Mark(), feed.Seq, head, c.Core.ChangeCount(), due)
	}
	before, changed, committed := observe(), c.Core.Store.Changed(), c.Core.Store.Committed()
	RefuseAnonymous(c, "192.0.2.1")
	RefuseAnonymous(c, "192.0.2.2")
	if err := c.Events.FlushRefusals(ctx); err != nil {
		t.Fatal(err)
	}
	if after := observe(); after != before {
		t.Errorf("before: %s\nafter:  %s", before, after)
	}
	if isClosed(changed) || !isClosed(committed) {
		t.Errorf("woke the planner: %v; woke the readers of the audit log: %v", isClosed(changed), isClosed(committed))
	}
	NewKey(t, c, api.CreateKeyRequest{Scope: api.ScopeFull})
	head, _ := c.Core.Store.Head(ctx)
	if change, err := c.Core.Store.ChangeHead(ctx); err != nil || change != head {
		t.Errorf("after a change at %d, ChangeHead = %d, %v", head, change, err)
	}
	WantMetrics(t, c, `muster_refusals_total{class="anonymous"} 2`, `muster_refusals_total{class="operator"} 0`)
}

func isClosed(ch <-chan struct{}) bool {
	select {
	case <-ch:
		return true
	default:
		return false
	}
}
