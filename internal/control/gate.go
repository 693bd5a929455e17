package control

import (
	"crypto/tls"
	"errors"
	"net"
	"runtime"
	"sync/atomic"
	"time"
)

// A gate lets a few connections at once have the costly part of their TLS
// handshake computed. When a whole fleet comes back at the same moment, handshakes
// that share the processors would all end late together, each after its client had
// given up, and whoever is connected already would wait behind all of them.
//
// Nobody holds a place who only keeps silent: one is taken when the client's hello
// is there, and left when the answer to it is written.
type gate struct {
	places   chan struct{}
	patience time.Duration
}

// gatePatience is half of what our clients wait for a handshake: whoever was here
// for longer has gone, or is about to.
const gatePatience = 5 * time.Second

func newGate(places int, patience time.Duration) *gate {
	return &gate{make(chan struct{}, places), patience}
}

// serverGate has a place for each processor, and one more that is ready then.
func serverGate() *gate { return newGate(2*runtime.GOMAXPROCS(0), gatePatience) }

var errCrowded = errors.New("too many handshakes wait: come back later")

// enter is for tls.Config.GetConfigForClient. It waits for a place.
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

// guard makes connections of a listener pass the gate.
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

// A greeted connection leaves the gate with the first that is written to it.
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
