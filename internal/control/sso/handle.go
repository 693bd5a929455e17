package sso

import (
	"crypto/rand"
	"encoding/base64"
	"encoding/json"
	"time"

	"golang.org/x/crypto/chacha20poly1305"

	"muster.internal/api"
)

// A pendingLogin is the content of a handle.
type pendingLogin struct {
	Flow      api.SSOFlow `json:"flow"`
	ExpiresAt time.Time   `json:"expires_at"`

	RedirectURL string `json:"redirect_url,omitempty"`
	State       string `json:"state,omitempty"`
	Nonce       string `json:"nonce,omitempty"`
	Verifier    string `json:"verifier,omitempty"` // PKCE

	DeviceCode string `json:"device_code,omitempty"`
}

// handleContext binds a handle to the provider, so that its codes never go to another.
func (c *Client) handleContext() []byte { return []byte(c.cfg.Issuer + " " + c.cfg.ClientID) }

func (c *Client) sealHandle(l pendingLogin) (string, error) {
	plain, err := json.Marshal(l)
	if err != nil {
		return "", err
	}
	// Anonymous callers decide how many handles are created, so they have their own key, and
	// nonces that are too long to repeat.
	aead, err := chacha20poly1305.NewX(c.keys()[0])
	if err != nil {
		return "", err
	}
	nonce := make([]byte, aead.NonceSize())
	rand.Read(nonce) // never fails
	return base64.RawURLEncoding.EncodeToString(aead.Seal(nonce, nonce, plain, c.handleContext())), nil
}

var (
	errUnknownLogin = loginFailed("the login was not started here")
	errExpired      = loginFailed("the login has expired")
)

func (c *Client) openHandle(handle string) (l pendingLogin, err error) {
	sealed, err := base64.RawURLEncoding.DecodeString(handle)
	const n = chacha20poly1305.NonceSizeX
	if err != nil || len(sealed) < n {
		return l, errUnknownLogin
	}
	var plain []byte
	for _, key := range c.keys() {
		if aead, err := chacha20poly1305.NewX(key); err == nil && plain == nil {
			plain, _ = aead.Open(nil, sealed[:n], sealed[n:], c.handleContext())
		}
	}
	if json.Unmarshal(plain, &l) != nil {
		return l, errUnknownLogin
	}
	if !c.now().Before(l.ExpiresAt) {
		return l, errExpired
	}
	return l, nil
}
