// Package udp reads and writes datagrams with raw system calls that bypass the Go
// scheduler. That is safe because the calls never block. Ordinary calls would wake the
// runtime's monitor thread for every packet of a mostly idle server, which costs up to
// a third of the time spent serving.
//
// The package does not interpret datagrams.
package udp

import (
	"encoding/binary"
	"net"
	"net/netip"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
)

// A Conn is a connected UDP socket. It is not safe for concurrent use.
type Conn struct {
	raw         syscall.RawConn
	read, write func(fd uintptr) bool

	// These are the argument and the results of the current call. Keeping them here lets the
	// closures in the fields read and write be created once, so that a call does not allocate.
	b   []byte
	n   int
	err error
}

// NewConn returns a Conn that uses c's socket.
func NewConn(c *net.UDPConn) (*Conn, error) {
	raw, err := c.SyscallConn()
	if err != nil {
		return nil, err
	}
	q := &Conn{raw: raw}
	q.read = func(fd uintptr) bool { return q.trySyscall(syscall.SYS_READ, fd) }
	q.write = func(fd uintptr) bool { return q.trySyscall(syscall.SYS_WRITE, fd) }
	return q, nil
}

// Read waits for a datagram until the socket's read deadline; b must not be
// empty.
func (q *Conn) Read(b []byte) (int, error) {
	q.b = b
	if err := q.raw.Read(q.read); err != nil {
		return 0, err
	}
	return q.n, q.err
}

// Write sends a datagram, or several if the socket has UDP segmentation offload (GSO) on. b must
// not be empty.
func (q *Conn) Write(b []byte) error {
	q.b = b
	if err := q.raw.Write(q.write); err != nil {
		return err
	}
	return q.err
}

// trySyscall makes the system call. It returns false if the call would block, in which
// case the network poller waits for the socket.
func (q *Conn) trySyscall(number, fd uintptr) bool {
	for {
		n, _, errno := syscall.RawSyscall(number, fd, uintptr(unsafe.Pointer(&q.b[0])), uintptr(len(q.b)))
		switch errno {
		case 0:
			q.n, q.err = int(n), nil
		case syscall.EINTR:
			continue
		case syscall.EAGAIN:
			return false
		default:
			q.n, q.err = 0, errno
		}
		return true
	}
}

// Messages is an IPv4 UDP socket that transfers several datagrams per system call, which
// reduces overhead under load. Each datagram can carry control messages (see cmsg(3)). It is
// not safe for concurrent use.
type Messages struct {
	raw           syscall.RawConn
	receive, send func(fd uintptr) bool

	// These are the arguments and the results of the current call.
	heads    [BatchSize]messageHead
	parts    [BatchSize]unix.Iovec
	addrs    [BatchSize]unix.RawSockaddrInet4
	batchLen int
	n        int
	err      error
}

// BatchSize is the maximum number of datagrams per system call. Larger batches save
// little and delay the first datagram.
const BatchSize = 16

// messageHead is struct mmsghdr (recvmmsg(2)).
type messageHead struct {
	unix.Msghdr
	size uint32
}

// A Datagram is a datagram to send, or a buffer to receive one.
type Datagram struct {
	Payload, Control []byte
	Remote           netip.AddrPort // remote address; zero means the peer of a connected socket
}

// NewMessages returns a Messages that uses c's socket.
func NewMessages(c *net.UDPConn) (*Messages, error) {
	raw, err := c.SyscallConn()
	if err != nil {
		return nil, err
	}
	q := &Messages{raw: raw}
	q.receive = func(fd uintptr) bool { return q.trySyscall(unix.SYS_RECVMMSG, fd) }
	q.send = func(fd uintptr) bool { return q.trySyscall(unix.SYS_SENDMMSG, fd) }
	return q, nil
}

// Read waits for datagrams and returns how many it received. It uses the full capacity
// of each buffer, so buffers can be reused without reslicing.
func (q *Messages) Read(in []Datagram) (int, error) {
	for i := range in {
		in[i].Payload, in[i].Control = in[i].Payload[:cap(in[i].Payload)], in[i].Control[:cap(in[i].Control)]
	}
	q.prepareBatch(in, true)
	if err := q.raw.Read(q.receive); err != nil {
		return 0, err
	}
	for i := range q.n {
		d, h, remote := &in[i], &q.heads[i], &q.addrs[i]
		d.Payload, d.Control = d.Payload[:h.size], d.Control[:h.Controllen]
		d.Remote = netip.AddrPortFrom(netip.AddrFrom4(remote.Addr), NetworkOrder(remote.Port))
	}
	return q.n, q.err
}

// Write sends datagrams and returns how many were sent. An error applies to out[sent].
// Payloads must not be empty.
func (q *Messages) Write(out []Datagram) (sent int, err error) {
	for sent < len(out) {
		q.prepareBatch(out[sent:], false)
		if err := q.raw.Write(q.send); err != nil {
			return sent, err
		}
		if q.err != nil {
			return sent, q.err
		}
		sent += q.n
	}
	return sent, nil
}

// prepareBatch sets up the message headers for up to BatchSize datagrams.
func (q *Messages) prepareBatch(ds []Datagram, reading bool) {
	q.batchLen = min(len(ds), BatchSize)
	for i := range q.batchLen {
		d, h := &ds[i], &q.heads[i]
		q.parts[i].Base = &d.Payload[0]
		q.parts[i].SetLen(len(d.Payload))
		h.Msghdr = unix.Msghdr{Iov: &q.parts[i]}
		if reading || d.Remote.Addr().Is4() {
			h.Name, h.Namelen = (*byte)(unsafe.Pointer(&q.addrs[i])), unix.SizeofSockaddrInet4
		}
		if !reading && d.Remote.Addr().Is4() {
			q.addrs[i] = unix.RawSockaddrInet4{Family: unix.AF_INET, Port: NetworkOrder(d.Remote.Port()), Addr: d.Remote.Addr().As4()}
		}
		h.SetIovlen(1)
		if len(d.Control) > 0 {
			h.Control = &d.Control[0]
			h.SetControllen(len(d.Control))
		}
	}
}

// NetworkOrder converts between host and network byte order.
func NetworkOrder(v uint16) uint16 {
	var b [2]byte
	binary.BigEndian.PutUint16(b[:], v)
	return binary.NativeEndian.Uint16(b[:])
}

// trySyscall makes the system call for the prepared batch. It returns false if the call would block,
// in which case the network poller waits for the socket.
func (q *Messages) trySyscall(number, fd uintptr) bool {
	for {
		n, _, errno := syscall.RawSyscall6(number, fd, uintptr(unsafe.Pointer(&q.heads[0])), uintptr(q.batchLen), 0, 0, 0)
		switch errno {
		case 0:
			q.n, q.err = int(n), nil
		case syscall.EINTR:
			continue
		case syscall.EAGAIN:
			return false
		default:
			q.n, q.err = 0, errno
		}
		return true
	}
}
