package api

import "time"

// A RootPassword holds either a plaintext password, which is hashed and discarded, or a
// SHA-512 crypt(3) hash ($6$…). Operators cannot read it back.
type RootPassword struct {
	Password string `json:"password,omitempty"`
	Hash     string `json:"hash,omitempty"`
}

// RootPasswordSet is the metadata of a stored root password.
type RootPasswordSet struct {
	SetAt time.Time `json:"set_at"`
	SetBy string    `json:"set_by"`
	// FetchedAt is when a booter last fetched the hash for a boot.
	FetchedAt *time.Time `json:"fetched_at,omitempty"`
}

// A BootSecretRequest identifies one boot.
type BootSecretRequest struct {
	Booter string `json:"booter,omitempty"`
	Nonce  string `json:"nonce"` // 32 hex digits
}

// A BootSecret is the secret data for one boot.
type BootSecret struct {
	RootPasswordHash string `json:"root_password_hash"`
}
