package systemd

import (
	"fmt"
	"net"
	"testing"
)

func TestLastingNetworksLeaveOutAddressesThatMove(t *testing.T) {
	var addresses []net.Addr
	for _, text := range []string{"192.0.2.7/24", "198.51.100.1/24", "2001:db8::7/64", "2001:db8:1::1/128", "fe80::7/64"} {
		ip, network, err := net.ParseCIDR(text)
		if err != nil {
			t.Fatal(err)
		}
		addresses = append(addresses, &net.IPNet{IP: ip, Mask: network.Mask})
	}
	if got, want := fmt.Sprint(lastingNetworks(addresses)), "[192.0.2.0/24 2001:db8::/64]"; got != want {
		t.Errorf("networks = %s, want %s", got, want)
	}
}
