package quorumpeer

import (
	"net"
	"net/netip"
	"slices"
	"time"
)

// Limits for connections that have not proved to come from a member.
const (
	maxPerAddress        = 4
	maxUnknownConns      = 16  // from addresses that no member has
	maxUnknownPerSecond  = 100 // bounds the processor time for handshakes
	maxNonMemberMessages = 4
)

// A connLimiter limits the connections that have not yet proved that they come from a member. A connection
// from a member's address counts only against that address, so a flood from elsewhere cannot displace it.
// At a limit, a new connection displaces the oldest, so an attacker gains nothing by keeping connections open.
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

// makeRoom closes the oldest of the waiting connections that counts selects, if there are limit of them.
func (l *connLimiter) makeRoom(limit int, counts func(pendingConn) bool) {
	counted := slices.DeleteFunc(slices.Clone(l.waiting), func(c pendingConn) bool { return !counts(c) })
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
