package api

import (
	"context"
	"errors"
	"strings"
	"time"
)

// MaxKeyTTL is the maximum lifetime of an API key. A much larger value would overflow a
// time.Duration and give the key the wrong expiry.
const MaxKeyTTL = 100 * 365 * 24 * time.Hour

// KeyService manages API keys.
type KeyService interface {
	// Keys returns one page of API keys, oldest first, without their secrets.
	Keys(ctx context.Context, f KeyFilter) (Page[APIKey], error)
	// CreateKey creates a key. Only this response contains the secret.
	CreateKey(ctx context.Context, n CreateKeyRequest) (CreatedKey, error)
	// RotateKey gives a key a new secret. Only this response contains it.
	RotateKey(ctx context.Context, id string, r KeyRotation) (CreatedKey, error)
	// RevokeKey revokes a key.
	RevokeKey(ctx context.Context, id string) error
}

// The operations of KeyService.
var (
	OpKeys = &Operation{
		Route: "GET /v1/keys", Actions: []Action{ActKeyRead},
		ID: "list-keys", Summary: "List API keys, without their secrets",
	}
	OpCreateKey = &Operation{
		Route: "POST /v1/keys", Actions: []Action{ActKeyManage},
		ID: "create-key", Summary: "Create an API key; the secret is returned only once",
		Status: 201,
	}
	OpRotateKey = &Operation{
		Route: "POST /v1/keys/{id}/rotate", Actions: []Action{ActKeyManage},
		ID: "rotate-key", Summary: "Rotate an API key; the new secret is returned only once",
	}
	OpRevokeKey = &Operation{
		Route: "DELETE /v1/keys/{id}", Actions: []Action{ActKeyManage}, DryRun: true,
		ID: "revoke-key", Summary: "Revoke an API key",
	}
)

// An APIKey describes a key without revealing its secret.
type APIKey struct {
	ID         string     `json:"id"`
	Scope      Scope      `json:"scope"`
	Comment    string     `json:"comment,omitempty"`
	ServerUUID string     `json:"server_uuid,omitempty"` // the machine that an agent key is bound to
	CreatedAt  time.Time  `json:"created_at"`
	CreatedBy  string     `json:"created_by"`
	ExpiresAt  *time.Time `json:"expires_at,omitempty"`
	LastUsed   *time.Time `json:"last_used,omitempty"`
	RotatedAt  *time.Time `json:"rotated_at,omitempty"`
	OldUntil   *time.Time `json:"old_secret_until,omitempty"` // when the secret from before the last rotation stops working
}

// MaxCommentBytes limits the comment of an API key or an enrollment token.
const MaxCommentBytes = 200

// CreateKeyRequest describes a new API key. Scope must be one of GrantableScopes.
type CreateKeyRequest struct {
	Scope     Scope  `json:"scope"`
	Comment   string `json:"comment,omitempty"`
	ExpiresIn int    `json:"expires_in_seconds,omitempty"` // 0 means never
}

// A CreatedKey is a key with its secret, which cannot be retrieved again.
type CreatedKey struct {
	APIKey
	Secret string `json:"secret"`
}

// MaxKeyOverlap is the longest time that a key's old secret stays valid after a
// rotation.
const MaxKeyOverlap = 7 * 24 * time.Hour

// A KeyRotation sets how long the old secret stays valid alongside the new one.
type KeyRotation struct {
	Overlap int `json:"overlap_seconds,omitempty"` // 0 revokes the old secret immediately; at most MaxKeyOverlap
}

// A KeyFilter selects API keys.
type KeyFilter struct {
	Paging
	Scope         Scope  `query:"scope" enum:"full,deploy,read_only,claims,metrics,audit_only,agent,booter,ur_enroll,join" doc:"Scope"`
	ExcludeAgents bool   `query:"exclude_agents" doc:"Omit the keys of nodes' agents"`
	Search        string `query:"search" maxLength:"256" doc:"Text in the ID, comment or server UUID, ignoring case"`
}

// Prefixes identify the kind of a secret to people and to leak scanners.
const (
	KeyPrefix   = "mus_"
	TokenPrefix = "musop_"
)

// CheckKeyFormat returns an error unless s looks like an API key or an operator token. A client can
// thus tell a secret that was copied wrongly from one that was revoked. The error does not quote s.
func CheckKeyFormat(s string) error {
	const alphabet = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"
	// The prefix is followed by an ID, an underscore and the secret.
	const idLength, secretLength = 12, 43
	for _, prefix := range []string{KeyPrefix, TokenPrefix} {
		rest, ok := strings.CutPrefix(s, prefix)
		if !ok || len(rest) != idLength+1+secretLength {
			continue
		}
		if rest[idLength] == '_' && strings.Trim(rest, alphabet) == "" {
			return nil
		}
	}
	return errors.New("this is not an API key or operator token, which is " + KeyPrefix + " or " + TokenPrefix +
		" and 56 more characters; copy it again")
}
