package control

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"net"
	"sync"
	"testing"
	"time"
)

// passing is a TLS server behind a gate that says "hello" to whoever gets in.
func passing(t *testing.T, g *HandshakeLimiter) (address string, trust *tls.Config) {
	t.Helper()
	a, err := OpenAuthority(t.TempDir(), nil, time.Now)
	if err != nil {
		t.Fatal(err)
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	config := a.Config()
	config.GetConfigForClient = g.Acquire
	behind := tls.NewListener(g.Wrap(l), config)
	go func() {
		for {
			c, err := behind.Accept()
			if err != nil {
				return
			}
			go func() {
				defer c.Close()
				io.WriteString(c, "hello")
			}()
		}
	}()
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(a.PEM())
	return l.Addr().String(), &tls.Config{RootCAs: roots}
}

func greet(address string, trust *tls.Config) error {
	c, err := tls.Dial("tcp", address, trust)
	if err != nil {
		return err
	}
	defer c.Close()
	reported, err := io.ReadAll(c)
	if err == nil && string(reported) != "hello" {
		err = errors.New("it said " + string(reported))
	}
	return err
}

// TestGate: many more than there are places get in, each in its turn, though some
// go away in the middle and others never say anything; and every place is free in
// the end.
func TestGate(t *testing.T) {
	g := newHandshakeLimiter(2, time.Minute)
	address, trust := passing(t, g)
	for range 5 {
		silent, err := net.Dial("tcp", address)
		if err != nil {
			t.Fatal(err)
		}
		defer silent.Close()
	}
	var work sync.WaitGroup
	for i := range 40 {
		work.Go(func() {
			if i%4 == 0 {
				if err := tls.Client(severed{t, address}.dial(), trust).Handshake(); err == nil {
					t.Error("a connection that was cut shook hands")
				}
			} else if err := greet(address, trust); err != nil {
				t.Error(err)
			}
		})
	}
	work.Wait()
	for range cap(g.slots) {
		select {
		case g.slots <- struct{}{}:
		case <-time.After(time.Minute):
			t.Fatal("a place was never left")
		}
	}
}

// A severed connection says its hello and is closed.
type severed struct {
	t       *testing.T
	address string
}

func (s severed) dial() net.Conn {
	c, err := net.Dial("tcp", s.address)
	if err != nil {
		s.t.Error(err)
	}
	return hasty{c}
}

type hasty struct{ net.Conn }

func (c hasty) Write(b []byte) (int, error) {
	defer c.Close()
	return c.Conn.Write(b)
}

// TestGateCrowded: whoever waits too long is sent away, and gets in once there is a
// place.
func TestGateCrowded(t *testing.T) {
	g := newHandshakeLimiter(1, time.Millisecond)
	address, trust := passing(t, g)
	g.slots <- struct{}{}
	if err := greet(address, trust); err == nil {
		t.Fatal("it got in, and there was no place")
	}
	g.timeout = time.Minute
	<-g.slots
	if err := greet(address, trust); err != nil {
		t.Fatal(err)
	}
}
