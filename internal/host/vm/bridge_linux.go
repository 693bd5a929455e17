package vm

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"

	"muster.internal/api/resource"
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
		return nil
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
