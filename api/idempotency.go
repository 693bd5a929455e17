package api

import (
	"context"
	"strings"
	"time"
)

// Headers of idempotent requests.
const (
	// IdempotencyKeyHeader carries the key by which the server recognizes a repeated request, as in
	// draft-ietf-httpapi-idempotency-key-header.
	IdempotencyKeyHeader = "Idempotency-Key"
	// IdempotencyReplayedHeader is "true" in a response that was saved from an earlier request.
	IdempotencyReplayedHeader = "Idempotent-Replayed"
	// IdempotencyTTLHeader gives IdempotencyTTL in seconds. A server that honors keys sends
	// it with every response.
	IdempotencyTTLHeader = "Muster-Idempotency-Ttl"
)

// Limits on idempotency keys.
const (
	IdempotencyTTL       = 24 * time.Hour
	MaxIdempotencyKeyLen = 255
)

// Problem types of idempotent requests.
const (
	// TypeIdempotencyKeyReused means that the key was used for a different request.
	TypeIdempotencyKeyReused = "urn:muster:problem:idempotency-key-reused"
	// TypeAlreadyApplied means that an earlier request with the same key made the change, but that
	// the response to that request is not available.
	TypeAlreadyApplied = "urn:muster:problem:already-applied"
)

type idempotencyKey struct{}

// WithIdempotencyKey returns a context in which the HTTP client sends the given key with each
// request that changes something.
// Repeating the call with the same key returns the first result and changes nothing. Use a
// new, random key for each change: a different call with the same key fails. Reads and dry
// runs ignore the key.
func WithIdempotencyKey(ctx context.Context, key string) context.Context {
	return context.WithValue(ctx, idempotencyKey{}, key)
}

// IdempotencyKey returns the key that WithIdempotencyKey set, or "".
func IdempotencyKey(ctx context.Context) string {
	key, _ := ctx.Value(idempotencyKey{}).(string)
	return key
}

// ValidateIdempotencyKey returns a CodeInvalid problem unless key is printable ASCII of an
// allowed length.
func ValidateIdempotencyKey(key string) error {
	hasOtherCharacter := strings.ContainsFunc(key, func(r rune) bool { return r < ' ' || r > '~' })
	if key == "" || len(key) > MaxIdempotencyKeyLen || hasOtherCharacter {
		return Invalid(IdempotencyKeyHeader, "must be 1 to %d printable ASCII characters, such as a UUID", MaxIdempotencyKeyLen)
	}
	return nil
}
