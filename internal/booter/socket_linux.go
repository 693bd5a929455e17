package booter

import (
	"context"
	"encoding/binary"
	"net"
	"net/netip"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
)

// listenUDP opens a UDP socket that can broadcast and reports each datagram's incoming
// interface. If device is not empty, the socket is bound to it.
func listenUDP(at netip.AddrPort, device string) (*net.UDPConn, error) {
	lc := net.ListenConfig{Control: socketControl(device, func(fd int) error {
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
	u.SetReadBuffer(4 << 20) // for a whole fleet powering on at once; the kernel may grant less
	return u, nil
}

func listenTCP(at netip.AddrPort, device string) (net.Listener, error) {
	lc := net.ListenConfig{Control: socketControl(device, func(int) error { return nil })}
	return lc.Listen(context.Background(), "tcp4", at.String())
}

func socketControl(device string, set func(fd int) error) func(string, string, syscall.RawConn) error {
	return func(_, _ string, c syscall.RawConn) error {
		var err error
		if e := c.Control(func(fd uintptr) {
			if device != "" {
				if err = unix.BindToDevice(int(fd), device); err != nil {
					return
				}
			}
			err = set(int(fd))
		}); e != nil {
			return e
		}
		return err
	}
}

// incomingInterface returns the index of the interface that received a datagram, or 0
// if unknown.
func incomingInterface(oob []byte) int {
	for len(oob) > 0 {
		h, data, rest, err := unix.ParseOneSocketControlMessage(oob)
		if err != nil {
			return 0
		}
		if h.Level == unix.IPPROTO_IP && h.Type == unix.IP_PKTINFO && len(data) >= 4 {
			return int(binary.NativeEndian.Uint32(data))
		}
		oob = rest
	}
	return 0
}

// sourceControlMessage builds in buf a control message that sets the source address
// and, unless index is 0, the outgoing interface.
func sourceControlMessage(buf []byte, from netip.Addr, index int) []byte {
	size := unix.CmsgLen(unix.SizeofInet4Pktinfo)
	buf = append(buf[:0], make([]byte, unix.CmsgSpace(unix.SizeofInet4Pktinfo))...)
	h := (*unix.Cmsghdr)(unsafe.Pointer(&buf[0]))
	h.Level, h.Type = unix.IPPROTO_IP, unix.IP_PKTINFO
	h.SetLen(size)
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
	var set error
	if err := raw.Control(func(fd uintptr) {
		set = unix.SetsockoptInt(int(fd), unix.IPPROTO_UDP, unix.UDP_SEGMENT, n)
	}); err != nil {
		return err
	}
	return set
}

// interfaceNames caches interface names by index.
type interfaceNames map[int]string

func (n interfaceNames) name(index int) string {
	if index == 0 {
		return ""
	}
	name, ok := n[index]
	if !ok {
		if i, err := net.InterfaceByIndex(index); err == nil {
			name = i.Name
		}
		n[index] = name
	}
	return name
}
