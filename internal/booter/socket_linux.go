package booter

import (
	"context"
	"encoding/binary"
	"errors"
	"net"
	"net/netip"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// listenUDP opens a UDP socket that can broadcast and reports each datagram's incoming
// interface. Unless index is 0, the socket is bound to the network interface with that index.
func listenUDP(at netip.AddrPort, index int) (*net.UDPConn, error) {
	lc := net.ListenConfig{Control: socketControl(index, func(fd int) error {
		if err := unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_BROADCAST, 1); err != nil {
			return err
		}
		return unix.SetsockoptInt(fd, unix.IPPROTO_IP, unix.IP_PKTINFO, 1)
	})}
	c, err := lc.ListenPacket(context.Background(), "udp4", at.String())
	if err != nil {
		return nil, err
	}
	u := c.(*net.UDPConn)
	u.SetReadBuffer(4 << 20) // room for the requests of a whole fleet at once; the kernel may grant less
	return u, nil
}

// listenTCP opens a TCP listener. Unless index is 0, the socket is bound to the network interface
// with that index.
func listenTCP(at netip.AddrPort, index int) (net.Listener, error) {
	lc := net.ListenConfig{Control: socketControl(index, func(int) error { return nil })}
	return lc.Listen(context.Background(), "tcp4", at.String())
}

// setStallTimeout makes the kernel end a TCP connection whose peer has accepted no data for the duration d
// (RFC 5482). That fails only for a connection that is closed already.
func setStallTimeout(c net.Conn, d time.Duration) {
	socket, ok := c.(syscall.Conn)
	if !ok {
		return
	}
	raw, err := socket.SyscallConn()
	if err != nil {
		return
	}
	raw.Control(func(fd uintptr) {
		unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, int(d.Milliseconds()))
	})
}

// socketControl returns a net.ListenConfig.Control function. That function binds the socket to the
// interface with this index, unless index is 0, and then calls setOptions.
func socketControl(index int, setOptions func(fd int) error) func(string, string, syscall.RawConn) error {
	return func(_, _ string, c syscall.RawConn) error {
		var err error
		controlErr := c.Control(func(fd uintptr) {
			if index != 0 {
				if err = unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_BINDTOIFINDEX, index); err != nil {
					return
				}
			}
			err = setOptions(int(fd))
		})
		if controlErr != nil {
			return controlErr
		}
		return err
	}
}

// bindAdvice tells the operator how to fix a failed bind, as text to append to the error message.
// It returns "" if it has no advice.
func bindAdvice(err error) string {
	switch {
	case errors.Is(err, unix.EADDRINUSE):
		return "; stop the program that uses the port (ss -lntup), or if it is another booter, give each its own --interface"
	case errors.Is(err, unix.EACCES):
		return "; start the booter as root with --user, or grant it CAP_NET_BIND_SERVICE"
	}
	return ""
}

// packetInfo returns the index of the interface that received a datagram, and the
// datagram's destination. Both are zero if unknown.
func packetInfo(oob []byte) (index int, to netip.Addr) {
	for len(oob) > 0 {
		h, data, rest, err := unix.ParseOneSocketControlMessage(oob)
		if err != nil {
			break
		}
		if h.Level == unix.IPPROTO_IP && h.Type == unix.IP_PKTINFO && len(data) >= unix.SizeofInet4Pktinfo {
			// In struct in_pktinfo, the interface index is at offset 0 and the destination at offset 8.
			return int(binary.NativeEndian.Uint32(data)), netip.AddrFrom4([4]byte(data[8:]))
		}
		oob = rest
	}
	return 0, netip.Addr{}
}

// sourceControlMessage builds in buf a control message that sets the source address
// and, unless index is 0, the outgoing interface.
func sourceControlMessage(buf []byte, from netip.Addr, index int) []byte {
	size := unix.CmsgLen(unix.SizeofInet4Pktinfo)
	buf = append(buf[:0], make([]byte, unix.CmsgSpace(unix.SizeofInet4Pktinfo))...)
	h := (*unix.Cmsghdr)(unsafe.Pointer(&buf[0]))
	h.Level, h.Type = unix.IPPROTO_IP, unix.IP_PKTINFO
	h.SetLen(size)
	// In struct in_pktinfo, the interface index is at offset 0 and the source address at offset 4.
	data := buf[unix.CmsgLen(0):]
	binary.NativeEndian.PutUint32(data, uint32(index))
	a := from.As4()
	copy(data[4:], a[:])
	return buf
}

// setSegmentSize makes the kernel split writes on c into datagrams of n bytes (UDP
// GSO); 0 disables that. Not every kernel and interface supports it.
func setSegmentSize(c *net.UDPConn, n int) error {
	raw, err := c.SyscallConn()
	if err != nil {
		return err
	}
	var setErr error
	if err := raw.Control(func(fd uintptr) {
		setErr = unix.SetsockoptInt(int(fd), unix.IPPROTO_UDP, unix.UDP_SEGMENT, n)
	}); err != nil {
		return err
	}
	return setErr
}
