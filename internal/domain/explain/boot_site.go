package explain

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/proto/dhcp"
)

// A Site holds a booter's inputs to boot.Decide at one point in time.
type Site struct {
	Now      time.Time
	Record   *api.BootRecord // nil if the machine has never been seen
	Policy   api.BootPolicy
	Servers  []netip.Addr                   // booter addresses; the first is the default
	Image    func(digest string) *api.Image // returns an image that the booter has downloaded, or nil
	NoLoader map[string]bool                // loader files that are missing
	// Signed is set if the booter has shim and GRUB, and Proxy if another server assigns addresses.
	Signed, Proxy bool
	// Unreachable is set if the machine has no route to the booter.
	Unreachable bool
}

// Decide runs boot.Decide on a DHCP message. It returns false if the message is not a
// request or has no Ethernet address.
func (s Site) Decide(p *dhcp.Packet) (boot.Decision, bool) {
	q, ok := boot.FromDHCP(p)
	if !ok || p.Op != dhcp.BootRequest {
		return boot.Decision{}, false
	}
	return s.Ask(q), true
}

// Ask runs boot.Decide on q. If the request is addressed to one of s.Servers, it is decided as the booter with
// that address would decide it.
func (s Site) Ask(q boot.Request) boot.Decision {
	var server netip.Addr
	if len(s.Servers) > 0 {
		server = s.Servers[0]
	}
	if slices.Contains(s.Servers, q.ServerID) {
		server = q.ServerID
	}
	return boot.Decide(q, boot.NewMachine(s.Record), boot.NewPolicy(&s.Policy), boot.Env{
		Now: s.Now, Server: server, Unreachable: s.Unreachable,
		Staged: s.staged, HasLoader: s.hasLoader, Proxy: s.Proxy,
	})
}

// hasLoader reports whether the booter has a loader file. It assumes so unless the file is known to be missing,
// or is GRUB and the booter has no signed loaders.
func (s Site) hasLoader(name string) bool {
	return !s.NoLoader[name] && (s.Signed || !boot.IsGRUB(name))
}

func (s Site) staged(digest string) *api.Image {
	if s.Image == nil {
		return nil
	}
	return s.Image(digest)
}

// Addresses returns the addresses at which a booter serves, its main one first.
func Addresses(b *api.BooterStatus) (all []netip.Addr) {
	for _, s := range b.Addresses() {
		if a := parse4(s); a.IsValid() {
			all = append(all, a)
		}
	}
	return all
}

// Firmware describes the sender of a DHCP message.
func Firmware(p *dhcp.Packet) api.BootFirmware {
	f := api.BootFirmware{
		Message: p.Type().String(),
		Stage:   api.SenderSystem,
		Arch:    -1,
		Name:    "unknown architecture",
		Class:   printable(p.Get(dhcp.OptClassID), 64),
		UUID:    p.MachineUUID(),
		Circuit: printable(p.RelaySub(dhcp.RelayCircuitID), 64),
	}
	if a, ok := boot.ArchOf(p); ok {
		f.Arch, f.Name = int(a), boot.ArchName(a)
	}
	switch {
	case p.IPXE():
		f.Stage = api.SenderIPXE
	case p.Class() == dhcp.PXEClass || p.Class() == dhcp.HTTPClass || p.Class() == dhcp.UBootClass:
		f.Stage = api.SenderFirmware
	}
	if !p.GIAddr.IsUnspecified() {
		f.Giaddr = p.GIAddr.String()
	}
	if a := p.Addr(dhcp.OptServerID); a.IsValid() {
		f.Server = a.String()
	}
	if a := p.Addr(dhcp.OptRequestedIP); a.IsValid() {
		f.RequestedAddress = a.String()
	} else if !p.CIAddr.IsUnspecified() {
		f.RequestedAddress = p.CIAddr.String()
	}
	return f
}

// Reply summarizes a DHCP reply.
func Reply(p *dhcp.Packet) string {
	s := p.Type().String()
	if p.Type() == dhcpNAK {
		s = "NAK"
	}
	if !p.YIAddr.IsUnspecified() {
		s += " of " + p.YIAddr.String()
	}
	if f := bootFile(p); f != "" {
		s += ", boot file " + f
	}
	if c := p.Get(dhcp.OptClassID); c != nil {
		s += ", class " + printable(c, 32)
	}
	return s
}

// bootFile returns a reply's boot file, from option 67 or else the header.
func bootFile(p *dhcp.Packet) string {
	f := p.Get(dhcp.OptBootFile)
	for len(f) > 0 && f[len(f)-1] == 0 {
		f = f[:len(f)-1]
	}
	if len(f) == 0 {
		f = p.File
	}
	return printable(f, 255)
}

// serverOf returns the address of the server that sent a DHCP reply, or the zero Addr if the reply names none.
func serverOf(p *dhcp.Packet) netip.Addr {
	if a := p.Addr(dhcp.OptServerID); a.IsValid() {
		return a
	}
	if !p.SIAddr.IsUnspecified() {
		return p.SIAddr
	}
	return netip.Addr{}
}

// printable returns at most n of the untrusted bytes in b as text, with a dot for each unprintable byte.
func printable(b []byte, n int) string {
	if len(b) > n {
		return fmt.Sprintf("%s… (%d more)", display.ASCII(b, n, '.'), len(b)-n)
	}
	return display.ASCII(b, n, '.')
}

// parse4 parses an IPv4 address. It returns the zero Addr for any other text.
func parse4(s string) netip.Addr {
	if a, err := netip.ParseAddr(s); err == nil && a.Is4() {
		return a
	}
	return netip.Addr{}
}

// usesHTTPBoot reports whether the last DHCP message came from firmware that fetches its loader over HTTP.
func (c *diagnosis) usesHTTPBoot() bool {
	return c.result.Firmware != nil && strings.HasPrefix(c.result.Firmware.Class, dhcp.HTTPClass.String())
}
