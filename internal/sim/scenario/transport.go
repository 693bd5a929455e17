package scenario

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httptrace"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/control"
)

// A transport is the http.RoundTripper of one of an agent's clients. It sends requests over the simulated
// network.
type transport struct {
	m     *machine
	trust client.Trust

	// The transport has one connection, which lasts until it is closed or the control plane restarts.
	server *control.Control // nil without a connection
	tls    *tls.ConnectionState
}

// A call is one HTTP request, as the agent sees it. The network may deliver it twice; see exchange.
type call struct {
	m         *machine
	transport *transport
	kernel    *kernel
	thread    *thread // waits for the response
	request   *http.Request
	body      []byte

	response *http.Response
	err      error
	isOver   bool        // the agent has stopped waiting
	isHeld   bool        // the thread's timers are suspended
	isClosed bool        // the control plane has learned that the agent closed the connection
	polls    []*exchange // the copies of the request that the control plane has held open
}

// RoundTrip blocks the agent's thread until the response arrives, or the client's own time limits end the
// request's context.
func (t *transport) RoundTrip(r *http.Request) (*http.Response, error) {
	w, k, ctx := t.m.w, t.m.kernel, r.Context()
	body, err := readBody(r)
	if err != nil {
		return nil, err
	}
	if ctx.Err() != nil {
		return nil, context.Cause(ctx)
	}
	c := &call{m: t.m, transport: t, kernel: k, thread: k.current, request: r, body: body}
	if !c.hasRoute() {
		if k.Sleep(ctx, dialTimeout) != nil {
			return nil, context.Cause(ctx)
		}
		return nil, errNoRoute
	}
	if trace := httptrace.ContextClientTrace(ctx); trace != nil {
		trace.GotConn(httptrace.GotConnInfo{})
	}
	w.sendCall(c)
	k.await(func() bool { return c.isOver || ctx.Err() != nil })
	if c.isOver {
		return c.response, c.err
	}
	c.isOver = true
	c.resumeTimers()
	w.plane.closeCall(c)
	return nil, context.Cause(ctx)
}

func (t *transport) CloseIdleConnections() { t.server = nil }

func readBody(r *http.Request) ([]byte, error) {
	if r.Body == nil {
		return nil, nil
	}
	defer r.Body.Close()
	return io.ReadAll(r.Body)
}

// connect makes the decisions of a TLS handshake, unless the transport is connected. The server chooses
// its certificate for the CAs that the client names, and the client verifies it by the machine's clock.
func (t *transport) connect(server *control.Control, host string) error {
	if t.server == server && t.tls.ServerName == host {
		return nil
	}
	config, err := t.trust.TLSConfig()
	if err != nil {
		return err
	}
	offered, err := server.Core.Authority.Config().GetCertificate(&tls.ClientHelloInfo{SupportedProtos: config.NextProtos})
	if err != nil {
		return err
	}
	if _, err := offered.Leaf.Verify(x509.VerifyOptions{DNSName: host, Roots: config.RootCAs, CurrentTime: t.m.now()}); err != nil {
		return &tls.CertificateVerificationError{Err: err}
	}
	t.server, t.tls = server, &tls.ConnectionState{ServerName: host, PeerCertificates: []*x509.Certificate{offered.Leaf}}
	return nil
}

// hasRoute reports whether messages can pass between the machine and the call's address.
func (c *call) hasRoute() bool { return !c.m.isIsolated() && c.m.w.blocked[c.request.URL.Host] == 0 }

// isAwaited reports whether the agent is still waiting for the response.
func (c *call) isAwaited() bool { return !c.isOver && !c.kernel.isHalted }

// complete ends the agent's wait, unless it has ended already.
func (c *call) complete(response *http.Response, err error) {
	if !c.isAwaited() {
		return
	}
	c.isOver, c.response, c.err = true, response, err
	c.resumeTimers()
	for _, q := range c.polls {
		c.m.w.plane.abandonPoll(q) // a duplicate of the request may still be open
	}
	c.kernel.run()
}

// suspendTimers suspends the client's time limits while the control plane holds its poll open. That takes
// the place of the server's keepalives, and of repeating the poll every minute.
func (c *call) suspendTimers() {
	c.isHeld = true
	for _, t := range c.thread.timers {
		t.suspend()
	}
}

// resumeTimers undoes suspendTimers.
func (c *call) resumeTimers() {
	if !c.isHeld {
		return
	}
	c.isHeld = false
	for _, t := range c.thread.timers {
		t.restart()
	}
}

// newServerRequest returns a machine's request as the control plane's HTTP server would pass it to the API.
// certificate is the client's, and may be nil.
func (m *machine) newServerRequest(ctx context.Context, sent *http.Request, body []byte, certificate *tls.Certificate) *http.Request {
	r := sent.Clone(ctx)
	r.Proto, r.ProtoMajor, r.ProtoMinor = "HTTP/1.1", 1, 1
	r.Body = io.NopCloser(bytes.NewReader(body))
	r.RemoteAddr = net.JoinHostPort(m.node.Address, "40000")
	r.Header.Del(api.KeepaliveHeader) // the API would send keepalives in real time
	r.TLS = new(tls.ConnectionState)
	if certificate != nil {
		r.TLS.PeerCertificates = []*x509.Certificate{certificate.Leaf}
	}
	return r
}

// An instantTransport passes anonymous requests straight to the control plane, which must be running.
type instantTransport struct {
	m          *machine
	losesReply bool // the next reply is lost
}

func (t *instantTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	body, err := readBody(r)
	if err != nil {
		return nil, err
	}
	recorder := httptest.NewRecorder()
	t.m.w.plane.serve(recorder, t.m.newServerRequest(t.m.w.ctx, r, body, nil))
	if t.losesReply {
		t.losesReply = false
		return nil, errReset
	}
	return recorder.Result(), nil
}
