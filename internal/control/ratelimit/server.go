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
		DisableGeneralOptionsHandler: true, // it would read a body without a deadline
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

// serveLimited charges a request to its connection while h serves it.
func serveLimited(h http.Handler, w http.ResponseWriter, r *http.Request) {
	out := &limitedResponse{ResponseWriter: w, conn: r.Context().Value(connKey{}).(*conn)}
	out.begin(r)
	defer out.end()
	if r.ContentLength != 0 { // net/http also waits for a body that the handler does not read
		_ = http.NewResponseController(w).SetReadDeadline(time.Now().Add(BodyTimeout))
	}
	h.ServeHTTP(out, r)
}

// A limitedResponse ends a response that the client stops reading. There is a deadline only
// during a write, so a long poll or a stream may be silent for any time.
type limitedResponse struct {
	http.ResponseWriter
	conn    *conn
	cost    int64
	written int
}

const (
	// bufferedBytes is how much of a response net/http buffers without touching the connection.
	bufferedBytes = 2 << 10
	// maxBodyCost is HTTP/2's receive window, and the largest anonymous body. Larger bodies
	// have their own budget in package httpapi.
	maxBodyCost = 1 << 20
)

func (w *limitedResponse) begin(r *http.Request) {
	w.cost = requestCost + int64(len(r.RequestURI))
	for name, values := range r.Header {
		for _, v := range values {
			w.cost += int64(headerCost + len(name) + len(v))
		}
	}
	body := min(r.ContentLength, maxBodyCost)
	if body < 0 {
		body = maxBodyCost
	}
	w.cost += body
	c, lim := w.conn, w.conn.limiter
	c.requests.Add(1)
	c.update(func() {
		c.base, c.received, c.inRequests = http1Cost, 0, c.inRequests+w.cost
		if r.ProtoMajor == 2 {
			c.base = http2Cost
		}
		if c.owner.pool == &lim.connecting { // no TLS
			lim.attach(c, &lim.anonymous, c.source, math.MaxInt64)
		}
		lim.clock++
		c.used = lim.clock
		c.owner.conns.MoveToBack(c.element)
	})
}

func (w *limitedResponse) end() {
	w.setDeadline(time.Now().Add(WriteTimeout)) // for the rest of the buffer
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

func (w *limitedResponse) Write(b []byte) (n int, err error) {
	if w.written += len(b); w.written <= bufferedBytes {
		return w.ResponseWriter.Write(b)
	}
	if c := w.conn; len(b) > requestCost {
		var held int64
		c.update(func() {
			held = min(int64(len(b)), c.owner.share/2, c.owner.pool.budget/4) // one response always fits
			c.inRequests += held
		})
		defer c.update(func() { c.inRequests -= held })
	}
	for n < len(b) {
		w.setDeadline(time.Now().Add(WriteTimeout))
		part, err := w.ResponseWriter.Write(b[n:min(len(b), n+WriteChunk)])
		if n += part; err != nil {
			return n, err
		}
	}
	w.setDeadline(time.Time{})
	return n, nil
}

func (w *limitedResponse) Flush() { _ = w.FlushError() }

func (w *limitedResponse) FlushError() error {
	w.setDeadline(time.Now().Add(WriteTimeout))
	err := http.NewResponseController(w.ResponseWriter).Flush()
	if err == nil {
		w.setDeadline(time.Time{})
	}
	return err
}
