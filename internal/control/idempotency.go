package control

import (
	"context"
	"crypto/rand"
	"net/http"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/sys/ctxtime"
)

const (
	// idempotentTimeout limits a request that continues after its client has disconnected, unless
	// its operation has a longer Timeout.
	idempotentTimeout = time.Minute
	// maxSavedResponse is the size of the largest response body that can be replayed.
	maxSavedResponse = 64 << 10
	// A duplicate request polls this often, and this many times, for the response of the original
	// request, which is saved shortly after the original's commit.
	responsePollInterval = 50 * time.Millisecond
	responsePolls        = 40
)

// ExecuteOnce implements httpapi.Deduplicator. It calls execute unless the request's idempotency key was
// already used. In that case it returns the saved response of the earlier request, and true.
//
// It reserves nothing in advance: concurrent duplicates may all start, but the store lets only one of
// them commit. A request that fails or crashes before its commit therefore leaves the key unused.
func (c *Control) ExecuteOnce(
	ctx context.Context, r httpapi.IdempotentRequest, execute func(context.Context) httpapi.Response,
) (httpapi.Response, bool, error) {
	key := c.Core.NewIdempotencyKey(r.Caller, r.Key, r.Digest, rand.Text())
	use, err := c.Core.IdempotencyKeyUse(ctx, c.Core.Now(), key)
	if err != nil {
		return httpapi.Response{}, false, err
	}
	if use == nil {
		// Finish the request even if the client disconnects, so that its retry finds a saved response.
		detached, cancel := context.WithTimeout(context.WithoutCancel(ctx), max(idempotentTimeout, r.Timeout))
		defer cancel()
		resp := execute(key.Bind(detached))
		if resp.Status < 300 && len(resp.Body) <= maxSavedResponse {
			if err := c.Core.SaveIdempotentResponse(detached, c.Core.Now(), key, resp); err != nil {
				c.cfg.Log.Warn("cannot save a response for its idempotency key; a retry will be refused", "caller", r.Caller.String(), "error", err)
			}
		}
		if resp.Status < 300 {
			return resp, false, nil
		}
		// The request may have failed only because a duplicate committed first.
		if use, err = c.Core.IdempotencyKeyUse(ctx, c.Core.Now(), key); err != nil {
			return resp, false, nil // the request's own failure is the more useful answer
		}
		if use == nil || use.SameExecution {
			return resp, false, nil // there was no duplicate
		}
	}

	// Another request has committed with this key. Wait until its response is saved, and replay that.
	for range responsePolls {
		if !use.SameRequest {
			p := api.Invalid(api.IdempotencyKeyHeader, "was already used for a different request; nothing was changed: use a new key for each change")
			p.Type, p.Status = api.TypeIdempotencyKeyReused, http.StatusUnprocessableEntity
			return httpapi.Response{}, false, p
		}
		var saved httpapi.Response
		found, err := use.DecodeResponse(&saved)
		if err != nil {
			return httpapi.Response{}, false, err
		}
		if found {
			return saved, true, nil
		}
		if err := ctxtime.Sleep(ctx, responsePollInterval); err != nil {
			return httpapi.Response{}, false, err
		}
		if use, err = c.Core.IdempotencyKeyUse(ctx, c.Core.Now(), key); err != nil {
			return httpapi.Response{}, false, err
		}
		if use == nil { // the key has just expired
			break
		}
	}
	p := api.Problemf(api.CodeConflict, "an earlier request with this idempotency key made the change, but its response is not available "+
		"(it is still running, was interrupted, or was too large to save); the change was not repeated: check the current state")
	p.Type = api.TypeAlreadyApplied
	return httpapi.Response{}, false, p
}
