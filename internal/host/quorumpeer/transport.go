package quorumpeer

import (
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"slices"
	"time"

	"muster.internal/api/strictjson"
	"muster.internal/internal/domain/quorum"
	"muster.internal/internal/sys/ctxtime"
)

// A connection carries frames: a big-endian 32-bit length and that many bytes. The first frame is the
// dialer's hello. Later frames are messages of the protocol, in both directions, so two members can
// communicate as long as either of them can dial the other.

const (
	handshakeTimeout = 5 * time.Second        // also the lifetime of a non-member's connection
	idleTimeout      = 10 * time.Second       // also detects a peer that lost power
	addressDelay     = 250 * time.Millisecond // between the starts of dials to one peer's addresses
	maxHello         = 1 << 10                // the largest hello, in bytes
	queueLength      = 16                     // messages waiting for one peer; further ones are dropped, and the protocol repeats them

	// These limit the delay between attempts to reach a peer. maxUrgentDelay applies while the member
	// waits for that peer. Otherwise the delay can be long, because a peer that restarts dials by itself.
	maxUrgentDelay = 4 * time.Second
	maxDialDelay   = time.Minute
)

// A hello is the first frame on a connection, and is sent by the side that dialed.
type hello struct {
	Port uint16 `json:"port,omitempty"` // of the dialer's listener
	// Secret is the trust quorum's secret for the committed epoch. Recover sends it to the member on the same
	// node. It is accepted only from a dialer that authenticates with that member's own private key.
	Secret []byte `json:"secret,omitempty"`
}

// A remote holds the connections to one other member of the trust quorum, and the state of dialing
// that member.
type remote struct {
	inbound, outbound *connection
	current           *connection        // used for sending: whichever of the two was last dialed or received a message
	queue             chan quorum.Secret // messages that wait for a dial to finish; nil if no dial is in progress
	err               error              // why the last dial failed
	delay             time.Duration      // how long to wait after the next failed dial
	dialAt            time.Time          // the earliest time for the next dial
}

type connection struct {
	peer  quorum.MemberID
	raw   net.Conn // the connection below TLS; unlike the TLS connection, it never blocks when closed
	tls   *tls.Conn
	queue chan quorum.Secret
	// These are for inbound connections.
	address     netip.AddrPort // of the peer's listener
	unconfirmed bool           // the peer is not known to be a member yet
}

func (c *connection) close() {
	if c != nil {
		c.raw.Close()
	}
}

func writeFrame(w io.Writer, data []byte) error {
	_, err := w.Write(append(binary.BigEndian.AppendUint32(nil, uint32(len(data))), data...))
	return err
}

func readFrame(r io.Reader, limit uint32) ([]byte, error) {
	var size uint32
	if err := binary.Read(r, binary.BigEndian, &size); err != nil {
		return nil, err
	}
	if size > limit {
		return nil, fmt.Errorf("a message has %d bytes, and the limit is %d", size, limit)
	}
	data, err := io.ReadAll(io.LimitReader(r, int64(size))) // allocates only for bytes that arrive
	if err != nil {
		return data, err
	}
	if len(data) < int(size) {
		return data, io.ErrUnexpectedEOF
	}
	return data, nil
}

// updateListener listens for peers if the node is a current or proposed member of a trust quorum.
// Otherwise it closes the listener and all connections.
func (p *Peer) updateListener() {
	p.problems.listen = nil
	isInQuorum := p.member != nil && !p.member.Expunged() && p.knows(p.self.id)
	if !isInQuorum || p.ctx.Err() != nil {
		p.disconnect()
		return
	}
	for id, r := range p.remotes {
		isIdle := r.inbound == nil && r.outbound == nil && r.queue == nil
		if isIdle && !p.knows(id) {
			delete(p.remotes, id)
		}
	}
	if p.listener != nil {
		return
	}
	l, err := p.cfg.Network.Listen()
	if err != nil {
		p.problems.listen = err
		return
	}
	p.listener = l
	p.running.Go(func() { p.accept(l) })
	if address := l.Addr().String(); address != p.record.Listening {
		p.record.Listening = address
		p.markAddressesUnsaved()
		p.save()
	}
}

func (p *Peer) disconnect() {
	if p.listener != nil {
		p.listener.Close()
		p.listener = nil
	}
	p.limiter.closeAll()
	for _, r := range p.remotes {
		r.inbound.close()
		r.outbound.close()
	}
	clear(p.remotes)
}

func (p *Peer) accept(l net.Listener) {
	for {
		raw, err := l.Accept()
		if err != nil {
			if errors.Is(err, net.ErrClosed) || ctxtime.Sleep(p.ctx, tickInterval) != nil {
				return
			}
			continue
		}
		from, _ := netip.ParseAddrPort(raw.RemoteAddr().String())
		pending := pendingConn{conn: raw, from: from.Addr().Unmap()}
		p.mu.Lock()
		self := p.self
		pending.unknown = !p.isPeerAddress(pending.from)
		if p.listener == l && p.limiter.admit(pending, time.Now()) {
			p.running.Go(func() { p.serveInbound(self, pending) })
		} else {
			raw.Close()
		}
		p.mu.Unlock()
	}
}

// addressesOf returns a peer's addresses, the likeliest first.
func (p *Peer) addressesOf(id quorum.MemberID) []string {
	if seen := p.record.Seen[id]; seen != "" && !slices.Contains(p.record.Peers[id], seen) {
		return append([]string{seen}, p.record.Peers[id]...)
	}
	return p.record.Peers[id]
}

// isPeerAddress reports whether ip belongs to a peer, or is the local address from which Recover connects.
func (p *Peer) isPeerAddress(ip netip.Addr) bool {
	matches := func(address string) bool {
		a, _ := netip.ParseAddrPort(address)
		return a.Addr().Unmap() == ip
	}
	for id := range p.record.Peers {
		if slices.ContainsFunc(p.record.Peers[id], matches) {
			return true
		}
	}
	for _, address := range p.record.Seen {
		if matches(address) {
			return true
		}
	}
	return matches(localAddress(p.record.Listening))
}

// serveInbound reads the hello of an accepted connection. It then serves the peer or, if the dialer has
// this member's own key, answers a request from Recover.
func (p *Peer) serveInbound(self *identity, v pendingConn) {
	defer func() {
		v.conn.Close()
		p.mu.Lock()
		defer p.mu.Unlock()
		p.limiter.release(v.conn)
	}()
	c := &connection{raw: v.conn, tls: tls.Server(v.conn, self.tlsConfig("")), queue: make(chan quorum.Secret, queueLength), unconfirmed: true}
	c.raw.SetDeadline(time.Now().Add(handshakeTimeout))
	data, err := readFrame(c.tls, maxHello)
	if err != nil {
		return
	}
	var h hello
	if err := strictjson.UnmarshalKnown(data, &h); err != nil {
		return
	}
	c.peer = peerID(c.tls.ConnectionState())
	if c.peer == self.id {
		writeFrame(c.tls, []byte(p.recover(h.Secret))) // if the write fails, Recover reports that it got no answer
		return
	}
	c.address = netip.AddrPortFrom(v.from, h.Port)
	p.serve(self, c)
}

// serve passes messages over a connection until it fails or is idle.
func (p *Peer) serve(self *identity, c *connection) {
	ctx, cancel := context.WithCancel(p.ctx)
	defer cancel()
	context.AfterFunc(ctx, c.close)
	p.running.Go(func() {
		defer cancel()
		for {
			select {
			case data := <-c.queue:
				if writeFrame(c.tls, data.Reveal()) != nil {
					return
				}
			case <-ctx.Done():
				return
			}
		}
	})
	for count := 0; ; count++ {
		data, err := readFrame(c.tls, quorum.MaxMessageSize)
		if err != nil {
			break
		}
		if !p.receive(self, c, data) {
			break
		}
		if c.unconfirmed && count >= maxNonMemberMessages {
			break
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if r := p.remotes[c.peer]; r != nil {
		for _, slot := range []**connection{&r.inbound, &r.outbound, &r.current} {
			if *slot == c {
				*slot = nil
			}
		}
	}
}

// receive hands a message from connection c to p.member, which runs the quorum protocol, and reports
// whether the connection may stay open.
func (p *Peer) receive(self *identity, c *connection, data []byte) (ok bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.self != self || !p.isUsable() {
		return false
	}
	out := p.member.Receive(c.peer, data)
	// Check the sender only now, because the message may have been the certificate that makes it a member.
	if p.knows(c.peer) {
		p.markActive(c)
		p.apply(out)
		p.publish()
		return true
	}
	// The sender is not a member. It must not be able to fill the log or the status, or to make this member
	// dial. So hide the error and the outgoing messages from apply, and reply only on this connection.
	replies, ok := out.Send, out.Err == nil
	out.Send, out.Err = nil, nil
	p.apply(out)
	if !out.Save.IsZero() {
		p.publish()
	}
	for _, e := range replies {
		if e.To == c.peer && !p.unsaved {
			enqueue(c.queue, e.Data)
		}
	}
	return ok
}

// markActive is called when a message from a member arrives on c. It makes c the connection for
// sending to that member. If c is a new inbound connection, it replaces the previous one, and its
// address is remembered.
func (p *Peer) markActive(c *connection) {
	r := p.remote(c.peer)
	r.current, r.err = c, nil
	r.delay, r.dialAt = 0, time.Time{}
	c.raw.SetDeadline(time.Now().Add(idleTimeout))
	if !c.unconfirmed {
		return
	}
	p.limiter.release(c.raw)
	r.inbound.close()
	r.inbound, c.unconfirmed = c, false
	if p.member.WaitsFor(c.peer) {
		notify(p.tickNow)
	}
	if address := c.address.String(); c.address.Port() != 0 && !slices.Contains(p.addressesOf(c.peer), address) {
		if p.record.Seen == nil {
			p.record.Seen = map[quorum.MemberID]string{}
		}
		p.record.Seen[c.peer] = address
		p.markAddressesUnsaved()
	}
}

func (p *Peer) remote(id quorum.MemberID) *remote {
	if p.remotes[id] == nil {
		p.remotes[id] = &remote{}
	}
	return p.remotes[id]
}

func enqueue(queue chan quorum.Secret, data quorum.Secret) {
	select {
	case queue <- data:
	default:
	}
}

// send queues a message for a peer, and dials the peer if there is no connection. It never blocks: it
// drops the message if the queue is full or the next dial is not due yet.
func (p *Peer) send(e quorum.Envelope) {
	switch r := p.remote(e.To); {
	case r.current != nil:
		enqueue(r.current.queue, e.Data)
	case r.queue != nil:
		enqueue(r.queue, e.Data)
	case !time.Now().Before(r.dialAt) && p.ctx.Err() == nil:
		r.queue = make(chan quorum.Secret, queueLength)
		r.queue <- e.Data
		self, addresses := p.self, p.addressesOf(e.To)
		var h hello
		if p.listener != nil {
			own, _ := netip.ParseAddrPort(p.record.Listening)
			h.Port = own.Port()
		}
		p.running.Go(func() {
			c, err := dial(p.ctx, p.cfg.Network, self, e.To, addresses, h)
			if p.dialed(e.To, r, c, err) {
				p.serve(self, c)
			}
		})
	}
}

// dialed records the result of a dial, and reports whether c is now in use.
func (p *Peer) dialed(id quorum.MemberID, r *remote, c *connection, err error) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	queue := r.queue
	r.queue = nil
	if p.remotes[id] != r || p.ctx.Err() != nil {
		c.close()
		return false
	}
	defer p.publish()
	if err == nil {
		r.outbound.close()
		c.queue = queue
		r.outbound, r.current = c, c
		r.err = nil
		c.raw.SetDeadline(time.Now().Add(idleTimeout))
		return true
	}
	if r.current == nil {
		limit := maxDialDelay
		if p.member.WaitsFor(id) {
			limit = maxUrgentDelay
		}
		r.err = err
		// Back off exponentially. The first retry is not delayed, because r.delay starts at zero.
		r.dialAt = time.Now().Add(r.delay)
		r.delay = min(max(2*r.delay, tickInterval/2), limit)
	}
	return false
}

// dial connects to the member with the given ID and sends h. It tries the addresses concurrently, each
// starting addressDelay after the previous one, and keeps the first connection that succeeds. If all
// fail, it returns the first address's error.
func dial(ctx context.Context, network Network, self *identity, id quorum.MemberID, addresses []string, h hello) (winner *connection, err error) {
	if len(addresses) == 0 {
		return nil, errors.New("its address is unknown")
	}
	ctx, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()
	errs := make([]error, len(addresses))
	results := make(chan *connection)
	for i, address := range addresses {
		go func() {
			var c *connection
			if i == 0 || ctxtime.Sleep(ctx, time.Duration(i)*addressDelay) == nil {
				c, errs[i] = handshake(ctx, network, self, id, address)
			}
			results <- c
		}()
	}
	for range addresses {
		if c := <-results; winner != nil {
			c.close()
		} else if c != nil {
			winner = c
			cancel()
		}
	}
	if winner == nil {
		return nil, fmt.Errorf("%s: %w", addresses[0], rootCause(errs[0]))
	}
	winner.raw.SetDeadline(time.Now().Add(handshakeTimeout))
	if err := writeFrame(winner.tls, mustMarshal(h)); err != nil {
		winner.close()
		return nil, rootCause(err)
	}
	return winner, nil
}

func handshake(ctx context.Context, network Network, self *identity, id quorum.MemberID, address string) (*connection, error) {
	raw, err := network.Dial(ctx, address)
	if err != nil {
		return nil, err
	}
	c := &connection{peer: id, raw: raw, tls: tls.Client(raw, self.tlsConfig(id))}
	if err := c.tls.HandshakeContext(ctx); err != nil {
		raw.Close()
		return nil, err
	}
	return c, nil
}

// rootCause returns the innermost error. That leaves out the local port, which differs in each
// attempt and would make the member's status change every time.
func rootCause(err error) error {
	if errors.Is(err, context.DeadlineExceeded) {
		return errors.New("no answer")
	}
	for errors.Unwrap(err) != nil {
		err = errors.Unwrap(err)
	}
	return err
}
