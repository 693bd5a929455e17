package quorumpeer

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"sync"
	"syscall"
)

const (
	// DefaultPort is the TCP port on which members listen.
	DefaultPort = 7443
	// ListenVariable names the environment variable that sets TCP.Address in the agent.
	ListenVariable = "MUSTER_QUORUM_LISTEN"
)

// A Network connects a member to its peers. Addresses have the form IP:PORT.
type Network interface {
	Listen() (net.Listener, error)
	// Addresses returns where peers can reach the listener, the likeliest first.
	Addresses() []string
	Dial(ctx context.Context, address string) (net.Conn, error)
}

// TCP is the machine's network.
type TCP struct {
	// Address is IP:PORT, :PORT, or empty for DefaultPort on all addresses.
	Address string
	// Primary returns the IP address that peers should try first. It may be nil.
	Primary func() string
}

func (t TCP) parse() (netip.AddrPort, error) {
	address := cmp.Or(t.Address, fmt.Sprint(":", DefaultPort))
	if address[0] == ':' {
		address = "0.0.0.0" + address // Go listens on IPv6 too
	}
	a, err := netip.ParseAddrPort(address)
	if err != nil || a.Port() == 0 {
		return a, fmt.Errorf("%s must be IP:PORT or :PORT, not %q", ListenVariable, t.Address)
	}
	return a, nil
}

// Listen implements Network.
func (t TCP) Listen() (net.Listener, error) {
	a, err := t.parse()
	if err != nil {
		return nil, err
	}
	l, err := net.Listen("tcp", a.String())
	if err != nil {
		return nil, fmt.Errorf("cannot listen for peers on %s: %w; free the port, or set %s=:PORT for muster-host.service", a, rootCause(err), ListenVariable)
	}
	return l, nil
}

// Addresses implements Network.
func (t TCP) Addresses() (addresses []string) {
	a, err := t.parse()
	if err != nil {
		return nil
	}
	if !a.Addr().IsUnspecified() {
		return []string{a.String()}
	}
	add := func(ip netip.Addr) {
		if address := netip.AddrPortFrom(ip, a.Port()).String(); !slices.Contains(addresses, address) {
			addresses = append(addresses, address)
		}
	}
	if t.Primary != nil {
		if ip, err := netip.ParseAddr(t.Primary()); err == nil {
			add(ip)
		}
	}
	all, _ := net.InterfaceAddrs() // on error, the primary address must do
	for _, own := range all {
		if p, err := netip.ParsePrefix(own.String()); err == nil && p.Addr().IsGlobalUnicast() {
			add(p.Addr())
		}
	}
	return addresses
}

// Dial implements Network. It connects from the listener's address, which peers learn that way.
func (t TCP) Dial(ctx context.Context, address string) (net.Conn, error) {
	var d net.Dialer
	if a, err := t.parse(); err == nil && !a.Addr().IsUnspecified() {
		d.LocalAddr = net.TCPAddrFromAddrPort(netip.AddrPortFrom(a.Addr(), 0))
	}
	return d.DialContext(ctx, "tcp", address)
}

// localAddress returns the address at which a process on the same machine reaches a listener.
func localAddress(listening string) string {
	if a, err := netip.ParseAddrPort(listening); err == nil && a.Addr().IsUnspecified() {
		return fmt.Sprint("127.0.0.1:", a.Port())
	}
	return listening
}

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
	near, far := net.Pipe()
	select {
	case l.accepted <- memoryConn{far, n.address}:
		return near, nil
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
