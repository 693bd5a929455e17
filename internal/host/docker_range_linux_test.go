package host

import (
	"net"
	"testing"
)

func TestDockerBridgeMustNotHideControlPlane(t *testing.T) {
	for _, c := range []struct {
		node, server string
		refused      bool
	}{
		{"10.0.0.5", "172.17.5.1", true},
		{"10.0.0.5", "172.18.5.1", false},
		{"172.17.0.5", "172.17.5.1", false},
		{"172.17.0.5", "172.18.5.1", true},
		{"10.0.0.5", "2001:db8::1", false},
	} {
		local := &net.IPNet{IP: net.ParseIP(c.node).To4(), Mask: net.CIDRMask(24, 32)}
		if err := checkBridgeRange([]net.IP{net.ParseIP(c.server)}, []net.Addr{local}); (err != nil) != c.refused {
			t.Errorf("%+v: %v", c, err)
		}
	}
}
