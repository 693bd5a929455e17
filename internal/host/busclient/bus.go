// Package busclient is the machine's side of the boot bus, the booter's AMQP service. Like the
// agent of stock SmartOS (ur-agent), it connects to the booter, announces the machine and runs the
// scripts it receives. It also asks the booter whether a running setup may continue.
//
// It must never run a message twice, or run one that is not addressed to this machine.
// It must stay small, because it runs as root on every machine.
package busclient

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"muster.internal/internal/proto/amqp"
)

// ErrClosed means that the booter closed the connection cleanly.
var ErrClosed = errors.New("the boot bus closed the connection")

// Options holds the address of the bus and the identity of the client.
type Options struct {
	Addr      string // host:port
	User      string
	Password  string
	LocalAddr net.Addr // source address; nil lets the system choose
	UUID      string   // the machine's server UUID
	MAC       string   // address of the boot NIC, with colons
	// Connect, if set, replaces the TCP dialer.
	Connect func(ctx context.Context, addr string) (net.Conn, error)
}

const (
	heartbeat    = 30 * time.Second
	writeTimeout = 30 * time.Second
	dialTimeout  = 30 * time.Second
	maxMessage   = 6 << 20
	exchange     = "amq.topic"
)

// A Delivery is a message that was routed to this machine.
type Delivery struct {
	Key  string
	Body []byte
}

// A Conn is one open connection, with its queues declared and bound.
type Conn struct {
	net   net.Conn
	split amqp.Splitter
	buf   []byte
	asm   map[uint16]*amqp.Assembly
	tags  map[uint16]uint64
	early []Delivery // messages received during the handshake
	// readTimeout is how long the booter may be silent before the connection is closed. It is 0
	// during the handshake, which is limited by the context of Dial instead.
	readTimeout time.Duration

	in    chan Delivery
	quit  chan struct{}
	ended chan struct{}
	once  sync.Once
	err   error // why the connection ended; valid once ended is closed

	syncOrder sync.Mutex // held while Sync appends to the field syncs and sends its request
	syncsMu   sync.Mutex
	syncs     []chan struct{} // pending Sync calls, oldest first

	wmu      sync.Mutex // serializes writes
	frameMax int
}

// Dial connects to the booter, logs in, and subscribes to the messages for this machine.
func Dial(ctx context.Context, o Options) (*Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	connect := o.Connect
	if connect == nil {
		connect = func(ctx context.Context, addr string) (net.Conn, error) {
			return (&net.Dialer{LocalAddr: o.LocalAddr}).DialContext(ctx, "tcp", addr)
		}
	}
	nc, err := connect(ctx, o.Addr)
	if err != nil {
		return nil, fmt.Errorf("cannot reach the boot bus at %s: %w", o.Addr, err)
	}
	c := &Conn{
		net:      nc,
		buf:      make([]byte, 16<<10),
		tags:     map[uint16]uint64{},
		asm:      map[uint16]*amqp.Assembly{executing: new(amqp.Assembly), pinging: new(amqp.Assembly)},
		quit:     make(chan struct{}),
		in:       make(chan Delivery, 8),
		ended:    make(chan struct{}),
		frameMax: amqp.FrameMax,
	}
	// If ctx ends, a deadline in the past interrupts the handshake.
	stop := context.AfterFunc(ctx, func() { nc.SetDeadline(time.Unix(1, 0)) })
	err = c.handshake(o)
	wasInterrupted := !stop()
	if err == nil && wasInterrupted {
		err = ctx.Err()
	}
	if err != nil {
		nc.Close()
		return nil, fmt.Errorf("the boot bus at %s: %w", o.Addr, err)
	}
	nc.SetDeadline(time.Time{})
	c.readTimeout = 2 * heartbeat
	go c.readLoop()
	go c.heartbeatLoop()
	return c, nil
}

func (c *Conn) handshake(o Options) error {
	if _, err := c.net.Write([]byte(amqp.Header)); err != nil {
		return err
	}
	if _, err := expectMethod[*amqp.ConnectionStart](c); err != nil {
		return err
	}
	login := &amqp.ConnectionStartOK{
		Properties: amqp.Table{{Name: "product", Value: "muster-host"}},
		Mechanism:  "AMQPLAIN",
		Response:   amqp.Login("AMQPLAIN", o.User, o.Password),
		Locale:     "en_US",
	}
	if err := c.send(0, login); err != nil {
		return err
	}
	tune, err := expectMethod[*amqp.ConnectionTune](c)
	if err != nil {
		return err
	}
	if tune.FrameMax >= 4096 && tune.FrameMax < amqp.FrameMax {
		c.frameMax = int(tune.FrameMax)
	}
	limits := &amqp.ConnectionTuneOK{FrameMax: uint32(c.frameMax), Heartbeat: uint16(heartbeat / time.Second)}
	if err := c.send(0, limits, &amqp.ConnectionOpen{VirtualHost: "/"}); err != nil {
		return err
	}
	if _, err := expectMethod[*amqp.ConnectionOpenOK](c); err != nil {
		return err
	}
	return c.subscribe(o)
}

// AMQP channel numbers, as used by the stock SmartOS agent.
const (
	publishing = 1
	executing  = 2
	pinging    = 3
)

// subscribe opens the channels, declares and binds the queues, and starts consuming.
func (c *Conn) subscribe(o Options) error {
	request, ping := "ur.request."+o.UUID+"."+o.MAC, "ur.ping."+o.UUID
	for _, step := range []struct {
		channel uint16
		ask     amqp.Method
		answer  amqp.Method
	}{
		{publishing, &amqp.ChannelOpen{}, &amqp.ChannelOpenOK{}},
		{executing, &amqp.ChannelOpen{}, &amqp.ChannelOpenOK{}},
		{executing, &amqp.QueueDeclare{Queue: request, Exclusive: true, AutoDelete: true}, &amqp.QueueDeclareOK{}},
		{executing, &amqp.QueueBind{Queue: request, Exchange: exchange, Key: "ur.execute." + o.UUID + "-" + o.MAC + ".*"}, &amqp.QueueBindOK{}},
		{executing, &amqp.QueueBind{Queue: request, Exchange: exchange, Key: "ur.execute." + o.UUID + ".*"}, &amqp.QueueBindOK{}},
		{executing, &amqp.QueueBind{Queue: request, Exchange: exchange, Key: "ur.broadcast.*.*"}, &amqp.QueueBindOK{}},
		{executing, &amqp.BasicQos{PrefetchCount: 1}, &amqp.BasicQosOK{}},
		{executing, &amqp.BasicConsume{Queue: request, Tag: "muster-execute"}, &amqp.BasicConsumeOK{}},
		{pinging, &amqp.ChannelOpen{}, &amqp.ChannelOpenOK{}},
		{pinging, &amqp.QueueDeclare{Queue: ping, AutoDelete: true}, &amqp.QueueDeclareOK{}},
		{pinging, &amqp.BasicQos{PrefetchCount: 1}, &amqp.BasicQosOK{}},
		{pinging, &amqp.QueueBind{Queue: ping, Exchange: exchange, Key: ping}, &amqp.QueueBindOK{}},
		{pinging, &amqp.BasicConsume{Queue: ping, Tag: "muster-ping"}, &amqp.BasicConsumeOK{}},
	} {
		if err := c.send(step.channel, step.ask); err != nil {
			return err
		}
		class, method := amqp.ClassMethod(step.answer)
		for {
			m, err := c.readMethod()
			if err != nil {
				return err
			}
			if gotClass, gotMethod := amqp.ClassMethod(m); gotClass == class && gotMethod == method {
				break
			}
			if _, ok := m.(*amqp.BasicDeliver); !ok { // a message may arrive in between; readMethod queues it
				return fmt.Errorf("sent %T, got unexpected %T", step.ask, m)
			}
		}
	}
	return nil
}

// expectMethod reads the next method, which must be an M.
func expectMethod[M amqp.Method](c *Conn) (M, error) {
	m, err := c.readMethod()
	if err != nil {
		var none M
		return none, err
	}
	want, ok := m.(M)
	if !ok {
		return want, fmt.Errorf("got %T, want %T", m, want)
	}
	return want, nil
}

// Publish sends a JSON message. It returns once the bytes are written; use Sync to wait
// until the booter has read them.
func (c *Conn) Publish(key string, body []byte) error {
	b := amqp.AppendMethod(nil, publishing, &amqp.BasicPublish{Exchange: exchange, Key: key})
	return c.closeReason(c.write(amqp.AppendContent(b, publishing, amqp.JSON, body, c.frameMax)))
}

// closeReason replaces a write error with the reason that the connection ended, such as
// the booter's close message.
func (c *Conn) closeReason(err error) error {
	if err == nil {
		return nil
	}
	<-c.ended
	return c.err
}

// Sync waits until the booter has read everything published so far. It sends a harmless request
// (basic.qos) on the publishing channel and waits for the answer, because AMQP handles a channel's
// requests in order. If more than a few messages arrive during the wait, the caller must receive
// them with Next, or the answer is never read.
func (c *Conn) Sync(ctx context.Context) error {
	done := make(chan struct{})
	c.syncOrder.Lock() // keep requests in the same order as c.syncs
	c.syncsMu.Lock()
	c.syncs = append(c.syncs, done)
	c.syncsMu.Unlock()
	err := c.send(publishing, &amqp.BasicQos{PrefetchCount: 1})
	c.syncOrder.Unlock()
	if err != nil {
		return c.closeReason(err)
	}
	select {
	case <-done:
		return nil
	case <-c.ended:
		return c.err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Next returns the next message. It has already been acknowledged and will not be
// redelivered.
func (c *Conn) Next(ctx context.Context) (Delivery, error) {
	select {
	case d := <-c.in:
		return d, nil
	case <-c.ended:
		return Delivery{}, c.err
	case <-ctx.Done():
		return Delivery{}, ctx.Err()
	}
}

// Close closes the socket without an AMQP handshake, like the stock SmartOS agent.
func (c *Conn) Close() error {
	c.once.Do(func() { close(c.quit) })
	err := c.net.Close()
	<-c.ended
	return err
}

func (c *Conn) send(channel uint16, ms ...amqp.Method) error {
	var b []byte
	for _, m := range ms {
		b = amqp.AppendMethod(b, channel, m)
	}
	return c.write(b)
}

func (c *Conn) write(b []byte) error {
	c.wmu.Lock()
	defer c.wmu.Unlock()
	c.net.SetWriteDeadline(time.Now().Add(writeTimeout))
	_, err := c.net.Write(b)
	if err != nil {
		c.net.Close() // a partial frame may have been sent, so the stream is unusable
	}
	return err
}
