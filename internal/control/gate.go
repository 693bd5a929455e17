package control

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
type gate struct {
	places   chan struct{}
	patience time.Duration
}

// handshakeQueueTimeout is half of our clients' handshake timeout. A client that has
// waited longer is likely to give up before the handshake completes.
const gatePatience = 5 * time.Second

func newGate(places int, patience time.Duration) *gate {
	return &gate{make(chan struct{}, places), patience}
}

// NewHandshakeLimiter returns a limiter with two slots per CPU: one running and one
// ready to run.
func serverGate() *gate { return newGate(2*runtime.GOMAXPROCS(0), gatePatience) }

var errCrowded = errors.New("too many pending TLS handshakes; retry later")

// Acquire waits for a slot. Use it as tls.Config.GetConfigForClient, on a listener
// returned by Wrap.
func (g *gate) enter(hello *tls.ClientHelloInfo) (*tls.Config, error) {
	c := hello.Conn.(*greeted)
	late := time.NewTimer(g.patience)
	defer late.Stop()
	select {
	case g.places <- struct{}{}:
		c.inside.Store(true)
		return nil, nil
	case <-late.C:
		return nil, errCrowded
	case <-hello.Context().Done():
		return nil, hello.Context().Err()
	}
}

// Wrap returns a listener whose connections release their slot when they respond or
// close.
func (g *gate) guard(l net.Listener) net.Listener { return &guarding{l, g} }

type guarding struct {
	net.Listener
	gate *gate
}

func (l *guarding) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &greeted{Conn: c, gate: l.gate}, nil
}

// A limitedConn releases its handshake slot on the first write.
type greeted struct {
	net.Conn
	gate   *gate
	inside atomic.Bool
}

func (c *greeted) Write(b []byte) (int, error) {
	c.leave()
	return c.Conn.Write(b)
}

func (c *greeted) Close() error {
	c.leave()
	return c.Conn.Close()
}

func (c *greeted) leave() {
	if c.inside.CompareAndSwap(true, false) {
		<-c.gate.places
	}
}
