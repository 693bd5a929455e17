package booter

import (
	"context"
	"encoding/binary"
	"net"
	"net/netip"
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

// readLinks returns the host's interfaces. It reads all addresses at once, because
// net.Interface.Addrs would read the whole table again for each interface.
func readLinks() ([]link, error) {
	interfaces, err := net.Interfaces()
	if err != nil {
		return nil, err
	}
	table, err := syscall.NetlinkRIB(unix.RTM_GETADDR, unix.AF_INET)
	if err != nil {
		return nil, err
	}
	messages, err := syscall.ParseNetlinkMessage(table)
	if err != nil {
		return nil, err
	}
	addrs := map[int][]netip.Addr{}
	for _, m := range messages {
		if m.Header.Type != unix.RTM_NEWADDR {
			continue
		}
		attrs, err := syscall.ParseNetlinkRouteAttr(&m)
		if err != nil {
			return nil, err
		}
		index := int(binary.NativeEndian.Uint32(m.Data[4:])) // ifa_index in struct ifaddrmsg
		for _, attr := range attrs {
			if a, ok := netip.AddrFromSlice(attr.Value); ok && a.Is4() && attr.Attr.Type == unix.IFA_LOCAL {
				addrs[index] = append(addrs[index], a)
			}
		}
	}
	links := make([]link, len(interfaces))
	for n, i := range interfaces {
		links[n] = link{name: i.Name, index: i.Index, up: i.Flags&net.FlagUp != 0, carrier: i.Flags&net.FlagRunning != 0, addrs: addrs[i.Index]}
	}
	return links, nil
}

// watchLinks subscribes to the kernel's netlink notifications. It calls the function changed once at
// the start, and then whenever an interface or an IPv4 address changes, until ctx is canceled.
func watchLinks(ctx context.Context, changed func()) error {
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, unix.NETLINK_ROUTE)
	if err != nil {
		return err
	}
	f := os.NewFile(uintptr(fd), "netlink")
	defer f.Close()
	if err := unix.Bind(fd, &unix.SockaddrNetlink{Family: unix.AF_NETLINK, Groups: unix.RTMGRP_LINK | unix.RTMGRP_IPV4_IFADDR}); err != nil {
		return err
	}
	defer context.AfterFunc(ctx, func() { f.Close() })()
	buf := make([]byte, 64) // only the arrival of a message matters, not its content
	for ctx.Err() == nil {
		changed()
		// An error counts as a change too, because ENOBUFS means that messages were lost.
		if _, err := f.Read(buf); err != nil {
			retryRead(err) // pauses briefly
		}
	}
	return nil
}
