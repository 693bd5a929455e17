package booter

import (
	"cmp"
	"context"
	"crypto/subtle"
	"errors"
	"log/slog"
	"maps"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/backoff"
	"muster.internal/internal/proto/amqp"
	"muster.internal/internal/sys/ctxtime"
)

// busOptions configures a Bus. Zero limits take the defaults.
type busOptions struct {
	Booter   string // this booter's name
	User     string // the login to the bus, which every machine gets in its boot parameters
	Password string
	Machines *Directory
	Control  api.BooterService
	Log      *slog.Logger

	MaxConnections int           // total; default 4096
	MaxPerSource   int           // per source address; default 8
	MaxMessage     int           // in bytes; default 6 MiB, enough for a reply with 5 MiB of output
	MaxBuffered    int           // bytes buffered for all clients together; default 64 MiB
	LoginTimeout   time.Duration // time to log in and declare a queue; default 60 s
	AskAfter       time.Duration // wait before requesting sysinfo from a silent new connection; default 2 s
}

// A Bus is the server side of the boot bus, the AMQP service through which a booter runs scripts on
// machines that it has booted. It validates a client's identity before it reports the client to the
// control plane. It addresses messages to a connection, never to a UUID, which two machines may
// share. Messages that one machine publishes never reach another machine.
type Bus struct {
	o      busOptions
	run    string // a random ID of this booter process, with which all machines' connections end
	counts *busCounters
	// hasUnreportedSuccess reports whether a machine has finished a setup whose success has not
	// reached the control plane yet. The installer sets it before the Bus serves.
	hasUnreportedSuccess func(uuid string) bool

	mu        sync.Mutex
	ctx       context.Context
	conns     map[*busConn]struct{}
	sources   map[netip.Addr]int      // the number of connections, by source address
	holders   map[string]*busConn     // connections, by the canonical name of the AMQP queue that each declared
	bySession map[string]*busConn     // the connections in holders, by session ID
	expected  map[string]*expectation // awaited replies, by request ID
	changed   chan struct{}           // closed when a session starts, ends or identifies itself
	changes   sessionChanges
	work      sync.WaitGroup
	buffered  int // bytes that count toward MaxBuffered
}

// newBus returns a Bus. Call Serve to start it.
func newBus(o busOptions) *Bus {
	o.MaxConnections = cmp.Or(o.MaxConnections, 4096)
	o.MaxPerSource = cmp.Or(o.MaxPerSource, 8)
	o.MaxMessage = cmp.Or(o.MaxMessage, 6<<20)
	o.MaxBuffered = cmp.Or(o.MaxBuffered, 64<<20)
	o.LoginTimeout = cmp.Or(o.LoginTimeout, time.Minute)
	o.AskAfter = cmp.Or(o.AskAfter, 2*time.Second)
	return &Bus{
		o:                    o,
		run:                  newNonce(),
		counts:               newBusCounters(),
		conns:                map[*busConn]struct{}{},
		sources:              map[netip.Addr]int{},
		holders:              map[string]*busConn{},
		bySession:            map[string]*busConn{},
		expected:             map[string]*expectation{},
		changed:              make(chan struct{}),
		changes:              newSessionChanges(),
		hasUnreportedSuccess: func(string) bool { return false },
	}
}

// Counters returns the event counts since startup, by name.
func (b *Bus) Counters() map[string]int64 { return b.counts.snapshot() }

// Changed returns a channel that is closed when a machine connects, disconnects or identifies
// itself. Call it before reading the Bus's state, or a change may be missed.
func (b *Bus) Changed() <-chan struct{} {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.changed
}

func (b *Bus) notifyChanged() {
	b.mu.Lock()
	defer b.mu.Unlock()
	close(b.changed)
	b.changed = make(chan struct{})
}

// Serve accepts connections until ctx is canceled, then closes them gracefully and
// waits for their goroutines.
func (b *Bus) Serve(ctx context.Context, l net.Listener) error {
	b.mu.Lock()
	b.ctx = ctx
	b.mu.Unlock()
	stop := context.AfterFunc(ctx, func() { l.Close() })
	defer stop()
	b.work.Go(func() { b.reportChanges(ctx) })
	b.work.Go(func() { b.enforceReservations(ctx) })
	b.work.Go(func() { b.followTasks(ctx) })
	defer b.work.Wait()
	delay := 5 * time.Millisecond
	for {
		c, err := l.Accept()
		if err == nil {
			delay = 5 * time.Millisecond
			b.acceptConn(ctx, c)
			continue
		}
		if ctx.Err() != nil || errors.Is(err, net.ErrClosed) {
			b.closeAll()
			return ctx.Err()
		}
		b.o.Log.Error("boot bus: cannot accept a connection; retrying", "error", err)
		// The process is probably out of file descriptors, so wait for some to be closed.
		ctxtime.Sleep(ctx, delay)
		delay = backoff.Next(delay, 0, time.Second) // longer after each failure, up to a second
	}
}

// acceptConn starts to serve a new connection, or closes it if it would exceed a limit.
func (b *Bus) acceptConn(ctx context.Context, nc net.Conn) {
	source, ok := sourceOf(nc)
	b.mu.Lock()
	reason := ""
	switch {
	case !ok:
		reason = "cannot parse the client's address"
	case len(b.conns) >= b.o.MaxConnections:
		reason = "too many connections"
	case b.sources[source] >= b.o.MaxPerSource:
		reason = "too many connections from this address"
	}
	if reason != "" {
		b.mu.Unlock()
		nc.Close()
		b.counts.add("bus_turned_away")
		b.logRejection(source, "", "", reason)
		return
	}
	c := newBusConn(b, nc, source)
	b.conns[c] = struct{}{}
	b.sources[source]++
	b.mu.Unlock()
	b.counts.add("bus_connections")
	b.work.Go(func() { c.run(ctx) })
}

// sourceOf returns the remote address of a connection, and whether it could be parsed.
func sourceOf(c net.Conn) (netip.Addr, bool) {
	ap, err := netip.ParseAddrPort(c.RemoteAddr().String())
	return ap.Addr().Unmap(), err == nil
}

// removeConn unregisters a closed connection and releases the name of its AMQP queue. The control
// plane is told that the machine has disconnected, unless a newer connection has taken over the
// queue name or the booter is stopping.
func (b *Bus) removeConn(c *busConn) {
	b.mu.Lock()
	delete(b.conns, c)
	b.sources[c.source]--
	if b.sources[c.source] <= 0 {
		delete(b.sources, c.source)
	}
	heldName := c.name != "" && b.holders[c.name] == c
	if heldName {
		delete(b.holders, c.name)
		delete(b.bySession, c.session)
	}
	b.buffered -= c.counted
	stopping := b.ctx.Err() != nil
	b.mu.Unlock()
	if heldName && !stopping {
		b.changes.add(change{uuid: c.uuid, name: c.name, SessionChange: api.SessionChange{
			MAC: c.mac, Source: c.source.String(), PublicKey: c.currentPublicKey(), Reason: "the connection ended"}})
	}
	b.notifyChanged()
}

// claimQueueName makes c the owner of the AMQP queue name that it has declared. It closes the
// connection that had the name before, which is usually a half-open one of the same machine.
func (b *Bus) claimQueueName(c *busConn) {
	b.mu.Lock()
	old := b.holders[c.name]
	if old != nil {
		delete(b.bySession, old.session)
	}
	b.holders[c.name], b.bySession[c.session] = c, c
	b.mu.Unlock()
	if old != nil {
		b.counts.add("bus_takeovers")
		if !b.counts.suppressLog(c.source.String()+"|"+c.uuid+"|takeover", time.Now()) {
			b.o.Log.Warn("boot bus: newer connection took over the machine's queue name", "machine", c.uuid, "mac", c.mac,
				"source", c.source, "session", c.session, "old_session", old.session)
		}
		old.close(amqp.ConnectionForced, "a newer connection from "+c.source.String()+" took over this queue name")
	}
	b.notifyChanged()
}

func (b *Bus) closeAll() {
	b.mu.Lock()
	all := slices.Collect(maps.Keys(b.conns))
	b.mu.Unlock()
	for _, c := range all {
		c.close(amqp.ConnectionForced, "the booter is shutting down")
	}
}

// enforceReservations closes connections whose source address is no longer reserved for
// their MAC. It checks them whenever the boot records change, until ctx is canceled.
func (b *Bus) enforceReservations(ctx context.Context) {
	for {
		changed := b.o.Machines.Changed()
		b.mu.Lock()
		conns := slices.Collect(maps.Values(b.holders))
		b.mu.Unlock()
		for _, c := range conns {
			if reason := b.checkSource(c.mac, c.source); reason != "" {
				b.logRejection(c.source, c.uuid, c.mac, reason)
				c.close(amqp.ConnectionForced, reason)
			}
		}
		// Pause longer with more connections, so that a burst of changes does not keep this loop busy.
		ctxtime.Sleep(ctx, passPause(len(conns)))
		select {
		case <-changed:
		case <-ctx.Done():
			return
		}
	}
}

// checkSource returns why a client at the given source address may not speak for the machine with
// the given MAC address. It returns "" if the source address is the one reserved for that MAC.
func (b *Bus) checkSource(mac string, source netip.Addr) string {
	r, ok := b.o.Machines.Record(mac)
	if !ok {
		return "no boot record exists for this MAC address"
	}
	if r.Address == "" {
		return "no address is reserved for this MAC address"
	}
	reserved, _ := netip.ParseAddr(r.Address) // an invalid address becomes the zero Addr, which no client has
	if reserved.Unmap() != source {
		return "source address differs from the one reserved for this MAC address, " + r.Address
	}
	return ""
}

// checkCredentials compares both user and password in constant time.
func (b *Bus) checkCredentials(user, password string) bool {
	u := subtle.ConstantTimeCompare([]byte(user), []byte(b.o.User))
	p := subtle.ConstantTimeCompare([]byte(password), []byte(b.o.Password))
	return u&p == 1
}

// logRejection logs a rejected client and the reason, subject to a rate limit.
func (b *Bus) logRejection(source netip.Addr, uuid, mac, reason string) {
	if b.counts.suppressLog(source.String()+"|"+uuid+"|"+reason, time.Now()) {
		return
	}
	b.o.Log.Warn("boot bus: rejected", "source", source, "machine", uuid, "mac", mac, "reason", reason)
}

// accountBuffer records how many bytes are buffered for c, and reports whether c may stay open.
// The first freeBuffer bytes of each connection are always allowed. The bytes above that count
// toward MaxBuffered, the limit for all connections together.
func (b *Bus) accountBuffer(c *busConn, bytes int) bool {
	bytes = max(0, bytes-freeBuffer)
	b.mu.Lock()
	defer b.mu.Unlock()
	b.buffered += bytes - c.counted
	c.counted = bytes
	return b.buffered <= b.o.MaxBuffered || bytes == 0
}

// Holder returns the machine whose connection has the given session ID. It returns false unless
// that connection exists, has identified its machine and can receive scripts.
func (b *Bus) Holder(session string) (uuid, mac, publicKey string, ok bool) {
	if c := b.findSession(session); c != nil && c.canExecute() {
		return c.uuid, c.mac, c.currentPublicKey(), true
	}
	return "", "", "", false
}

// Sessions returns the ID of this booter process and the session IDs of the connected machines.
func (b *Bus) Sessions() (run string, sessions []string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, c := range b.holders {
		sessions = append(sessions, c.session)
	}
	slices.Sort(sessions)
	return b.run, sessions
}

func (b *Bus) findSession(session string) *busConn {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.bySession[session]
}
