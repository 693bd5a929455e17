package booter

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"
	"strings"
	"syscall"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/proto/dhcp"
	"muster.internal/internal/sys/udp"
)

// A responder answers DHCP messages one at a time. It reuses its buffers, so an
// exchange does not allocate.
type responder struct {
	b     *Booter
	atPXE bool          // serves the PXE boot server port
	x     boot.Exchange // the current message and its reply
	judge boot.Judge    // the method decide, stored once so that passing it does not allocate

	// These describe the current message.
	now time.Time
	via arrival
}

func newResponder(b *Booter, atPXE bool) *responder {
	r := &responder{b: b, atPXE: atPXE}
	r.judge = r.decide
	return r
}

// decide determines whether and how to answer the request q. As part of that, it chooses which of
// the booter's addresses the reply names as the server. It also returns the client's boot record, or nil.
func (r *responder) decide(q boot.Request) (boot.Decision, *api.BootRecord) {
	b, host := r.b, r.b.network.Load()
	machine, policy := b.dir.machineAndPolicy(q.MAC)
	var network netip.Prefix
	var routed bool
	if !b.cfg.Proxy {
		network, routed = machine.Subnet(policy)
	}
	via := r.via
	if !r.x.Packet.GIAddr.IsUnspecified() {
		via.index = 0 // the request was relayed, so the machine is not attached to the receiving interface
	}
	env := b.env
	server, reachable := host.serverFor(network, routed, via)
	env.Server, env.Unreachable, env.Now = server, !reachable, r.now
	d, rec := b.decideFor(q, machine, policy, env)
	switch {
	case len(host.addresses) == 0 && d.Serve:
		// The booter has no address to reply from, so it cannot even answer a renewal.
		d = d.Deny(boot.Unreachable)
	case len(host.addresses) > 0 && d.Reason == boot.Unreachable && b.refusals.record(network, r.now):
		// This is the first request that is refused because machines in the client's network cannot
		// reach the booter. Report the booter's new status at once.
		trySignal(b.statusChanged)
	case d.Serve && !d.Proxied:
		if other := r.otherNetwork(&d, host, policy); other != "" {
			d.Detail = other
			d = d.Deny(boot.OtherNetwork)
		}
	}
	return d, rec
}

// otherNetwork returns the name of the network from which the current request came, if the address
// that d offers belongs to a different one. Otherwise it returns "".
func (r *responder) otherNetwork(d *boot.Decision, host *hostNetwork, policy *boot.Policy) string {
	from := boot.Origin{Relay: r.x.Packet.GIAddr, CircuitID: r.x.Packet.RelaySub(dhcp.RelayCircuitID)}
	if !from.Relay.IsUnspecified() {
		return policy.OtherNetwork(d.Address.Addr(), from)
	}
	// A renewal may have been routed to the booter, so its interface says nothing about the client.
	if d.Holder || r.via.index == 0 {
		return ""
	}
	from = boot.Origin{Interface: r.b.sightings.links.name(r.via.index)}
	from.Attached = func(n netip.Prefix) bool { return host.within(n, r.via.index).IsValid() }
	return policy.OtherNetwork(d.Address.Addr(), from)
}

// respond returns the reply to msg and its route. The reply is nil if the message is
// ignored. index identifies the interface on which the message arrived.
func (r *responder) respond(msg []byte, src netip.AddrPort, index int) ([]byte, dhcp.Route) {
	b, x := r.b, &r.x
	r.now, r.via.index = b.now(), index
	out, err := x.Answer(msg, r.atPXE, r.judge, b.site)
	if err != nil {
		r.reject(msg, err, src, index)
		return nil, dhcp.Route{}
	}
	now, d := r.now, &x.Decision
	if d.Sight {
		// Tell the control plane that the machine was seen, and track its progress to detect boot loops.
		b.sightings.recordPacket(&x.Packet, &x.Request, d, x.Record != nil, index, now)
		b.watch.Requested(d, now)
	}
	if d.Reason == boot.Declined && x.Record != nil {
		b.sightings.recordDecline(d.MAC, x.Record, x.Request.Claimed, now)
	}
	b.observeClient(x, now)
	if out == nil {
		b.denials.record(boot.DHCP, d, now)
		b.traces.recordPacket(&x.Request, d, msg, nil, src, src, index, now)
		return nil, dhcp.Route{}
	}
	if x.Request.Type == dhcp.Discover {
		b.counters.add(countOffers)
	} else {
		b.counters.add(countAcks)
		if d.Stage == boot.Start {
			b.recordStage(d, x.Packet.XID, now)
		}
	}
	if d.Holder { // the machine is renewing its reserved address
		b.counters.add(countRenewals)
	}
	route := r.replyRoute(src)
	b.traces.recordPacket(&x.Request, d, msg, out, src, route.To, index, now)
	return out, route
}

// reject logs a message that is malformed or not from an Ethernet client. If the sender's MAC address
// can be read, it also adds the message to the sender's boot trace. It never creates a boot record.
func (r *responder) reject(msg []byte, err error, src netip.AddrPort, index int) {
	b, p := r.b, &r.x.Packet
	if len(msg) > 0 && msg[0] == dhcp.BootReply { // another server's reply to a relay
		b.counters.silent[boot.DHCP][boot.Malformed].Add(1)
		return
	}
	reason, detail := boot.Malformed, strings.TrimPrefix(err.Error(), "dhcp: ")
	if errors.Is(err, boot.ErrNotEthernet) {
		reason, detail = boot.NotEthernet, p.DescribeHardware()
	}
	m, identified := p.Sender(msg)
	d := boot.Reject(m, b.dir.lookup(m), reason, detail)
	b.faults.recordFrom(boot.DHCP, &d, src.Addr(), "", true, r.now)
	if identified {
		b.traces.recordPacket(&boot.Request{Type: p.Type()}, &d, msg, nil, src, src, index, r.now)
	}
}

// replyRoute returns the destination of the reply that was just built.
func (r *responder) replyRoute(src netip.AddrPort) dhcp.Route {
	if r.atPXE {
		return dhcp.PXEDestination(src)
	}
	assigned := r.x.Decision.Address.Addr()
	if r.x.Decision.Proxied { // another DHCP server assigns the client's address
		assigned = netip.Addr{}
	}
	return dhcp.Destination(&r.x.Packet, assigned, src)
}

// A replySender sends DHCP replies from one socket.
type replySender struct {
	b     *Booter
	conn  *udp.Messages
	port  uint16
	bound bool           // the socket is bound to one address, which is the source of replies
	out   []udp.Datagram // queued replies
	macs  []dhcp.MAC     // the client of each queued reply, for logging
}

// serveDHCP answers requests on one socket until it is closed. One goroutine is enough:
// building a reply takes less time than the two non-blocking system calls around it.
func (b *Booter) serveDHCP(ctx context.Context, conn *net.UDPConn, atPXE bool) error {
	r := newResponder(b, atPXE)
	at := conn.LocalAddr().(*net.UDPAddr)
	fastConn, err := udp.NewMessages(conn)
	if err != nil {
		return err
	}
	v := &replySender{b: b, conn: fastConn, port: uint16(at.Port), bound: !at.IP.IsUnspecified()}
	in := make([]udp.Datagram, udp.BatchSize)
	for i := range in {
		in[i] = udp.Datagram{Payload: make([]byte, dhcp.MaxSize+1), Control: make([]byte, 128)}
	}
	for {
		n, err := fastConn.Read(in)
		if err != nil {
			if ctx.Err() != nil {
				return nil
			}
			if retryRead(err) {
				continue
			}
			return err
		}
		for _, d := range in[:n] {
			var index int
			index, r.via.to = packetInfo(d.Control)
			if out, route := r.respond(d.Payload, d.Remote, index); out != nil {
				v.enqueue(out, route, r.x.Decision.MAC, r.x.Decision.Server, index)
			}
		}
		v.flush()
	}
}

// enqueue queues a reply, whose bytes are in out, for the next flush. m is the client's MAC address,
// server is the reply's source address, and index is the interface on which the request arrived.
//
// A reply that must go to the client's MAC address in a raw frame (route.Frame) is not queued, but
// sent immediately through the packet socket. If that fails, the reply is queued as a broadcast, as
// RFC 2131 §4.1 allows when unicast is not possible.
func (v *replySender) enqueue(out []byte, route dhcp.Route, m dhcp.MAC, server netip.Addr, index int) {
	b := v.b
	if route.Frame {
		if b.packetSocket != nil && index != 0 && !v.bound {
			from := netip.AddrPortFrom(server, v.port)
			err := b.packetSocket.send(index, m, from, route.To, out)
			if err == nil {
				b.counters.add(countFrames)
				return
			}
			b.counters.add(countFrameErrors)
		}
		route.To = dhcp.Broadcast
	}
	n := len(v.out)
	v.out = slices.Grow(v.out, 1)[:n+1]
	d := &v.out[n] // this slot keeps its buffers from earlier batches
	d.Payload = append(d.Payload[:0], out...)
	d.Control = d.Control[:0]
	d.Remote = route.To
	v.macs = append(v.macs, m)
	if !v.bound {
		if route.To.Addr() != dhcp.Broadcast.Addr() {
			index = 0 // let the routing table choose the interface for a relay
		}
		d.Control = sourceControlMessage(d.Control, server, index)
	}
}

// flush sends the queued replies. A failed reply does not stop the others.
func (v *replySender) flush() {
	for at := 0; at < len(v.out); {
		sent, err := v.conn.Write(v.out[at:])
		at += sent
		if err == nil {
			continue
		}
		if !errors.Is(err, syscall.ENOBUFS) { // ENOBUFS means a congested interface; the client retries
			v.b.counters.add(countSendErrors)
			v.b.log.Warn("cannot send DHCP reply", "mac", v.macs[at].String(), "to", v.out[at].Remote.String(), "error", err)
		}
		at++ // skip the reply that failed
	}
	v.out, v.macs = v.out[:0], v.macs[:0]
}

// recordStage records that the machine of d was served one stage of its boot, such as a loader or a
// script. It logs a warning if the machine keeps repeating that stage, and so is in a
// boot loop. xid is the DHCP transaction ID, or 0 for a download.
func (b *Booter) recordStage(d *boot.Decision, xid uint32, now time.Time) {
	l := b.watch.Served(d, xid, now)
	if l.Count == 0 {
		return
	}
	b.counters.add(countLoops)
	looping := *d
	looping.Loop = l
	looping = looping.Deny(boot.Looping)
	b.log.Warn("boot loop detected; pausing service to this machine", "mac", d.MAC.String(),
		"stage", l.Stage.String(), "times", l.Count, "until", l.Until, "why", looping.Why())
}
