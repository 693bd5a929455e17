package booter

import (
	"net"
	"net/http"
	"net/netip"
	"strings"
	"sync"
	"time"

	"muster.internal/internal/domain/boot"
)

// grubScriptTime is how long an idle connection stays open after it has delivered a script to GRUB.
// That gives TCP time to retransmit a lost segment.
const grubScriptTime = 5 * time.Second

// grubConns ends the HTTP connections that GRUB leaves behind. GRUB uses the same source ports in
// every boot, and never closes its connections. While the booter's kernel remembers an old connection,
// the kernel does not accept a new one from the same port, and GRUB retries for 16 seconds.
//
// Only a connection that delivered a script is ended for being idle. A connection that sent a larger
// file can look idle while megabytes are still in transit, so it is ended only when the machine boots again.
type grubConns struct {
	mu   sync.Mutex
	open map[net.Conn]*grubConn
}

// A grubConn is the state of one of GRUB's connections.
type grubConn struct {
	askedForScript bool        // the connection's latest request was for a script
	idleTimer      *time.Timer // nil during a request
}

// connKey is the key of a request's net.Conn in its context.
type connKey struct{}

// noteRequest begins to track r's connection if the request comes from GRUB.
func (g *grubConns) noteRequest(r *http.Request) {
	c, known := r.Context().Value(connKey{}).(net.Conn)
	if !known {
		return
	}
	isScript := strings.HasSuffix(r.URL.Path, "/"+boot.GRUBScriptPath)
	isGRUB := strings.HasPrefix(r.UserAgent(), "GRUB")
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.open == nil {
		g.open = map[net.Conn]*grubConn{}
	}
	delete(g.open, c) // only the connection's latest request counts
	if isScript || isGRUB {
		g.open[c] = &grubConn{askedForScript: isScript || boot.IsGRUBConfig(r.URL.Path)}
	}
}

// onConnState is an http.Server's ConnState hook. It resets a connection that stays idle for
// grubScriptTime after delivering a script.
func (g *grubConns) onConnState(c net.Conn, state http.ConnState) {
	g.mu.Lock()
	defer g.mu.Unlock()
	tracked := g.open[c]
	if tracked == nil {
		return
	}
	if tracked.idleTimer != nil {
		tracked.idleTimer.Stop()
		tracked.idleTimer = nil
	}
	if state == http.StateIdle && tracked.askedForScript {
		tracked.idleTimer = time.AfterFunc(grubScriptTime, func() { resetConn(c) })
	}
	if state == http.StateClosed {
		delete(g.open, c)
	}
}

// resetAllFrom ends the connections of a machine that has begun another boot, and returns their number.
func (g *grubConns) resetAllFrom(machine netip.Addr) int {
	var stale []net.Conn
	g.mu.Lock()
	for c := range g.open {
		if source, _ := sourceOf(c); source == machine {
			stale = append(stale, c)
		}
	}
	g.mu.Unlock()
	for _, c := range stale {
		resetConn(c)
	}
	return len(stale)
}

// resetConn closes c with a TCP reset, so that the kernel forgets the connection at once. After an
// orderly close, the kernel would wait for the peer to close its side too.
func resetConn(c net.Conn) {
	if tcp, ok := c.(interface{ SetLinger(seconds int) error }); ok {
		tcp.SetLinger(0)
	}
	c.Close()
}

// endPreviousBoot resets the connections that GRUB left open in the machine's previous boot. It is
// called on a request for a boot loader, which shows that GRUB is not running on the machine.
func (q *fileRequest) endPreviousBoot() {
	machine := q.src.Addr().Unmap()
	if machine.IsLoopback() {
		return // simulated machines share this address
	}
	if n := q.b.grub.resetAllFrom(machine); n > 0 {
		q.b.log.Info("reset the connections of a previous boot", "mac", q.mac.String(), "address", machine.String(), "connections", n)
	}
}
