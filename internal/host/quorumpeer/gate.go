package quorumpeer

import (
	"net"
	"net/netip"
	"slices"
	"time"
)

// Limits for connections that have not proved to come from a member.
const (
	maxPerAddress         = 4
	maxStrangers          = 16  // from addresses that no member has
	maxStrangersPerSecond = 100 // bounds the processor time for handshakes
	maxStrangerMessages   = 4
)

// A gate limits the connections that have not proved to come from a member. Those from a member's
// address count only against that address, so that no flood from elsewhere displaces them. A new
// connection displaces the oldest, so that holding connections open achieves nothing.
type gate struct {
	waiting  []visitor // oldest first
	second   time.Time
	admitted int // strangers in that second
}

type visitor struct {
	conn     net.Conn
	from     netip.Addr
	stranger bool
}

// admit reports whether v may start its handshake.
func (g *gate) admit(v visitor, now time.Time) bool {
	if v.stranger {
		if now.Sub(g.second) >= time.Second {
			g.second, g.admitted = now, 0
		}
		if g.admitted++; g.admitted > maxStrangersPerSecond {
			return false
		}
	}
	g.makeRoom(maxPerAddress, func(w visitor) bool { return w.from == v.from })
	if v.stranger {
		g.makeRoom(maxStrangers, func(w visitor) bool { return w.stranger })
	}
	g.waiting = append(g.waiting, v)
	return true
}

func (g *gate) makeRoom(limit int, counts func(visitor) bool) {
	counted := slices.DeleteFunc(slices.Clone(g.waiting), func(v visitor) bool { return !counts(v) })
	if len(counted) >= limit {
		counted[0].conn.Close()
		g.release(counted[0].conn)
	}
}

func (g *gate) release(conn net.Conn) {
	g.waiting = slices.DeleteFunc(g.waiting, func(v visitor) bool { return v.conn == conn })
}

func (g *gate) closeAll() {
	for _, v := range g.waiting {
		v.conn.Close()
	}
	g.waiting = nil
}
