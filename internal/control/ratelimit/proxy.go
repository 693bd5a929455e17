package ratelimit

import (
	"bufio"
	"bytes"
	"errors"
	"io"
	"math"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/pires/go-proxyproto"
)

// A proxyHeader is the PROXY protocol header of a connection from a load balancer. It is
// read on first use, by the connection's goroutine, so a silent peer does not delay Accept.
type proxyHeader struct {
	once   sync.Once
	client net.Addr // nil if the load balancer connected on its own behalf
	rest   []byte   // data after the header that was read along with it
	err    error
}

// proxyWarningRate limits the warnings about missing headers.
var proxyWarningRate = Rate{Interval: time.Minute, Burst: 1}

func (lim *ConnLimiter) isProxy(peer netip.Addr) bool {
	return slices.ContainsFunc(lim.proxies, func(p netip.Prefix) bool { return p.Contains(peer) })
}

// RemoteAddr returns the client's address. On a connection from a load balancer it waits for
// the PROXY header. net/http calls RemoteAddr before it sets any deadline, so the deadline for reading
// the header does not overwrite one of net/http's.
func (c *conn) RemoteAddr() net.Addr {
	if c.proxy != nil {
		c.proxy.once.Do(c.readHeader)
		if c.proxy.client != nil {
			return c.proxy.client
		}
	}
	return c.Conn.RemoteAddr()
}

// readAfterHeader reads the data that follows the PROXY header. It reads the header first if necessary.
func (c *conn) readAfterHeader(b []byte) (int, error) {
	h := c.proxy
	h.once.Do(c.readHeader)
	if h.err != nil {
		return 0, h.err
	}
	if len(h.rest) == 0 {
		return c.Conn.Read(b)
	}
	n := copy(b, h.rest)
	h.rest = h.rest[n:]
	return n, nil
}

// readHeader reads the PROXY header into c.proxy, and counts the connection against the limit of
// the client address that the header names.
// The header is mandatory. If it were optional, a load balancer that sends none would let its clients
// forge their address with their own header, and nobody would notice.
func (c *conn) readHeader() {
	h := c.proxy
	r := bufio.NewReaderSize(c.Conn, 256)
	// This fails only on a closed connection, which the read below reports.
	_ = c.SetReadDeadline(time.Now().Add(HeaderTimeout))
	defer c.SetReadDeadline(time.Time{})
	if _, h.err = r.Peek(1); h.err != nil {
		return // no warning: a connection that sends nothing may be a TCP health check
	}
	header, err := proxyproto.Read(r)
	if err != nil {
		h.err = err
		if !errors.Is(err, io.EOF) && !errors.Is(err, net.ErrClosed) {
			c.limiter.warnAboutHeader(c.Conn.RemoteAddr(), err)
		}
		return
	}
	rest, _ := r.Peek(r.Buffered()) // cannot fail for bytes that are already buffered
	h.rest = bytes.Clone(rest)
	if client, ok := header.SourceAddr.(*net.TCPAddr); ok && header.Command.IsProxy() {
		h.client = client
		c.update(func() {
			c.source = SourcePrefix(addressOf(client).String())
			c.limiter.attach(c, c.owner.pool, c.source, math.MaxInt64)
		})
	}
}

func (lim *ConnLimiter) warnAboutHeader(peer net.Addr, err error) {
	now := time.Now()
	lim.mu.Lock()
	due := proxyWarningRate.Wait(lim.proxyWarned, now) == 0
	if due {
		lim.proxyWarned = proxyWarningRate.Add(lim.proxyWarned, now)
	}
	lim.mu.Unlock()
	if due {
		lim.log.Warn("closed a connection from a load balancer that sent no valid PROXY protocol header; "+
			"enable the protocol there, for health checks too, or remove the address from --proxy-from",
			"peer", peer.String(), "error", err)
	}
}
