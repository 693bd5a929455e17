package api

import (
	"context"
	"time"
)

// KeyService manages API keys.
type KeyService interface {
	// Keys returns the API keys, without their secrets.
	Keys(ctx context.Context) ([]APIKey, error)
	// CreateKey creates a key. Only this response contains the secret.
	CreateKey(ctx context.Context, n CreateKeyRequest) (CreatedKey, error)
	// RotateKey gives a key a new secret. Only this response contains it.
	RotateKey(ctx context.Context, id string, r KeyRotation) (CreatedKey, error)
	// RevokeKey revokes a key.
	RevokeKey(ctx context.Context, id string) error
}

// An APIKey is a key as it is listed: without its secret.
type APIKey struct {
	ID         string     `json:"id"`
	Scope      Scope      `json:"scope"`
	Comment    string     `json:"comment,omitempty"`
	ServerUUID string     `json:"server_uuid,omitempty"` // an agent key's machine
	CreatedAt  time.Time  `json:"created_at"`
	CreatedBy  string     `json:"created_by"`
	ExpiresAt  *time.Time `json:"expires_at,omitempty"`
	LastUsed   *time.Time `json:"last_used,omitempty"`
	RotatedAt  *time.Time `json:"rotated_at,omitempty"`
	OldUntil   *time.Time `json:"old_secret_until,omitempty"` // the secret before the last rotation is good until then
}

// CreateKeyRequest asks for a key. Agent keys are made by approvals alone.
type CreateKeyRequest struct {
	Scope     Scope  `json:"scope"`
	Comment   string `json:"comment,omitempty"`
	ExpiresIn int    `json:"expires_in_seconds,omitempty"` // 0: never
}

// A CreatedKey shows the secret, once.
type CreatedKey struct {
	APIKey
	Secret string `json:"secret"`
}

// MaxKeyOverlap is how long two secrets of one key may be good.
const MaxKeyOverlap = 7 * 24 * time.Hour

// A KeyRotation says how long the old secret is good beside the new one.
type KeyRotation struct {
	Overlap int `json:"overlap_seconds,omitempty"` // 0: it is dead at once; at most 7 days
}
