package client

import (
	"context"
	"crypto/rand"
	"net/http"
	"sync/atomic"

	"muster.internal/api"
)

// needsKey reports whether k can be retried only with an idempotency key. The client generates a key
// for such a call, unless the caller supplies one.
func (k call) needsKey() bool {
	return k.op.Method() == http.MethodPost && k.op.AcceptsIdempotencyKey() && k.op.Retry == api.RetryIfSafe
}

// keySupport records whether the server honors idempotency keys. It is unknown until the
// first response.
type keySupport struct{ state atomic.Int32 }

// The states of a keySupport. Zero means unknown.
const (
	keysHonored = iota + 1
	keysIgnored
)

// observe updates s from a response. A server that honors idempotency keys is recognized by the
// response header that says how long it remembers them.
func (s *keySupport) observe(resp *http.Response) {
	switch {
	case resp.Header.Get(api.IdempotencyTTLHeader) != "":
		s.state.Store(keysHonored)
	case resp.StatusCode < 300: // an error without the header proves nothing, as it may come from a proxy
		s.state.Store(keysIgnored)
	}
}

func (s *keySupport) honored() bool { return s.state.Load() == keysHonored }

// idempotencyKey returns the key to send with every attempt of k, or "".
func (c *Client) idempotencyKey(ctx context.Context, k call) (string, error) {
	switch key := api.IdempotencyKey(ctx); {
	case k.op.IsRead(), k.isDryRun(ctx):
		return "", nil
	case c.keys.state.Load() == keysIgnored:
		// If a reused connection breaks, net/http resends a request that has an idempotency key. A
		// server that ignores keys could then perform the operation twice.
		return "", nil
	case key != "":
		return key, api.ValidateIdempotencyKey(key)
	case k.needsKey():
		return rand.Text(), nil
	}
	return "", nil
}
