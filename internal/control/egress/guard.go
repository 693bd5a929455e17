package egress

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"syscall"
)

// Loopback lists the loopback networks.
var Loopback = prefixes("127.0.0.0/8", "::1/128")

// refused lists the networks through which a URL could reach services that trust this host.
var refused = []struct {
	class    string
	networks []netip.Prefix
}{
	{"a loopback", Loopback},
	{"an unspecified", prefixes("0.0.0.0/8", "::/96")}, // Linux connects these to the host itself
	{"a link-local", prefixes("169.254.0.0/16", "fe80::/10")},
	{"a multicast or broadcast", prefixes("224.0.0.0/4", "255.255.255.255/32", "ff00::/8")},
	// Most clouds serve metadata at 169.254.169.254, which is link-local. These are the exceptions.
	{"a cloud metadata", prefixes(
		"100.100.100.200/32",     // Alibaba
		"168.63.129.16/32",       // Azure
		"192.0.0.192/32",         // Oracle
		"fd00:ec2::/32",          // AWS
		"fd20:ce::254/128",       // Google
		"fd00:c1::a9fe:a9fe/128", // Oracle
	)},
}

// nat64 is the well-known prefix of IPv6 addresses that a gateway translates to IPv4 (RFC 6052).
var nat64 = netip.MustParsePrefix("64:ff9b::/96")

func prefixes(texts ...string) (all []netip.Prefix) {
	for _, text := range texts {
		all = append(all, netip.MustParsePrefix(text))
	}
	return all
}

// A RefusedError reports a target that the Sender may not connect to.
type RefusedError struct{ reason string }

func (e *RefusedError) Error() string { return e.reason }

// checkAddr returns a *RefusedError if addr is in a refused network and not in an allowed one.
func (s *Sender) checkAddr(addr netip.Addr) error {
	return checkAllowed(addr, s.allowed, s.flag)
}

// Resolve returns an address of host, for a caller that connects by itself. It returns a
// *RefusedError if any of the host's addresses is in a refused network, such as loopback, and in none of
// the allowed networks. The last argument names the musterd option that allows more networks, so that
// the error can suggest it.
func Resolve(ctx context.Context, host string, allowed []netip.Prefix, flag string) (netip.Addr, error) {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	addrs, err := net.DefaultResolver.LookupNetIP(ctx, "ip", host)
	if err != nil {
		return netip.Addr{}, err
	}
	for _, addr := range addrs {
		if err := checkAllowed(addr, allowed, flag); err != nil {
			return netip.Addr{}, err
		}
	}
	return addrs[0].Unmap(), nil
}

// checkAllowed returns a *RefusedError if addr is in a refused network, such as loopback, and in none
// of the allowed networks. The error suggests allowing the address with the given musterd option.
func checkAllowed(addr netip.Addr, allowed []netip.Prefix, flag string) error {
	addr = addr.WithZone("").Unmap() // Prefix.Contains never matches a zoned or an IPv4-mapped address
	if nat64.Contains(addr) {
		// Check the IPv4 address that the gateway would connect to, which is in the last four bytes.
		b := addr.As16()
		addr = netip.AddrFrom4([4]byte(b[12:]))
	}
	contains := func(p netip.Prefix) bool { return p.Contains(addr) }
	if slices.ContainsFunc(allowed, contains) {
		return nil
	}
	for _, r := range refused {
		if slices.ContainsFunc(r.networks, contains) {
			single := netip.PrefixFrom(addr, addr.BitLen())
			return &RefusedError{fmt.Sprintf("%s is %s address; to allow it, start musterd with %s %s", addr, r.class, flag, single)}
		}
	}
	return nil
}

// checkDial is the net.Dialer.Control function that refuses forbidden addresses. It runs between name
// resolution and connect(2), so a name that resolves differently each time (DNS rebinding) cannot
// bypass the check.
func (s *Sender) checkDial(_, address string, _ syscall.RawConn) error {
	target, err := netip.ParseAddrPort(address)
	if err != nil {
		return err
	}
	return s.checkAddr(target.Addr())
}

// numericHost matches the legacy spellings of IPv4 addresses, such as 2130706433 and 0x7f.1.
var numericHost = regexp.MustCompile(`(?i)(^|\.)(\d+|0x[0-9a-f]*)\.?$`)

// CheckHost returns a *RefusedError if host is, or now resolves to, a refused address. It
// accepts a name that does not resolve: the name may be created later, or be known only to
// the proxy.
func (s *Sender) CheckHost(ctx context.Context, host string) error {
	if addr, err := netip.ParseAddr(host); err == nil {
		return s.checkAddr(addr)
	}
	if numericHost.MatchString(host) { // a proxy might read it as an address
		return &RefusedError{"the host is neither a name nor an IP address in standard notation"}
	}
	if name := strings.ToLower(strings.TrimSuffix(host, ".")); name == "localhost" || strings.HasSuffix(name, ".localhost") {
		return s.checkAddr(netip.AddrFrom4([4]byte{127, 0, 0, 1})) // RFC 6761 reserves these names for loopback
	}
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	addrs, _ := net.DefaultResolver.LookupNetIP(ctx, "ip", host) // a failed lookup leaves nothing to refuse
	for _, addr := range addrs {
		if err := s.checkAddr(addr); err != nil {
			return err
		}
	}
	return nil
}
