package booter

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"os"

	"golang.org/x/sys/unix"

	"muster.internal/internal/proto/dhcp"
	"muster.internal/internal/sys/udp"
)

// packetSocket is an AF_PACKET socket. Opening one needs CAP_NET_RAW; using it does
// not.
type packetSocket struct {
	fd       int      // for sending
	receiver *os.File // receives other DHCP servers' replies; nil if the socket only sends
	to       unix.SockaddrLinklayer
	buf      []byte
}

// openPacketSocket opens a packet socket, which receives nothing until it is bound.
func openPacketSocket() (*packetSocket, error) {
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
	if err != nil {
		return nil, fmt.Errorf("opening a packet socket: %w", err)
	}
	if err := filterServerReplies(fd); err != nil {
		unix.Close(fd)
		return nil, err
	}
	f := &packetSocket{fd: fd, receiver: os.NewFile(uintptr(fd), "packet socket"), buf: make([]byte, 0, 2048)}
	f.to = unix.SockaddrLinklayer{Protocol: udp.NetworkOrder(unix.ETH_P_IP), Halen: 6}
	return f, nil
}

// filterServerReplies makes fd receive only incoming, unfragmented replies from the
// DHCP server port. Relays forward client requests from the same port; those are most
// of the traffic, and must not wake the process.
func filterServerReplies(fd int) error {
	ld, jump := uint16(unix.BPF_LD|unix.BPF_ABS), uint16(unix.BPF_JMP|unix.BPF_K)
	code := []unix.SockFilter{ // offsets from the IPv4 header
		{Code: ld | unix.BPF_B, K: 9},
		{Code: jump | unix.BPF_JEQ, K: unix.IPPROTO_UDP, Jf: 8},
		{Code: ld | unix.BPF_H, K: 6},
		{Code: jump | unix.BPF_JSET, K: 0x1fff, Jt: 6},
		{Code: unix.BPF_LDX | unix.BPF_B | unix.BPF_MSH, K: 0},
		{Code: unix.BPF_LD | unix.BPF_H | unix.BPF_IND, K: 0},
		{Code: jump | unix.BPF_JEQ, K: dhcp.ServerPort, Jf: 3},
		{Code: unix.BPF_LD | unix.BPF_B | unix.BPF_IND, K: 8}, // first byte after the UDP header
		{Code: jump | unix.BPF_JEQ, K: dhcp.BootReply, Jf: 1},
		{Code: unix.BPF_RET | unix.BPF_K, K: 0xffff},
		{Code: unix.BPF_RET | unix.BPF_K, K: 0},
	}
	if err := unix.SetsockoptSockFprog(fd, unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, &unix.SockFprog{Len: uint16(len(code)), Filter: &code[0]}); err != nil {
		return fmt.Errorf("filtering a packet socket: %w", err)
	}
	if err := unix.SetsockoptInt(fd, unix.SOL_PACKET, unix.PACKET_IGNORE_OUTGOING, 1); err != nil {
		return fmt.Errorf("setting PACKET_IGNORE_OUTGOING: %w", err)
	}
	return nil
}

// bind makes the socket receive DHCP server replies on the interface with this index, or
// on all interfaces if it is 0. It needs no privileges, and can be repeated.
func (f *packetSocket) bind(index int) error {
	raw, err := f.receiver.SyscallConn()
	if err != nil {
		return err
	}
	closed := raw.Control(func(fd uintptr) {
		err = unix.Bind(int(fd), &unix.SockaddrLinklayer{Protocol: udp.NetworkOrder(unix.ETH_P_IP), Ifindex: index})
	})
	return errors.Join(closed, err)
}

// send sends a datagram to a hardware address. It is not safe for concurrent use.
func (f *packetSocket) send(index int, m dhcp.MAC, from, to netip.AddrPort, payload []byte) error {
	f.buf = dhcp.AppendDatagram(f.buf[:0], from, to, payload)
	f.to.Ifindex = index
	copy(f.to.Addr[:], m[:])
	return unix.Sendto(f.fd, f.buf, 0, &f.to)
}

// receive returns the next datagram from a DHCP server.
func (f *packetSocket) receive(buf []byte) (payload []byte, from netip.Addr, err error) {
	for {
		n, err := f.receiver.Read(buf)
		if err != nil {
			return nil, netip.Addr{}, err
		}
		b := buf[:n]
		if len(b) < 20 {
			continue
		}
		head := int(b[0]&15) * 4
		if head < 20 || len(b) < head+8 {
			continue
		}
		end := head + int(binary.BigEndian.Uint16(b[head+4:]))
		if end < head+8 || end > len(b) {
			continue
		}
		return b[head+8 : end], netip.AddrFrom4([4]byte(b[12:16])), nil
	}
}

func (f *packetSocket) close() { f.receiver.Close() }
