package store

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/hmac"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/base32"
	"encoding/base64"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"io"
	"strings"

	"github.com/google/uuid"
)

// Vault holds the keys derived from the master key.
type Vault struct {
	claimCodeKey   []byte // HMAC key for claim codes, which are short enough to guess
	idempotencyKey []byte // see IdempotencyKey
	aead           cipher.AEAD
}

// NewVault derives a vault from a 32-byte master key.
func NewVault(master []byte) (Vault, error) {
	if len(master) != 32 {
		return Vault{}, fmt.Errorf("the master key has %d bytes, not 32", len(master))
	}
	block, err := aes.NewCipher(deriveKey(master, "muster ticket keys"))
	if err != nil {
		return Vault{}, err
	}
	gcm, err := cipher.NewGCM(block)
	if err != nil {
		return Vault{}, err
	}
	return Vault{claimCodeKey: deriveKey(master, "muster claim codes"), idempotencyKey: deriveKey(master, "muster idempotency keys"), aead: gcm}, nil
}

// deriveKey derives a separate key for each purpose, so that no key has two uses.
func deriveKey(master []byte, purpose string) []byte {
	m := hmac.New(sha256.New, master)
	io.WriteString(m, purpose)
	return m.Sum(nil)
}

// NonceSize returns the length of the nonce that Seal takes.
func (v Vault) NonceSize() int { return v.aead.NonceSize() }

// HashClaimCode returns the keyed hash under which a claim code is stored.
func (v Vault) HashClaimCode(code string) []byte {
	m := hmac.New(sha256.New, v.claimCodeKey)
	io.WriteString(m, code)
	return m.Sum(nil)
}

// Seal encrypts a secret and binds it to owner, so that it cannot be decrypted if moved
// to another row.
func (v Vault) Seal(nonce, secret []byte, owner string) []byte {
	return v.aead.Seal(nonce, nonce, secret, []byte(owner))
}

// Open decrypts a secret that was sealed for owner.
func (v Vault) Open(sealed []byte, owner string) ([]byte, error) {
	n := v.aead.NonceSize()
	if len(sealed) < n {
		return nil, fmt.Errorf("sealed secret of %s is truncated", owner)
	}
	return v.aead.Open(nil, sealed[:n], sealed[n:], []byte(owner))
}

// SealJSON encrypts the JSON encoding of v with the master key, for owner.
func (s *Store) SealJSON(v any, owner string) ([]byte, error) {
	return s.sealJSONWith(s.Vault, v, owner)
}

func (s *Store) sealJSONWith(vault Vault, v any, owner string) ([]byte, error) {
	text, err := json.Marshal(v)
	if err != nil {
		return nil, err
	}
	nonce, err := s.RandomBytes(vault.NonceSize())
	if err != nil {
		return nil, err
	}
	return vault.Seal(nonce, text, owner), nil
}

// HashSecret returns the SHA-256 hash under which a random secret is stored.
func HashSecret(secret string) []byte {
	h := sha256.Sum256([]byte(secret))
	return h[:]
}

func ConstantTimeEqual(a, b []byte) bool { return subtle.ConstantTimeCompare(a, b) == 1 }

// RandomBytes returns n random bytes. An error aborts the transaction.
func (s *Store) RandomBytes(n int) ([]byte, error) {
	b := make([]byte, n)
	s.randMu.Lock()
	defer s.randMu.Unlock()
	if _, err := io.ReadFull(s.rand, b); err != nil {
		return nil, fmt.Errorf("reading random bytes: %w", err)
	}
	return b, nil
}

func (s *Store) RandomUint32() (uint32, error) {
	b, err := s.RandomBytes(4)
	if err != nil {
		return 0, err
	}
	return binary.LittleEndian.Uint32(b), nil
}

func (s *Store) RandomHex(n int) (string, error) {
	b, err := s.RandomBytes(n)
	return hex.EncodeToString(b), err
}

// Prefixes identify the kind of a secret to people and to leak scanners.
const (
	KeyPrefix   = "mus_"
	TokenPrefix = "musop_"
)

// NewID returns the public part of a key: 12 characters that cannot be mistaken for a
// command-line option.
func (s *Store) NewID() (string, error) {
	b, err := s.RandomBytes(8)
	return strings.ToLower(base32.StdEncoding.EncodeToString(b))[:12], err
}

// NewSecret returns a full secret for an ID, and the hash to store.
func (s *Store) NewSecret(prefix, id string) (secret string, hash []byte, err error) {
	b, err := s.RandomBytes(32)
	if err != nil {
		return "", nil, err
	}
	secret = prefix + id + "_" + base64.RawURLEncoding.EncodeToString(b)
	return secret, HashSecret(secret), nil
}

// ParseSecretID extracts the ID from PREFIX_ID_SECRET. It splits by length, because the
// parts may contain underscores.
func ParseSecretID(prefix, s string) (id string, ok bool) {
	rest, ok := strings.CutPrefix(s, prefix)
	if !ok || len(rest) != 12+1+43 || rest[12] != '_' {
		return "", false
	}
	return rest[:12], true
}

// NewUUID returns a version 7 UUID (RFC 9562, section 5.7) for a time in Unix
// milliseconds, using the store's random source.
func (s *Store) NewUUID(milli int64) (string, error) {
	b, err := s.RandomBytes(16)
	if err != nil {
		return "", err
	}
	var u uuid.UUID
	copy(u[:], b)
	for i := range 6 {
		u[i] = byte(milli >> (40 - 8*i))
	}
	u[6] = u[6]&0x0f | 0x70
	u[8] = u[8]&0x3f | 0x80
	return u.String(), nil
}
