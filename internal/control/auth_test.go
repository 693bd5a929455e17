package control

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"reflect"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/auth"
	"muster.internal/internal/control/db/dbtest"
	"muster.internal/internal/control/fleet"
	"muster.internal/internal/control/history"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

// migratedDir returns a new state directory whose database is already migrated.
func migratedDir(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	if err := dbtest.CreateFile(t.Context(), filepath.Join(dir, "muster.db")); err != nil {
		t.Fatal(err)
	}
	return dir
}

// A testClock is set by a test and read by the control plane's goroutines.
type testClock struct {
	start   time.Time
	elapsed atomic.Int64
}

func (c *testClock) now() time.Time          { return c.start.Add(time.Duration(c.elapsed.Load())) }
func (c *testClock) advance(d time.Duration) { c.elapsed.Add(int64(d)) }

// openControl returns a control plane that does not serve, and its clock.
func openControl(t *testing.T) (*Control, *testClock) {
	t.Helper()
	clock := &testClock{start: time.Now()}
	c, err := Open(t.Context(), Config{Dir: migratedDir(t), Now: clock.now})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	return c, clock
}

var root = api.Caller{Operator: "ada", Role: api.Admin}

func newKey(t *testing.T, c *Control, n api.CreateKeyRequest) api.CreatedKey {
	t.Helper()
	k, err := c.As(root).CreateKey(t.Context(), n)
	if err != nil {
		t.Fatal(err)
	}
	return k
}

// The request after a revocation fails, even if the key was cached or another process
// revoked it.
func TestRevocationIsImmediate(t *testing.T) {
	c, clock := openControl(t)
	master, err := loadMasterKey(filepath.Join(c.cfg.Dir, "master.key"))
	if err != nil {
		t.Fatal(err)
	}
	other, err := fleet.Open(t.Context(), store.Options{URL: c.cfg.storeURL(), MasterKey: master})
	if err != nil {
		t.Fatal(err)
	}
	defer other.Close()
	for name, revoke := range map[string]func(id string) error{
		"here": func(id string) error { return c.As(root).RevokeKey(t.Context(), id) },
		"there": func(id string) error {
			err := other.At(clock.now(), root).RevokeKey(t.Context(), id)
			clock.advance(history.MaxLag) // the documented bound
			return err
		},
	} {
		k := newKey(t, c, api.CreateKeyRequest{Scope: api.ScopeBooter})
		for range 3 {
			if _, err := c.Authenticate(t.Context(), httpapi.Credentials{Bearer: k.Secret}, "192.0.2.1"); err != nil {
				t.Fatal(err)
			}
		}
		if len(c.Keys.Entries) == 0 {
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

// No lifecycle event that revokes a live key may leave the cache as it is.
func TestRevokingEventsFlushCache(t *testing.T) {
	everything := lifecycle.Facts{}
	v := reflect.ValueOf(&everything).Elem()
	for i := range v.NumField() {
		v.Field(i).SetBool(true)
	}
	ends := 0
	for _, e := range lifecycle.Events() {
		for _, s := range api.RegistrationStates {
			for _, b := range []lifecycle.Bundle{lifecycle.NoBundle, lifecycle.BundleReady, lifecycle.BundleTaken} {
				old := lifecycle.State{Registration: s, Credential: lifecycle.Live, Bundle: b, NodePolicy: api.PolicyExpunged, NodeState: api.NodeInService}
				next, err := lifecycle.Apply(old, e.Event, -1, everything)
				if err != nil || next.Credential == lifecycle.Live {
					continue
				}
				ends++
				if !auth.MayEndCredential(string(e.Event)) {
					t.Errorf("%s revokes a key (registration %s, bundle %q) but does not flush the cache", e.Event, s, b)
				}
			}
		}
	}
	if ends == 0 {
		t.Error("no event revokes a key, so the test is ineffective")
	}
}

// An expired key is rejected within the documented bound.
func TestExpiredKey(t *testing.T) {
	c, clock := openControl(t)
	k := newKey(t, c, api.CreateKeyRequest{Scope: api.ScopeFull, ExpiresIn: 60})
	clock.advance(59 * time.Second)
	if _, err := c.Authenticate(t.Context(), httpapi.Credentials{Bearer: k.Secret}, ""); err != nil {
		t.Fatal(err)
	}
	clock.advance(time.Second + auth.CacheTTL)
	if _, err := c.Authenticate(t.Context(), httpapi.Credentials{Bearer: k.Secret}, ""); !api.IsCode(err, api.CodeUnauthenticated) {
		t.Errorf("%v", err)
	}
}

// The cache authenticates no caller while the database is unavailable.
func TestAuthCacheFailsClosed(t *testing.T) {
	c, clock := openControl(t)
	k := newKey(t, c, api.CreateKeyRequest{Scope: api.ScopeFull})
	for range 2 {
		if _, err := c.Authenticate(t.Context(), httpapi.Credentials{Bearer: k.Secret}, ""); err != nil {
			t.Fatal(err)
		}
	}
	c.Core.Store.Close()
	clock.advance(history.MaxLag)
	if caller, err := c.Authenticate(t.Context(), httpapi.Credentials{Bearer: k.Secret}, ""); err == nil {
		t.Errorf("authenticated %v without a database", caller)
	}
}

// A caller that arrived before a feed read shares that read, regardless of later
// commits. A caller that arrived after it needs a new one.
func TestAuthCacheSharesFeedReads(t *testing.T) {
	c, clock := openControl(t)
	k := newKey(t, c, api.CreateKeyRequest{Scope: api.ScopeFull})
	if _, err := c.Authenticate(t.Context(), httpapi.Credentials{Bearer: k.Secret}, ""); err != nil {
		t.Fatal(err)
	}
	readsAtArrival := c.Keys.ReadsStarted.Load()
	c.Keys.Refresh(t.Context(), clock.now())
	newKey(t, c, api.CreateKeyRequest{Scope: api.ScopeBooter})
	c.Core.Store.Close() // any further read fails
	if !c.Keys.CatchUp(t.Context(), clock.now(), readsAtArrival) {
		t.Error("a caller that arrived before the feed read caused another read")
	}
	if c.Keys.CatchUp(t.Context(), clock.now(), c.Keys.ReadsStarted.Load()) {
		t.Error("a caller that arrived after the feed read reused it")
	}
}

func TestGuessesAreLimited(t *testing.T) {
	c, clock := openControl(t)
	k := newKey(t, c, api.CreateKeyRequest{Scope: api.ScopeFull})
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
	clock.advance(time.Minute)
	if _, err = c.Authenticate(t.Context(), httpapi.Credentials{Bearer: guess}, "192.0.2.66"); !api.IsCode(err, api.CodeUnauthenticated) {
		t.Errorf("a minute later: %v", err)
	}
}

// Password guessing throttles the attacker but not the operator.
func TestPasswordGuesses(t *testing.T) {
	dir, now := migratedDir(t), time.Unix(1_800_000_000, 0)
	c, err := Open(t.Context(), Config{Dir: dir, Now: func() time.Time { return now }})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	first, err := ReadFirstLogin(dir)
	if err != nil {
		t.Fatal(err)
	}
	password := first.Password
	login := func(source, password string) error {
		_, err := c.As(api.Caller{Source: source}).Login(t.Context(), api.Login{Name: FirstOperator, Password: password})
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
		c.OperatorLimiter.RecordFailure(c.Core.Now(), "operator "+FirstOperator)
	}
	if err := login("192.0.2.67", "a wrong password"); !api.IsCode(err, api.CodeTooMany) {
		t.Errorf("guess during a distributed attack: %v", err)
	}
	if err := login("192.0.2.1", password); err != nil {
		t.Errorf("login from a known address: %v", err)
	}
}

func TestOfflineCommands(t *testing.T) {
	dir := t.TempDir()
	k, err := CreateKey(t.Context(), Config{Dir: dir}, api.CreateKeyRequest{Scope: api.ScopeBooter})
	if err != nil || !strings.HasPrefix(k.Secret, "mus_") {
		t.Fatalf("%+v %v", k, err)
	}
	c, err := Open(t.Context(), Config{Dir: dir})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if who, err := c.Authenticate(t.Context(), httpapi.Credentials{Bearer: k.Secret}, ""); err != nil || who.Scope != api.ScopeBooter {
		t.Errorf("%v %v", who, err)
	}
	first, err := ReadFirstLogin(dir)
	if err != nil {
		t.Fatal(err)
	}
	second, err := ResetPassword(t.Context(), Config{Dir: dir}, FirstOperator)
	if err != nil || second == first.Password {
		t.Fatal(err)
	}
	if _, err := ReadFirstLogin(dir); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("the obsolete first-login file still exists: %v", err)
	}
	login := func(password string) error {
		_, err := c.As(api.Caller{}).Login(context.Background(), api.Login{Name: FirstOperator, Password: password})
		return err
	}
	if err := login(first.Password); !api.IsCode(err, api.CodeUnauthenticated) {
		t.Errorf("the old password: %v", err)
	}
	if err := login(second); err != nil {
		t.Error(err)
	}
	es, err := api.All(t.Context(), c.As(root).Audit, api.AuditFilter{Subject: "operator/" + FirstOperator})
	if err != nil || len(es) < 2 || es[1].Action != "reset_password" || es[1].Actor != "operator:local:owner" {
		t.Errorf("%+v %v", es, err)
	}
	pem, fingerprint, err := ReadCA(dir)
	if err != nil || string(pem) != string(c.CA()) || fingerprint != c.Fingerprint() {
		t.Errorf("%s %v", fingerprint, err)
	}
	if _, _, err := ReadCA(filepath.Join(dir, "nothing")); err == nil {
		t.Error("ReadCA succeeded in a directory without a CA")
	}
}

func TestHeartbeatsAreSpread(t *testing.T) {
	c, _ := openControl(t)
	seen := map[int]bool{}
	for range 200 {
		n := c.Registration.NextHeartbeatSeconds()
		if n < 24 || n > 36 {
			t.Fatalf("%d s", n)
		}
		seen[n] = true
	}
	if len(seen) < 6 {
		t.Errorf("only %d different intervals", len(seen))
	}
}

// TestAdvertisedURL checks the URL that machines are given.
func TestAdvertisedURL(t *testing.T) {
	for _, c := range []struct {
		listen, advertise string
		names             []string
		want              string
	}{
		{"127.0.0.1:8443", "", nil, "https://127.0.0.1:8443"},
		{"10.77.0.2:8443", "", []string{"127.0.0.1"}, "https://10.77.0.2:8443"},
		{"127.0.0.1:8443", "", []string{"muster.example"}, "https://muster.example:8443"},
		{":8443", "", []string{"2001:db8::1"}, "https://[2001:db8::1]:8443"},
		{"[::]:8443", "", nil, "https://127.0.0.1:8443"},
		{"control.example:8443", "", []string{"10.0.0.1"}, "https://control.example:8443"},
		{"127.0.0.1:8443", "https://front.example", nil, "https://front.example"},
	} {
		k := Control{Cfg: Config{Listen: c.listen, Advertise: c.advertise, Names: c.names}}
		if _, err := k.resolveURL(); err != nil || k.URL != c.want {
			t.Errorf("%+v: %s %v", c, k.URL, err)
		}
	}
}

// After a flush, every waiting poll authenticates again.
func TestAnonymousClientsCannotFlushCache(t *testing.T) {
	c, _ := openControl(t)
	c.Keys.Get(t.Context(), c.Core.Now(), "")
	before := c.Keys.Mark()
	const uuid = "4c4c4544-0000-4000-8000-000000000001"
	for serial, conflict := range []bool{false, true} {
		sysinfo := fmt.Appendf(nil, `{"UUID":%q,"Serial Number":"D-%d"}`, uuid, serial)
		_, err := c.As(api.Caller{Source: "192.0.2.9"}).Register(t.Context(), api.RegisterRequest{ServerUUID: uuid, Sysinfo: sysinfo})
		if api.IsCode(err, api.CodeConflict) != conflict {
			t.Fatal(err)
		}
	}
	if c.Keys.Refresh(t.Context(), c.Core.Now()); c.Keys.Mark() != before {
		t.Error("a conflicting machine flushed the cache")
	}
}
