package vm

import (
	"context"
	"encoding/binary"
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

// A bridged guest gets its IP address from a DHCP server that muster does not know, and need not run an
// agent. Its node therefore learns the address from the guest's ARP requests, which are broadcast and
// name their sender's address.

const (
	// maxAddresses is how many addresses are remembered for a guest.
	maxAddresses = 4
	// addressTurnover is the least time between two replacements of a guest's oldest address, once it has
	// maxAddresses. Each change of the addresses causes a new health report, and each such report makes
	// the planner wait longer before it counts a recently started placement as healthy. The limit keeps a
	// guest from prolonging that wait by announcing ever new addresses.
	addressTurnover = time.Hour
)

// watchAddresses begins to learn the addresses of the bridged guest v, and saves any new addresses in its
// record r. It does nothing unless Serve has been called, which only the running agent does.
func (h *Host) watchAddresses(v *resource.VM, r *record) {
	if h.server == nil || v.Bridge == "" {
		return
	}
	mac, err := net.ParseMAC(v.MACAddress())
	if err != nil {
		return
	}
	g := h.guest(v.Name)
	g.mu.Lock()
	if g.mac == nil { // this process has not watched the guest yet
		g.addresses = r.Addresses
	}
	isNew := !slices.Equal(g.mac, mac)
	g.mac = mac
	seen := g.addresses
	g.mu.Unlock()
	if !slices.Equal(seen, r.Addresses) {
		_, _ = h.update(v.Name, func(r *record) { r.Addresses = seen }) // if this fails, the next probe tries again
	}
	h.server.watching.Do(h.server.listenForARP)
	if isNew && h.server.arp != nil {
		h.admitOnlyGuests(h.server.arp)
	}
}

// admitOnlyGuests makes the kernel drop the ARP packets of other senders than the guests. Each broadcast on the
// network would otherwise wake the agent.
func (h *Host) admitOnlyGuests(socket *os.File) {
	h.mu.Lock()
	defer h.mu.Unlock()
	// The filter compares the last four bytes of the sender's MAC address. noteARP compares all six.
	const offset, wholePacket = 10, 0xffff
	filter := []unix.SockFilter{{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS, K: offset}}
	for _, g := range h.guests {
		g.mu.Lock()
		if g.mac != nil {
			filter = append(filter,
				unix.SockFilter{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: binary.BigEndian.Uint32(g.mac[2:]), Jf: 1},
				unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K, K: wholePacket})
		}
		g.mu.Unlock()
	}
	filter = append(filter, unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K, K: 0})

	raw, err := socket.SyscallConn()
	if err != nil {
		return
	}
	_ = raw.Control(func(fd uintptr) { // fails only once the server has stopped
		program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
		if err := unix.SetsockoptSockFprog(int(fd), unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, &program); err != nil {
			// The previous filter would hide the new guest, so admit every packet.
			_ = unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_DETACH_FILTER, 0)
		}
	})
}

// listenForARP passes the ARP packets of all interfaces to noteARP, in the background until the server stops.
func (s *server) listenForARP() {
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, int(udp.NetworkOrder(unix.ETH_P_ARP)))
	if err != nil {
		s.Log(fmt.Sprintf("cannot listen for ARP, so the addresses of guests stay unknown: %v", err))
		return
	}
	socket := os.NewFile(uintptr(fd), "arp")
	s.arp = socket
	context.AfterFunc(s.ctx, func() { socket.Close() })
	s.running.Go(func() {
		packet := make([]byte, 64)
		for {
			n, err := socket.Read(packet)
			if err != nil {
				return
			}
			s.noteARP(packet[:n], time.Now())
		}
	})
}

// noteARP records the sender's address in an ARP packet (RFC 826), if the sender is a guest.
func (h *Host) noteARP(packet []byte, now time.Time) {
	const ethernetAndIPv4 = "\x00\x01\x08\x00\x06\x04"
	if len(packet) < 18 || string(packet[:6]) != ethernetAndIPv4 {
		return
	}
	mac, address := packet[8:14], netip.AddrFrom4([4]byte(packet[14:18]))
	if address.IsUnspecified() { // the sender is probing for an address that it does not have yet
		return
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, g := range h.guests {
		g.mu.Lock()
		hasRoom := len(g.addresses) < maxAddresses || now.Sub(g.addressAt) >= addressTurnover
		if hasRoom && slices.Equal(g.mac, mac) && !slices.Contains(g.addresses, address.String()) {
			g.addressAt = now
			dropped := max(0, len(g.addresses)+1-maxAddresses)
			g.addresses = append(slices.Clone(g.addresses[dropped:]), address.String())
		}
		g.mu.Unlock()
	}
}
