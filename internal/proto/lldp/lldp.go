// Package lldp decodes the frames in which a switch announces its name and port (IEEE 802.1AB).
// Frames are not authenticated, so every value that the package returns is short, printable ASCII.
package lldp

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"time"

	"muster.internal/api"
)

// EtherType identifies LLDP frames.
const EtherType = 0x88cc

// NearestBridge is the destination address that no switch forwards. A frame with any other
// destination could come from anywhere on the segment.
var NearestBridge = [6]byte{0x01, 0x80, 0xc2, 0x00, 0x00, 0x0e}

const (
	headerSize = 14 // of an Ethernet frame, in bytes
	maxText    = 96 // limits each returned value, in bytes

	// These are the types of a frame's elements (TLVs).
	typeEnd, typeChassis, typePort, typeTTL, typePortDescription, typeSystemName = 0, 1, 2, 3, 4, 5

	// These subtypes mark a chassis ID and a port ID as a MAC address. In both cases, the next
	// higher subtype marks a network address.
	chassisMAC, portMAC = 4, 3
)

// Parse decodes an Ethernet frame. A ttl of 0 means that the neighbor is shutting the port down.
func Parse(frame []byte) (n api.Neighbor, ttl time.Duration, err error) {
	if len(frame) < headerSize || [6]byte(frame) != NearestBridge || binary.BigEndian.Uint16(frame[12:]) != EtherType {
		return n, 0, errors.New("not an LLDP frame for the nearest bridge")
	}
	count := 0
	for rest := frame[headerSize:]; len(rest) >= 2; {
		// An element begins with 7 bits of type and 9 bits of length.
		head := int(binary.BigEndian.Uint16(rest))
		kind, size := head>>9, head&0x1ff
		if kind == typeEnd {
			break
		}
		if size > len(rest)-2 {
			return api.Neighbor{}, 0, fmt.Errorf("the element of type %d is truncated", kind)
		}
		value := rest[2 : 2+size]
		rest = rest[2+size:]
		count++
		// The first three elements must have the types 1, 2 and 3 (typeTTL), so the type of each equals
		// its position. No later element may have one of those types.
		isMandatory := count <= typeTTL || kind <= typeTTL
		if isMandatory && (kind != count || size < 2) {
			return api.Neighbor{}, 0, errors.New("the frame must begin with one chassis ID, port ID and TTL")
		}
		switch kind {
		case typeChassis:
			n.Chassis = formatID(value, chassisMAC)
		case typePort:
			n.Port = formatID(value, portMAC)
		case typeTTL:
			ttl = time.Duration(binary.BigEndian.Uint16(value)) * time.Second
		case typePortDescription:
			n.PortDescription = printable(value)
		case typeSystemName:
			n.Name = printable(value)
		}
	}
	if count < typeTTL { // fewer than the three mandatory elements
		return api.Neighbor{}, 0, errors.New("the frame lacks a chassis ID, port ID or TTL")
	}
	return n, ttl, nil
}

// formatID formats a chassis ID or port ID, whose first byte is its subtype. The result is a MAC
// address, an IP address, text, or else hexadecimal digits.
func formatID(value []byte, macSubtype byte) string {
	subtype, id := value[0], value[1:]
	if subtype == macSubtype && len(id) == 6 {
		return strings.ReplaceAll(fmt.Sprintf("% x", id), " ", ":")
	}
	if address, ok := netip.AddrFromSlice(id[1:]); ok && subtype == macSubtype+1 { // id[0] is the address family
		return address.String()
	}
	if text := printable(id); text != "" && !bytes.ContainsFunc(bytes.TrimRight(id, "\x00"), isUnprintable) {
		return text
	}
	return hex.EncodeToString(id[:min(len(id), maxText/2)])
}

func isUnprintable(r rune) bool { return r < ' ' || r > '~' }

// printable returns the start of b, with each run of spaces and unprintable characters reduced to one space.
func printable(b []byte) string {
	words := strings.FieldsFunc(string(b[:min(len(b), maxText)]), func(r rune) bool { return r == ' ' || isUnprintable(r) })
	return strings.Join(words, " ")
}
