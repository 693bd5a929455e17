package vm

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"

	"muster.internal/api/resource"
	"muster.internal/internal/host/tool"
)

// keepOnBridge returns the tap device of the running guest v to its bridge. libvirt attaches it only when
// the guest starts, and a bridge loses its ports when the node's network is restarted. keepOnBridge returns
// an error if the guest remains cut off.
func keepOnBridge(v *resource.VM) error {
	if v.Bridge == "" {
		return nil
	}
	tap, err := findTap(v)
	if err != nil {
		return err
	}
	if tap == nil {
		return nil // the guest has just stopped, or libvirt is still creating it
	}
	bridge, err := netlink.LinkByName(v.Bridge)
	if err != nil {
		return fmt.Errorf("the guest has no network, because its bridge %s is missing; create the bridge again", v.Bridge)
	}
	switch tap.Attrs().MasterIndex {
	case bridge.Attrs().Index:
		return checkForwarding(v.Bridge)
	case 0:
		if err := netlink.LinkSetMaster(tap, bridge); err != nil {
			return fmt.Errorf("the guest has no network: cannot attach %s to the bridge %s: %w", tap.Attrs().Name, v.Bridge, err)
		}
		return nil
	}
	// Someone has moved the device on purpose, for example to isolate the guest.
	return fmt.Errorf("the guest is not on its bridge; to return it, run ip link set %s master %s", tap.Attrs().Name, v.Bridge)
}

// findTap returns the guest's tap device, or nil. libvirt gives it the guest's MAC address, with fe as the first byte.
func findTap(v *resource.VM) (netlink.Link, error) {
	links, err := netlink.LinkList()
	if errors.Is(err, netlink.ErrDumpInterrupted) {
		return nil, nil // a device was added or removed meanwhile, and the next probe looks again
	}
	if err != nil {
		return nil, fmt.Errorf("cannot list the network devices: %w", err)
	}
	want := "fe" + strings.ToLower(v.MACAddress()[2:])
	i := slices.IndexFunc(links, func(l netlink.Link) bool { return l.Type() == "tuntap" && l.Attrs().HardwareAddr.String() == want })
	if i < 0 {
		return nil, nil
	}
	return links[i], nil
}

// checkForwarding returns an error if iptables drops the packets that cross the bridge. Docker causes that
// when it starts: it makes bridged packets pass the chain FORWARD, and sets that chain's policy to DROP.
func checkForwarding(bridge string) error {
	filtered, _ := os.ReadFile("/proc/sys/net/bridge/bridge-nf-call-iptables") // missing without br_netfilter
	if strings.TrimSpace(string(filtered)) != "1" {
		return nil
	}
	rules := &tool.Tail{Limit: 1 << 20}
	if err := tool.RunTo(rules, []string{"iptables", "--wait", "--list-rules"}, probeTimeout, nil); err != nil {
		return nil // most nodes have no iptables
	}
	if !dropsBridged(rules.String(), bridge) {
		return nil
	}
	return fmt.Errorf("the guest has no network, because iptables drops what crosses %[1]s, as it does once Docker runs; "+
		"run iptables -A FORWARD -i %[1]s -o %[1]s -j ACCEPT, now and at each boot", bridge)
}

// dropsBridged reports whether rules, from iptables --list-rules, certainly let no new connection cross the bridge.
func dropsBridged(rules, bridge string) bool {
	if !strings.Contains(rules, "-P FORWARD DROP\n") {
		return false
	}
	for rule := range strings.Lines(rules) {
		if mayAcceptBridged(strings.Fields(rule), bridge) {
			return false
		}
	}
	return true
}

// mayAcceptBridged reports whether a rule could accept a new connection across the bridge. A condition
// that it does not know counts as met.
func mayAcceptBridged(rule []string, bridge string) (accepts bool) {
	for i := 1; i < len(rule); i++ {
		option, value := rule[i-1], rule[i]
		isNegated := i > 1 && rule[i-2] == "!"
		switch option {
		case "-A":
			if value == "INPUT" || value == "OUTPUT" {
				return false
			}
		case "-i", "-o":
			prefix, isWildcard := strings.CutSuffix(value, "+")
			matches := value == bridge || (isWildcard && strings.HasPrefix(bridge, prefix))
			if matches == isNegated {
				return false
			}
		case "--ctstate":
			if value == "RELATED,ESTABLISHED" && !isNegated {
				return false
			}
		case "-j":
			accepts = value == "ACCEPT" || value == "NFQUEUE"
		}
	}
	return accepts
}
