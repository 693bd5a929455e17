// Package dhcp encodes and decodes DHCPv4 messages (RFC 2131, 2132) and determines the
// format and destination of replies.
//
// Decoded values alias the datagram and encoding appends to the caller's buffer, so a
// server that reuses both does not allocate. The package makes no decisions about
// machines, opens no sockets and reads no clock. It never writes a DHCPNAK.
package dhcp

import (
	"encoding/binary"
	"errors"
	"net/netip"
	"slices"
)

// Opcodes (RFC 2131 §2).
const (
	BootRequest = 1
	BootReply   = 2
)

// Sizes in bytes (RFC 2131 §2). Relays discard replies shorter than MinSize.
const (
	headerSize = 236
	MinSize    = 300
	MaxSize    = 4096 // largest message that Parse accepts
)

// UDP ports (RFC 2131 §4.1, PXE 2.1 §2.2.3).
const (
	ServerPort = 67
	ClientPort = 68
	PXEPort    = 4011
)

// BroadcastFlag in Packet.Flags requests a broadcast reply (RFC 2131 §2).
const BroadcastFlag = 0x8000

// cookie is the magic number between the BOOTP header and the options (RFC 2131 §3).
const cookie = 0x63825363

// Errors of Parse.
var (
	ErrShort     = errors.New("dhcp: message is shorter than a BOOTP header and magic cookie")
	ErrLong      = errors.New("dhcp: message is too long")
	ErrCookie    = errors.New("dhcp: missing magic cookie")
	ErrHardware  = errors.New("dhcp: hardware address longer than its field")
	ErrTruncated = errors.New("dhcp: option extends past the end of its field")
	ErrOverload  = errors.New("dhcp: invalid value for option 52")
	ErrType      = errors.New("dhcp: option 53 (message type) is empty, repeated or zero")
	ErrAddress   = errors.New("dhcp: option 50 or 54 is not one IPv4 address")
)

// A Packet is one DHCP message. After Parse, its slices alias the datagram and are
// valid until that buffer is reused.
type Packet struct {
	Op, HType, HLen, Hops byte
	XID                   uint32
	Secs, Flags           uint16
	CIAddr, YIAddr        netip.Addr // always IPv4; 0.0.0.0 when absent
	SIAddr, GIAddr        netip.Addr
	CHAddr                [16]byte
	SName, File           []byte // up to the first NUL; empty when they hold options
	Options               []Option

	joined []byte // concatenated values of split options (RFC 3396)
}

// An Option is an option code and its complete value.
type Option struct {
	Code  byte
	Value []byte
}

// Parse decodes a message into p, reusing p's storage. It tolerates a missing END
// option and messages shorter than 300 bytes.
func (p *Packet) Parse(b []byte) error {
	p.reset()
	switch {
	case len(b) < headerSize+4:
		return ErrShort
	case len(b) > MaxSize:
		return ErrLong
	case binary.BigEndian.Uint32(b[headerSize:]) != cookie:
		return ErrCookie
	case int(b[2]) > len(p.CHAddr):
		return ErrHardware
	}
	p.Op, p.HType, p.HLen, p.Hops = b[0], b[1], b[2], b[3]
	p.XID = binary.BigEndian.Uint32(b[4:])
	p.Secs, p.Flags = binary.BigEndian.Uint16(b[8:]), binary.BigEndian.Uint16(b[10:])
	p.CIAddr, p.YIAddr = readAddr(b[12:]), readAddr(b[16:])
	p.SIAddr, p.GIAddr = readAddr(b[20:]), readAddr(b[24:])
	copy(p.CHAddr[:], b[28:44])
	sname, file, options := b[44:108], b[108:headerSize], b[headerSize+4:]
	return p.parseOptions(sname, file, options)
}

// parseOptions parses the options field and, if option 52 overloads them, the file and
// sname fields, in that order (RFC 2131 §4.1).
func (p *Packet) parseOptions(sname, file, field []byte) error {
	if err := p.scanOptions(field); err != nil {
		return err
	}
	const fileHasOptions, snameHasOptions = 1, 2 // the bits of option 52
	overload := byte(0)
	if v := p.Get(OptOverload); v != nil {
		if len(v) != 1 || v[0] < 1 || v[0] > 3 {
			return ErrOverload
		}
		overload = v[0]
		p.Delete(OptOverload)
	}
	fields := [3][]byte{field, nil, nil}
	if overload&fileHasOptions != 0 {
		fields[1] = file
	} else {
		p.File = trimAtNUL(file)
	}
	if overload&snameHasOptions != 0 {
		fields[2] = sname
	} else {
		p.SName = trimAtNUL(sname)
	}
	for _, f := range fields[1:] {
		if err := p.scanOptions(f); err != nil {
			return err
		}
	}
	p.Delete(OptOverload) // ignore a second overload option inside file or sname
	p.joinSplitOptions(fields)
	return p.checkOptions()
}

// checkOptions rejects a malformed message type, requested address or server ID. Treating such an
// option as absent would change the message's meaning, to plain BOOTP or a request to every server.
func (p *Packet) checkOptions() error {
	for i := range p.Options {
		switch v := p.Options[i].Value; p.Options[i].Code {
		case OptMessageType:
			if len(v) != 1 || v[0] == 0 {
				return ErrType
			}
		case OptRequestedIP, OptServerID:
			if len(v) != 0 && len(v) != 4 {
				return ErrAddress
			}
		}
	}
	return nil
}

// scanOptions adds the options in one field of the message to p.Options. An option whose code occurs more
// than once is split into parts (RFC 3396). Its value is set to nil until joinSplitOptions joins the parts.
func (p *Packet) scanOptions(field []byte) error {
	for {
		code, value, rest, ok := nextOption(field)
		if !ok {
			return ErrTruncated
		}
		if code == OptEnd {
			return nil
		}
		if i := p.optionIndex(code); i >= 0 {
			p.Options[i].Value = nil
		} else {
			p.Options = append(p.Options, Option{code, value})
		}
		field = rest
	}
}

// joinSplitOptions concatenates the parts of split options (RFC 3396 §7). Each part is
// copied once, so the work is bounded by the message size.
func (p *Packet) joinSplitOptions(fields [3][]byte) {
	for i := range p.Options {
		o := &p.Options[i]
		if o.Value != nil {
			continue
		}
		start := len(p.joined)
		for _, rest := range fields {
			for {
				code, value, more, ok := nextOption(rest)
				if !ok || code == OptEnd {
					break
				}
				if code == o.Code {
					p.joined = append(p.joined, value...)
				}
				rest = more
			}
		}
		o.Value = slices.Clip(p.joined[start:])
		if o.Value == nil {
			o.Value = []byte{} // every part was empty, but nil would mean that the option is absent
		}
	}
}

// nextOption splits the first option off b. It skips PAD options, and treats the end of b as END.
// ok is false if the option is truncated.
func nextOption(b []byte) (code byte, value, rest []byte, ok bool) {
	for len(b) > 0 && b[0] == OptPad {
		b = b[1:]
	}
	if len(b) == 0 || b[0] == OptEnd {
		return OptEnd, nil, nil, true
	}
	if len(b) < 2 || len(b) < 2+int(b[1]) {
		return 0, nil, nil, false
	}
	n := 2 + int(b[1])
	return b[0], b[2:n:n], b[n:], true
}

// Get returns an option's value, or nil if it is absent.
func (p *Packet) Get(code byte) []byte {
	if i := p.optionIndex(code); i >= 0 {
		return p.Options[i].Value
	}
	return nil
}

// Set adds an option or replaces its value, which is not copied.
func (p *Packet) Set(code byte, value []byte) {
	if value == nil {
		value = []byte{}
	}
	if i := p.optionIndex(code); i >= 0 {
		p.Options[i].Value = value
		return
	}
	p.Options = append(p.Options, Option{code, value})
}

// Delete removes an option.
func (p *Packet) Delete(code byte) {
	if i := p.optionIndex(code); i >= 0 {
		p.Options = append(p.Options[:i], p.Options[i+1:]...)
	}
}

func (p *Packet) optionIndex(code byte) int {
	for i := range p.Options {
		if p.Options[i].Code == code {
			return i
		}
	}
	return -1
}

func (p *Packet) reset() {
	*p = Packet{Options: p.Options[:0], joined: p.joined[:0]}
}

// Append appends the encoded message to dst. It writes options in order, splits long
// ones (RFC 3396), and pads with zeros after END up to MinSize. SName and File are
// truncated to fit their fields.
func (p *Packet) Append(dst []byte) []byte {
	start := len(dst)
	dst = appendHeader(dst, p)
	for _, o := range p.Options {
		dst = appendOption(dst, o.Code, o.Value)
	}
	return appendEnd(dst, start)
}

func appendHeader(dst []byte, p *Packet) []byte {
	dst = append(dst, p.Op, p.HType, p.HLen, p.Hops)
	dst = binary.BigEndian.AppendUint32(dst, p.XID)
	dst = binary.BigEndian.AppendUint16(dst, p.Secs)
	dst = binary.BigEndian.AppendUint16(dst, p.Flags)
	for _, a := range [4]netip.Addr{p.CIAddr, p.YIAddr, p.SIAddr, p.GIAddr} {
		dst = appendAddr(dst, a)
	}
	dst = append(dst, p.CHAddr[:]...)
	dst = appendText(dst, p.SName, 64)
	dst = appendText(dst, p.File, 128)
	return binary.BigEndian.AppendUint32(dst, cookie)
}

// appendOption appends an option, split into parts of at most 255 bytes (RFC 3396).
func appendOption(dst []byte, code byte, value []byte) []byte {
	for len(value) > 255 {
		dst = append(append(dst, code, 255), value[:255]...)
		value = value[255:]
	}
	return append(append(dst, code, byte(len(value))), value...)
}

var zeros [MinSize]byte

// appendEnd appends END to the message that begins at dst[start], and pads the message to MinSize,
// because relays drop shorter ones. The padding follows END, because some clients reject padding
// that precedes it.
func appendEnd(dst []byte, start int) []byte {
	dst = append(dst, OptEnd)
	if n := len(dst) - start; n < MinSize {
		dst = append(dst, zeros[:MinSize-n]...)
	}
	return dst
}

// appendText appends s, truncated or padded with NULs to exactly size bytes.
func appendText(dst, s []byte, size int) []byte {
	if len(s) > size {
		s = s[:size]
	}
	dst = append(dst, s...)
	return append(dst, zeros[:size-len(s)]...)
}

func appendAddr(dst []byte, a netip.Addr) []byte {
	if !a.Is4() {
		return append(dst, 0, 0, 0, 0)
	}
	v := a.As4()
	return append(dst, v[:]...)
}

func readAddr(b []byte) netip.Addr { return netip.AddrFrom4([4]byte(b[:4])) }

func trimAtNUL(b []byte) []byte {
	for i, c := range b {
		if c == 0 {
			return b[:i:i]
		}
	}
	return b[:len(b):len(b)]
}
