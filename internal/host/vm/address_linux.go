package vm

import (
	"context"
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

// A bridged guest gets its address from a server that muster does not know, and need not run an agent. But
// it names that address in every ARP request, and its node receives those like any other neighbor.

const (
	// maxAddresses is how many addresses are remembered for a guest.
	maxAddresses = 4
	// addressTurnover is how often the oldest gives way to another. Each change is a new report on the node's
	// health, after which the planner waits before it relies on a recent start. A guest must not prolong that at will.
	addressTurnover = time.Hour
)

// watchAddresses begins to learn the addresses of guest v, whose record is r, and saves those that are new.
// Only the agent does.
func (h *Host) watchAddresses(v *resource.VM, r *record) {
	mac, err := net.ParseMAC(v.MACAddress())
	if h.server == nil || v.Bridge == "" || err != nil {
		return
	}
	g := h.guest(v.Name)
	g.mu.Lock()
	if g.mac == nil {
		g.addresses = r.Addresses
	}
	g.mac = mac
	seen := g.addresses
	g.mu.Unlock()
	if !slices.Equal(seen, r.Addresses) {
		_, _ = h.update(v.Name, func(r *record) { r.Addresses = seen }) // the next probe tries again
	}
	h.server.watching.Do(func() {
		fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, int(udp.NetworkOrder(unix.ETH_P_ARP)))
		if err != nil {
			h.server.Log(fmt.Sprintf("cannot listen for ARP, so the addresses of guests stay unknown: %v", err))
			return
		}
		socket := os.NewFile(uintptr(fd), "arp")
		context.AfterFunc(h.server.ctx, func() { socket.Close() })
		h.server.running.Go(func() {
			for packet := make([]byte, 64); ; {
				n, err := socket.Read(packet)
				if err != nil {
					return
				}
				h.noteARP(packet[:n], time.Now())
			}
		})
	})
}

// noteARP records the sender's address in an ARP packet (RFC 826), if the sender is a guest.
func (h *Host) noteARP(packet []byte, now time.Time) {
	const ethernetAndIPv4 = "\x00\x01\x08\x00\x06\x04"
	if len(packet) < 18 || string(packet[:6]) != ethernetAndIPv4 {
		return
	}
	mac, address := packet[8:14], netip.AddrFrom4([4]byte(packet[14:18]))
	if address.IsUnspecified() { // a probe for an address that it does not have yet
		return
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, g := range h.guests {
		g.mu.Lock()
		hasRoom := len(g.addresses) < maxAddresses || now.Sub(g.addressAt) >= addressTurnover
		if hasRoom && slices.Equal(g.mac, mac) && !slices.Contains(g.addresses, address.String()) {
			g.addressAt = now
			g.addresses = append(slices.Clone(g.addresses[max(0, len(g.addresses)+1-maxAddresses):]), address.String())
		}
		g.mu.Unlock()
	}
}
