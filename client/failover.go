package client

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/textproto"
	"sync/atomic"
	"time"

	"muster.internal/api"
)

// failoverTimeouts limit how long a client waits for a silent server. TCP does not notice a frozen
// replica, or a relay that has lost its upstream connection, because their kernels still
// acknowledge data.
type failoverTimeouts struct {
	connect     time.Duration // until the TLS handshake is complete
	silence     time.Duration // between keepalives
	slowSilence time.Duration // between keepalives, if the client asked for the slow rate (api.SlowKeepalives)
}

var defaultFailoverTimeouts = failoverTimeouts{
	connect:     5 * time.Second,
	silence:     5 * api.KeepaliveInterval / 2,     // see api.KeepaliveHeader
	slowSilence: 3 * api.SlowKeepaliveInterval / 2, // tolerates a late keepalive
}

var errSilent error = silenceError{}

// A silenceError is a timeout, in the sense of net.Error.
type silenceError struct{}

func (silenceError) Error() string { return "it stopped responding" }
func (silenceError) Timeout() bool { return true }

// send sends a request to the address in use. If the error proves that the server did not start the
// operation, send tries the other addresses in turn, which is safe for every request. A response
// with an error status is returned as an *api.Problem. The argument body, which may be nil, returns
// a new reader of the request body on each call, and size is that body's length in bytes.
func (c *Client) send(ctx context.Context, k call, body func() io.Reader, size int64) (*http.Response, error) {
	var bestErr error // the most useful error so far
	for tried := 1; ; tried++ {
		address, count, advertises := c.addresses.current()
		req, err := c.newRequest(ctx, address, k, body, size)
		if err != nil {
			return nil, err
		}
		// A control plane that advertises its replicas' addresses also supports keepalives.
		resp, err := c.sendTo(address, req, k, count > 1, advertises)
		if err == nil {
			return resp, nil
		}
		if isOutage(err) && !errors.Is(ctx.Err(), context.Canceled) {
			c.addresses.markFailed(address, err)
		}
		// If the server has answered an upload, part of the stream may have been read and cannot be resent.
		isAnsweredUpload := k.stream != nil && errors.As(err, new(*api.Problem))
		if !notStarted(err) || isAnsweredUpload || ctx.Err() != nil {
			return nil, err
		}
		if bestErr == nil || usefulness(err) > usefulness(bestErr) {
			bestErr = err
		}
		if tried >= count {
			if u, ok := errors.AsType[*Unreachable](bestErr); ok {
				u.OtherAddresses = count - 1
			}
			return nil, bestErr
		}
	}
}

// sendTo sends req, the request for k, to one address. It asks the server for keepalives where they
// help to detect a frozen replica. It returns an error status as an *api.Problem.
func (c *Client) sendTo(address string, req *http.Request, k call, canFailOver, supportsKeepalives bool) (*http.Response, error) {
	var silence time.Duration
	switch {
	case canFailOver && supportsKeepalives && k.stream == nil: // the server sends no keepalives during an upload
		req.Header.Set(api.KeepaliveHeader, "1")
		silence = c.timeouts.silence
	case k.wait > 0 && c.hasCertificate: // an agent's long poll uses HTTP/1.1, which has no pings
		req.Header.Set(api.KeepaliveHeader, api.SlowKeepalives)
		silence = c.timeouts.slowSilence
	}
	resp, err := c.roundTrip(req, address, canFailOver, silence)
	if err != nil {
		return nil, err
	}
	if err := c.checkResponse(resp, address, k); err != nil {
		return nil, err
	}
	return resp, nil
}

// usefulness ranks the errors from several addresses, so that the best can be shown. A replica's own
// explanation ranks highest. A failure to connect ranks lowest, so that it does not hide a
// certificate error from another address.
func usefulness(err error) int {
	switch {
	case errors.As(err, new(*api.Problem)):
		return 2
	case isDialError(err), errors.Is(err, errSilent):
		return 0
	}
	return 1
}

func isDialError(err error) bool {
	op, ok := errors.AsType[*net.OpError](err)
	return ok && op.Op == "dial"
}

// roundTrip performs one request, and returns any failure as an *Unreachable. If canFailOver is set,
// it gives up on a replica that does not complete the TLS handshake in time. If the duration silence
// is not zero, it gives up on a server that sends neither a keepalive nor the response for that long.
func (c *Client) roundTrip(req *http.Request, address string, canFailOver bool, silence time.Duration) (*http.Response, error) {
	ctx, cancel := context.WithCancelCause(req.Context())
	var connected, answered atomic.Bool
	// One timer first limits the time to connect, and then the time between keepalives.
	timer := c.addresses.clock().AfterFunc(c.timeouts.connect, func() {
		hasTimeLimit := canFailOver
		if connected.Load() {
			hasTimeLimit = silence > 0
		}
		if hasTimeLimit && !answered.Load() {
			cancel(errSilent)
		}
	})
	defer timer.Stop()
	trace := &httptrace.ClientTrace{
		GotConn: func(httptrace.GotConnInfo) {
			connected.Store(true)
			timer.Reset(silence)
		},
		Got1xxResponse: func(int, textproto.MIMEHeader) error { // a keepalive
			timer.Reset(min(silence, c.timeouts.slowSilence))
			return nil
		},
	}
	resp, err := c.http.Do(req.WithContext(httptrace.WithClientTrace(ctx, trace)))
	answered.Store(true)
	if err == nil {
		resp.Body = cancelOnClose{resp.Body, cancel}
		return resp, nil
	}
	if context.Cause(ctx) == errSilent {
		err = errSilent
	}
	if err == errSilent || ctx.Err() == context.DeadlineExceeded {
		c.http.CloseIdleConnections() // the other connections to this server are probably dead too
	}
	cancel(nil)
	u := unreachable(address, err)
	// A dial error can also follow a broken connection. The request still counts as unsent then,
	// because net/http dials again only if it is safe to repeat the request.
	neverConnected := c.tracesConnections && !connected.Load()
	u.unsent = neverConnected || isDialError(err)
	return nil, u
}

// A cancelOnClose is a response body that cancels its request's context when it is closed.
type cancelOnClose struct {
	io.ReadCloser
	cancel context.CancelCauseFunc
}

func (b cancelOnClose) Close() error {
	defer b.cancel(nil)
	return b.ReadCloser.Close()
}

// checkResponse returns the *api.Problem in a response with an error status, and closes its body. It
// also records whether the server honors idempotency keys. Unless the response signals an outage, it
// records that the given address works, and which other addresses the server advertises.
func (c *Client) checkResponse(resp *http.Response, address string, k call) (err error) {
	c.keys.observe(resp)
	if resp.StatusCode < 200 || resp.StatusCode > 299 {
		defer resp.Body.Close()
		err = decodeProblem(resp, k)
	}
	if isOutage(err) {
		return err
	}
	c.addresses.reportFailover(address)
	if c.learnsAddresses {
		c.addresses.markWorking(address, resp.Header.Get(api.AddressesHeader))
	}
	return err
}

// isOutage reports whether err is a reason to try another replica.
func isOutage(err error) bool {
	if p, ok := errors.AsType[*api.Problem](err); ok {
		if p.Type == api.TypeRecovery || p.Type == api.TypeHeld {
			// The database is being recovered, or is older than the node's declaration. All replicas
			// share the database, so each would give the same answer.
			return false
		}
		return p.Status == http.StatusServiceUnavailable || p.Status == http.StatusBadGateway
	}
	return errors.As(err, new(*Unreachable))
}

// notStarted reports whether err proves that the server did not begin the operation.
func notStarted(err error) bool {
	if p, ok := errors.AsType[*api.Problem](err); ok && p.Type == api.TypeNotStarted {
		return true
	}
	u, ok := errors.AsType[*Unreachable](err)
	return ok && u.unsent
}

// An idleLimitedBody fails a download that makes no progress for streamIdleTimeout.
type idleLimitedBody struct {
	io.ReadCloser
	abort func()
}

func (b idleLimitedBody) Read(p []byte) (int, error) {
	timer := time.AfterFunc(streamIdleTimeout, b.abort)
	defer timer.Stop()
	return b.ReadCloser.Read(p)
}
