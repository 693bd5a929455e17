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
	receiver *os.File // wraps fd, to receive other DHCP servers' replies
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
// DHCP server port. It checks the DHCP opcode too, because relays forward client requests from the
// same port. Those requests are most of the traffic, and must not wake the process.
func filterServerReplies(fd int) error {
	ld, jump := uint16(unix.BPF_LD|unix.BPF_ABS), uint16(unix.BPF_JMP|unix.BPF_K)
	// Offsets count from the IPv4 header. Each test that fails jumps to the last instruction.
	code := []unix.SockFilter{
		{Code: ld | unix.BPF_B, K: 9}, // the protocol
		{Code: jump | unix.BPF_JEQ, K: unix.IPPROTO_UDP, Jf: 8},
		{Code: ld | unix.BPF_H, K: 6}, // the fragment offset, which must be 0
		{Code: jump | unix.BPF_JSET, K: 0x1fff, Jt: 6},
		{Code: unix.BPF_LDX | unix.BPF_B | unix.BPF_MSH, K: 0}, // the length of the IPv4 header
		{Code: unix.BPF_LD | unix.BPF_H | unix.BPF_IND, K: 0},  // the UDP source port
		{Code: jump | unix.BPF_JEQ, K: dhcp.ServerPort, Jf: 3},
		{Code: unix.BPF_LD | unix.BPF_B | unix.BPF_IND, K: 8}, // the DHCP opcode
		{Code: jump | unix.BPF_JEQ, K: dhcp.BootReply, Jf: 1},
		{Code: unix.BPF_RET | unix.BPF_K, K: 0xffff}, // accept
		{Code: unix.BPF_RET | unix.BPF_K, K: 0},      // drop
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
	controlErr := raw.Control(func(fd uintptr) {
		err = unix.Bind(int(fd), &unix.SockaddrLinklayer{Protocol: udp.NetworkOrder(unix.ETH_P_IP), Ifindex: index})
	})
	return errors.Join(controlErr, err)
}

// send sends a UDP datagram to hardware address m, on the interface with this index. It is not safe
// for concurrent use.
func (f *packetSocket) send(index int, m dhcp.MAC, from, to netip.AddrPort, payload []byte) error {
	f.buf = dhcp.AppendDatagram(f.buf[:0], from, to, payload)
	f.to.Ifindex = index
	copy(f.to.Addr[:], m[:])
	return unix.Sendto(f.fd, f.buf, 0, &f.to)
}

// receive returns the payload and source of the next UDP datagram from a DHCP server. It skips
// packets with inconsistent lengths. The payload is a part of buf.
func (f *packetSocket) receive(buf []byte) (payload []byte, from netip.Addr, err error) {
	const minIPHeader, udpHeader = 20, 8 // in bytes
	for {
		n, err := f.receiver.Read(buf)
		if err != nil {
			return nil, netip.Addr{}, err
		}
		packet := buf[:n]
		if len(packet) < minIPHeader {
			continue
		}
		ipHeader := int(packet[0]&0x0f) * 4 // the IHL field counts 32-bit words
		if ipHeader < minIPHeader || len(packet) < ipHeader+udpHeader {
			continue
		}
		datagram := packet[ipHeader:]
		udpLength := int(binary.BigEndian.Uint16(datagram[4:]))
		if udpLength < udpHeader || udpLength > len(datagram) {
			continue
		}
		source := netip.AddrFrom4([4]byte(packet[12:16]))
		return datagram[udpHeader:udpLength], source, nil
	}
}

func (f *packetSocket) close() { f.receiver.Close() }
