package client

import (
	"bytes"
	"cmp"
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"strconv"
	"time"

	"muster.internal/api"
)

// do performs a call and decodes the response. Reads are retried, as are calls whose
// idempotency key the server is known to honor. Other calls are retried only if the server
// cannot have begun them.
func (c *Client) do(ctx context.Context, k call) (err error) {
	if k.key, err = c.idempotencyKey(ctx, k); err != nil {
		return err
	}
	var body []byte
	if k.in != nil {
		if body, err = json.Marshal(k.in); err != nil {
			return fmt.Errorf("cannot encode the request: %w", err)
		}
	}
	// If ctx comes from api.Record, a request that would change something is added to a list instead
	// of being sent.
	if recorded := api.Recording(ctx); recorded != nil && !k.op.IsRead() {
		*recorded = append(*recorded, api.Request{Method: k.op.Method(), Path: k.target(ctx, url.Values{}), Body: body})
		return api.ErrDryRun
	}
	timeout := cmp.Or(k.op.Timeout, callTimeout) + k.wait
	attempt, failovers := 1, 0
	for {
		err := c.doAttempt(ctx, k, body, timeout)
		if err == nil {
			return nil
		}
		if ctx.Err() != nil || !c.isRetryable(k, err) {
			return err
		}
		// Each other replica is tried at once, without using up an attempt. For a request that never
		// started, send has already tried them all.
		_, addressCount, _ := c.addresses.current()
		if failovers < addressCount-1 && !notStarted(err) {
			failovers++
			continue
		}
		if attempt == maxAttempts {
			return err
		}
		c.Pause(ctx, retryDelay(attempt, err))
		attempt++
	}
}

// retryDelay returns how long to wait after an attempt, counted from 1, has failed with err. It
// follows the server's Retry-After for up to five seconds. Without Retry-After, the delay grows with
// the square of the attempt: 200 ms, 800 ms, and so on.
func retryDelay(attempt int, err error) time.Duration {
	if p, ok := errors.AsType[*api.Problem](err); ok && p.RetryAfter > 0 {
		return min(time.Duration(p.RetryAfter)*time.Second, 5*time.Second)
	}
	return time.Duration(attempt*attempt) * 200 * time.Millisecond
}

// doAttempt sends k once, with the encoded body or nil, and decodes the response into k.out.
func (c *Client) doAttempt(ctx context.Context, k call, body []byte, timeout time.Duration) error {
	ctx, cancel := c.addresses.clock().WithTimeout(ctx, timeout)
	defer cancel()
	var newBody func() io.Reader
	if body != nil {
		newBody = func() io.Reader { return bytes.NewReader(body) }
	}
	resp, err := c.send(ctx, k, newBody, int64(len(body)))
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if k.isDryRun(ctx) {
		return api.ErrDryRun
	}
	if k.out == nil {
		return nil
	}
	// A long poll has a long timeout. If its connection drops during the response, the client should
	// not wait for the rest of that timeout.
	if k.wait > 0 {
		resp.Body = idleLimitedBody{resp.Body, cancel}
	}
	data, err := io.ReadAll(io.LimitReader(resp.Body, maxResponseBytes+1))
	if err != nil {
		return c.interrupted(resp, err)
	}
	if len(data) > maxResponseBytes {
		return fmt.Errorf("the response to %s %s exceeds %d bytes", k.op.Method(), k.path, maxResponseBytes)
	}
	if err := json.Unmarshal(data, k.out); err != nil {
		return fmt.Errorf("cannot decode the response to %s %s (is %s a muster control plane?): %w", k.op.Method(), k.path, addressOf(resp), err)
	}
	return nil
}

// target returns the path and query of k's URL. The query consists of the given parameters, those of
// k, and the operator's stated reason for the request, if ctx carries one. It modifies the argument
// query.
func (k call) target(ctx context.Context, query url.Values) string {
	maps.Copy(query, k.query)
	if reason := api.ReasonOf(ctx); reason != "" && k.op.AcceptsReason() {
		query.Set("reason", reason)
	}
	if len(query) == 0 {
		return k.path
	}
	return k.path + "?" + query.Encode()
}

// newRequest builds the request for k at one address.
func (c *Client) newRequest(ctx context.Context, address string, k call, newBody func() io.Reader, size int64) (*http.Request, error) {
	var body io.Reader
	if newBody != nil {
		body = newBody()
	}
	query := url.Values{}
	if k.isDryRun(ctx) {
		query.Set("dry_run", "true")
	}
	req, err := http.NewRequestWithContext(ctx, k.op.Method(), address+k.target(ctx, query), body)
	if err != nil {
		return nil, fmt.Errorf("invalid request path %s", k.path)
	}
	req.ContentLength = size
	if c.hasCertificate && k.stream == nil && size > smallRecord {
		req.GetBody = func() (io.ReadCloser, error) { return io.NopCloser(smallReads{newBody()}), nil }
		req.Body = io.NopCloser(smallReads{body})
	}
	switch {
	case k.stream != nil:
		req.Header.Set("Content-Type", k.op.Consumes)
		req.Header.Set("Expect", "100-continue") // let the server reject a large upload before it is sent
	case body != nil:
		req.Header.Set("Content-Type", "application/json")
	}
	usesCertificate := k.needsCertificate() && c.hasCertificate
	if c.token != "" && !usesCertificate {
		req.Header.Set("Authorization", "Bearer "+c.token)
	}
	// A checkpoint is the newest signed position in the audit log that the caller has seen. It lets the
	// control plane notice that its database has lost entries.
	if signed := api.CheckpointOf(ctx); signed != "" {
		req.Header.Set(api.CheckpointHeader, base64.RawURLEncoding.EncodeToString([]byte(signed)))
	}
	if k.key != "" {
		req.Header.Set(api.IdempotencyKeyHeader, strconv.Quote(k.key)) // a string as in RFC 9651
	}
	return req, nil
}

// smallRecord is the most bytes of a node's request body that go into one TLS record. For as long as a
// connection is open, the server keeps a buffer of up to four times the largest record that it has received.
// With records of the maximum size, that would be up to 64 KiB for each node.
const smallRecord = 1200

// A smallReads returns at most smallRecord bytes from each Read. net/http sends each as one TLS record.
type smallReads struct{ body io.Reader }

func (r smallReads) Read(b []byte) (int, error) { return r.body.Read(b[:min(len(b), smallRecord)]) }

// decodeProblem returns the problem in an error response. If the response did not come
// from muster (but from a proxy, for example), it builds a problem from the status.
func decodeProblem(resp *http.Response, k call) error {
	p := new(api.Problem)
	data, _ := io.ReadAll(io.LimitReader(resp.Body, 1<<20))
	if json.Unmarshal(data, p) != nil || p.Code == "" {
		p = api.Problemf(api.CodeForStatus(resp.StatusCode), "%s %s returned %s", k.op.Method(), k.path, resp.Status)
	}
	p.Status = resp.StatusCode
	if seconds, err := strconv.Atoi(resp.Header.Get("Retry-After")); err == nil && p.RetryAfter == 0 {
		p.RetryAfter = seconds
	}
	return p
}

// isRetryable reports whether a failed call can safely be retried.
func (c *Client) isRetryable(k call, err error) bool {
	if k.stream != nil {
		return false // the body has been consumed
	}
	if errors.Is(err, ErrUntrusted) {
		return false
	}
	if notStarted(err) {
		return true
	}
	if errors.As(err, new(*api.Problem)) && !isOutage(err) {
		return false // the server has refused the request, and would do so again
	}
	isIdempotent := k.op.Retry == api.RetryAlways || (k.op.Retry == api.RetryIfSafe && k.op.IsRead())
	hasHonoredKey := k.needsKey() && k.key != "" && c.keys.honored()
	return isIdempotent || hasHonoredKey
}

// fetch performs a call whose response is a T.
func fetch[T any](ctx context.Context, c *Client, k call) (T, error) {
	var out T
	k.out = &out
	err := c.do(ctx, k)
	if err != nil {
		var zero T
		return zero, err
	}
	return out, nil
}

// fetchList performs a call whose response is a list of T.
func fetchList[T any](ctx context.Context, c *Client, k call) ([]T, error) {
	l, err := fetch[struct {
		Items []T `json:"items"`
	}](ctx, c, k)
	return l.Items, err
}
