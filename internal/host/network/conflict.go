package network

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/sys/udp"
)

// The kernel detects duplicates of IPv6 addresses, but not of IPv4 addresses. The agent therefore sends the
// ARP probes of RFC 5227, which change no other machine's ARP cache.
const (
	probeCount    = 3
	probeInterval = 200 * time.Millisecond
)

// unusedAddress is reserved for documentation. A device that answers for it is an ARP proxy, as on some cloud
// networks, and its answers prove nothing.
var unusedAddress = netip.MustParseAddr("203.0.113.254")

// checkNewAddresses returns an error if another machine uses an IPv4 address that n has added to the earlier
// state of the kernel. An address that the machine had before does not hold up a change.
func (h *Host) checkNewAddresses(before kernel, n *resource.Network) error {
	k, err := h.readKernel()
	if err != nil {
		return err
	}
	for _, l := range n.Links() {
		for _, d := range k.devices(n, l.ID) {
			if err := h.checkUnused(k, d, before.newAddresses(d, l)); err != nil {
				return err
			}
		}
	}
	return nil
}

// newAddresses returns the IPv4 addresses that l declares for d, and that k does not have on the same VLAN.
func (k kernel) newAddresses(d *device, l resource.Link) (all []netip.Addr) {
	for _, text := range l.Addresses {
		ip := netip.MustParsePrefix(text).Addr()
		isOld := slices.ContainsFunc(k.interfaces, func(old *device) bool {
			return old.vlanID == d.vlanID && slices.ContainsFunc(old.addresses, func(a address) bool { return a.Addr() == ip })
		})
		if ip.Is4() && !isOld {
			all = append(all, ip)
		}
	}
	return all
}

// checkUnused returns an error if another machine on the network of d answers for one of the addresses.
func (h *Host) checkUnused(k kernel, d *device, addresses []netip.Addr) error {
	if !d.isEthernet || !d.carrier {
		return nil
	}
	if len(addresses) == 0 {
		return nil
	}
	answers, err := h.probe(d.name, append(addresses, unusedAddress))
	if err != nil {
		return fmt.Errorf("cannot check that no other machine has the addresses of %s: %w", d.name, err)
	}
	for _, ip := range addresses {
		for _, mac := range answers[ip] {
			isOwn := slices.ContainsFunc(k.interfaces, func(o *device) bool { return o.mac == mac })
			if !isOwn && !slices.Contains(answers[unusedAddress], mac) {
				return fmt.Errorf("the address %s of %s is in use by the machine with the MAC address %s; "+
					"declare another address, or take it from that machine first", ip, d.name, mac)
			}
		}
	}
	return nil
}

// probe returns the MAC addresses that answer for each of the addresses on the network of the named interface.
func (h *Host) probe(name string, addresses []netip.Addr) (map[netip.Addr][]string, error) {
	if h.fakeProbe != nil {
		return h.fakeProbe(name, addresses), nil
	}
	link, err := net.InterfaceByName(name)
	if err != nil {
		return nil, err
	}
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
	if err != nil {
		return nil, err
	}
	socket := os.NewFile(uintptr(fd), "arp")
	defer socket.Close()
	broadcast := &unix.SockaddrLinklayer{
		Protocol: udp.NetworkOrder(unix.ETH_P_ARP), Ifindex: link.Index, Halen: 6, Addr: [8]byte{0xff, 0xff, 0xff, 0xff, 0xff, 0xff},
	}
	if err := unix.Bind(fd, broadcast); err != nil {
		return nil, err
	}

	// An ARP packet (RFC 826) has a header, and then a MAC address and an IP address for its sender and its target.
	const request, reply = "\x00\x01\x08\x00\x06\x04\x00\x01", "\x00\x01\x08\x00\x06\x04\x00\x02"
	const senderMAC, senderIP, targetMAC, targetIP, size = 8, 14, 18, 24, 28
	answers := map[netip.Addr][]string{}
	for range probeCount {
		packet := make([]byte, size)
		copy(packet, request)
		copy(packet[senderMAC:senderIP], link.HardwareAddr)
		for _, ip := range addresses {
			copy(packet[targetIP:], ip.AsSlice())
			_ = unix.Sendto(fd, packet, 0, broadcast) // a probe that is dropped here is like one that the network loses
		}
		if err := socket.SetReadDeadline(time.Now().Add(probeInterval)); err != nil {
			return nil, err
		}
		for {
			length, err := socket.Read(packet)
			if errors.Is(err, os.ErrDeadlineExceeded) {
				break
			}
			if err != nil {
				return nil, err
			}
			ip := netip.AddrFrom4([4]byte(packet[senderIP:targetMAC]))
			isReply := length == size && string(packet[:senderMAC]) == reply
			if isReply && slices.Contains(addresses, ip) {
				answers[ip] = append(answers[ip], net.HardwareAddr(packet[senderMAC:senderIP]).String())
			}
		}
	}
	return answers, nil
}
