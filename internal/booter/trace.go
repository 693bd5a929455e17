package booter

import (
	"context"
	"log/slog"
	"net/netip"
	"slices"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/proto/dhcp"
	"muster.internal/internal/sys/ctxtime"
)

// Limits and timing of boot traces. A boot takes about ten exchanges, and 10,000
// simultaneous boots must not produce 100,000 database writes.
const (
	maxKnownTraces      = 4096 // limits the traces of machines with a boot record
	maxUnknownTraces    = 1024 // a separate limit for unknown machines, so that they cannot evict known ones
	traceBatchInterval  = time.Second
	traceChangeInterval = 2 * time.Second  // minimum interval between reports of one machine
	traceRepeatInterval = 15 * time.Second // replaces traceChangeInterval if the machine only repeated a request
	traceTimeout        = 30 * time.Second
)

// traces records each machine's latest DHCP, TFTP and HTTP exchanges: request, decision
// and response. Recording is cheap, because the memory of old exchanges is reused. The method run
// reports the traces to the control plane in the background. The contents of scripts and files are
// never recorded, because they include the password with which a new machine connects to the booter.
type traces struct {
	booter   string
	control  api.BooterService
	log      *slog.Logger
	counters *counters

	mu       sync.Mutex
	machines map[dhcp.MAC]*machineTrace
	known    lruList         // the traces of machines with a boot record
	unknown  lruList         // the traces of all other machines
	serial   uint64          // the ID of the latest exchange
	queue    []*machineTrace // machines to report
	more     chan struct{}   // signaled when a machine is queued

	links interfaceNames
}

// machineTrace holds the latest exchanges of one machine. At the limit on the number of traces, the
// trace of the least recently seen machine is reused for a new machine.
type machineTrace struct {
	mac        dhcp.MAC
	list       *lruList
	prev, next *machineTrace
	steps      []exchange // the machine's own exchanges; a ring buffer once full
	oldest     int        // the index of the oldest exchange in steps
	others     []exchange // other hosts' requests for this machine's files, oldest first
	queued     bool
	changed    bool // has new exchanges, not just repeats, since the last report
	reportedAt time.Time
}

// An exchange is one request and its response in a boot trace.
type exchange struct {
	id          uint64    // unique within this process
	first, at   time.Time // the first and the latest of the repeated requests
	count       int       // how often the request was made
	via         boot.Via
	typ         dhcp.MessageType
	asked       string // requested file, for TFTP and HTTP
	src, dst    netip.AddrPort
	index       int    // index of the network interface that received the request
	packet, out []byte // the DHCP request and its reply
	d           boot.Decision
	outcome     string
	sent, size  int64
	took        time.Duration
}

// A traceHandle identifies an exchange in progress.
type traceHandle struct {
	mac dhcp.MAC
	id  uint64
}

func newTraces(booter string, control api.BooterService, log *slog.Logger, t *counters) *traces {
	return &traces{booter: booter, control: control, log: log, counters: t, machines: map[dhcp.MAC]*machineTrace{},
		known: lruList{limit: maxKnownTraces}, unknown: lruList{limit: maxUnknownTraces}, more: make(chan struct{}, 1)}
}

// recordPacket records a DHCP message and its reply, which is nil if the message was
// ignored.
func (t *traces) recordPacket(q *boot.Request, d *boot.Decision, msg, out []byte, src, dst netip.AddrPort, index int, now time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	m := t.traceFor(d)
	e := m.lastExchange()
	isRepeat := false
	if e != nil && e.via == boot.DHCP {
		isRepeat = e.typ == q.Type && e.index == index && sameDecision(&e.d, d)
	}
	if !isRepeat {
		e = t.nextSlot(m, boot.DHCP, now)
		e.typ, e.index = q.Type, index
	}
	e.countRequest(src, now)
	e.d, e.dst = *d, dst
	e.savePackets(msg, out)
	t.markDue(m, !isRepeat)
}

// countRequest records one more occurrence of the exchange's request.
func (e *exchange) countRequest(src netip.AddrPort, now time.Time) {
	e.count++
	e.src, e.at = src, now
}

// isForFile reports whether the exchange is a request for this file over this protocol. e may be nil.
func (e *exchange) isForFile(via boot.Via, asked string) bool {
	return e != nil && e.via == via && e.asked == asked
}

// savePackets copies the start of a DHCP request and of its reply into the exchange's own buffers.
func (e *exchange) savePackets(msg, out []byte) {
	e.packet = append(e.packet[:0], msg[:min(len(msg), api.TracePacket)]...)
	e.out = append(e.out[:0], out[:min(len(out), api.TracePacket)]...)
}

// sameDecision reports whether two decisions are alike enough for a trace to merge their requests
// into one exchange.
func sameDecision(a, b *boot.Decision) bool {
	return a.Serve == b.Serve && a.Reason == b.Reason && a.Rule == b.Rule &&
		a.Stage == b.Stage && a.Mode == b.Mode && a.State == b.State &&
		a.Arch == b.Arch && a.Loader == b.Loader && a.Image == b.Image &&
		a.Address == b.Address && a.Detail == b.Detail && a.Quirks.Equal(b.Quirks)
}

// recordRequest records a TFTP or HTTP file request. A denied request is complete
// immediately; call recordResult for the others.
func (t *traces) recordRequest(via boot.Via, asked string, d *boot.Decision, src netip.AddrPort, size int64, now time.Time) traceHandle {
	t.mu.Lock()
	defer t.mu.Unlock()
	m := t.traceFor(d)
	e := m.lastExchange()
	// Only denied requests are merged, because each transfer has its own outcome.
	isRepeat := !d.Serve && e.isForFile(via, asked) && sameDecision(&e.d, d)
	if !isRepeat {
		e = t.nextSlot(m, via, now)
		e.asked, e.size = asked, size
		e.d = *d
	}
	e.countRequest(src, now)
	t.markDue(m, !isRepeat)
	return traceHandle{m.mac, e.id}
}

// recordOther records that another host has requested one of a machine's files. Such a request
// never evicts the machine's own exchanges or another machine's trace. It is dropped if the machine
// has no trace yet and there is no room for one.
func (t *traces) recordOther(via boot.Via, asked string, d *boot.Decision, src netip.AddrPort, now time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	m := t.machines[d.MAC]
	if m == nil {
		list := t.listFor(d)
		if list.n >= list.limit {
			return
		}
		m = &machineTrace{mac: d.MAC}
		t.machines[d.MAC] = m
		list.pushLast(m)
	}
	for i := range m.others {
		if e := &m.others[i]; e.isForFile(via, asked) && e.src.Addr() == src.Addr() && e.d.Reason == d.Reason {
			e.countRequest(src, now)
			t.markDue(m, false)
			return
		}
	}
	if len(m.others) == api.TraceOthers {
		m.others = slices.Delete(m.others, 0, 1)
	}
	m.others = append(m.others, exchange{via: via, asked: asked, first: now, at: now, count: 1, d: *d, src: src})
	t.markDue(m, true)
}

// recordResult records a transfer's outcome, if its exchange is still in the trace.
func (t *traces) recordResult(h traceHandle, outcome, detail string, sent int64, now time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	m := t.machines[h.mac]
	if m == nil {
		return
	}
	for i := range m.steps {
		if e := &m.steps[i]; e.id == h.id && e.outcome == "" {
			e.outcome, e.d.Detail = outcome, detail
			e.sent, e.took = sent, now.Sub(e.at)
			t.markDue(m, true)
		}
	}
}

// listFor returns t.known if the machine that d is about has a boot record, and otherwise t.unknown.
func (t *traces) listFor(d *boot.Decision) *lruList {
	if d.State == "" {
		return &t.unknown
	}
	return &t.known
}

// traceFor returns a machine's trace and marks it most recently used. It creates the
// trace if necessary, evicting the least recently used one.
func (t *traces) traceFor(d *boot.Decision) *machineTrace {
	list := t.listFor(d)
	m := t.machines[d.MAC]
	switch {
	case m != nil:
		m.list.remove(m)
	case list.n < list.limit:
		m = &machineTrace{mac: d.MAC}
		t.machines[d.MAC] = m
	default: // reuse the least recently used trace and its buffers
		m = list.last
		list.remove(m)
		delete(t.machines, m.mac)
		t.machines[d.MAC] = m
		m.mac = d.MAC
		m.steps, m.oldest = m.steps[:0], 0
		m.others = nil
		m.reportedAt, m.changed = time.Time{}, false
	}
	// The list can still be full if the machine's trace is moving between t.known and t.unknown.
	if list.n >= list.limit {
		old := list.last
		list.remove(old)
		delete(t.machines, old.mac)
		old.steps = nil
	}
	list.push(m)
	return m
}

// lastExchange returns the newest exchange, or nil if there is none.
func (m *machineTrace) lastExchange() *exchange {
	n := len(m.steps)
	if n == 0 {
		return nil
	}
	return &m.steps[(m.oldest+n-1)%n]
}

// nextSlot adds an exchange that begins now over protocol via, and returns it. It overwrites the
// oldest exchange if the trace is full. Packet buffers are reused.
func (t *traces) nextSlot(m *machineTrace, via boot.Via, now time.Time) *exchange {
	n := len(m.steps)
	var e *exchange
	switch {
	case n == api.TraceSteps:
		e = &m.steps[m.oldest]
		m.oldest = (m.oldest + 1) % n
	case n < cap(m.steps):
		m.steps = m.steps[:n+1]
		e = &m.steps[n]
	default:
		m.steps = append(m.steps, exchange{})
		e = &m.steps[n]
	}
	t.serial++
	*e = exchange{id: t.serial, via: via, first: now, packet: e.packet[:0], out: e.out[:0]}
	return e
}

// markDue queues a machine's trace for reporting. hasChanged is false if the machine only repeated a
// request, which is reported less often. The caller holds t.mu.
func (t *traces) markDue(m *machineTrace, hasChanged bool) {
	m.changed = m.changed || hasChanged
	if m.queued {
		return
	}
	m.queued = true
	t.queue = append(t.queue, m)
	trySignal(t.more)
}

// lruList is a list of traces, most recently seen first.
type lruList struct {
	first, last *machineTrace
	n, limit    int
}

// push adds m as the most recently seen trace.
func (r *lruList) push(m *machineTrace) {
	m.list, m.prev, m.next = r, nil, r.first
	if r.first != nil {
		r.first.prev = m
	} else {
		r.last = m
	}
	r.first = m
	r.n++
}

// pushLast adds m as the first to be evicted.
func (r *lruList) pushLast(m *machineTrace) {
	m.list, m.prev, m.next = r, r.last, nil
	if r.last != nil {
		r.last.next = m
	} else {
		r.first = m
	}
	r.last = m
	r.n++
}

func (r *lruList) remove(m *machineTrace) {
	if m.prev != nil {
		m.prev.next = m.next
	} else {
		r.first = m.next
	}
	if m.next != nil {
		m.next.prev = m.prev
	} else {
		r.last = m.prev
	}
	m.prev, m.next, m.list = nil, nil, nil
	r.n--
}

// run reports traces until ctx is canceled: at most one batch per second, and each
// machine at most every two seconds. A failed report is retried with the latest data.
func (t *traces) run(ctx context.Context) error {
	var failed failures
	for {
		batch, left := t.takeBatch(time.Now())
		if len(batch) == 0 && !left {
			select {
			case <-t.more:
				continue
			case <-ctx.Done():
				return nil
			}
		}
		wait := traceBatchInterval
		if len(batch) > 0 {
			call, cancel := context.WithTimeout(ctx, traceTimeout)
			err := t.control.ReportTraces(call, t.booter, batch)
			cancel()
			switch {
			case err == nil:
				failed = 0
				t.counters.counts[countTraces].Add(int64(len(batch)))
			case ctx.Err() != nil:
				return nil
			default:
				t.counters.add(countTraceErrors)
				shouldLog, delay := failed.record()
				wait = delay
				if shouldLog {
					t.log.Warn("cannot report boot traces; retrying", "machines", len(batch), "error", err)
				}
				t.requeue(batch)
			}
		}
		if ctxtime.Sleep(ctx, wait) != nil {
			return nil
		}
	}
}

// takeBatch removes from the queue and returns up to api.TraceBatch traces whose last report is long
// enough ago. It also reports whether any traces remain queued.
func (t *traces) takeBatch(now time.Time) (batch []api.BootTrace, left bool) {
	t.mu.Lock()
	queue := t.queue
	t.queue = nil
	t.mu.Unlock()
	var later []*machineTrace
	for _, m := range queue {
		t.mu.Lock()
		interval := traceRepeatInterval
		if m.changed {
			interval = traceChangeInterval
		}
		switch {
		case m.list == nil: // the trace was evicted while it was queued
			m.queued = false
		case len(batch) == api.TraceBatch || now.Sub(m.reportedAt) < interval:
			later = append(later, m)
		default:
			m.queued, m.changed = false, false
			m.reportedAt = now
			steps, others := m.copyExchanges(), slices.Clone(m.others)
			mac := m.mac
			t.mu.Unlock() // toAPI allocates; do not block the packet path meanwhile
			batch = append(batch, t.toAPI(mac, steps, others))
			t.mu.Lock()
		}
		t.mu.Unlock()
	}
	t.mu.Lock()
	t.queue = append(later, t.queue...)
	left = len(t.queue) > 0
	t.mu.Unlock()
	return batch, left
}

// requeue queues the machines of a failed report again.
func (t *traces) requeue(batch []api.BootTrace) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, b := range batch {
		mac, err := dhcp.ParseMAC(b.MAC)
		if err != nil {
			continue
		}
		if m := t.machines[mac]; m != nil {
			m.reportedAt = time.Time{}
			t.markDue(m, true)
		}
	}
}

// copyExchanges returns a copy of the exchanges, oldest first, for use without the
// lock.
func (m *machineTrace) copyExchanges() []exchange {
	out := make([]exchange, 0, len(m.steps))
	for i := range m.steps {
		e := m.steps[(m.oldest+i)%len(m.steps)]
		e.packet, e.out = slices.Clone(e.packet), slices.Clone(e.out)
		out = append(out, e)
	}
	return out
}

// toAPI converts a machine's exchanges to an api.BootTrace. ownSteps holds the machine's own requests,
// and otherSteps holds other hosts' requests for its files. Only the machine's own requests set the
// trace's time, so that other hosts cannot make a trace look newer than one that the control plane has
// stored.
func (t *traces) toAPI(mac dhcp.MAC, ownSteps, otherSteps []exchange) api.BootTrace {
	b := api.BootTrace{Booter: t.booter, MAC: mac.String(), Steps: make([]api.BootStep, 0, len(ownSteps))}
	for i := range ownSteps {
		s := t.toStep(&ownSteps[i])
		b.Steps = append(b.Steps, s)
		if s.At.After(b.At) {
			b.At = s.At
		}
	}
	for i := range otherSteps {
		b.Others = append(b.Others, t.toStep(&otherSteps[i]))
	}
	return b
}

func (t *traces) toStep(e *exchange) api.BootStep {
	s := api.BootStep{
		First:       e.first.UTC(),
		At:          e.at.UTC(),
		Count:       e.count,
		Via:         e.via.String(),
		Request:     e.asked,
		Source:      e.src.String(),
		Interface:   t.links.name(e.index),
		BootVerdict: e.d.Verdict(),
		Outcome:     e.outcome,
		Sent:        e.sent,
		Size:        e.size,
		Millis:      e.took.Milliseconds(),
	}
	if e.via != boot.DHCP {
		return s
	}
	s.Request = e.typ.String()
	s.Packet, s.Reply = e.packet, e.out
	if e.typ == 0 && e.d.Reason == boot.Malformed {
		s.Request = "message" // the packet's type could not be read
	}
	if len(e.out) > 0 {
		s.To = e.dst.String()
	}
	return s
}
