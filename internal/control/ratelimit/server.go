package ratelimit

import (
	"context"
	"crypto/tls"
	"log/slog"
	"math"
	"net"
	"net/http"
	"time"
)

type connKey struct{}

// NewServer returns an HTTP server with the limits that apply to every route. Serve it on a
// listener returned by Wrap. config is nil for a server without TLS.
func (lim *ConnLimiter) NewServer(h http.Handler, config *tls.Config) *http.Server {
	if config != nil {
		config.GetConfigForClient = lim.AwaitHandshake
	}
	return &http.Server{
		Handler:                      http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { serveLimited(h, w, r) }),
		TLSConfig:                    config,
		ReadHeaderTimeout:            HeaderTimeout,
		IdleTimeout:                  IdleTimeout,
		MaxHeaderBytes:               MaxHeaderBytes,
		DisableGeneralOptionsHandler: true, // that handler would read a body without a deadline
		HTTP2:                        &http.HTTP2Config{MaxConcurrentStreams: MaxStreams, MaxReadFrameSize: 16 << 10, WriteByteTimeout: WriteTimeout},
		ErrorLog:                     slog.NewLogLogger(lim.log.Handler(), slog.LevelDebug), // mostly failed handshakes from anonymous clients
		ConnContext: func(ctx context.Context, c net.Conn) context.Context {
			if t, ok := c.(*tls.Conn); ok {
				c = t.NetConn()
			}
			return context.WithValue(ctx, connKey{}, c)
		},
	}
}

// serveLimited serves a request with h, under read and write deadlines. While h runs, the request's estimated
// memory counts against the memory limit of the connection.
func serveLimited(h http.Handler, w http.ResponseWriter, r *http.Request) {
	out := &limitedResponse{ResponseWriter: w, conn: r.Context().Value(connKey{}).(*conn)}
	out.begin(r)
	defer out.end()
	if r.ContentLength != 0 {
		// Set the deadline here, because net/http waits for the body even if the handler does not read it.
		_ = http.NewResponseController(w).SetReadDeadline(time.Now().Add(BodyTimeout))
	}
	h.ServeHTTP(out, r)
}

// A limitedResponse is a ResponseWriter that aborts a response if the client stops reading.
// There is a deadline only during a write, so a long poll or a stream may be silent for any time.
type limitedResponse struct {
	http.ResponseWriter
	conn    *conn
	cost    int64
	written int
}

const (
	// bufferedBytes is how much of a response net/http buffers without touching the connection.
	bufferedBytes = 2 << 10
	// maxBodyCost is the most memory that a request's body is charged to its connection. It equals HTTP/2's
	// receive window, and the largest body that an anonymous client may send. Larger bodies count against a
	// separate memory budget in package httpapi.
	maxBodyCost = 1 << 20
)

// begin estimates the memory of a request, charges it to the connection, and marks the connection as used.
func (w *limitedResponse) begin(r *http.Request) {
	w.cost = requestCost + int64(len(r.RequestURI))
	for name, values := range r.Header {
		for _, v := range values {
			w.cost += int64(headerCost + len(name) + len(v))
		}
	}
	body := min(r.ContentLength, maxBodyCost)
	if body < 0 { // the length is unknown
		body = maxBodyCost
	}
	w.cost += body
	c, lim := w.conn, w.conn.limiter
	c.requests.Add(1)
	c.update(func() {
		c.received = 0
		c.inRequests += w.cost
		c.base = http1Cost
		if r.ProtoMajor == 2 {
			c.base = http2Cost
		}
		// The TLS handshake normally moves a connection out of the pool lim.connecting. Without TLS,
		// the first request does.
		if c.owner.pool == &lim.connecting {
			lim.attach(c, &lim.anonymous, c.source, math.MaxInt64)
		}
		lim.clock++
		c.used = lim.clock
		c.owner.conns.MoveToBack(c.element)
	})
}

// end releases the memory that begin charged.
func (w *limitedResponse) end() {
	w.setDeadline(time.Now().Add(WriteTimeout)) // net/http flushes its buffer after the handler returns
	w.conn.update(func() { w.conn.inRequests -= w.cost })
	w.conn.requests.Add(-1)
}

func (w *limitedResponse) setDeadline(t time.Time) {
	_ = http.NewResponseController(w.ResponseWriter).SetWriteDeadline(t) // fails only if the connection is closed
}

func (w *limitedResponse) Unwrap() http.ResponseWriter { return w.ResponseWriter }

func (w *limitedResponse) WriteHeader(status int) {
	if status < http.StatusOK { // an interim response is sent at once
		w.setDeadline(time.Now().Add(WriteTimeout))
		defer w.setDeadline(time.Time{})
	}
	w.ResponseWriter.WriteHeader(status)
}

// Write sends b in chunks, each with its own deadline, so that a slow client succeeds and a stalled one fails.
func (w *limitedResponse) Write(b []byte) (n int, err error) {
	w.written += len(b)
	if w.written <= bufferedBytes {
		return w.ResponseWriter.Write(b)
	}
	if c := w.conn; len(b) > requestCost {
		// Charge b to the connection while it is being written. The charge is capped, so that a single
		// large response does not exceed the memory limit and get its own connection closed.
		var held int64
		c.update(func() {
			held = min(int64(len(b)), c.owner.share/2, c.owner.pool.budget/4)
			c.inRequests += held
		})
		defer c.update(func() { c.inRequests -= held })
	}
	for n < len(b) {
		w.setDeadline(time.Now().Add(WriteTimeout))
		part, err := w.ResponseWriter.Write(b[n:min(len(b), n+WriteChunk)])
		n += part
		if err != nil {
			return n, err
		}
	}
	w.setDeadline(time.Time{})
	return n, nil
}

func (w *limitedResponse) Flush() { _ = w.FlushError() }

func (w *limitedResponse) FlushError() error {
	w.setDeadline(time.Now().Add(WriteTimeout))
	if err := http.NewResponseController(w.ResponseWriter).Flush(); err != nil {
		return err
	}
	w.setDeadline(time.Time{})
	return nil
}
