package httpapi

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/danielgtaylor/huma/v2"
	"github.com/danielgtaylor/huma/v2/adapters/humago"

	"muster.internal/api"
	"muster.internal/internal/control/ratelimit"
)

// A Deduplicator makes the requests that carry an idempotency key take effect at most once.
type Deduplicator interface {
	// ExecuteOnce returns the saved response to r if there is one. Otherwise it calls
	// execute, which must make its changes with the context that it is given.
	ExecuteOnce(
		ctx context.Context,
		r IdempotentRequest,
		execute func(context.Context) Response,
	) (_ Response, replayed bool, _ error)
}

// An IdempotentRequest identifies an authorized request that has an idempotency key.
type IdempotentRequest struct {
	Caller  api.Caller
	Key     string
	Digest  []byte        // the SHA-256 hash of the request's method, URL and body
	Timeout time.Duration // the time limit of the API operation that the request calls
}

// A Response is a buffered HTTP response.
type Response struct {
	Status int
	Header http.Header
	Body   []byte
}

// deduplicates reports whether r honors idempotency keys. A stream's response cannot be saved.
func (r *route) deduplicates() bool { return r.AcceptsIdempotencyKey() && !r.streams }

// documentIdempotencyKey adds the Idempotency-Key header to an operation.
func documentIdempotencyKey(h *huma.Operation) {
	h.Parameters = append(h.Parameters, &huma.Param{
		Name:   api.IdempotencyKeyHeader,
		In:     "header",
		Schema: &huma.Schema{Type: huma.TypeString},
		Description: "A random value, such as a UUID. " +
			"For 24 hours, repeating the request with this key returns the first response and changes nothing.",
	})
}

// advertiseIdempotency sets the response header that tells clients for how long they can safely retry a
// request that has an idempotency key.
func (a *API) advertiseIdempotency(h http.Header) {
	if a.deduplicator != nil {
		h.Set(api.IdempotencyTTLHeader, strconv.Itoa(int(api.IdempotencyTTL/time.Second)))
	}
}

// deduplicate executes an authorized request that has an idempotency key at most once.
func (a *API) deduplicate(ctx huma.Context, next func(huma.Context)) {
	r, _ := humago.Unwrap(ctx)
	values := r.Header.Values(api.IdempotencyKeyHeader)
	hasUsableKey := len(values) > 0 && a.deduplicator != nil
	if !hasUsableKey || !routeOf(ctx).deduplicates() || api.IsDryRun(ctx.Context()) {
		next(ctx)
		return
	}
	resp, err := a.executeOnce(ctx, values, next)
	if err != nil {
		a.rejectRequest(ctx, (*api.Problem)(a.toProblem(ctx.Context(), err)))
		return
	}
	for name, values := range resp.Header {
		for _, v := range values {
			ctx.AppendHeader(name, v)
		}
	}
	ctx.SetStatus(resp.Status)
	_, _ = ctx.BodyWriter().Write(resp.Body) // the client may have disconnected
}

// executeOnce returns the saved response if the request has been executed before. Otherwise it calls the
// handler next and returns the buffered response. The argument header holds the values of the
// Idempotency-Key header.
func (a *API) executeOnce(ctx huma.Context, header []string, next func(huma.Context)) (Response, error) {
	key, err := parseIdempotencyKey(header)
	if err != nil {
		return Response{}, err
	}
	r, _ := humago.Unwrap(ctx)
	body, err := readBody(ctx)
	if err != nil {
		return Response{}, err
	}
	digest := sha256.New()
	fmt.Fprintf(digest, "%s %s?%s\n", r.Method, r.URL.EscapedPath(), r.URL.Query().Encode())
	digest.Write(body)
	info := ctx.Context().Value(requestInfoKey{}).(*requestInfo)
	request := IdempotentRequest{Caller: info.caller, Key: key, Digest: digest.Sum(nil), Timeout: routeOf(ctx).Timeout}
	resp, replayed, err := a.deduplicator.ExecuteOnce(ctx.Context(), request, func(inner context.Context) Response {
		buffered := r.WithContext(inner)
		buffered.Body = io.NopCloser(bytes.NewReader(body))
		out := &responseBuffer{Response{Status: http.StatusOK, Header: http.Header{}}}
		next(humago.NewContext(ctx.Operation(), buffered, out))
		return out.response
	})
	if replayed {
		// The request may have been executed, and have failed because a concurrent duplicate finished
		// first. The client gets the duplicate's response, so that error must not be logged.
		info.err = nil
		ctx.SetHeader(api.IdempotencyReplayedHeader, "true")
	}
	return resp, err
}

// parseIdempotencyKey returns the key from the values of the Idempotency-Key header. It accepts the key with
// or without quotation marks, because the header's IETF draft requires them and most clients omit them.
func parseIdempotencyKey(values []string) (string, error) {
	if len(values) > 1 {
		return "", api.Invalid(api.IdempotencyKeyHeader, "appears more than once")
	}
	key := values[0]
	if strings.HasPrefix(key, `"`) {
		key, _ = strconv.Unquote(key) // a malformed key becomes empty, which is invalid
	}
	return key, api.ValidateIdempotencyKey(key)
}

// readBody reads a request's body within the operation's limits on size and time.
func readBody(ctx huma.Context) ([]byte, error) {
	if contentLength(ctx) == 0 {
		return nil, nil
	}
	limit := routeOf(ctx).limits.Body + 1 // the extra byte reveals a body that is too large
	// Setting the deadline fails for a request from this process, which has no connection.
	_ = ctx.SetReadDeadline(time.Now().Add(ratelimit.BodyTimeout))
	body, err := io.ReadAll(io.LimitReader(ctx.BodyReader(), limit))
	switch p, isProblem := err.(*api.Problem); {
	case isProblem: // a meteredBody has refused the request
		return nil, p
	case err != nil:
		return nil, api.Invalid("body", "cannot read request body")
	case int64(len(body)) == limit:
		return nil, routeOf(ctx).tooLarge()
	}
	return body, nil
}

// responseBuffer is an http.ResponseWriter that keeps the response in memory.
type responseBuffer struct{ response Response }

func (b *responseBuffer) Header() http.Header    { return b.response.Header }
func (b *responseBuffer) WriteHeader(status int) { b.response.Status = status }

func (b *responseBuffer) Write(p []byte) (int, error) {
	b.response.Body = append(b.response.Body, p...)
	return len(p), nil
}
