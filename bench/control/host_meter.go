//go:build linux

package main

import (
	"context"
	"crypto/tls"
	"net"
	"net/http/httptrace"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/host/nodeclient"
)

// minRoutineHold is how long musterd must have held a poll for an answer without news to count as routine.
const minRoutineHold = 10 * time.Second

// A hostMeter is the subsystem that measures one host's traffic. It traces the requests and asks the kernel
// for the bytes, so that the host can use the client's own transport. Its times are in Unix nanoseconds.
type hostMeter struct {
	nodeclient.NoHooks
	fleet *fleet

	// requests counts the requests that were sent. It leaves out each poll that only replaces one that
	// musterd has held until its time was up.
	requests     atomic.Int64
	declarations atomic.Int64             // number of declarations received
	lastPoll     atomic.Int64             // when the last poll was sent
	lastNews     atomic.Int64             // when a poll last returned a change
	reported     atomic.Pointer[contents] // what the host had applied when it last polled

	declared   *contents    // what the host has applied
	isPolling  atomic.Bool  // the current request is a long poll
	isRoutine  atomic.Bool  // the last poll ended because its time was up
	lastUpload atomic.Int64 // when the last request other than a long poll was sent

	mu       sync.Mutex
	conn     *net.TCPConn // the latest connection; a host uses only one at a time
	current  uint64       // bytes received on conn
	previous uint64       // bytes received on earlier connections
}

func (m *hostMeter) Declare(d *resource.Declaration) { m.declared = contentsOf(d) }

func (m *hostMeter) BeforePoll(p *nodeclient.Poll) {
	if !p.Request.Busy {
		m.isPolling.Store(true)
		m.reported.Store(m.declared)
	}
}

// endPoll records that the following requests are not long polls. The host calls it too, because AfterPoll
// is not called for a poll that was interrupted, or that musterd has answered by asking for documents.
func (m *hostMeter) endPoll() { m.isPolling.Store(false) }

func (m *hostMeter) AfterPoll(ctx context.Context, p *nodeclient.Poll) {
	m.endPoll()
	if p.Response.Declaration != nil {
		m.declarations.Add(1)
	}
	switch {
	case ctx.Err() != nil: // the agent is being stopped
	case p.Err != nil:
		m.fleet.failures.add(p.Err.Error())
	case p.Response.HasNews():
		m.lastNews.Store(time.Now().UnixNano())
	case !p.Request.Busy && !p.Response.Probe:
		m.isRoutine.Store(time.Since(time.Unix(0, m.lastPoll.Load())) >= minRoutineHold)
	}
}

func (m *hostMeter) Close() {
	m.endPoll()
	m.isRoutine.Store(false)
}

// watch returns a context whose requests are measured.
func (m *hostMeter) watch(ctx context.Context) context.Context {
	return httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		GotConn: m.gotConn, WroteRequest: m.wroteRequest, PutIdleConn: m.readResponse,
	})
}

func (m *hostMeter) gotConn(i httptrace.GotConnInfo) {
	conn := i.Conn.(*tls.Conn).NetConn().(*net.TCPConn)
	m.mu.Lock()
	defer m.mu.Unlock()
	if conn != m.conn {
		m.conn, m.current, m.previous = conn, 0, m.previous+m.current
	}
}

func (m *hostMeter) wroteRequest(w httptrace.WroteRequestInfo) {
	if w.Err != nil {
		return
	}
	if !m.isPolling.Load() {
		m.requests.Add(1)
		m.lastUpload.Store(time.Now().UnixNano())
		return
	}
	if wasRoutine := m.isRoutine.Swap(false); !wasRoutine {
		m.requests.Add(1)
	}
	m.lastPoll.Store(time.Now().UnixNano())
}

func (m *hostMeter) readResponse(error) {
	if !m.isPolling.Load() {
		storeMax(&m.fleet.slowest, time.Since(time.Unix(0, m.lastUpload.Load())))
	}
	m.received() // the kernel's count is lost when the connection closes
}

// received returns the number of bytes that the host has received so far, including TLS and HTTP.
func (m *hostMeter) received() int64 {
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
