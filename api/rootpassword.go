package api

import "time"

// The bounds of a plaintext root password.
const (
	MinRootPasswordBytes = 8
	MaxRootPasswordBytes = 128
)

// A RootPassword holds either a plaintext password, which is hashed and discarded, or a
// SHA-512 crypt(3) hash ($6$…). Operators can read back neither the password nor the hash.
type RootPassword struct {
	Password string `json:"password,omitempty"`
	Hash     string `json:"hash,omitempty"`
}

// RootPasswordSet is the metadata of a stored root password.
type RootPasswordSet struct {
	SetAt time.Time `json:"set_at"`
	SetBy string    `json:"set_by"`
	// FetchedAt is when a booter last fetched the password's hash for a booting machine.
	FetchedAt *time.Time `json:"fetched_at,omitempty"`
}

// A BootSecretRequest is a booter's request for the root password hash of a machine that is booting
// from the network. Nonce identifies that boot, and works only once.
type BootSecretRequest struct {
	Booter string `json:"booter,omitempty"`
	Nonce  string `json:"nonce"` // 32 hex digits
}

// A BootSecret is the response to a BootSecretRequest.
type BootSecret struct {
	RootPasswordHash string `json:"root_password_hash"`
}
