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

// failoverTimeouts limit how long a client waits for a silent server. The kernel of a frozen
// replica, or a relay that has lost a connection, still acknowledges data.
type failoverTimeouts struct {
	connect     time.Duration // until the TLS handshake is complete
	silence     time.Duration // between keepalives
	slowSilence time.Duration // between api.SlowKeepalives
}

var defaultFailoverTimeouts = failoverTimeouts{
	connect: 5 * time.Second, silence: 5 * api.KeepaliveInterval / 2, slowSilence: 3 * api.SlowKeepaliveInterval / 2,
}

var errSilent error = silenceError{}

// A silenceError is a timeout, in the sense of net.Error.
type silenceError struct{}

func (silenceError) Error() string { return "it stopped responding" }
func (silenceError) Timeout() bool { return true }

// send sends a request to the address in use. If it provably did not start there, send tries
// each of the others, which is safe for every request. It returns an error status as an
// *api.Problem. body returns the request body, and may be nil.
func (c *Client) send(ctx context.Context, k call, body func() io.Reader, size int64) (*http.Response, error) {
	var first error
	for tried := 1; ; tried++ {
		address, count, advertises := c.addresses.current()
		req, err := c.newRequest(ctx, address, k, body, size)
		if err != nil {
			return nil, err
		}
		var silence time.Duration
		switch {
		case count > 1 && advertises && k.stream == nil: // the server sends no keepalives during an upload
			req.Header.Set(api.KeepaliveHeader, "1")
			silence = c.timeouts.silence
		case k.wait > 0 && c.hasCertificate: // other clients have HTTP/2 pings
			req.Header.Set(api.KeepaliveHeader, api.SlowKeepalives)
			silence = c.timeouts.slowSilence
		}
		resp, err := c.roundTrip(req, address, count > 1, silence)
		if err == nil {
			if err = c.checkResponse(resp, address, k); err == nil {
				return resp, nil
			}
		}
		if isOutage(err) && !errors.Is(ctx.Err(), context.Canceled) {
			c.addresses.markFailed(address, err)
		}
		var p *api.Problem
		isProblem := errors.As(err, &p)
		if !notStarted(err) || isProblem && k.stream != nil || ctx.Err() != nil {
			return nil, err
		}
		if first == nil || explanatory(err) > explanatory(first) {
			first = err
		}
		if tried >= count {
			var u *Unreachable
			if errors.As(first, &u) {
				u.OtherAddresses = count - 1
			}
			return nil, first
		}
	}
}

// explanatory ranks the errors of several addresses: a replica's own explanation is the most
// useful, and a failure to connect the least, because it would hide a certificate error.
func explanatory(err error) int {
	var op *net.OpError
	switch {
	case errors.As(err, new(*api.Problem)):
		return 2
	case errors.As(err, &op) && op.Op == "dial", errors.Is(err, errSilent):
		return 0
	}
	return 1
}

// roundTrip performs one request. With canFailOver it gives up early on a replica that does
// not complete the handshake, and unless silence is zero, on a server that is silent that long.
func (c *Client) roundTrip(req *http.Request, address string, canFailOver bool, silence time.Duration) (*http.Response, error) {
	ctx, cancel := context.WithCancelCause(req.Context())
	var connected atomic.Bool
	var answered atomic.Bool
	timer := time.AfterFunc(c.timeouts.connect, func() {
		if !answered.Load() && (connected.Load() && silence > 0 || !connected.Load() && canFailOver) {
			cancel(errSilent)
		}
	})
	defer timer.Stop()
	resp, err := c.http.Do(req.WithContext(httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		GotConn:        func(httptrace.GotConnInfo) { connected.Store(true); timer.Reset(silence) },
		Got1xxResponse: func(int, textproto.MIMEHeader) error { timer.Reset(min(silence, c.timeouts.slowSilence)); return nil },
	})))
	answered.Store(true)
	if err == nil {
		resp.Body = cancelOnClose{resp.Body, cancel}
		return resp, nil
	}
	if context.Cause(ctx) == errSilent {
		err = errSilent
	}
	if err == errSilent || ctx.Err() == context.DeadlineExceeded {
		c.http.CloseIdleConnections() // they are probably just as dead
	}
	cancel(nil)
	u := unreachable(address, err)
	// net/http dials again only if it is safe to repeat the request.
	var op *net.OpError
	u.unsent = c.tracesConnections && !connected.Load() || errors.As(err, &op) && op.Op == "dial"
	return nil, u
}

type cancelOnClose struct {
	io.ReadCloser
	cancel context.CancelCauseFunc
}

func (b cancelOnClose) Close() error {
	defer b.cancel(nil)
	return b.ReadCloser.Close()
}

// checkResponse learns from the headers of a response. For an error status it closes the body
// and returns the problem.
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
	var p *api.Problem
	if errors.As(err, &p) {
		if p.Type == api.TypeRecovery || p.Type == api.TypeHeld { // every replica would say the same
			return false
		}
		return p.Status == http.StatusServiceUnavailable || p.Status == http.StatusBadGateway
	}
	return errors.As(err, new(*Unreachable))
}

// notStarted reports whether err proves that the server did not begin the operation.
func notStarted(err error) bool {
	var p *api.Problem
	var u *Unreachable
	return errors.As(err, &p) && p.Type == api.TypeNotStarted || errors.As(err, &u) && u.unsent
}

// An idleLimitedBody fails a download that makes no progress for streamIdleTimeout.
type idleLimitedBody struct {
	io.ReadCloser
	abort func()
}

func (b idleLimitedBody) Read(p []byte) (int, error) {
	defer time.AfterFunc(streamIdleTimeout, b.abort).Stop()
	return b.ReadCloser.Read(p)
}
