//go:build linux

package main

import (
	"context"
	"crypto/tls"
	"net"
	"net/http/httptrace"
	"sync"

	"golang.org/x/sys/unix"
)

// A trafficMeter counts the bytes that one host receives, including TLS and HTTP. It asks the
// kernel, so that the host can use the client library's own transport.
type trafficMeter struct {
	mu       sync.Mutex
	conn     *net.TCPConn // the latest connection; a host uses only one at a time
	current  uint64       // received on conn
	previous uint64       // received on earlier connections
}

// watch returns a context whose requests are counted.
func (m *trafficMeter) watch(ctx context.Context) context.Context {
	return httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		GotConn: func(i httptrace.GotConnInfo) {
			conn := i.Conn.(*tls.Conn).NetConn().(*net.TCPConn)
			m.mu.Lock()
			defer m.mu.Unlock()
			if conn != m.conn {
				m.conn, m.current, m.previous = conn, 0, m.previous+m.current
			}
		},
		// Read the kernel's count after each request, because it is lost when the connection closes.
		PutIdleConn: func(error) { m.received() },
	})
}

// received returns the number of bytes that the host has received so far, on all its connections.
func (m *trafficMeter) received() int64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.conn == nil {
		return 0
	}
	if raw, err := m.conn.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) { // fails if the connection is closed
			if info, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO); err == nil {
				m.current = info.Bytes_received
			}
		})
	}
	return int64(m.previous + m.current)
}
