package agent

import (
	"encoding/binary"
	"fmt"
	"math/bits"
	"net/netip"
	"path"
	"strconv"
	"strings"
	"time"

	"muster.internal/api"
)

// Args holds the parameters that the booter passes on the kernel command line.
type Args struct {
	MAC     string // canonical MAC address of the boot NIC
	Address netip.Prefix
	Gateway netip.Addr // invalid if there is no gateway
	Mode    string     // enroll, node, rescue or erase
	Time    time.Time  // the booter's clock when it rendered the command line
	// Keys is the URL of the boot policy's SSH keys.
	Keys string
	// UUID is the server UUID that the machine must use. If empty, it uses the
	// firmware's.
	UUID string
	// Once is a URL, valid only for this boot, that serves the hash of the root
	// password. It is empty if the machine has no root password.
	Once string
	// Root is the URL of the node's root file system, and ends in its SHA-256, RootSum.
	// If Root is empty, the node runs from its initrd.
	Root, RootSum string
	// ToolsSum is the SHA-256 of the root file system of a machine that enrolls, which needs that only for a burn-in.
	ToolsSum string
	// Image is the image that Root belongs to, as NAME@DIGEST.
	Image string
	// KernelSum and InitrdSum are the SHA-256 of the image's other files, which are next to Root.
	KernelSum, InitrdSum string
	// Local is set if the machine booted from its own disks. It then has no Time, Once or boot bus.
	Local bool
	// Resolvers are the DNS servers for the root file system. Leased means that the
	// address is leased from the site's DHCP server and must be renewed there.
	Resolvers []netip.Addr
	Leased    bool
	// Address and credentials of the boot bus, the booter's AMQP service through which
	// a machine announces itself and receives scripts.
	BusAddr     string // address:port
	BusUser     string
	BusPassword string
}

// ParseArgs parses the muster.* parameters of a kernel command line. If a parameter is
// repeated, the last one wins. Errors never include the password.
func ParseArgs(cmdline string) (Args, error) {
	params := map[string]string{}
	for _, w := range strings.Fields(cmdline) {
		if k, v, ok := strings.Cut(w, "="); ok && strings.HasPrefix(k, "muster.") {
			params[k] = v
		}
	}
	var a Args
	if len(params) == 0 {
		return a, fmt.Errorf("the kernel command line has no muster.* parameters: this machine was not booted by muster")
	}
	var err error
	if a.MAC, err = api.ParseMAC(params["muster.mac"]); err != nil {
		return Args{}, fmt.Errorf("muster.mac: %w", err)
	}
	if a.Address, err = parseAddress(params["muster.ip"]); err != nil || !a.Address.Addr().Is4() {
		return Args{}, fmt.Errorf("muster.ip=%q is not an IPv4 address with its prefix length", params["muster.ip"])
	}
	if gw := params["muster.gw"]; gw != "" {
		if a.Gateway, err = netip.ParseAddr(gw); err != nil || !a.Gateway.Is4() {
			return Args{}, fmt.Errorf("muster.gw=%q is not an IPv4 address", gw)
		}
	}
	switch a.Mode = params["muster.mode"]; Role(a.Mode) {
	case RoleEnroll, RoleNode, RoleRescue, RoleErase:
	default:
		return Args{}, fmt.Errorf("muster.mode=%q must be enroll, node, rescue or erase", a.Mode)
	}
	if u := params["muster.uuid"]; u != "" {
		if a.UUID, err = api.ParseUUID(u); err != nil {
			return Args{}, fmt.Errorf("muster.uuid: %w", err)
		}
	}
	if a.Once = params["muster.once"]; a.Once != "" && !strings.HasPrefix(a.Once, "http://") {
		return Args{}, fmt.Errorf("muster.once is not an http URL")
	}
	if a.Keys = params["muster.keys"]; a.Keys != "" && !strings.HasPrefix(a.Keys, "http://") {
		return Args{}, fmt.Errorf("muster.keys is not an http URL")
	}
	if sum := params["muster.tools_sum"]; isSHA256(sum) {
		a.ToolsSum = sum
	}
	if err := a.parseRoot(params); err != nil {
		return Args{}, err
	}
	if a.Local = params["muster.local"] != ""; a.Local {
		return a, nil
	}
	secs, err := strconv.ParseInt(params["muster.time"], 10, 64)
	if err != nil || secs < 0 || secs > 253402300799 {
		return Args{}, fmt.Errorf("muster.time=%q is not a time in seconds since 1970", params["muster.time"])
	}
	a.Time = time.Unix(secs, 0).UTC()
	bus := strings.Split(params["muster.bus"], ":")
	if len(bus) != 4 || bus[0] == "" || bus[1] == "" {
		return Args{}, fmt.Errorf("muster.bus is not USER:PASSWORD:ADDRESS:PORT")
	}
	at, err := netip.ParseAddrPort(bus[2] + ":" + bus[3])
	if err != nil || at.Port() == 0 {
		return Args{}, fmt.Errorf("muster.bus has no address and port")
	}
	a.BusUser, a.BusPassword, a.BusAddr = bus[0], bus[1], at.String()
	return a, nil
}

// ErasureURL returns where the machine asks the booter about its erasure, or "".
func (a Args) ErasureURL() string { return a.booterURL("erasure") }

// ModeURL returns where the machine asks the booter what its next network boot would start, or "".
func (a Args) ModeURL() string { return a.booterURL("mode") }

// LocalBootURL returns where the machine asks the booter whether it may boot from disk, or "".
func (a Args) LocalBootURL() string { return a.booterURL("local-boot") }

func (a Args) booterURL(name string) string {
	if dir, _ := path.Split(a.Keys); dir != "" {
		return dir + name
	}
	return ""
}

// FileURL returns where the booter serves the machine a file of an image, or "".
func (a Args) FileURL(sha256 string) string { return a.booterURL("file/" + sha256) }

func isSHA256(s string) bool { return len(s) == 64 && strings.Trim(s, "0123456789abcdef") == "" }

// parseRoot parses the parameters that describe the root file system.
func (a *Args) parseRoot(params map[string]string) error {
	if a.Root = params["muster.root"]; a.Root == "" {
		return nil
	}
	at, sum := path.Split(a.Root)
	server, http := strings.CutPrefix(at, "http://")
	if !http || len(server) < 2 || !isSHA256(sum) {
		return fmt.Errorf("muster.root=%q is not an http URL that ends in a SHA-256", a.Root)
	}
	a.RootSum, a.Image, a.Leased = sum, params["muster.image"], params["muster.dhcp"] != ""
	if kernel, initrd := params["muster.kernel_sum"], params["muster.initrd_sum"]; isSHA256(kernel) && isSHA256(initrd) {
		a.KernelSum, a.InitrdSum = kernel, initrd
	}
	for _, s := range strings.FieldsFunc(params["muster.dns"], func(r rune) bool { return r == ',' }) {
		addr, err := netip.ParseAddr(s)
		if err != nil {
			return fmt.Errorf("muster.dns=%q is not a list of addresses", params["muster.dns"])
		}
		a.Resolvers = append(a.Resolvers, addr)
	}
	return nil
}

// parseAddress parses an address followed by a prefix length or, as boot loaders write
// it, a netmask.
func parseAddress(s string) (netip.Prefix, error) {
	addr, mask, _ := strings.Cut(s, "/")
	m, err := netip.ParseAddr(mask)
	if err != nil || !m.Is4() {
		return netip.ParsePrefix(s)
	}
	b := m.As4()
	ones := bits.LeadingZeros32(^binary.BigEndian.Uint32(b[:]))
	if binary.BigEndian.Uint32(b[:])<<ones != 0 {
		return netip.Prefix{}, fmt.Errorf("%s is not a valid netmask", mask)
	}
	a, err := netip.ParseAddr(addr)
	if err != nil {
		return netip.Prefix{}, err
	}
	return netip.PrefixFrom(a, ones), nil
}
