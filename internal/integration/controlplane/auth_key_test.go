package controlplane_test

import (
	"math"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
)

func TestRotateKey(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		k := Must[api.CreatedKey](t)(s.At(StartTime, Ada).CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeMetrics, ExpiresIn: 7200}))
		good := func(secret string, at time.Duration) bool {
			_, until, err := s.Auth.VerifySecret(ctx, StartTime.Add(at), secret, "")
			if err == nil && (until == nil || until.After(StartTime.Add(2*time.Hour))) {
				t.Errorf("valid until %v, which is after the key expires", until)
			}
			return err == nil
		}
		second := Must[api.CreatedKey](t)(s.At(StartTime, Ada).RotateKey(ctx, k.ID, api.KeyRotation{Overlap: 600}))
		if second.ID != k.ID || second.Secret == k.Secret || !second.OldUntil.Equal(StartTime.Add(10*time.Minute)) {
			t.Errorf("rotated: %+v", second.APIKey)
		}
		if !good(k.Secret, 0) || !good(second.Secret, 0) || good(k.Secret, 10*time.Minute) || !good(second.Secret, 10*time.Minute) {
			t.Error("both secrets must be valid during the overlap, and only the new one after it")
		}
		third := Must[api.CreatedKey](t)(s.At(StartTime, Ada).RotateKey(ctx, k.ID, api.KeyRotation{}))
		if good(k.Secret, 0) || good(second.Secret, 0) || !good(third.Secret, 0) || good(third.Secret, 2*time.Hour) {
			t.Error("without an overlap only the new secret must be valid, until the key expires")
		}
		_, err := s.At(StartTime, Ada).RotateKey(ctx, k.ID, api.KeyRotation{Overlap: 8 * 86400})
		WantCode(t, err, api.CodeInvalid)
		_, err = s.At(StartTime.Add(3*time.Hour), Ada).RotateKey(ctx, k.ID, api.KeyRotation{})
		WantCode(t, err, api.CodeConflict)
		_, err = s.At(StartTime, Ada).RotateKey(ctx, "aaaaaaaaaaaa", api.KeyRotation{})
		WantCode(t, err, api.CodeNotFound)
		SetUpSite(t, s)
		SetUpNode(t, s, MachineNo(1), StartTime)
		_, m := LoadMachine(t, s, MachineNo(1).UUID)
		_, err = s.At(StartTime, Ada).RotateKey(ctx, m.Registration.BoundKeyID, api.KeyRotation{})
		WantCode(t, err, api.CodeConflict)
		if text := DumpDB(t, RawDB(t, s)); strings.Contains(text, second.Secret[17:]) {
			t.Error("a secret is stored in the clear")
		}
		CheckStore(t, s)
	})
}

func TestKeys(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		k := Must[api.CreatedKey](t)(s.At(StartTime, Ada).CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeMetrics, Comment: "rack 1", ExpiresIn: 60}))
		c := Must[api.Caller](t)(s.CallerOf(ctx, StartTime, k.Secret, "192.0.2.1"))
		if want := (api.Caller{KeyID: k.ID, Scope: api.ScopeMetrics, Source: "192.0.2.1"}); c != want {
			t.Fatalf("authenticated as %+v, want %+v", c, want)
		}
		for name, secret := range map[string]string{
			"another secret": k.Secret[:len(k.Secret)-12] + "AAAAAAAAAAAA", "no prefix": k.Secret[4:], "nothing": "", "cut": k.Secret[:20],
			"unknown id": "mus_aaaaaaaaaaaa" + k.Secret[16:],
		} {
			if _, err := s.CallerOf(ctx, StartTime, secret, ""); !api.IsCode(err, api.CodeUnauthenticated) {
				t.Errorf("%s: %v", name, err)
			}
		}
		_, err := s.CallerOf(ctx, StartTime.Add(time.Minute), k.Secret, "")
		WantCode(t, err, api.CodeUnauthenticated)

		if err := s.FlushLastSeen(ctx, StartTime); err != nil {
			t.Fatal(err)
		}
		ks := Must[[]api.APIKey](t)(api.All(ctx, s.Auth.Keys, api.KeyFilter{}))
		if len(ks) != 1 || ks[0].LastUsed == nil || !ks[0].LastUsed.Equal(StartTime) {
			t.Fatalf("keys: %+v", ks)
		}
		for range 2 { // revoking is idempotent
			if err := s.At(StartTime, Ada).RevokeKey(ctx, k.ID); err != nil {
				t.Fatal(err)
			}
		}
		_, err = s.CallerOf(ctx, StartTime, k.Secret, "")
		WantCode(t, err, api.CodeUnauthenticated)
		_, err = s.At(StartTime, Ada).CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeAgent})
		WantCode(t, err, api.CodeInvalid)

		es := Must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{}))
		if len(es) != 2 || es[0].Action != "create_key" || es[1].Action != "revoke_key" || es[1].Actor != "operator:ada" {
			t.Fatalf("audit: %+v", es)
		}
		CheckStore(t, s)
	})
}

// A lifetime that would overflow a Duration is rejected, even if it would wrap to a
// small value.
func TestKeyLifetimes(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		const most = 100 * 365 * 24 * 3600
		for _, n := range []int{-1, most + 1, math.MaxInt64/int(time.Second) + 1, 18446744075, math.MaxInt64} {
			_, err := s.At(StartTime, Ada).CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeReadOnly, ExpiresIn: n})
			WantCode(t, err, api.CodeInvalid)
		}
		k := Must[api.CreatedKey](t)(s.At(StartTime, Ada).CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeReadOnly, ExpiresIn: most}))
		if want := StartTime.Add(most * time.Second); k.ExpiresAt == nil || !k.ExpiresAt.Equal(want) {
			t.Errorf("expires %v, want %v", k.ExpiresAt, want)
		}
		for _, n := range []int{-1, int(api.MaxKeyOverlap/time.Second) + 1, 18446744075, math.MaxInt64} {
			_, err := s.At(StartTime, Ada).RotateKey(ctx, k.ID, api.KeyRotation{Overlap: n})
			WantCode(t, err, api.CodeInvalid)
		}
		if _, _, err := s.Auth.VerifySecret(ctx, StartTime, k.Secret, ""); err != nil {
			t.Errorf("a rejected rotation revoked the key: %v", err)
		}
	})
}

// TestRevokeKeyRequiresID checks that revoking a whole key instead of its ID is an error,
// not a silent success.
func TestRevokeKeyRequiresID(t *testing.T) {
	s := NewFixture(t, SQLiteURL(t))
	k := Must[api.CreatedKey](t)(s.At(StartTime, Ada).CreateKey(t.Context(), api.CreateKeyRequest{Scope: api.ScopeFull}))
	for _, id := range []string{k.Secret, "", "mus_" + k.ID, k.ID + " "} {
		WantCode(t, s.At(StartTime, Ada).RevokeKey(t.Context(), id), api.CodeInvalid)
	}
	if err := s.At(StartTime, Ada).RevokeKey(t.Context(), k.ID); err != nil {
		t.Error(err)
	}
}
