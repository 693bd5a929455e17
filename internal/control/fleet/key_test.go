package fleet

import (
	"math"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
)

func TestRotateKey(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		k := must[api.CreatedKey](t)(s.At(startTime, ada).CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeBooter, ExpiresIn: 7200}))
		good := func(secret string, at time.Duration) bool {
			_, until, err := s.Auth.VerifySecretUntil(ctx, startTime.Add(at), secret, "")
			if err == nil && (until == nil || until.After(startTime.Add(2*time.Hour))) {
				t.Errorf("valid until %v, which is after the key expires", until)
			}
			return err == nil
		}
		second := must[api.CreatedKey](t)(s.At(startTime, ada).RotateKey(ctx, k.ID, api.KeyRotation{Overlap: 600}))
		if second.ID != k.ID || second.Secret == k.Secret || !second.OldUntil.Equal(startTime.Add(10*time.Minute)) {
			t.Errorf("rotated: %+v", second.APIKey)
		}
		if !good(k.Secret, 0) || !good(second.Secret, 0) || good(k.Secret, 10*time.Minute) || !good(second.Secret, 10*time.Minute) {
			t.Error("both secrets must be valid during the overlap, and only the new one after it")
		}
		third := must[api.CreatedKey](t)(s.At(startTime, ada).RotateKey(ctx, k.ID, api.KeyRotation{}))
		if good(k.Secret, 0) || good(second.Secret, 0) || !good(third.Secret, 0) || good(third.Secret, 2*time.Hour) {
			t.Error("without an overlap only the new secret must be valid, until the key expires")
		}
		_, err := s.At(startTime, ada).RotateKey(ctx, k.ID, api.KeyRotation{Overlap: 8 * 86400})
		wantCode(t, err, api.CodeInvalid)
		_, err = s.At(startTime.Add(3*time.Hour), ada).RotateKey(ctx, k.ID, api.KeyRotation{})
		wantCode(t, err, api.CodeConflict)
		_, err = s.At(startTime, ada).RotateKey(ctx, "aaaaaaaaaaaa", api.KeyRotation{})
		wantCode(t, err, api.CodeNotFound)
		setUpSite(t, s)
		setUpNode(t, s, machineNo(1), startTime)
		_, m := loadMachine(t, s, machineNo(1).uuid)
		_, err = s.At(startTime, ada).RotateKey(ctx, m.Registration.BoundKeyID, api.KeyRotation{})
		wantCode(t, err, api.CodeConflict)
		if text := dumpDB(t, rawDB(t, s)); strings.Contains(text, second.Secret[17:]) {
			t.Error("a secret is stored in the clear")
		}
		checkStore(t, s)
	})
}

func TestKeys(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		k := must[api.CreatedKey](t)(s.At(startTime, ada).CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeBooter, Comment: "rack 1", ExpiresIn: 60}))
		c := must[api.Caller](t)(s.Auth.VerifySecret(ctx, startTime, k.Secret, "192.0.2.1"))
		if want := (api.Caller{KeyID: k.ID, Scope: api.ScopeBooter, Source: "192.0.2.1"}); c != want {
			t.Fatalf("authenticated as %+v, want %+v", c, want)
		}
		for name, secret := range map[string]string{
			"another secret": k.Secret[:len(k.Secret)-12] + "AAAAAAAAAAAA", "no prefix": k.Secret[4:], "nothing": "", "cut": k.Secret[:20],
			"unknown id": "mus_aaaaaaaaaaaa" + k.Secret[16:],
		} {
			if _, err := s.Auth.VerifySecret(ctx, startTime, secret, ""); !api.IsCode(err, api.CodeUnauthenticated) {
				t.Errorf("%s: %v", name, err)
			}
		}
		_, err := s.Auth.VerifySecret(ctx, startTime.Add(time.Minute), k.Secret, "")
		wantCode(t, err, api.CodeUnauthenticated)

		if err := s.FlushLastSeen(ctx, startTime); err != nil {
			t.Fatal(err)
		}
		ks := must[[]api.APIKey](t)(api.All(ctx, s.Auth.Keys, api.KeyFilter{}))
		if len(ks) != 1 || ks[0].LastUsed == nil || !ks[0].LastUsed.Equal(startTime) {
			t.Fatalf("keys: %+v", ks)
		}
		for range 2 { // revoking is idempotent
			if err := s.At(startTime, ada).RevokeKey(ctx, k.ID); err != nil {
				t.Fatal(err)
			}
		}
		_, err = s.Auth.VerifySecret(ctx, startTime, k.Secret, "")
		wantCode(t, err, api.CodeUnauthenticated)
		_, err = s.At(startTime, ada).CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeAgent})
		wantCode(t, err, api.CodeInvalid)

		es := must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{}))
		if len(es) != 2 || es[0].Action != "create_key" || es[1].Action != "revoke_key" || es[1].Actor != "operator:ada" {
			t.Fatalf("audit: %+v", es)
		}
		checkStore(t, s)
	})
}

// A lifetime that would overflow a Duration is rejected, even if it would wrap to a
// small value.
func TestKeyLifetimes(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		const most = 100 * 365 * 24 * 3600
		for _, n := range []int{-1, most + 1, math.MaxInt64/int(time.Second) + 1, 18446744075, math.MaxInt64} {
			_, err := s.At(startTime, ada).CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeReadOnly, ExpiresIn: n})
			wantCode(t, err, api.CodeInvalid)
		}
		k := must[api.CreatedKey](t)(s.At(startTime, ada).CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeReadOnly, ExpiresIn: most}))
		if want := startTime.Add(most * time.Second); k.ExpiresAt == nil || !k.ExpiresAt.Equal(want) {
			t.Errorf("expires %v, want %v", k.ExpiresAt, want)
		}
		for _, n := range []int{-1, int(api.MaxKeyOverlap/time.Second) + 1, 18446744075, math.MaxInt64} {
			_, err := s.At(startTime, ada).RotateKey(ctx, k.ID, api.KeyRotation{Overlap: n})
			wantCode(t, err, api.CodeInvalid)
		}
		if _, _, err := s.Auth.VerifySecretUntil(ctx, startTime, k.Secret, ""); err != nil {
			t.Errorf("a rejected rotation revoked the key: %v", err)
		}
	})
}

// TestRevokeKeyRequiresID checks that revoking a whole key instead of its ID is an error,
// not a silent success.
func TestRevokeKeyRequiresID(t *testing.T) {
	s := openFleet(t, sqliteURL(t))
	k := must[api.CreatedKey](t)(s.At(startTime, ada).CreateKey(t.Context(), api.CreateKeyRequest{Scope: api.ScopeFull}))
	for _, id := range []string{k.Secret, "", "mus_" + k.ID, k.ID + " "} {
		wantCode(t, s.At(startTime, ada).RevokeKey(t.Context(), id), api.CodeInvalid)
	}
	if err := s.At(startTime, ada).RevokeKey(t.Context(), k.ID); err != nil {
		t.Error(err)
	}
}
