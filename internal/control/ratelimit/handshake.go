package ratelimit

import (
	"crypto/tls"
	"errors"
	"net"
	"runtime"
	"sync/atomic"
	"time"
)

// A HandshakeLimiter limits how many TLS handshakes compute their expensive step at
// once. Without it, when a whole fleet reconnects, the handshakes share the CPUs and
// all finish after their clients have timed out, while established connections starve.
//
// An idle connection holds no slot: a slot is acquired when the ClientHello arrives and
// released when the response is written.
type HandshakeLimiter struct {
	slots   chan struct{}
	timeout time.Duration
}

// handshakeQueueTimeout is half of our clients' handshake timeout. A client that has
// waited longer is likely to give up before the handshake completes.
const handshakeQueueTimeout = 5 * time.Second

func newHandshakeLimiter(slots int, timeout time.Duration) *HandshakeLimiter {
	return &HandshakeLimiter{make(chan struct{}, slots), timeout}
}

// NewHandshakeLimiter returns a limiter with two slots per CPU: one running and one
// ready to run.
func NewHandshakeLimiter() *HandshakeLimiter {
	return newHandshakeLimiter(2*runtime.GOMAXPROCS(0), handshakeQueueTimeout)
}

var errTooManyHandshakes = errors.New("too many pending TLS handshakes; retry later")

// Acquire waits for a slot. Use it as tls.Config.GetConfigForClient, on a listener
// returned by Wrap.
func (lim *HandshakeLimiter) Acquire(hello *tls.ClientHelloInfo) (*tls.Config, error) {
	c := hello.Conn.(*limitedConn)
	late := time.NewTimer(lim.timeout)
	defer late.Stop()
	select {
	case lim.slots <- struct{}{}:
		c.holdsSlot.Store(true)
		return nil, nil
	case <-late.C:
		return nil, errTooManyHandshakes
	case <-hello.Context().Done():
		return nil, hello.Context().Err()
	}
}

// Wrap returns a listener whose connections release their slot when they respond or
// close.
func (lim *HandshakeLimiter) Wrap(l net.Listener) net.Listener { return &limitedListener{l, lim} }

type limitedListener struct {
	net.Listener
	limiter *HandshakeLimiter
}

func (l *limitedListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &limitedConn{Conn: c, limiter: l.limiter}, nil
}

// A limitedConn releases its handshake slot on the first write.
type limitedConn struct {
	net.Conn
	limiter   *HandshakeLimiter
	holdsSlot atomic.Bool
}

func (c *limitedConn) Write(b []byte) (int, error) {
	c.releaseSlot()
	return c.Conn.Write(b)
}

func (c *limitedConn) Close() error {
	c.releaseSlot()
	return c.Conn.Close()
}

func (c *limitedConn) releaseSlot() {
	if c.holdsSlot.CompareAndSwap(true, false) {
		<-c.limiter.slots
	}
}
