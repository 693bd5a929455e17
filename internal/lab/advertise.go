package lab

import (
	"net"

	"golang.org/x/net/ipv6"
)

// serveRouterAdvertisements answers router solicitations on the bridge (RFC 4861,
// section 4.2) with no default route and no prefixes. iPXE configures both IPv4 and
// IPv6, and would otherwise wait 14 seconds for IPv6.
func (s *Segment) serveRouterAdvertisements() error {
	return s.RunInside(func() error {
		c, err := net.ListenPacket("ip6:ipv6-icmp", "::")
		if err != nil {
			return err
		}
		s.addCloser(c)
		bridge, err := net.InterfaceByName(s.Bridge)
		if err != nil {
			return err
		}
		p := ipv6.NewPacketConn(c)
		if err := p.JoinGroup(bridge, &net.IPAddr{IP: net.ParseIP("ff02::2")}); err != nil {
			return err
		}
		if err := p.SetMulticastInterface(bridge); err != nil {
			return err
		}
		// A hop limit of 255 proves to receivers that the packet was not forwarded.
		if err := p.SetMulticastHopLimit(255); err != nil {
			return err
		}
		go answerSolicitations(c, bridge.Name)
		return nil
	})
}

const (
	routerSolicitation  = 133
	routerAdvertisement = 134
)

// answerSolicitations answers each router solicitation on c with an advertisement to all nodes on the
// bridge, until c is closed.
func answerSolicitations(c net.PacketConn, bridge string) {
	allNodes := &net.IPAddr{IP: net.ParseIP("ff02::1"), Zone: bridge}
	// The advertisement sets only its type and a hop limit of 64. The kernel fills in the checksum.
	// The router lifetime stays 0, which means that the sender is not a default router.
	answer := make([]byte, 16)
	answer[0], answer[4] = routerAdvertisement, 64
	buf := make([]byte, 1500)
	for {
		n, _, err := c.ReadFrom(buf)
		if err != nil {
			return
		}
		if n >= 8 && buf[0] == routerSolicitation {
			c.WriteTo(answer, allNodes)
		}
	}
}
