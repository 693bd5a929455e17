package sso

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"time"

	"context"
	"github.com/coreos/go-oidc/v3/oidc/oidctest"
	"golang.org/x/oauth2"
)

func TestLoginFollowsTheProvidersKeys(t *testing.T) {
	var published atomic.Pointer[ecdsa.PrivateKey]
	algorithms := map[elliptic.Curve]string{elliptic.P256(): "ES256", elliptic.P384(): "ES384"}
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		key, base := published.Load(), "https://"+r.Host
		if r.URL.Path == "/keys" {
			keys := oidctest.Server{PublicKeys: []oidctest.PublicKey{{PublicKey: key.Public(), KeyID: "1", Algorithm: algorithms[key.Curve]}}}
			keys.ServeHTTP(w, r)
			return
		}
		json.NewEncoder(w).Encode(map[string]any{"issuer": base, "authorization_endpoint": base + "/auth", "jwks_uri": base + "/keys",
			"id_token_signing_alg_values_supported": []string{algorithms[key.Curve]}})
	}))
	defer server.Close()
	c := &Client{cfg: Config{Issuer: server.URL, ClientID: "muster"}, http: server.Client(), now: time.Now, calls: make(chan struct{}, 1)}
	publish := func(curve elliptic.Curve) *ecdsa.PrivateKey {
		key, err := ecdsa.GenerateKey(curve, rand.Reader)
		if err != nil {
			t.Fatal(err)
		}
		published.Store(key)
		return key
	}
	login := func(key *ecdsa.PrivateKey) error {
		claims := fmt.Sprintf(`{"iss":%q,"aud":"muster","sub":"maria","exp":%d}`, server.URL, time.Now().Add(time.Hour).Unix())
		token := new(oauth2.Token).WithExtra(map[string]any{"id_token": oidctest.SignIDToken(key, "1", algorithms[key.Curve], claims)})
		return c.call(t.Context(), func(ctx context.Context, _ *provider) error {
			_, err := c.identify(ctx, token, "")
			return err
		})
	}

	first := publish(elliptic.P256())
	if err := login(first); err != nil {
		t.Fatal(err)
	}
	publish(elliptic.P256())
	if login(first) == nil {
		t.Error("a withdrawn key was accepted")
	}
	if err := login(publish(elliptic.P384())); err != nil {
		t.Errorf("a key for another algorithm: %v", err)
	}
}

func TestUnverifiedEmailIsDropped(t *testing.T) {
	const address = "maria@example.com"
	for mark, want := range map[any]string{false: "", "false": "", true: address, "true": address, nil: address} {
		token := claims{"email": address, "preferred_username": address, "groups": []any{"ops"}}
		userInfo := claims{"email": address, "email_verified": mark}
		dropUnverifiedEmail(token, userInfo)
		for _, got := range []string{token.text("email"), token.text("preferred_username"), userInfo.text("email")} {
			if got != want {
				t.Errorf("email_verified %#v: got %q, want %q", mark, got, want)
			}
		}
		if len(token.list("groups")) != 1 {
			t.Errorf("email_verified %#v: the groups were dropped", mark)
		}
	}
}
