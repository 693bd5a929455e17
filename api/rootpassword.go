package api

import (
	"context"
	"time"
)

// RootPasswordService manages the root passwords of network-booted machines.
type RootPasswordService interface {
	// SetRootPassword stores the crypt(3) hash of a machine's root password. The hash is released
	// only for that machine's own boots.
	SetRootPassword(ctx context.Context, serverUUID string, p RootPassword) (RootPasswordSet, error)
	// ClearRootPassword deletes the stored hash.
	ClearRootPassword(ctx context.Context, serverUUID string) error
}

// A RootPassword is either the password, which is hashed and forgotten, or its
// SHA-512 crypt(3) hash ($6$…). It is never shown again.
type RootPassword struct {
	Password string `json:"password,omitempty"`
	Hash     string `json:"hash,omitempty"`
}

// RootPasswordSet is all that is ever said of a root password.
type RootPasswordSet struct {
	SetAt time.Time `json:"set_at"`
	SetBy string    `json:"set_by"`
	// FetchedAt is when a boot of the machine got it last.
	FetchedAt *time.Time `json:"fetched_at,omitempty"`
}

// A BootSecretRequest names one boot.
type BootSecretRequest struct {
	Booter string `json:"booter"`
	Nonce  string `json:"nonce"` // 32 hex digits
}

// A BootSecret is what one boot gets.
type BootSecret struct {
	RootPasswordHash string `json:"root_password_hash"`
}
