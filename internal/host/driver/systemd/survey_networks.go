package systemd

import (
	"net"
	"net/netip"
	"os"

	"muster.internal/internal/host/agent"
)

// networkTemplate begins the names of the units that stand for networks, as in attached-network@192.0.2.0/24.
const networkTemplate = "attached-network@"

// addNetworks adds a running unit for each network to which the machine is attached, so that a rollout notices
// if one is missing after a reboot. No real unit fails if an interface returns under another name, or not at all.
// Tunnels and bridges are left out, because they come and go with workloads.
func addNetworks(units map[string]agent.Unit) error {
	interfaces, err := net.Interfaces()
	if err != nil {
		return err
	}
	const connected = net.FlagRunning | net.FlagBroadcast
	for _, nic := range interfaces {
		_, err := os.Stat("/sys/class/net/" + nic.Name + "/bridge")
		isBridge := err == nil
		if isBridge || nic.Flags&connected != connected {
			continue
		}
		addresses, err := nic.Addrs()
		if err != nil {
			return err
		}
		for _, network := range lastingNetworks(addresses) {
			units[networkTemplate+network.String()] = agent.Unit{State: agent.UnitRunning, WantedBy: []string{nic.Name + ".device"}}
		}
	}
	return nil
}

// lastingNetworks returns the networks of an interface's addresses. It leaves out single addresses and
// further IPv4 addresses, because those may be virtual addresses that move between nodes.
func lastingNetworks(addresses []net.Addr) (networks []netip.Prefix) {
	for i, address := range addresses {
		prefix, _ := netip.ParsePrefix(address.String()) // an invalid prefix has no global address
		isFurtherIPv4 := prefix.Addr().Is4() && i > 0    // the kernel lists IPv4 addresses first
		isNetwork := prefix.Addr().IsGlobalUnicast() && !prefix.IsSingleIP()
		if isNetwork && !isFurtherIPv4 {
			networks = append(networks, prefix.Masked())
		}
	}
	return networks
}
