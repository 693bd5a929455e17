package sso

import (
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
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

// newHandleCipher returns the cipher for handles. Anonymous callers decide how many are
// created, so it has its own key, and nonces that are too long to repeat.
func newHandleCipher(masterKey []byte) (cipher.AEAD, error) {
	key, err := hkdf.Key(sha256.New, masterKey, nil, "muster sso handles", chacha20poly1305.KeySize)
	if err != nil {
		return nil, err
	}
	return chacha20poly1305.NewX(key)
}

// handleContext binds a handle to the provider, so that its codes never go to another.
func (c *Client) handleContext() []byte { return []byte(c.cfg.Issuer + " " + c.cfg.ClientID) }

func (c *Client) sealHandle(l pendingLogin) (string, error) {
	plain, err := json.Marshal(l)
	if err != nil {
		return "", err
	}
	nonce := make([]byte, c.aead.NonceSize())
	rand.Read(nonce) // never fails
	return base64.RawURLEncoding.EncodeToString(c.aead.Seal(nonce, nonce, plain, c.handleContext())), nil
}

var (
	errUnknownLogin = loginFailed("the login was not started here")
	errExpired      = loginFailed("the login has expired")
)

func (c *Client) openHandle(handle string) (l pendingLogin, err error) {
	sealed, err := base64.RawURLEncoding.DecodeString(handle)
	n := c.aead.NonceSize()
	if err != nil || len(sealed) < n {
		return l, errUnknownLogin
	}
	plain, err := c.aead.Open(nil, sealed[:n], sealed[n:], c.handleContext())
	if err != nil || json.Unmarshal(plain, &l) != nil {
		return l, errUnknownLogin
	}
	if !c.now().Before(l.ExpiresAt) {
		return l, errExpired
	}
	return l, nil
}
