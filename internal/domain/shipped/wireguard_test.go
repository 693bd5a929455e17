package shipped

import (
	"strings"
	"testing"
)

func newOverlayNode(t *testing.T) stubbedNode {
	n := newStubbedNode(t, "cat", "awk", "grep")
	for _, program := range []string{"ip", "ss", "nft", "sleep", "systemd-notify"} {
		n.stub(program, "")
	}
	n.stub("wg", `[ "$1" != syncconf ] || cat >config`)
	n.write("key", "[Interface]\n")
	n.write("peers", "")
	return n
}

// tunnel runs tunnel.sh on a node where the link exists.
func (n stubbedNode) tunnel(command string) string {
	return n.run("wireguard/tunnel.sh", command,
		"set -eu", "set -eu; OVERLAY_NETWORK=10.213.0.0/16 OVERLAY_ADDRESS=10.213.0.1 OVERLAY_PORT=51820 RUNTIME_DIRECTORY=.",
		"/var/lib/muster-host/wireguard.conf", "key", "/etc/muster-wireguard/peers.conf", "peers", "/sys/class/net/$link", ".")
}

// WireGuard's default of 1420 needs a network that carries 1500 bytes or fragments.
func TestOverlayFitsNarrowNetworks(t *testing.T) {
	calls := newOverlayNode(t).tunnel("run")
	if !strings.Contains(calls, "ip link set dev muster-wg mtu 1280 up\nsystemd-notify --ready") {
		t.Errorf("the link was not brought up with an MTU of 1280:\n%s", calls)
	}
}

func TestOverlayRestartsWithoutItsRoute(t *testing.T) {
	n := newOverlayNode(t)
	n.stub("sleep", `[ "$(grep -c ^sleep calls)" -lt 5 ]`)
	n.stub("ip", `case "$*" in *"route show exact"*) [ "$(grep -c ^sleep calls)" -ge 3 ] || echo 10.213.0.0/16 ;; esac`)
	if calls := n.tunnel("run"); strings.Count(calls, "sleep 2") != 3 {
		t.Errorf("the tunnel did not end at the third check, when its route was gone:\n%s", calls)
	}
}
