package sso

import (
	"crypto/rand"
	"encoding/base64"
	"encoding/json"
	"time"

	"golang.org/x/crypto/chacha20poly1305"

	"muster.internal/api"
)

// A pendingLogin is the state of a login in progress. The client keeps it in encrypted form, as a handle.
type pendingLogin struct {
	Flow      api.SSOFlow `json:"flow"`
	ExpiresAt time.Time   `json:"expires_at"`

	RedirectURL string `json:"redirect_url,omitempty"`
	State       string `json:"state,omitempty"`
	Nonce       string `json:"nonce,omitempty"`
	Verifier    string `json:"verifier,omitempty"` // PKCE

	DeviceCode string `json:"device_code,omitempty"`
}

// handleContext returns the additional data for encrypting a handle. It binds the handle to this provider and
// client ID, so that a login's codes are never sent to another provider.
func (c *Client) handleContext() []byte { return []byte(c.cfg.Issuer + " " + c.cfg.ClientID) }

// sealHandle encrypts the state of a login into a handle.
func (c *Client) sealHandle(l pendingLogin) (string, error) {
	plain, err := json.Marshal(l)
	if err != nil {
		return "", err
	}
	// Anonymous callers can create any number of handles. Handles therefore have a key of their own,
	// and use XChaCha20, whose nonces are so long that random ones never collide in practice.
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

// openHandle decrypts a handle with whichever of c.keys() fits, and checks that the login has not expired.
func (c *Client) openHandle(handle string) (l pendingLogin, err error) {
	sealed, err := base64.RawURLEncoding.DecodeString(handle)
	if err != nil {
		return l, errUnknownLogin
	}
	const nonceSize = chacha20poly1305.NonceSizeX
	if len(sealed) < nonceSize {
		return l, errUnknownLogin
	}
	nonce, ciphertext := sealed[:nonceSize], sealed[nonceSize:]
	var plain []byte
	for _, key := range c.keys() {
		aead, err := chacha20poly1305.NewX(key)
		if err != nil {
			continue
		}
		if plain, err = aead.Open(nil, nonce, ciphertext, c.handleContext()); err == nil {
			break
		}
	}
	if json.Unmarshal(plain, &l) != nil { // also fails if no key fitted
		return l, errUnknownLogin
	}
	if !c.now().Before(l.ExpiresAt) {
		return l, errExpired
	}
	return l, nil
}
