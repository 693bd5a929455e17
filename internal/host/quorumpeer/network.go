package quorumpeer

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"net/netip"
	"slices"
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

// TCP implements Network with real TCP connections.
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
	if err == nil && a.Port() != 0 {
		return a, nil
	}
	return a, fmt.Errorf("%s must be IP:PORT or :PORT, not %q", ListenVariable, t.Address)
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
	all, _ := net.InterfaceAddrs() // on error, only the primary address is used
	for _, own := range all {
		if p, err := netip.ParsePrefix(own.String()); err == nil && p.Addr().IsGlobalUnicast() {
			add(p.Addr())
		}
	}
	return addresses
}

// Dial implements Network. It connects from the listener's IP address, because a peer takes a
// connection's source address as the place to reach this member.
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
