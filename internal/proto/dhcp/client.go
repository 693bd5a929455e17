package dhcp

import (
	"bytes"
	"fmt"
)

// IPXE reports whether the client is iPXE. Vendor builds change or omit the user class,
// "iPXE", so a client also counts as iPXE if it lists iPXE features in option 175.
func (p *Packet) IPXE() bool {
	return p.IPXEFeatures() != 0 || p.HasUserClass(func(class []byte) bool { return string(class) == "iPXE" })
}

// HasUserClass reports whether the function match accepts a user class in option 77. It tries the option's
// whole value, which is how iPXE sends its class, and then each length-prefixed entry (RFC 3004 §4).
// Trailing NULs are ignored.
func (p *Packet) HasUserClass(match func(class []byte) bool) bool {
	v := p.Get(OptUserClass)
	if v != nil && match(bytes.TrimRight(v, "\x00")) {
		return true
	}
	for len(v) > 0 && int(v[0]) < len(v) {
		n := 1 + int(v[0])
		if match(bytes.TrimRight(v[1:n], "\x00")) {
			return true
		}
		v = v[n:]
	}
	return false
}

// Features is a set of the iPXE build features listed in option 175.
type Features byte

const (
	// ListsFeatures is set if the client lists any feature.
	ListsFeatures Features = 1 << iota
	HasHTTP
	HasBzImage // can boot Linux kernels under BIOS
	HasEFI     // can boot EFI binaries
)

// IPXEFeatures parses option 175. Each sub-option from 16 to 127 indicates one feature
// (iPXE, "DHCP encapsulated options").
func (p *Packet) IPXEFeatures() Features {
	var f Features
	v := p.Get(OptIPXE)
	for len(v) >= 2 && len(v) >= 2+int(v[1]) {
		switch sub := v[0]; {
		case sub == 0x13:
			f |= ListsFeatures | HasHTTP
		case sub == 0x18:
			f |= ListsFeatures | HasBzImage
		case sub == 0x24:
			f |= ListsFeatures | HasEFI
		case sub >= 0x10 && sub < 0x80:
			f |= ListsFeatures
		}
		v = v[2+int(v[1]):]
	}
	return f
}

// A Class is the kind of client, according to option 60.
type Class byte

const (
	OtherClass Class = iota // any other client, such as an operating system or a printer
	PXEClass                // "PXEClient…": firmware, and iPXE
	HTTPClass               // "HTTPClient…": UEFI HTTP boot
	SunClass                // "SUNW…": SmartOS configuring its admin NIC
	UBootClass              // "U-Boot…": firmware of small boards
)

func (c Class) String() string {
	return [...]string{"other", "PXEClient", "HTTPClient", "SUNW", "U-Boot"}[c]
}

// Class returns the client's class.
func (p *Packet) Class() Class {
	v := p.Get(OptClassID)
	for c := PXEClass; c <= UBootClass; c++ {
		if n := len(c.String()); len(v) >= n && string(v[:n]) == c.String() {
			return c
		}
	}
	return OtherClass
}

// ClassArch returns the architecture in the class identifier: the five digits after
// ":Arch:" (PXE specification 2.1, §2.1.1).
func (p *Packet) ClassArch() (arch uint16, ok bool) {
	v := p.Get(OptClassID)
	class := p.Class()
	if class != PXEClass && class != HTTPClass {
		return 0, false
	}
	const digits = 5
	afterName := v[len(class.String()):]
	number, ok := bytes.CutPrefix(afterName, archMark)
	if !ok || len(number) < digits {
		return 0, false
	}
	n := 0
	for _, c := range number[:digits] {
		if c < '0' || c > '9' {
			return 0, false
		}
		n = 10*n + int(c-'0')
	}
	return uint16(n), n <= 0xffff
}

var archMark = []byte(":Arch:")

// Hardware types (IANA, "Address Resolution Protocol Parameters").
const (
	hardwareEthernet   = 1
	hardwareInfiniBand = 32
)

// Sender returns the best guess at the MAC address of a client whose message Parse or Packet.MAC has
// rejected. It is for diagnosis only. msg is the raw message, and p holds as much of it as could be parsed.
//
// An InfiniBand client has no MAC address. It is identified by its port GUID without the
// two middle bytes, which is the address that such adapters use in Ethernet mode.
func (p *Packet) Sender(msg []byte) (m MAC, ok bool) {
	const htype, hlen, chaddr = 1, 2, 28 // offsets in the BOOTP header
	if len(msg) < chaddr+len(m) {
		return MAC{}, false
	}
	id := p.Get(OptClientID)
	if msg[htype] == hardwareEthernet || int(msg[hlen]) == len(m) {
		m = MAC(msg[chaddr:])
	}
	switch {
	case m.isUnicast(): // the header has a usable address, so the client ID is not needed
	case len(id) == 1+len(m) && id[0] == hardwareEthernet:
		m = MAC(id[1:])
	case msg[htype] == hardwareInfiniBand && len(id) >= 8: // all common client IDs end with the GUID
		guid := id[len(id)-8:]
		m = MAC{guid[0], guid[1], guid[2], guid[5], guid[6], guid[7]}
	}
	if !m.isUnicast() {
		return MAC{}, false
	}
	return m, true
}

// DescribeHardware describes the hardware address of a message that Packet.MAC has rejected.
func (p *Packet) DescribeHardware() string {
	s := fmt.Sprintf("hardware type %d", p.HType)
	if p.HType == hardwareInfiniBand {
		s = "InfiniBand (" + s + ")"
	}
	if p.HLen > 0 {
		s += fmt.Sprintf(", address %x", p.CHAddr[:p.HLen])
	}
	if id := p.Get(OptClientID); len(id) > 0 {
		s += fmt.Sprintf(", client ID %.32x", id)
	}
	return s
}
