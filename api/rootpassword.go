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

// The operations of RootPasswordService.
var (
	OpSetRootPassword = &Operation{
		Route: "PUT /v1/registrations/{uuid}/root-password", Actions: []Action{ActRootPassword}, DryRun: true,
		ID: "set-root-password", Summary: "Set a machine's root password; it cannot be read back",
		Limits: Limits{Body: SmallBodyLimit},
	}
	OpClearRootPassword = &Operation{
		Route: "DELETE /v1/registrations/{uuid}/root-password", Actions: []Action{ActRootPassword}, DryRun: true,
		ID: "clear-root-password", Summary: "Delete a machine's root password",
	}
)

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
