package boot

import (
	"errors"

	"muster.internal/api"
	"muster.internal/internal/proto/dhcp"
)

// Errors returned by Exchange.Answer, in addition to those of dhcp.Packet.Parse.
var (
	ErrNotRequest  = errors.New("dhcp: opcode is not BOOTREQUEST")
	ErrNotEthernet = errors.New("dhcp: message has no Ethernet address")
)

// An Exchange turns DHCP datagrams into decisions and replies. It uses no socket, so
// stored packets are handled like live ones. It reuses its memory: its fields and
// results are valid only until the next call.
type Exchange struct {
	Packet   dhcp.Packet
	Request  Request // as parsed, before workarounds for firmware quirks are applied
	Record   *api.BootRecord
	Decision Decision

	out, buf []byte
}

// A Judge decides whether and how to answer a boot request. It also returns the NIC's boot record, on
// which it based the decision. See Decide.
type Judge func(Request) (Decision, *api.BootRecord)

// Answer returns the reply to a datagram. A nil reply with a nil error means not to
// answer; x.Decision has the reason. atPXE is true if the datagram arrived on the PXE
// port, 4011. URLs in the reply use the ports of s and the booter address that the decision chose.
func (x *Exchange) Answer(msg []byte, atPXE bool, judge Judge, s Site) ([]byte, error) {
	if err := x.Packet.Parse(msg); err != nil {
		return nil, err
	}
	if x.Packet.Op != dhcp.BootRequest {
		return nil, ErrNotRequest
	}
	var ok bool
	x.Request, ok = FromDHCP(&x.Packet)
	if !ok {
		return nil, ErrNotEthernet
	}
	x.Request.AtPXE = atPXE
	x.Decision, x.Record = judge(x.Request)
	if !x.Decision.Serve {
		return nil, nil
	}
	if x.Decision.Quirks.wantsBroadcast() { // the reply copies the flag, so relays honor it too
		x.Packet.Flags |= dhcp.BroadcastFlag
	}
	if x.buf == nil {
		x.buf = make([]byte, 0, 512)
	}
	x.out = AppendOffer(x.out[:0], x.buf[:0], &x.Decision, &x.Packet, s.At(x.Decision.Server), x.Decision.Server)
	return x.out, nil
}
