package dhcp

import (
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"net/netip"

	"muster.internal/api"
)

// Option codes (RFC 2132 unless noted).
const (
	OptPad         = 0
	OptSubnetMask  = 1
	OptRouter      = 3
	OptDNS         = 6
	OptHostname    = 12
	OptBroadcast   = 28
	OptVendorInfo  = 43
	OptRequestedIP = 50
	OptLeaseTime   = 51
	OptOverload    = 52
	OptMessageType = 53
	OptServerID    = 54
	OptParameters  = 55
	OptMaxSize     = 57
	OptClassID     = 60
	OptClientID    = 61
	OptTFTPServer  = 66
	OptBootFile    = 67
	OptUserClass   = 77  // RFC 3004
	OptRelayInfo   = 82  // RFC 3046
	OptArch        = 93  // RFC 4578 §2.1
	OptUNDI        = 94  // RFC 4578 §2.2
	OptMachineID   = 97  // RFC 4578 §2.3
	OptIPXE        = 175 // iPXE's encapsulated options
	OptEnd         = 255
)

// Sub-options of OptRelayInfo.
const (
	RelayCircuitID  = 1  // RFC 3046 §3.1
	RelaySourcePort = 19 // RFC 8357 §5.1
)

// pxeBootItem is the sub-option of OptVendorInfo that identifies the item a PXE client
// requests from a boot server (PXE 2.1, table 2-1).
const pxeBootItem = 71

// A MessageType is the value of option 53.
type MessageType byte

// Message types (RFC 2132 §9.6). NAK is omitted because muster never sends one.
const (
	Discover MessageType = 1
	Offer    MessageType = 2
	Request  MessageType = 3
	Decline  MessageType = 4
	Ack      MessageType = 5
	Release  MessageType = 7
	Inform   MessageType = 8
)

var typeNames = map[MessageType]string{Discover: "DISCOVER", Offer: "OFFER", Request: "REQUEST",
	Decline: "DECLINE", Ack: "ACK", Release: "RELEASE", Inform: "INFORM"}

func (t MessageType) String() string {
	if n := typeNames[t]; n != "" {
		return n
	}
	return fmt.Sprintf("message type %d", byte(t))
}

// A MAC is an Ethernet address.
type MAC [6]byte

// ParseMAC parses an Ethernet address in any common format.
func ParseMAC(s string) (MAC, error) {
	var m MAC
	t, err := api.ParseMAC(s)
	if err != nil {
		return m, err
	}
	for i := range m {
		hex.Decode(m[i:i+1], []byte(t[3*i:3*i+2])) // t has the canonical form aa:bb:cc:dd:ee:ff
	}
	return m, nil
}

// String returns the canonical format: lowercase with colons.
func (m MAC) String() string { return string(m.appendTo(nil, ':')) }

// AppendHyphens appends the format used in file names and URLs: lowercase with hyphens.
func (m MAC) AppendHyphens(dst []byte) []byte { return m.appendTo(dst, '-') }

func (m MAC) appendTo(dst []byte, sep byte) []byte {
	for i, b := range m {
		if i > 0 {
			dst = append(dst, sep)
		}
		dst = append(dst, "0123456789abcdef"[b>>4], "0123456789abcdef"[b&15])
	}
	return dst
}

// Type returns option 53, or 0 for plain BOOTP.
func (p *Packet) Type() MessageType {
	if v := p.Get(OptMessageType); len(v) == 1 {
		return MessageType(v[0])
	}
	return 0
}

// MAC returns the client's hardware address, and whether it is a valid unicast Ethernet
// address.
func (p *Packet) MAC() (m MAC, ok bool) {
	copy(m[:], p.CHAddr[:])
	return m, p.HType == hardwareEthernet && p.HLen == 6 && m.isUnicast()
}

func (m MAC) isUnicast() bool { return m != MAC{} && m[0]&1 == 0 }

// SetMAC sets the client's hardware address.
func (p *Packet) SetMAC(m MAC) {
	p.HType, p.HLen = hardwareEthernet, 6
	copy(p.CHAddr[:], m[:])
}

// Addr returns the IPv4 address in an option, or the zero Addr if the option is absent
// or has the wrong length.
func (p *Packet) Addr(code byte) netip.Addr {
	if v := p.Get(code); len(v) == 4 {
		return readAddr(v)
	}
	return netip.Addr{}
}

// Arch returns the first architecture in option 93, if there is one.
func (p *Packet) Arch() (arch uint16, ok bool) { return p.ArchAt(0) }

// ArchAt returns the architecture at index n of option 93, if there is one.
func (p *Packet) ArchAt(n int) (arch uint16, ok bool) {
	v := p.Get(OptArch)
	if len(v) < 2*n+2 {
		return 0, false
	}
	return binary.BigEndian.Uint16(v[2*n:]), true
}

// A BootItem is the type and layer that a client requests from a PXE boot server. The
// zero value means no item.
type BootItem [4]byte

// BootItem returns sub-option 71 of the vendor options (PXE 2.1, table 2-1). It returns
// the zero value for non-PXE clients, whose vendor options have other meanings.
func (p *Packet) BootItem() BootItem {
	if p.Class() != PXEClass {
		return BootItem{}
	}
	field := p.Get(OptVendorInfo) // its sub-options are encoded like options
	for {
		code, value, rest, ok := nextOption(field)
		if !ok || code == OptEnd {
			return BootItem{}
		}
		if code == pxeBootItem && len(value) == len(BootItem{}) {
			return BootItem(value)
		}
		field = rest
	}
}

// RelaySub returns a sub-option of the relay agent information, or nil if it is absent.
// A malformed option is read up to the first error.
func (p *Packet) RelaySub(sub byte) []byte {
	v := p.Get(OptRelayInfo)
	// Each sub-option is a code byte, a length byte and the value.
	for len(v) >= 2 && len(v) >= 2+int(v[1]) {
		n := 2 + int(v[1])
		if v[0] == sub {
			return v[2:n:n]
		}
		v = v[n:]
	}
	return nil
}

// MachineUUID returns option 97 in the format that operating systems display. On the
// wire, the first three fields are little-endian (SMBIOS). It returns "" if the option
// is absent or is not a usable UUID.
func (p *Packet) MachineUUID() string {
	v := p.Get(OptMachineID)
	if len(v) != 17 || v[0] != 0 { // the type 0 precedes the 16 bytes of a UUID
		return ""
	}
	b := [16]byte(v[1:])
	b[0], b[1], b[2], b[3] = b[3], b[2], b[1], b[0]
	b[4], b[5] = b[5], b[4]
	b[6], b[7] = b[7], b[6]
	s, err := api.ParseUUID(fmt.Sprintf("%x-%x-%x-%x-%x", b[:4], b[4:6], b[6:8], b[8:10], b[10:]))
	if err != nil {
		return ""
	}
	return s
}
