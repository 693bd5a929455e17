package initrd

import (
	"context"
	"encoding/binary"
	"fmt"
	"io/fs"
	"net/netip"
	"path"
	"strings"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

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
	s, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nic, err
	}
	defer unix.Close(s)
	if err := linkUp(s, "lo"); err != nil {
		return nic, fmt.Errorf("bringing up lo: %w", err)
	}
	if err := linkUp(s, nic); err != nil {
		return nic, fmt.Errorf("bringing up %s: %w", nic, err)
	}
	if err := setAddress(s, nic, addr); err != nil {
		return nic, fmt.Errorf("configuring %s with address %s: %w", nic, addr, err)
	}
	if !pollUntil(ctx, func() bool { return hardware.ReadAttribute(sys, path.Join("class/net", nic, "carrier")) == "1" }) {
		return nic, fmt.Errorf("%s (%s) has no carrier; check its cable", nic, mac)
	}
	if gateway.IsValid() {
		if err := setDefaultRoute(gateway); err != nil {
			return nic, fmt.Errorf("setting the route through %s: %w", gateway, err)
		}
	}
	return nic, nil
}

// awaitNIC returns the name of the NIC with this MAC address, once it has appeared.
func awaitNIC(ctx context.Context, sys fs.FS, mac string) (nic string, err error) {
	if !pollUntil(ctx, func() bool { nic = nicByMAC(sys, mac); return nic != "" }) {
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
	if err != nil || nic == name {
		return err
	}
	s, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer unix.Close(s)
	var r struct { // struct ifreq
		old [unix.IFNAMSIZ]byte
		new [24]byte
	}
	copy(r.old[:], nic)
	copy(r.new[:], name)
	if _, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(s), unix.SIOCSIFNAME, uintptr(unsafe.Pointer(&r))); errno != 0 {
		return fmt.Errorf("renaming %s to %s: %w", nic, name, errno)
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

func linkUp(s int, nic string) error {
	r, err := unix.NewIfreq(nic)
	if err != nil {
		return err
	}
	if err := unix.IoctlIfreq(s, unix.SIOCGIFFLAGS, r); err != nil {
		return err
	}
	r.SetUint16(r.Uint16() | unix.IFF_UP)
	return unix.IoctlIfreq(s, unix.SIOCSIFFLAGS, r)
}

func setAddress(s int, nic string, addr netip.Prefix) error {
	mask := make([]byte, 4)
	binary.BigEndian.PutUint32(mask, ^uint32(0)<<(32-addr.Bits()))
	ip := addr.Addr().As4()
	for _, v := range []struct {
		req uint
		ip  []byte
	}{{unix.SIOCSIFADDR, ip[:]}, {unix.SIOCSIFNETMASK, mask}} {
		r, err := unix.NewIfreq(nic)
		if err == nil {
			err = r.SetInet4Addr(v.ip)
		}
		if err == nil {
			err = unix.IoctlIfreq(s, v.req, r)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// setDefaultRoute adds the default route over rtnetlink (RFC 3549). It sends one
// message with one attribute and reads the acknowledgment.
func setDefaultRoute(gateway netip.Addr) error {
	const size = unix.SizeofNlMsghdr + unix.SizeofRtMsg + unix.SizeofRtAttr + 4
	var msg struct {
		unix.NlMsghdr
		unix.RtMsg
		unix.RtAttr
		gateway [4]byte
	}
	msg.NlMsghdr = unix.NlMsghdr{Len: size, Type: unix.RTM_NEWROUTE, Seq: 1,
		Flags: unix.NLM_F_REQUEST | unix.NLM_F_CREATE | unix.NLM_F_REPLACE | unix.NLM_F_ACK}
	msg.RtMsg = unix.RtMsg{Family: unix.AF_INET, Table: unix.RT_TABLE_MAIN, Protocol: unix.RTPROT_BOOT, Scope: unix.RT_SCOPE_UNIVERSE, Type: unix.RTN_UNICAST}
	msg.RtAttr = unix.RtAttr{Len: unix.SizeofRtAttr + 4, Type: unix.RTA_GATEWAY}
	msg.gateway = gateway.As4()
	s, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC, unix.NETLINK_ROUTE)
	if err != nil {
		return err
	}
	defer unix.Close(s)
	if err := unix.Sendto(s, unsafe.Slice((*byte)(unsafe.Pointer(&msg)), size), 0, &unix.SockaddrNetlink{Family: unix.AF_NETLINK}); err != nil {
		return err
	}
	b := make([]byte, 4096)
	n, _, err := unix.Recvfrom(s, b, 0)
	if err != nil {
		return err
	}
	if n < unix.SizeofNlMsghdr+4 || binary.NativeEndian.Uint16(b[4:]) != unix.NLMSG_ERROR {
		return fmt.Errorf("the kernel replied with %d bytes that are not an acknowledgment", n)
	}
	if code := int32(binary.NativeEndian.Uint32(b[unix.SizeofNlMsghdr:])); code != 0 {
		return unix.Errno(-code)
	}
	return nil
}
