// Package capture reads the UDP and TCP over IPv4 frames of a network boot from pcap
// and pcapng files.
//
// It opens no files itself. For any input it must not panic, must use bounded memory,
// and must report unreadable frames instead of dropping them.
package capture

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"strings"
	"time"

	"github.com/gopacket/gopacket"
	"github.com/gopacket/gopacket/layers"
	"github.com/gopacket/gopacket/pcapgo"
)

// Protocols of a frame.
const (
	UDP = 17
	TCP = 6
)

// Limits on one file. The frames are kept in memory, and a compressed file may be much
// larger than it appears.
const (
	maxFrames = 1_000_000
	maxBytes  = 512 << 20 // total size of the retained frames
)

// A Frame is one datagram or segment.
type Frame struct {
	Number         int // position in the file, starting at 1
	At             time.Time
	SrcMAC, DstMAC [6]byte
	VLANs          []uint16 // outer first
	Proto          byte     // UDP or TCP; 0 if Fault is set
	Src, Dst       netip.AddrPort
	Payload        []byte
	// Fault is the reason why an IPv4 frame could not be decoded.
	Fault string
	// IsFragment is set if the Fault is that the frame is an IP fragment, which does not indicate a damaged capture.
	IsFragment bool
}

// A File holds the frames of a capture that carry UDP or TCP over IPv4.
type File struct {
	Frames []Frame
	Total  int // frames in the file
	Other  int // frames of other protocols
	// Fault describes data that could not be read: the file is truncated, or frames are
	// corrupt or partially captured.
	Fault string
}

// ErrNotCapture is returned for a file that is not pcap or pcapng with a supported link
// type.
var ErrNotCapture = errors.New("this is not a packet capture (pcap or pcapng) of Ethernet")

// A source is a reader of pcap or of pcapng.
type source interface {
	ReadPacketData() ([]byte, gopacket.CaptureInfo, error)
	LinkType() layers.LinkType
}

// Read reads a capture, up to the size limits. It returns an error only if there is
// nothing to show. For a truncated file it returns the frames read so far and sets
// Fault.
func Read(r io.Reader) (f File, err error) {
	defer func() {
		if p := recover(); p != nil { // gopacket panics on some malformed input
			f.Fault = fmt.Sprintf("cannot read frame %d: %v", f.Total+1, p)
			if f.Total == 0 {
				err = ErrNotCapture
			}
		}
	}()
	src, err := newSource(r)
	if err != nil {
		return f, err
	}
	keptBytes := 0
	partial, damaged := 0, 0 // numbers of frames
	for {
		data, info, err := src.ReadPacketData()
		// An EOF with a capture length means that the file is truncated after a frame's header.
		if errors.Is(err, io.EOF) && info.CaptureLength == 0 {
			f.Fault = describeDamage(partial, damaged)
			return f, nil
		}
		if err != nil {
			if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
				err = errors.New("unexpected end of file")
			}
			f.Fault = fmt.Sprintf("the file is truncated after frame %d: %v", f.Total, err)
			return f, nil
		}
		f.Total++
		if f.Total > maxFrames {
			f.Fault = fmt.Sprintf("only the first %d frames were read", maxFrames)
			return f, nil
		}
		frame, ok := parse(data, linkType(src, info))
		if !ok {
			f.Other++
			continue
		}
		keptBytes += len(data)
		if keptBytes > maxBytes {
			f.Fault = fmt.Sprintf("only the first %d frames were read: the size limit was reached", f.Total-1)
			return f, nil
		}
		switch {
		case info.CaptureLength < info.Length:
			partial++
		case frame.Fault != "" && !frame.IsFragment:
			damaged++
		}
		frame.Number, frame.At = f.Total, info.Timestamp.UTC()
		f.Frames = append(f.Frames, frame)
	}
}

// describeDamage describes the numbers of partially captured and of damaged frames. It returns ""
// if both are 0.
func describeDamage(partial, damaged int) string {
	var faults []string
	if partial > 0 {
		faults = append(faults, fmt.Sprintf("%d frames were only partially captured: capture whole frames (tcpdump -s 0)", partial))
	}
	if damaged > 0 {
		faults = append(faults, fmt.Sprintf("the headers of %d frames are damaged", damaged))
	}
	return strings.Join(faults, "; ")
}

// newSource returns a pcapng or pcap reader, depending on the first bytes of r.
func newSource(r io.Reader) (source, error) {
	b := bufio.NewReaderSize(r, 1<<16)
	magic, err := b.Peek(4)
	if err != nil {
		return nil, ErrNotCapture
	}
	var s source
	if binary.BigEndian.Uint32(magic) == 0x0a0d0d0a { // pcapng's section header block
		s, err = pcapgo.NewNgReader(b, pcapgo.NgReaderOptions{WantMixedLinkType: true, SkipUnknownVersion: true})
	} else {
		s, err = pcapgo.NewReader(b)
	}
	if err != nil {
		return nil, ErrNotCapture
	}
	return s, nil
}

// linkType returns the link type of one frame. In pcapng, each interface has its own.
func linkType(s source, info gopacket.CaptureInfo) layers.LinkType {
	if ng, ok := s.(*pcapgo.NgReader); ok {
		if i, err := ng.Interface(info.InterfaceIndex); err == nil {
			return i.LinkType
		}
	}
	return s.LinkType()
}

// parse decodes a frame. It returns false unless the frame may be UDP or TCP over IPv4.
func parse(data []byte, l layers.LinkType) (f Frame, ok bool) {
	// Strip the link-layer header.
	var etherType uint16
	switch l {
	case layers.LinkTypeEthernet:
		if len(data) < 14 {
			return f, false
		}
		copy(f.DstMAC[:], data)
		copy(f.SrcMAC[:], data[6:])
		etherType, data = binary.BigEndian.Uint16(data[12:]), data[14:]
	case layers.LinkTypeLinuxSLL: // tcpdump -i any, older versions
		if len(data) < 16 {
			return f, false
		}
		if binary.BigEndian.Uint16(data[4:]) == 6 { // the address has the length of a MAC
			copy(f.SrcMAC[:], data[6:])
		}
		etherType, data = binary.BigEndian.Uint16(data[14:]), data[16:]
	case layers.LinkTypeLinuxSLL2: // tcpdump -i any, current versions
		if len(data) < 20 {
			return f, false
		}
		if data[11] == 6 { // the address has the length of a MAC
			copy(f.SrcMAC[:], data[12:])
		}
		etherType, data = binary.BigEndian.Uint16(data), data[20:]
	default:
		return f, false
	}

	// Strip up to four VLAN tags, 802.1Q or 802.1ad. The low 12 bits of a tag are its VLAN ID.
	for etherType == 0x8100 || etherType == 0x88a8 {
		if len(data) < 4 || len(f.VLANs) == 4 {
			return f, false
		}
		f.VLANs = append(f.VLANs, binary.BigEndian.Uint16(data)&0xfff)
		etherType, data = binary.BigEndian.Uint16(data[2:]), data[4:]
	}
	if etherType != 0x0800 { // IPv4
		return f, false
	}
	return parseIPv4(f, data)
}

// parseIPv4 decodes an IPv4 packet and its UDP or TCP header into f. It returns false for any other
// protocol. A packet that cannot be decoded is returned with Fault set.
func parseIPv4(f Frame, data []byte) (Frame, bool) {
	var ip layers.IPv4
	if err := ip.DecodeFromBytes(data, gopacket.NilDecodeFeedback); err != nil {
		f.Fault = "invalid IP header: " + err.Error()
		return f, true
	}
	src, _ := netip.AddrFromSlice(ip.SrcIP.To4())
	dst, _ := netip.AddrFromSlice(ip.DstIP.To4())
	f.Src, f.Dst = netip.AddrPortFrom(src, 0), netip.AddrPortFrom(dst, 0)
	if ip.Protocol != layers.IPProtocolUDP && ip.Protocol != layers.IPProtocolTCP {
		return f, false
	}
	if ip.FragOffset != 0 || ip.Flags&layers.IPv4MoreFragments != 0 {
		f.Fault, f.IsFragment = "IP fragment; firmware does not reassemble fragments", true
		return f, true
	}
	switch ip.Protocol {
	case layers.IPProtocolUDP:
		var u layers.UDP
		if err := u.DecodeFromBytes(ip.Payload, gopacket.NilDecodeFeedback); err != nil {
			f.Fault = "invalid UDP header: " + err.Error()
			return f, true
		}
		f.Proto, f.Payload = UDP, u.Payload
		f.Src, f.Dst = netip.AddrPortFrom(src, uint16(u.SrcPort)), netip.AddrPortFrom(dst, uint16(u.DstPort))
	case layers.IPProtocolTCP:
		var t layers.TCP
		if err := t.DecodeFromBytes(ip.Payload, gopacket.NilDecodeFeedback); err != nil {
			f.Fault = "invalid TCP header: " + err.Error()
			return f, true
		}
		f.Proto, f.Payload = TCP, t.Payload
		f.Src, f.Dst = netip.AddrPortFrom(src, uint16(t.SrcPort)), netip.AddrPortFrom(dst, uint16(t.DstPort))
	}
	return f, true
}
