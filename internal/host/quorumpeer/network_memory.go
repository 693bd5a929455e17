package quorumpeer

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"sync"
	"syscall"
)

// A Switch connects simulated machines in memory. The zero value is ready for use.
type Switch struct {
	listeners sync.Map // address to *memoryListener
}

// Attach returns the network of the machine with this IP address.
func (s *Switch) Attach(ip netip.Addr) Network {
	return memoryNetwork{s, net.TCPAddrFromAddrPort(netip.AddrPortFrom(ip, DefaultPort))}
}

type memoryNetwork struct {
	*Switch
	address net.Addr
}

func (n memoryNetwork) Addresses() []string { return []string{n.address.String()} }

func (n memoryNetwork) Listen() (net.Listener, error) {
	l := &memoryListener{n, make(chan net.Conn), make(chan struct{})}
	if _, taken := n.listeners.LoadOrStore(n.address.String(), l); taken {
		return nil, fmt.Errorf("cannot listen for peers on %s: %w", n.address, syscall.EADDRINUSE)
	}
	return l, nil
}

func (n memoryNetwork) Dial(ctx context.Context, address string) (net.Conn, error) {
	found, ok := n.listeners.Load(address)
	if !ok {
		return nil, syscall.ECONNREFUSED
	}
	l := found.(*memoryListener)
	client, server := net.Pipe()
	select {
	case l.accepted <- memoryConn{server, n.address}:
		return client, nil
	case <-l.closed:
		return nil, syscall.ECONNREFUSED
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

type memoryListener struct {
	network  memoryNetwork
	accepted chan net.Conn
	closed   chan struct{}
}

func (l *memoryListener) Addr() net.Addr { return l.network.address }

func (l *memoryListener) Accept() (net.Conn, error) {
	select {
	case c := <-l.accepted:
		return c, nil
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

func (l *memoryListener) Close() error {
	if l.network.listeners.CompareAndDelete(l.Addr().String(), l) {
		close(l.closed)
	}
	return nil
}

type memoryConn struct {
	net.Conn
	remote net.Addr
}

func (c memoryConn) RemoteAddr() net.Addr { return c.remote }
