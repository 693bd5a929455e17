package booter

import (
	"context"
	"errors"
	"log/slog"
	"net/netip"
	"os"
	"slices"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/proto/dhcp"
)

// dhcpNAK is the DHCPNAK message type (RFC 2132 §9.6), sent by another server that
// considers itself authoritative for the segment. Package dhcp does not define it,
// because muster never sends one.
const dhcpNAK dhcp.MessageType = 6

const maxOtherServers = 64 // bounds the memory that forged server IDs can use

// otherDHCPServers tracks the other DHCP servers on the segment. A server whose replies
// match the boot records is assumed to be another booter. Any other server gives
// machines addresses other than their reserved ones, and is logged once.
type otherDHCPServers struct {
	log      *slog.Logger
	counters *counters
	proxy    bool // proxy mode: another server is expected

	mu   sync.Mutex
	seen map[netip.Addr]*api.OtherDHCPServer
}

func newOtherDHCPServers(log *slog.Logger, t *counters, proxy bool) *otherDHCPServers {
	return &otherDHCPServers{log: log, counters: t, proxy: proxy, seen: map[netip.Addr]*api.OtherDHCPServer{}}
}

// observe records that a server offered an address to a machine, or that the machine
// requested it from that server. matchesRecord is whether the address matches the boot record.
func (r *otherDHCPServers) observe(server netip.Addr, m dhcp.MAC, offered netip.Addr, matchesRecord bool, now time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	s := r.seen[server]
	if s == nil {
		if len(r.seen) >= maxOtherServers {
			r.counters.add(countServersUnlisted)
			return
		}
		s = &api.OtherDHCPServer{Address: server.String(), FirstSeen: now}
		r.seen[server] = s
	}
	s.LastSeen = now
	if matchesRecord {
		s.Same++
		if s.Same == 1 {
			r.log.Info("another DHCP server's replies match the boot records; assuming it is a booter", "server", server)
		}
		return
	}
	r.counters.add(countForeignAnswers)
	s.Differs++
	if s.Differs > 1 {
		return // only the server's first conflicting reply is stored and logged
	}
	s.MAC = m.String()
	if offered.IsValid() && !offered.IsUnspecified() {
		s.Offered = offered.String()
	}
	if r.proxy {
		r.log.Info("detected the site's DHCP server", "server", server, "mac", s.MAC, "offered", s.Offered)
		return
	}
	r.log.Warn("a second DHCP server answers on this segment; machines that accept its offer will not boot from this booter",
		"server", server, "mac", s.MAC, "offered", s.Offered,
		"hint", "disable it on this segment, make it ignore these machines, or run this booter with --proxy")
}

// list returns the servers, sorted by address, for the status report.
func (r *otherDHCPServers) list() []api.OtherDHCPServer {
	r.mu.Lock()
	defer r.mu.Unlock()
	var all []api.OtherDHCPServer
	for _, s := range r.seen {
		all = append(all, *s)
	}
	slices.SortFunc(all, func(a, b api.OtherDHCPServer) int {
		return netip.MustParseAddr(a.Address).Compare(netip.MustParseAddr(b.Address))
	})
	return all
}

// observeClient learns from a client's DHCPREQUEST or DHCPINFORM. In proxy mode, it records the address
// that the client uses or asks for. If a machine with a reserved address has selected another DHCP
// server, it also records that server.
func (b *Booter) observeClient(x *boot.Exchange, now time.Time) {
	q := &x.Request
	if q.Type != dhcp.Request && q.Type != dhcp.Inform || !q.Claimed.IsValid() {
		return
	}
	if b.cfg.Proxy {
		b.dir.recordLease(q.MAC, q.Claimed)
	}
	if !q.ServerID.IsValid() || b.network.Load().owns(q.ServerID) || q.ServerID.IsUnspecified() {
		return
	}
	if m := b.dir.lookup(q.MAC); m != nil && m.Address != "" {
		b.otherServers.observe(q.ServerID, q.MAC, q.Claimed, m.Reserves(q.Claimed), now)
	}
}

// watchOtherServers receives other DHCP servers' replies until ctx is canceled.
func (b *Booter) watchOtherServers(ctx context.Context) error {
	buf := make([]byte, dhcp.MaxSize+128)
	var p dhcp.Packet
	for {
		msg, from, err := b.packetSocket.receive(buf)
		if err != nil {
			if ctx.Err() != nil || errors.Is(err, os.ErrClosed) {
				return nil
			}
			if retryRead(err) {
				continue
			}
			return err
		}
		b.observeReply(&p, msg, from)
	}
}

// observeReply processes one message from another DHCP server or a relay.
func (b *Booter) observeReply(p *dhcp.Packet, msg []byte, from netip.Addr) {
	if p.Parse(msg) != nil || p.Op != dhcp.BootReply {
		return
	}
	t := p.Type()
	server := p.Addr(dhcp.OptServerID)
	if !server.IsValid() {
		server = from
	}
	m, ok := p.MAC()
	isAnswer := t == dhcp.Offer || t == dhcp.Ack || t == dhcpNAK
	if !ok || !isAnswer {
		return
	}
	if b.network.Load().owns(server) || server.IsUnspecified() {
		return
	}
	// Another booter may receive a machine's boot record before this booter does. Its reply is
	// then recognized by the name of the boot file, and is no conflict.
	matchesRecord := b.dir.lookup(m).Reserves(p.YIAddr) || boot.IsBooterReply(p, m)
	b.otherServers.observe(server, m, p.YIAddr, matchesRecord, b.now())
	if t == dhcp.Ack {
		b.dir.recordLease(m, p.YIAddr)
	}
}
