package quorumpeer

import (
	"net"
	"net/netip"
	"slices"
	"time"
)

// Limits for connections that have not yet proved that they come from a member of the trust quorum.
const (
	maxPerAddress        = 4
	maxUnknownConns      = 16  // from addresses that no member has
	maxUnknownPerSecond  = 100 // bounds the processor time for handshakes
	maxNonMemberMessages = 4
)

// A connLimiter limits the connections that have not yet proved that they come from a member. When a
// limit is reached, the oldest connection is closed to make room, so an attacker gains nothing by keeping
// connections open. A connection from a member's address counts only against the limit for that address, so a
// flood from other addresses cannot get it closed.
type connLimiter struct {
	waiting  []pendingConn // oldest first
	second   time.Time     // start of the current rate window
	admitted int           // connections from unknown addresses in that second
}

type pendingConn struct {
	conn    net.Conn
	from    netip.Addr
	unknown bool // no member has the address
}

// admit reports whether c may start its handshake.
func (l *connLimiter) admit(c pendingConn, now time.Time) bool {
	if c.unknown {
		if now.Sub(l.second) >= time.Second {
			l.second, l.admitted = now, 0
		}
		l.admitted++
		if l.admitted > maxUnknownPerSecond {
			return false
		}
	}
	l.makeRoom(maxPerAddress, func(other pendingConn) bool { return other.from == c.from })
	if c.unknown {
		l.makeRoom(maxUnknownConns, func(other pendingConn) bool { return other.unknown })
	}
	l.waiting = append(l.waiting, c)
	return true
}

// makeRoom counts the waiting connections for which isCounted returns true. If their number has reached the
// limit, it closes the oldest of them.
func (l *connLimiter) makeRoom(limit int, isCounted func(pendingConn) bool) {
	counted := slices.DeleteFunc(slices.Clone(l.waiting), func(c pendingConn) bool { return !isCounted(c) })
	if len(counted) >= limit {
		counted[0].conn.Close()
		l.release(counted[0].conn)
	}
}

func (l *connLimiter) release(conn net.Conn) {
	l.waiting = slices.DeleteFunc(l.waiting, func(c pendingConn) bool { return c.conn == conn })
}

func (l *connLimiter) closeAll() {
	for _, c := range l.waiting {
		c.conn.Close()
	}
	l.waiting = nil
}
