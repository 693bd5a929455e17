package vm

import (
	"net"
	"testing"
)

type fakeCaller struct {
	net.Conn
	address net.TCPAddr
	closed  bool
}

func (c *fakeCaller) RemoteAddr() net.Addr { return &c.address }
func (c *fakeCaller) Close() error         { c.closed = true; return nil }

func TestFloodDisplacesOnlyItself(t *testing.T) {
	var h handshakes
	var all []*fakeCaller
	call := func(host int) *fakeCaller {
		c := &fakeCaller{address: net.TCPAddr{IP: net.IPv4(10, 0, 0, byte(host)), Port: len(all)}}
		all = append(all, c)
		h.add(c)
		return c
	}
	flood := func() {
		for i := range 3 * maxHandshakes {
			call(10 + i%4)
		}
	}
	authorized := call(10)
	h.remove(authorized)
	early := call(1)
	flood()
	late := call(1)
	flood()
	open := 0
	for _, c := range all {
		if !c.closed {
			open++
		}
	}
	if authorized.closed || early.closed || late.closed || open != maxHandshakes+1 {
		t.Errorf("closed: authorized %v, early %v, late %v; %d are open", authorized.closed, early.closed, late.closed, open)
	}
}
