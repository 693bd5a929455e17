package initrd

import (
	"context"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"path"
	"strings"
	"time"

	"github.com/vishvananda/netlink"

	"muster.internal/internal/host/hardware"
)

// linkWait is how long to wait for a NIC to appear and have a carrier.
const linkWait = 30 * time.Second

// NetworkUp assigns an address to the NIC with this MAC address and waits for its
// carrier. It returns the NIC's name.
func NetworkUp(ctx context.Context, sys fs.FS, mac string, addr netip.Prefix, gateway netip.Addr) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, linkWait)
	defer cancel()
	nic, err := awaitNIC(ctx, sys, mac)
	if err != nil {
		return "", err
	}
	if err := netlink.LinkSetUp(linkNamed("lo")); err != nil {
		return nic, fmt.Errorf("bringing up lo: %w", err)
	}
	if err := netlink.LinkSetUp(linkNamed(nic)); err != nil {
		return nic, fmt.Errorf("bringing up %s: %w", nic, err)
	}
	own := &net.IPNet{IP: addr.Addr().AsSlice(), Mask: net.CIDRMask(addr.Bits(), addr.Addr().BitLen())}
	if err := netlink.AddrReplace(linkNamed(nic), &netlink.Addr{IPNet: own}); err != nil {
		return nic, fmt.Errorf("configuring %s with address %s: %w", nic, addr, err)
	}
	hasCarrier := func() bool { return hardware.ReadAttribute(sys, path.Join("class/net", nic, "carrier")) == "1" }
	if !pollUntil(ctx, hasCarrier) {
		return nic, fmt.Errorf("%s (%s) has no carrier; check its cable", nic, mac)
	}
	if gateway.IsValid() {
		if err := netlink.RouteReplace(&netlink.Route{Gw: gateway.AsSlice()}); err != nil {
			return nic, fmt.Errorf("setting the route through %s: %w", gateway, err)
		}
	}
	return nic, nil
}

// awaitNIC returns the name of the NIC with this MAC address, once it has appeared.
func awaitNIC(ctx context.Context, sys fs.FS, mac string) (nic string, err error) {
	found := pollUntil(ctx, func() bool {
		nic = nicByMAC(sys, mac)
		return nic != ""
	})
	if !found {
		return "", fmt.Errorf("no NIC has the address %s (found: %s); check that its driver is in the image", mac, nicNames(sys))
	}
	return nic, nil
}

// NameBootNIC gives a NIC its final name, which must happen before NetworkUp. Before Linux
// 6.2, udev cannot rename a NIC that is up, and systemd-networkd waits for the rename
// forever. udev keeps a name that was assigned earlier, and adds its own, such as eno1, as
// alternative names. The name follows systemd.net-naming-scheme(7) for MAC addresses.
func NameBootNIC(ctx context.Context, sys fs.FS, mac string) error {
	ctx, cancel := context.WithTimeout(ctx, linkWait)
	defer cancel()
	name := "enx" + strings.ReplaceAll(mac, ":", "")
	nic, err := awaitNIC(ctx, sys, mac)
	if err != nil {
		return err
	}
	if nic == name {
		return nil
	}
	if err := netlink.LinkSetName(linkNamed(nic), name); err != nil {
		return fmt.Errorf("renaming %s to %s: %w", nic, name, err)
	}
	return nil
}

// pollUntil polls cond and reports whether it became true before ctx was done.
func pollUntil(ctx context.Context, cond func() bool) bool {
	tick := time.NewTicker(100 * time.Millisecond)
	defer tick.Stop()
	for !cond() {
		select {
		case <-ctx.Done():
			return false
		case <-tick.C:
		}
	}
	return true
}

func nicByMAC(sys fs.FS, mac string) string {
	for _, n := range hardware.InterfaceNames(sys) {
		if strings.EqualFold(hardware.ReadAttribute(sys, path.Join("class/net", n, "address")), mac) {
			return n
		}
	}
	return ""
}

func nicNames(sys fs.FS) string {
	var all []string
	for _, n := range hardware.InterfaceNames(sys) {
		all = append(all, n+" ("+hardware.ReadAttribute(sys, path.Join("class/net", n, "address"))+")")
	}
	if len(all) == 0 {
		return "none"
	}
	return strings.Join(all, ", ")
}

// linkNamed returns a link that netlink looks up by its name.
func linkNamed(name string) netlink.Link {
	return &netlink.Device{LinkAttrs: netlink.LinkAttrs{Name: name}}
}
