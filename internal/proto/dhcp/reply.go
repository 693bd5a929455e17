package dhcp

import (
	"encoding/binary"
	"net/netip"
)

// A Reply describes a server's response. Zero fields are omitted.
type Reply struct {
	Type MessageType  // Offer or Ack; 0 for plain BOOTP (RFC 1534 §2)
	Your netip.Prefix // the client's address and network; zero if another server assigns it
	// NoAddress sends the network parameters without an address or a lease (RFC 2131
	// §4.3.5).
	NoAddress bool
	Server    netip.Addr // server address, for option 54, siaddr and option 66
	Router    netip.Addr
	DNS       [3]netip.Addr // the list ends at the first zero address
	Lease     uint32        // seconds
	// File is the boot file: a TFTP name or, for iPXE and HTTP boot, a URL. It is sent
	// in both the header and option 67, because clients may read either.
	File []byte
	// Shape selects the options for the kind of client.
	Shape Shape
	// Item is the PXE boot item from a client's request to a boot server. The reply must echo
	// it, or the client ignores the reply.
	Item BootItem
	// Edits replace options, or drop them if the value is nil. The last edit of an option
	// wins. They must not name the message type, server ID, lease time, subnet mask or
	// relay information.
	Edits []Option
}

// hasEdit reports whether r.Edits[from:] changes the option with this code.
func (r *Reply) hasEdit(code byte, from int) bool {
	for _, o := range r.Edits[from:] {
		if o.Code == code {
			return true
		}
	}
	return false
}

// keepsDefault reports whether no edit replaces or drops the option with this code.
func (r *Reply) keepsDefault(code byte) bool { return !r.hasEdit(code, 0) }

// A Shape is a reply format for one kind of client.
type Shape byte

const (
	// Plain carries an address and an optional boot file.
	Plain Shape = iota
	// PXE carries the class PXEClient and always the PXE options too. Without them,
	// EDK2 treats the reply as a boot server list and queries port 4011.
	PXE
	// HTTP carries the class HTTPClient, and never PXE options.
	HTTP
	// IPXE tells iPXE not to wait for a second server.
	IPXE
)

func (s Shape) String() string {
	return [...]string{"plain", "PXEClient", "HTTPClient", "iPXE"}[s]
}

// Constant option values.
var (
	pxeClass  = []byte("PXEClient")
	httpClass = []byte("HTTPClient")
	// pxeInfo is PXE_DISCOVERY_CONTROL = 8: use the boot file and skip boot server
	// discovery.
	pxeInfo = []byte{6, 1, 8, 255}
	// noPXEDHCP is iPXE's "no-pxedhcp" setting, which skips its three-second wait for
	// ProxyDHCP.
	noPXEDHCP = []byte{0xb0, 1, 1}
)

// MaxFile is the longest boot file name that fits in the header field with its NUL
// terminator.
const MaxFile = 127

// AppendReply appends the reply to req, padded to at least MinSize. It copies the
// flags, giaddr and hardware address, and echoes options 97 and 82, with 82 last (RFC
// 3046 §2.2).
func AppendReply(dst []byte, req *Packet, r *Reply) []byte {
	start := len(dst)
	h := Packet{Op: BootReply, HType: req.HType, HLen: req.HLen, XID: req.XID, Flags: req.Flags,
		CIAddr: req.CIAddr, YIAddr: r.Your.Addr(), SIAddr: r.Server, GIAddr: req.GIAddr, CHAddr: req.CHAddr}
	if r.Type == Offer {
		h.CIAddr = netip.Addr{} // RFC 2131 §4.3.1, table 3
	}
	if r.NoAddress {
		h.YIAddr = netip.Addr{}
	}
	if len(r.File) <= MaxFile {
		h.File = r.File
	}
	dst = appendHeader(dst, &h)
	if r.Type != 0 {
		dst = append(dst, OptMessageType, 1, byte(r.Type))
		dst = appendAddrOption(dst, OptServerID, r.Server)
	}
	if r.Lease > 0 && !r.NoAddress && r.Type != 0 {
		dst = append(dst, OptLeaseTime, 4)
		dst = binary.BigEndian.AppendUint32(dst, r.Lease)
	}
	dst = appendNetwork(dst, r)
	dst = appendClass(dst, r)
	if v := req.Get(OptMachineID); v != nil && r.keepsDefault(OptMachineID) {
		dst = appendOption(dst, OptMachineID, v)
	}
	for i, o := range r.Edits {
		if o.Value != nil && !r.hasEdit(o.Code, i+1) { // the last edit of an option wins
			dst = appendOption(dst, o.Code, o.Value)
		}
	}
	dst = appendBootFile(dst, r)
	if v := req.Get(OptRelayInfo); v != nil {
		dst = appendOption(dst, OptRelayInfo, v)
	}
	return appendEnd(dst, start)
}

// appendNetwork appends the options for the subnet mask, the router and the DNS servers.
func appendNetwork(dst []byte, r *Reply) []byte {
	if r.Your.IsValid() {
		mask := ^uint32(0) << (32 - r.Your.Bits())
		dst = append(dst, OptSubnetMask, 4)
		dst = binary.BigEndian.AppendUint32(dst, mask)
	}
	if r.keepsDefault(OptRouter) {
		dst = appendAddrOption(dst, OptRouter, r.Router)
	}
	n := 0
	for n < len(r.DNS) && r.DNS[n].Is4() {
		n++
	}
	if n > 0 && r.keepsDefault(OptDNS) {
		dst = append(dst, OptDNS, byte(4*n))
		for _, a := range r.DNS[:n] {
			dst = appendAddr(dst, a)
		}
	}
	return dst
}

// appendClass appends the options that depend on the reply's Shape.
func appendClass(dst []byte, r *Reply) []byte {
	switch {
	case r.Shape == PXE && r.keepsDefault(OptClassID):
		dst = appendOption(dst, OptClassID, pxeClass)
	case r.Shape == HTTP && r.keepsDefault(OptClassID):
		dst = appendOption(dst, OptClassID, httpClass)
	case r.Shape == IPXE && r.keepsDefault(OptIPXE):
		dst = appendOption(dst, OptIPXE, noPXEDHCP)
	}
	if r.Shape == PXE && r.keepsDefault(OptVendorInfo) {
		dst = appendVendorInfo(dst, r.Item)
	}
	return dst
}

// appendBootFile appends options 67 and 66, each followed by a PAD. Some ROMs read these
// strings up to a NUL, and EDK2 overwrites the byte after option 67 with one. Unlike a NUL
// in the value, a PAD does not change the name for clients that use the length. Plain
// replies have no PAD, because old versions of U-Boot misread it.
func appendBootFile(dst []byte, r *Reply) []byte {
	if len(r.File) == 0 {
		return dst
	}
	if r.keepsDefault(OptBootFile) {
		dst = appendOption(dst, OptBootFile, r.File)
		if r.Shape != Plain {
			dst = append(dst, OptPad)
		}
	}
	if r.Shape == PXE && r.keepsDefault(OptTFTPServer) {
		dst = append(dst, OptTFTPServer, 0)
		at := len(dst)
		dst = r.Server.AppendTo(dst)
		dst[at-1] = byte(len(dst) - at) // fill in the option's length
		dst = append(dst, OptPad)
	}
	return dst
}

// appendVendorInfo appends option 43 with the sub-options of pxeInfo. A boot item that is not
// zero is inserted as one more sub-option, before the final END.
func appendVendorInfo(dst []byte, item BootItem) []byte {
	if item == (BootItem{}) {
		return appendOption(dst, OptVendorInfo, pxeInfo)
	}
	end := len(pxeInfo) - 1
	dst = append(dst, OptVendorInfo, byte(len(pxeInfo)+2+len(item)))
	dst = append(dst, pxeInfo[:end]...)
	dst = append(append(dst, pxeBootItem, byte(len(item))), item[:]...)
	return append(dst, pxeInfo[end:]...)
}

// appendAddrOption appends an option with address a, or nothing if a is not a specific IPv4 address.
func appendAddrOption(dst []byte, code byte, a netip.Addr) []byte {
	if !a.Is4() || a.IsUnspecified() {
		return dst
	}
	return appendAddr(append(dst, code, 4), a)
}

// A Route is the destination of a reply.
type Route struct {
	To netip.AddrPort
	// Frame is set if the client has no address yet and did not request a broadcast. To
	// is then not routable, so the datagram must be sent in a raw frame to the client's
	// hardware address. A sender without a packet socket broadcasts instead.
	Frame bool
}

// Broadcast is the destination that reaches clients without an address.
var Broadcast = netip.AddrPortFrom(netip.AddrFrom4([4]byte{255, 255, 255, 255}), ClientPort)

// Destination returns the route of the reply to req, which was received from src (RFC 2131 §4.1).
// assignedAddr is the address that the reply assigns to the client, if any.
//
// If giaddr is set, the reply goes to that relay regardless of the flags, on the server
// port unless the relay requests its source port (RFC 8357). Otherwise it goes to the
// client's current address, if it has one. Otherwise it is broadcast if the client
// requests that or is assigned no address, and else sent to the client's hardware
// address.
func Destination(req *Packet, assignedAddr netip.Addr, src netip.AddrPort) Route {
	switch {
	case !req.GIAddr.IsUnspecified():
		if req.RelaySub(RelaySourcePort) != nil {
			return Route{To: netip.AddrPortFrom(req.GIAddr, src.Port())}
		}
		return Route{To: netip.AddrPortFrom(req.GIAddr, ServerPort)}
	case !req.CIAddr.IsUnspecified():
		return Route{To: netip.AddrPortFrom(req.CIAddr, ClientPort)}
	case req.Flags&BroadcastFlag != 0 || !assignedAddr.IsValid() || assignedAddr.IsUnspecified():
		return Route{To: Broadcast}
	}
	return Route{To: netip.AddrPortFrom(assignedAddr, ClientPort), Frame: true}
}

// PXEDestination returns the route of the reply to a request on PXEPort: back to src
// (PXE 2.1, §2.2.3), or broadcast if src has no address.
func PXEDestination(src netip.AddrPort) Route {
	if src.Addr().IsUnspecified() {
		return Route{To: Broadcast}
	}
	return Route{To: src}
}

// AppendDatagram appends an IPv4 packet containing a UDP datagram to dst. It is used
// for a Route with Frame set.
func AppendDatagram(dst []byte, from, to netip.AddrPort, payload []byte) []byte {
	const ipHeader, udpHeader = 20, 8 // in bytes
	const ttl, protocolUDP = 64, 17
	udpLength := udpHeader + len(payload)

	start := len(dst)
	dst = append(dst, 0x45, 0) // version 4, a header of five words, the default type of service
	dst = binary.BigEndian.AppendUint16(dst, uint16(ipHeader+udpLength))
	dst = append(dst, 0, 0, 0, 0, ttl, protocolUDP, 0, 0) // not fragmented; the checksum is set below
	dst = appendAddr(dst, from.Addr())
	dst = appendAddr(dst, to.Addr())
	binary.BigEndian.PutUint16(dst[start+10:], ^internetChecksum(0, dst[start:start+ipHeader]))

	dst = binary.BigEndian.AppendUint16(dst, from.Port())
	dst = binary.BigEndian.AppendUint16(dst, to.Port())
	dst = binary.BigEndian.AppendUint16(dst, uint16(udpLength))
	dst = append(append(dst, 0, 0), payload...)
	// The UDP checksum also covers the protocol, the length and the two addresses, which are at
	// offset 12 of the IP header, directly before the UDP header (RFC 768).
	checksum := ^internetChecksum(uint32(protocolUDP+udpLength), dst[start+12:])
	if checksum == 0 {
		checksum = 0xffff // 0 would mean that there is no checksum
	}
	binary.BigEndian.PutUint16(dst[start+ipHeader+6:], checksum)
	return dst
}

// internetChecksum returns the Internet checksum (RFC 1071) of b before inversion. acc is the sum
// of any further 16-bit words that the checksum covers.
func internetChecksum(acc uint32, b []byte) uint16 {
	for ; len(b) >= 2; b = b[2:] {
		acc += uint32(b[0])<<8 | uint32(b[1])
	}
	if len(b) == 1 {
		acc += uint32(b[0]) << 8
	}
	for acc > 0xffff {
		acc = acc>>16 + acc&0xffff
	}
	return uint16(acc)
}
