package agent

import (
	"fmt"
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// A node is removed once its agent reports that it has released its resources. Those that connect
// the machine are therefore released after that report.

// triggerLeave marks the apply that releases them. Its report is not sent.
const triggerLeave = "leave"

const reasonDeferred = "will be released after this report, because the machine may lose its connection with it"

// networkPaths lists the beginnings of the paths that configure a machine's connections, and
// networkServices those of the services that read them.
var (
	networkPaths = []string{
		"/etc/systemd/network", "/etc/systemd/resolved", "/etc/netplan", "/etc/network", "/etc/NetworkManager", "/etc/sysconfig/network",
		"/etc/wireguard", "/etc/openvpn", "/etc/resolv.conf", "/etc/hosts",
	}
	networkServices = []string{"systemd-networkd", "systemd-resolved", "NetworkManager", "networking", "wg-quick@", "openvpn"}
)

// mayDisconnect reports whether releasing o can cut the machine off from the control plane.
func mayDisconnect(o resource.Owned) bool {
	return configuresNetwork(o.Ref) || slices.ContainsFunc(slices.Concat(o.RestartOn, o.ReloadOn), configuresNetwork)
}

func configuresNetwork(ref resource.Ref) bool {
	beginsKey := func(prefix string) bool { return strings.HasPrefix(ref.Key(), prefix) }
	switch kind := ref.Kind(); {
	case kind.IsPath():
		return slices.ContainsFunc(networkPaths, beginsKey)
	case kind == resource.KindService:
		return slices.ContainsFunc(networkServices, beginsKey)
	}
	return ref == resource.NetworkRef
}

// finishRetirement releases what was deferred, deletes the node's identity and returns ErrRetired.
func (n *node) finishRetirement() error {
	if n.hasDeferred {
		if _, err := n.link.Apply(n.state.Declaration, triggerLeave); err != nil {
			n.link.Log("cannot release this machine's network configuration: " + err.Error())
		}
	}
	if err := n.link.DeleteIdentity(); err != nil {
		return fmt.Errorf("all resources were released, but this machine's identity cannot be deleted: %w", err)
	}
	return ErrRetired
}
