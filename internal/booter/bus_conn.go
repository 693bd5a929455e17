package booter

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"errors"
	"net"
	"net/netip"
	"os"
	"strings"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/proto/amqp"
)

const (
	heartbeatInterval = 15 * time.Second // shorter than any client's timeout
	writeTimeout      = 30 * time.Second
	lingerTimeout     = time.Second // how long a peer gets to read the final frames
	maxOutbox         = 1 << 20     // limits the bytes that are queued for a slow reader
	lowOutbox         = 128 << 10   // reading resumes when the outbox is below this size
	maxSysinfo        = 1 << 20
	freeBuffer        = 2 * amqp.FrameMax // bytes per connection that do not count toward MaxBuffered
	requestQueue      = "ur.request."     // the prefix of a machine's queue name, which continues with UUID.MAC
)

// busConn is a new machine's TCP connection to the booter's AMQP server. It has three goroutines:
// a reader, a writer and, once the machine is known, one that calls the control plane. No lock is
// held while writing to the socket.
type busConn struct {
	bus            *Bus
	net            net.Conn
	source         netip.Addr
	session        string        // random ID of this connection
	wakeup         chan struct{} // signaled when the writer may have something to send
	outboxSpace    chan struct{} // signaled when the writer has emptied the outbox
	sysinfoArrived chan struct{} // signaled when sysinfo arrives
	closed         chan struct{} // closed when the connection ends
	counted        int           // bytes included in bus.buffered; guarded by bus.mu
	refused        bool          // a rejection was already logged; reader goroutine only

	// The machine's identity, parsed from the name of the queue that it declares; the field name is
	// UUID.MAC. The reader goroutine writes these fields once, under mu, before adding the connection
	// to bus.holders. Code that finds the connection there may read them without the lock.
	name, uuid, mac string
	routingID       string // UUID and MAC as the machine formats them in routing keys

	mu               sync.Mutex
	sess             *amqp.Session
	out              []byte // the outbox: bytes that the writer has yet to send
	handling         bool   // received events are being processed
	publicKey        string
	sysinfo          json.RawMessage          // last valid sysinfo
	announcedSysinfo json.RawMessage          // last sysinfo that the control plane accepted
	early            *amqp.Message            // sysinfo published before the queue was declared
	sysinfoRequest   string                   // request ID of the booter's sysinfo request
	waiting          map[string]chan busReply // the callers of runScript, by request ID
	earlyReplies     []busReply               // replies buffered until the sender has identified itself
}

func newBusConn(b *Bus, nc net.Conn, source netip.Addr) *busConn {
	c := &busConn{
		bus: b, net: nc, source: source, session: newNonce(), wakeup: make(chan struct{}, 1), outboxSpace: make(chan struct{}, 1),
		sysinfoArrived: make(chan struct{}, 1), closed: make(chan struct{}), waiting: map[string]chan busReply{},
	}
	c.sess = amqp.NewSession(amqp.Policy{Product: "muster-booter", MaxBody: b.o.MaxMessage, Login: b.checkCredentials, Declare: c.authorizeQueue})
	return c
}

// newNonce returns 128 random bits in hexadecimal.
func newNonce() string {
	var b [16]byte
	rand.Read(b[:])
	return hex.EncodeToString(b[:])
}

// run serves the connection until it ends, and returns after its goroutines have stopped.
func (c *busConn) run(ctx context.Context) {
	ctx, cancel := context.WithCancel(ctx)
	var work sync.WaitGroup
	work.Go(func() { c.write(ctx) })
	c.read(ctx, &work)
	close(c.closed)
	cancel()
	c.net.Close()
	c.bus.removeConn(c)
	work.Wait()
}

// read reads from the socket until the connection ends.
func (c *busConn) read(ctx context.Context, work *sync.WaitGroup) {
	loginDeadline := time.Now().Add(c.bus.o.LoginTimeout)
	buf := make([]byte, 16<<10)
	for {
		if !c.setDeadline(loginDeadline) {
			c.drainInput(buf)
			return
		}
		n, err := c.net.Read(buf)
		c.mu.Lock()
		events := c.sess.Receive(buf[:n])
		c.handling = true
		c.mu.Unlock()
		for _, e := range events {
			c.handleEvent(ctx, e, work)
		}
		c.mu.Lock()
		c.handling = false
		c.collectOutput()
		buffered := c.sess.Buffered() + c.retainedBytes()
		done := c.sess.Done()
		c.mu.Unlock()
		switch {
		case done:
			c.drainInput(buf)
			return
		case err != nil:
			c.handleReadError(err)
			return
		case !c.bus.accountBuffer(c, buffered):
			c.bus.counts.add("bus_out_of_memory")
			c.close(amqp.ResourceError, "the booter's receive buffers are full")
		}
		if !c.awaitOutboxSpace() {
			return
		}
	}
}

// retainedBytes returns the size of the messages retained from this machine. The caller
// holds c.mu.
func (c *busConn) retainedBytes() int {
	n := len(c.sysinfo) + len(c.announcedSysinfo)
	if c.early != nil {
		n += len(c.early.Body)
	}
	for _, r := range c.earlyReplies {
		n += len(r.Stdout) + len(r.Stderr)
	}
	return n
}

// setDeadline sets the read deadline to two heartbeat intervals from now, or to loginDeadline if
// the machine has not yet declared its queue. It returns false if the AMQP session has ended.
func (c *busConn) setDeadline(loginDeadline time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	t := loginDeadline
	if c.name != "" {
		t = time.Time{} // the client disabled heartbeats; rely on TCP keep-alive
		if beat := c.sess.Heartbeat(); beat != 0 {
			t = time.Now().Add(2 * time.Duration(beat) * time.Second)
		}
	}
	c.net.SetReadDeadline(t)
	return !c.sess.Done()
}

// handleReadError logs and counts a read timeout. Any other error is an ordinary end of the connection.
func (c *busConn) handleReadError(err error) {
	if !errors.Is(err, os.ErrDeadlineExceeded) {
		return
	}
	reason := "no data received for two heartbeat intervals"
	if c.name == "" {
		reason = "timed out waiting for login and queue declaration"
	}
	c.bus.counts.add("bus_silent")
	c.bus.logRejection(c.source, c.uuid, c.mac, reason)
}

// drainInput gives the peer time to read the final frames. Closing a socket with unread
// input would reset the connection and discard them.
func (c *busConn) drainInput(buf []byte) {
	end := time.Now().Add(lingerTimeout)
	c.net.SetReadDeadline(end)
	for time.Now().Before(end) {
		if _, err := c.net.Read(buf); err != nil {
			return
		}
	}
}

// awaitOutboxSpace applies backpressure to a client that does not read its responses. It
// waits until the outbox is small, and returns false if the connection ends first.
func (c *busConn) awaitOutboxSpace() bool {
	for {
		c.mu.Lock()
		full := len(c.out) > lowOutbox
		c.mu.Unlock()
		if !full {
			return true
		}
		select {
		case <-c.outboxSpace:
		case <-c.closed:
			return false
		}
	}
}

// write sends the outbox and heartbeats until the connection ends.
func (c *busConn) write(ctx context.Context) {
	beat := time.NewTicker(heartbeatInterval)
	defer beat.Stop()
	for {
		c.mu.Lock()
		b := c.out
		done := c.sess.Done() && !c.handling
		c.out = nil
		c.mu.Unlock()
		trySignal(c.outboxSpace)
		if len(b) > 0 {
			c.net.SetWriteDeadline(time.Now().Add(writeTimeout))
			if _, err := c.net.Write(b); err != nil {
				if errors.Is(err, os.ErrDeadlineExceeded) {
					c.bus.counts.add("bus_slow_readers")
					uuid, mac := c.machineIdentity()
					c.bus.logRejection(c.source, uuid, mac, "write timed out: the client is not reading")
				}
				c.net.Close() // stops the reader
				c.discardOutbox()
				return
			}
			continue
		}
		if done {
			if t, ok := c.net.(interface{ CloseWrite() error }); ok {
				t.CloseWrite()
			}
			c.mu.Lock()
			c.net.SetReadDeadline(time.Now().Add(lingerTimeout)) // the reader may be blocked with a distant deadline
			c.mu.Unlock()
			return
		}
		select {
		case <-c.wakeup:
		case <-beat.C:
			c.mu.Lock()
			c.sess.Beat()
			c.collectOutput()
			c.mu.Unlock()
		case <-ctx.Done():
			c.close(amqp.ConnectionForced, "the booter is shutting down")
		case <-c.closed:
			return
		}
	}
}

// discardOutbox empties the outbox after a socket error.
func (c *busConn) discardOutbox() {
	c.mu.Lock()
	c.out = nil
	c.mu.Unlock()
	trySignal(c.outboxSpace)
}

// close sends the reason to the client and then ends the connection.
func (c *busConn) close(code uint16, reason string) {
	c.mu.Lock()
	c.sess.Close(code, reason)
	c.collectOutput()
	c.mu.Unlock()
}

// collectOutput moves the session's output to the outbox. The caller holds c.mu. Output
// is held back while received events are being processed, so that a response implies
// that all earlier messages were processed.
func (c *busConn) collectOutput() {
	if !c.handling {
		c.out = append(c.out, c.sess.Output()...)
		trySignal(c.wakeup)
	}
}

// trySignal sends on c without blocking. If a signal is already pending, it does nothing.
func trySignal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

func (c *busConn) machineIdentity() (uuid, mac string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.uuid, c.mac
}

func (c *busConn) currentPublicKey() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.publicKey
}

// canExecute reports whether the machine has identified itself and would receive a
// script (a ur.execute message) addressed to it alone.
func (c *busConn) canExecute() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	// A script's routing key ends in a request ID, for which "x" stands in here.
	return c.sysinfo != nil && c.sess.Ready() && c.sess.Routes(executeKey+c.routingID+".x") > 0
}

// deliver sends a message on this connection. It fails if the machine has no queue bound to the
// given routing key.
func (c *busConn) deliver(key string, body []byte) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.sess.Done() {
		return errConnectionOver
	}
	if len(c.out)+len(body) > maxOutbox && len(c.out) > 0 {
		return errors.New("the machine has not read earlier messages")
	}
	n, err := c.sess.Deliver(amqp.Message{Exchange: "amq.topic", Key: key, Properties: amqp.JSON, Body: body})
	c.collectOutput()
	if err != nil {
		return err
	}
	if n == 0 {
		return errors.New("the machine has no queue bound to this routing key")
	}
	return nil
}

var errConnectionOver = errors.New("the connection to the machine is closed")

// authorizeQueue validates the name of a new queue. A name of the form ur.request.UUID.MAC sets the
// connection's identity, if the connection comes from the address that is reserved for that MAC.
// The method runs under c.mu and must not block.
func (c *busConn) authorizeQueue(queue string) *amqp.Error {
	rest, ok := strings.CutPrefix(queue, requestQueue)
	if !ok {
		return nil // a private queue, used only for pings
	}
	// refuse logs the refusal. If report is true, it also queues it for the control plane.
	refuse := func(uuid, mac, reason string, report bool) *amqp.Error {
		c.refused = true
		c.bus.counts.add("bus_refused_names")
		c.bus.logRejection(c.source, uuid, mac, reason)
		if report {
			c.bus.changes.add(change{uuid: uuid, SessionChange: api.SessionChange{MAC: mac, Source: c.source.String(), Reason: reason}})
		}
		return &amqp.Error{Code: amqp.AccessRefused, Text: reason, Hard: true}
	}
	rawUUID, rawMAC, _ := strings.Cut(rest, ".")
	uuid, err := api.ParseUUID(rawUUID)
	if err != nil {
		return refuse("", "", "invalid UUID in queue name: "+err.Error(), false)
	}
	mac, err := api.ParseMAC(rawMAC)
	if err != nil {
		return refuse(uuid, "", "invalid MAC address in queue name: "+err.Error(), false)
	}
	if c.name != "" {
		return refuse(uuid, mac, "the connection already belongs to another machine", false)
	}
	if reason := c.bus.checkSource(mac, c.source); reason != "" {
		return refuse(uuid, mac, reason, true)
	}
	c.uuid, c.mac = uuid, mac
	c.name = uuid + "." + mac
	c.routingID = rawUUID + "-" + rawMAC
	return nil
}
