package booter

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/internal/domain/boot"
	"muster.internal/internal/proto/dhcp"
	"muster.internal/internal/proto/tftp"
	"muster.internal/internal/sys/udp"
)

const (
	maxTransfers  = 2048
	autoexec      = "autoexec.ipxe"
	segmentsAbove = 1 // use UDP GSO for windows of more blocks than this
)

// serveTFTP accepts requests until the socket is closed. Each transfer has its own
// connected socket, so the kernel drops packets from other sources.
func (b *Booter) serveTFTP(ctx context.Context) error {
	t := &transfers{b: b, max: maxTransfers, active: map[netip.AddrPort]*transfer{}}
	defer t.work.Wait()
	in, oob := make([]byte, 2048), make([]byte, 128)
	for {
		n, _, _, src, err := b.tftp.ReadMsgUDPAddrPort(in, oob)
		if err != nil {
			if ctx.Err() != nil {
				return nil
			}
			if retryRead(err) {
				continue
			}
			return err
		}
		if code, text := t.handleRequest(ctx, in[:n], src); text != "" {
			b.tftp.WriteToUDPAddrPort(tftp.AppendError(nil, code, text), src)
		}
	}
}

// retryRead reports whether to keep reading after err. It sleeps briefly, so that a
// broken socket does not cause a busy loop.
func retryRead(err error) bool {
	if errors.Is(err, net.ErrClosed) {
		return false
	}
	time.Sleep(10 * time.Millisecond)
	return true
}

// transfers tracks the active TFTP transfers.
type transfers struct {
	b      *Booter
	max    int // limit on concurrent transfers
	mu     sync.Mutex
	active map[netip.AddrPort]*transfer
	work   sync.WaitGroup
}

type transfer struct {
	request string
	conn    *net.UDPConn
	moved   atomic.Int64 // time of the client's last progress, in Unix nanoseconds
}

// markActive records that the client made progress.
func (t *transfer) markActive() { t.moved.Store(time.Now().UnixNano()) }

// handleRequest starts a transfer, or returns the TFTP error to send. It never answers
// packets that are not requests, which prevents error loops.
func (t *transfers) handleRequest(ctx context.Context, raw []byte, src netip.AddrPort) (code uint16, text string) {
	b := t.b
	r, err := tftp.ParseRequest(raw)
	if err != nil {
		b.counters.add(countBadRequests)
		return 0, ""
	}
	if r.Write {
		b.counters.add(countBadRequests)
		return tftp.CodeAccess, "this server is read-only"
	}
	if !strings.EqualFold(r.Mode, "octet") {
		b.counters.add(countBadRequests)
		return tftp.CodeUndefined, "only mode octet (binary) is supported"
	}
	content, d := b.tftpFile(r.Name)
	if content == nil {
		b.counters.add(countBadRequests)
		return tftp.CodeNotFound, "no such file; names are MAC-WITH-HYPHENS/LOADER"
	}
	if !d.Serve {
		b.denials.record(boot.TFTP, &d, b.now())
		b.traces.recordRequest(boot.TFTP, fileOf(r.Name), &d, src, int64(len(content)), b.now())
		return tftp.CodeNotFound, "not served: " + d.Reason.String()
	}
	tr := t.open(raw, src)
	if tr == nil {
		return 0, ""
	}
	b.log.Debug("loader requested", "mac", d.MAC.String(), "file", r.Name, "blksize", r.BlkSize, "window", r.Window)
	b.counters.add(countTransfers)
	trace := b.traces.recordRequest(boot.TFTP, fileOf(r.Name), &d, src, int64(len(content)), b.now())
	t.work.Go(func() {
		stop := context.AfterFunc(ctx, func() { tr.conn.Close() })
		defer stop()
		defer t.close(src, tr)
		ended := sendFile(tr.conn, content, r, tr.markActive)
		b.counters.add(ended)
		b.traces.recordResult(trace, transferOutcomes[ended], 0, b.now())
		if ended == countTransfersDone && d.Stage == boot.Loader {
			b.recordStage(&d, 0, b.now())
		}
	})
	return 0, ""
}

// tftpFile resolves a requested file name. The content is nil if the name is not valid
// for any machine.
func (b *Booter) tftpFile(name string) ([]byte, boot.Decision) {
	dir, file, ok := strings.Cut(strings.TrimLeft(name, "/"), "/")
	m, err := dhcp.ParseMAC(dir)
	if !ok || err != nil {
		return nil, boot.Decision{}
	}
	if file == autoexec {
		d, _ := b.decide(boot.Request{Via: boot.TFTP, MAC: m, Want: boot.Autoexec})
		return []byte{}, d
	}
	if !boot.IsLoader(file) {
		return nil, boot.Decision{MAC: m}
	}
	return b.resolveLoader(boot.TFTP, m, file)
}

// resolveLoader decides a request for a loader file over any protocol. The content is
// empty if the loader is missing.
func (b *Booter) resolveLoader(via boot.Via, m dhcp.MAC, file string) ([]byte, boot.Decision) {
	d, _ := b.decide(boot.Request{Via: via, MAC: m, Want: boot.Loader})
	d.Loader = file
	content := b.loaders.get(file)
	if len(content) == 0 {
		if d.Serve {
			d = d.Deny(boot.LoaderMissing)
		}
		return []byte{}, d
	}
	return content, d
}

// fileOf returns a requested name without its MAC directory.
func fileOf(name string) string { return name[strings.LastIndexByte(name, '/')+1:] }

// transferOutcomes maps a transfer's result to its name in a boot trace.
var transferOutcomes = map[counterID]string{countTransfersDone: "done", countTransfersAborted: "aborted", countTransfersLost: "lost"}

// open creates a transfer and its socket. It returns nil if the same request is already
// being served. A different request from the same port replaces the old transfer. At
// the limit, the longest-idle transfer is evicted, so that silent or spoofed clients
// cannot lock out others.
func (t *transfers) open(raw []byte, src netip.AddrPort) *transfer {
	t.mu.Lock()
	defer t.mu.Unlock()
	if old := t.active[src]; old != nil {
		if old.request == string(raw) {
			t.b.counters.add(countTransfersDoubled)
			return nil
		}
		old.conn.Close()
	} else if len(t.active) >= t.max {
		t.b.counters.add(countTransfersBusy)
		t.evictIdlest()
	}
	conn, err := net.DialUDP("udp4", net.UDPAddrFromAddrPort(netip.AddrPortFrom(t.b.cfg.Address, 0)), net.UDPAddrFromAddrPort(src))
	if err != nil {
		t.b.log.Warn("cannot open a socket for a TFTP transfer", "to", src.String(), "error", err)
		return nil
	}
	tr := &transfer{request: string(raw), conn: conn}
	tr.markActive()
	t.active[src] = tr
	return tr
}

// evictIdlest ends the transfer that has been idle longest. The caller holds t.mu.
func (t *transfers) evictIdlest() {
	var at netip.AddrPort
	var oldest *transfer
	for src, tr := range t.active {
		if oldest == nil || tr.moved.Load() < oldest.moved.Load() {
			at, oldest = src, tr
		}
	}
	if oldest != nil {
		oldest.conn.Close()
		delete(t.active, at)
	}
}

func (t *transfers) close(src netip.AddrPort, tr *transfer) {
	t.mu.Lock()
	defer t.mu.Unlock()
	tr.conn.Close()
	if t.active[src] == tr {
		delete(t.active, src)
	}
}

var buffers = sync.Pool{New: func() any { b := make([]byte, 0, 1<<16); return &b }}

// sendFile performs the I/O for a tftp.Sender and returns the transfer's result. It
// calls moved whenever the client makes progress.
func sendFile(conn *net.UDPConn, content []byte, r tftp.Request, moved func()) counterID {
	terms := tftp.Negotiate(r)
	fastConn, err := udp.NewConn(conn)
	if err != nil {
		return countTransfersLost
	}
	w := &windowWriter{conn: conn, fastConn: fastConn, size: terms.SegmentSize(), segmented: terms.Window > segmentsAbove}
	if w.segmented && setSegmentSize(conn, w.size) != nil {
		w.segmented = false
	}
	buf := buffers.Get().(*[]byte)
	defer buffers.Put(buf)
	in := make([]byte, 600)
	s := tftp.NewSender(int64(len(content)), terms)
	for step := s.Start(); ; {
		switch step.Do {
		case tftp.Finish:
			return countTransfersDone
		case tftp.GiveUp:
			return countTransfersLost
		case tftp.Offer:
			*buf = terms.AppendOACK((*buf)[:0], int64(len(content)))
		case tftp.Send:
			*buf = terms.AppendBlocks((*buf)[:0], content, step)
		}
		if step.Do != tftp.Wait {
			if w.write(*buf) != nil {
				return countTransfersLost
			}
			conn.SetReadDeadline(time.Now().Add(s.AckTimeout()))
		}
		n, err := fastConn.Read(in)
		switch {
		case errors.Is(err, os.ErrDeadlineExceeded):
			step = s.Timeout()
			continue
		case err != nil:
			return countTransfersLost
		}
		p, err := tftp.Parse(in[:n])
		step = tftp.Step{}
		switch {
		case err != nil:
		case p.Op == tftp.OpError: // EDK2 aborts this way when it only wanted the size
			return countTransfersAborted
		case p.Op == tftp.OpAck:
			if step = s.Ack(p.Block); step.Do != tftp.Wait {
				moved()
			}
		}
	}
}

// A windowWriter sends the packets of a window, in one system call if the kernel
// supports it.
type windowWriter struct {
	conn      *net.UDPConn
	fastConn  *udp.Conn // fast wrapper of conn
	size      int       // size of every packet but the last
	segmented bool
}

func (w *windowWriter) write(b []byte) error {
	if w.segmented || len(b) <= w.size {
		err := w.fastConn.Write(b)
		if err == nil || !w.segmented || len(b) <= w.size {
			return err
		}
		// The interface does not support GSO. Send single packets from now on.
		w.segmented = false
		if err := setSegmentSize(w.conn, 0); err != nil {
			return err
		}
	}
	for len(b) > 0 {
		n := min(w.size, len(b))
		if err := w.fastConn.Write(b[:n]); err != nil {
			return err
		}
		b = b[n:]
	}
	return nil
}
