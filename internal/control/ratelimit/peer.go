package ratelimit

import (
	"context"
	"errors"
	"net"
	"syscall"
	"time"
)

// peerTimeout is how long a watched peer may leave TCP segments unacknowledged. It is how a peer that has
// lost power, and so never closes its connection, is detected. The detection can take twice this long,
// because sending data restarts the timer.
const peerTimeout = 20 * time.Second

var peerKeepalive = net.KeepAliveConfig{Enable: true, Idle: peerTimeout / 2, Interval: peerTimeout / 10, Count: 5}

// WatchPeer calls the function lost if the peer of a request's connection stops acknowledging TCP segments,
// even after the request has ended. A later call for the same connection replaces the function. ctx is the
// request's context. Behind a load balancer, the peer is the balancer.
func WatchPeer(ctx context.Context, lost func()) {
	c, ok := ctx.Value(connKey{}).(*conn)
	if !ok {
		return
	}
	previous := c.peerLost.Swap(&lost)
	if previous != nil {
		return // an earlier call has set the socket options
	}
	if tcp, ok := c.Conn.(*net.TCPConn); ok {
		// These fail only on a closed connection.
		_ = tcp.SetKeepAliveConfig(peerKeepalive)
		_ = setUserTimeout(tcp, peerTimeout)
	}
}

// noticeLostPeer calls the function that was passed to WatchPeer, if err means that the kernel has
// given up on reaching the peer.
func (c *conn) noticeLostPeer(err error) {
	if errors.Is(err, syscall.ETIMEDOUT) || errors.Is(err, syscall.EHOSTUNREACH) || errors.Is(err, syscall.ENETUNREACH) {
		if lost := c.peerLost.Load(); lost != nil {
			(*lost)()
		}
	}
}
