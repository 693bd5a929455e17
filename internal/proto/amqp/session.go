package amqp

import (
	"cmp"
	"fmt"
	"strings"
)

// A Policy sets the limits and access checks of one connection. Zero limits take the
// defaults.
type Policy struct {
	Product     string
	Heartbeat   uint16 // seconds, proposed to the client
	MaxBody     int    // size of one client message, in bytes
	MaxChannels int
	MaxQueues   int
	MaxBindings int
	MaxTags     int // the number of consumers, each of which has a consumer tag
	MaxWaiting  int // the number of undelivered messages per queue
	// Login checks a user's password.
	Login func(user, password string) bool
	// Declare authorizes a new queue by returning nil. An error closes the channel or
	// the connection, depending on its code.
	Declare func(queue string) *Error
}

func (p Policy) withDefaults() Policy {
	p.Heartbeat = cmp.Or(p.Heartbeat, 30)
	p.MaxBody = cmp.Or(p.MaxBody, 6<<20)
	// SmartOS's stock agent opens one more channel on every reconnect, for as long as
	// it runs. So the limit is high, which is affordable because channels use little memory.
	p.MaxChannels = cmp.Or(p.MaxChannels, 1024)
	p.MaxTags = cmp.Or(p.MaxTags, 1024)
	p.MaxQueues = cmp.Or(p.MaxQueues, 16)
	p.MaxBindings = cmp.Or(p.MaxBindings, 64)
	p.MaxWaiting = cmp.Or(p.MaxWaiting, 16)
	if p.Login == nil {
		p.Login = func(string, string) bool { return false }
	}
	if p.Declare == nil {
		p.Declare = func(string) *Error { return nil }
	}
	return p
}

// Events report a client's actions to the caller. A Session never forwards a published
// message to another client.
type (
	// Opened reports that the client has logged in.
	Opened struct{ User, Product string }
	// Declared reports a new queue.
	Declared struct{ Queue string }
	// Listening reports that a queue gained a binding or a consumer.
	Listening struct{ Queue string }
	// Published carries a complete message from the client.
	Published struct{ Message }
	// Rejected reports that the client rejected a delivery. It is not redelivered.
	Rejected struct{ DeliveryTag uint64 }
	// Closed reports the end of the connection. Err is nil if the client closed it.
	Closed struct{ Err *Error }
)

// An Event is an Opened, Declared, Listening, Published, Rejected or Closed.
type Event any

type sessionState uint8

const (
	wantHeader sessionState = iota
	wantStartOK
	wantTuneOK
	wantOpen
	running
	done
)

// A Session is the server side of one connection. Queues are private to a session: two
// clients that declare the same name get separate queues. Delivery is at most once.
// Unacknowledged or rejected messages are not redelivered, because a message can hold
// a script for the client, which must never run twice.
type Session struct {
	policy    Policy
	state     sessionState
	split     Splitter
	head      []byte // protocol header bytes received so far
	out       []byte
	events    []Event
	user      string
	product   string
	frameMax  int
	heartbeat uint16
	channels  map[uint16]*sessionChannel
	exchanges map[string]bool
	queues    []*sessionQueue
	bindings  int // the number of bindings of all queues
	tags      int // the number of consumers on all channels
	serial    int // counter for server-generated names
}

// NewSession returns a Session that expects a client's protocol header.
func NewSession(p Policy) *Session {
	return &Session{
		policy: p.withDefaults(), frameMax: FrameMax, split: Splitter{Max: FrameMax},
		channels: map[uint16]*sessionChannel{}, exchanges: map[string]bool{"amq.topic": true},
	}
}

// Receive processes bytes from the client, in chunks of any size, and returns the
// resulting events. Call Output for the response.
func (s *Session) Receive(b []byte) []Event {
	s.events = nil
	if s.state == wantHeader {
		n := min(len(Header)-len(s.head), len(b))
		s.head = append(s.head, b[:n]...)
		b = b[n:]
		if len(s.head) < len(Header) {
			return nil
		}
		s.startHandshake()
	}
	for s.state != done && len(b) > 0 {
		// Take the input in small steps, so that little of it is buffered if a frame ends the session.
		n := min(len(b), 4096)
		s.split.Push(b[:n])
		b = b[n:]
		s.processFrames()
	}
	return s.events
}

// processFrames handles the complete frames that have been received.
func (s *Session) processFrames() {
	for s.state != done {
		f, ok, err := s.split.Next()
		if err != nil {
			s.fail(0, err.(*Error)) // an invalid frame ends the connection
			return
		}
		if !ok {
			return
		}
		if err := s.handleFrame(f); err != nil {
			s.fail(f.Channel, err.(*Error))
		}
	}
}

// Output returns and clears the bytes to send to the client.
func (s *Session) Output() []byte {
	b := s.out
	s.out = nil
	return b
}

// Done reports whether the connection can be closed once the output is sent.
func (s *Session) Done() bool { return s.state == done }

// Ready reports whether the client is logged in and the connection is open.
func (s *Session) Ready() bool { return s.state == running }

// Heartbeat returns the negotiated interval in seconds, or 0 if heartbeats are
// disabled.
func (s *Session) Heartbeat() uint16 { return s.heartbeat }

// Beat appends a heartbeat to the output.
func (s *Session) Beat() {
	if s.state == running || s.state == wantOpen {
		s.out = AppendHeartbeat(s.out)
	}
}

// Upper bounds on the memory of a channel, a message and a consumer, in bytes,
// excluding bodies.
const (
	channelCost = 512
	messageCost = 4 << 10 // properties, names and keys
	tagCost     = 512
)

// Buffered returns the memory that the session uses for the client, in bytes:
// incomplete frames and messages, queued messages, channels and consumers.
func (s *Session) Buffered() int {
	n := s.split.Buffered() + len(s.channels)*channelCost + s.tags*tagCost
	for _, c := range s.channels {
		n += c.asm.Buffered() + 8*cap(c.unacked) // a delivery tag has 8 bytes
		if c.asm.Busy() {
			n += messageCost
		}
	}
	for _, q := range s.queues {
		n += q.bytes
	}
	return n
}

// startHandshake answers the client's protocol header.
func (s *Session) startHandshake() {
	if string(s.head) != Header {
		s.out = append(s.out, Header...) // section 4.2.2: send the supported header, then close
		s.end(errorf(FrameError, "not an AMQP 0-9-1 client"))
		return
	}
	s.state = wantStartOK
	s.send(0, &ConnectionStart{
		Major: 0, Minor: 9, Mechanisms: "AMQPLAIN PLAIN", Locales: "en_US",
		Properties: Table{{"product", s.policy.Product}, {"capabilities", Table{{"authentication_failure_close", true}}}},
	})
}

func (s *Session) send(channel uint16, m Method) { s.out = AppendMethod(s.out, channel, m) }

// end ends the session and releases its memory. err is nil if the client closed the connection.
func (s *Session) end(err *Error) {
	if s.state != done {
		s.state = done
		s.events = append(s.events, Closed{err})
	}
	s.split = Splitter{}
	s.channels = map[uint16]*sessionChannel{}
	s.queues = nil
	s.tags = 0
}

// Close closes the connection from the server side and sends the reason to the client.
func (s *Session) Close(code uint16, text string) {
	if s.state != done {
		s.fail(0, &Error{Code: code, Text: text, Hard: true})
	}
}

// fail closes the channel or the connection, depending on the error. A connection ends
// immediately, without waiting for close-ok.
func (s *Session) fail(channel uint16, err *Error) {
	if c := s.channels[channel]; c != nil && err.Soft() && s.state == running {
		s.resetChannel(channel)
		c.closing = true
		s.send(channel, &ChannelClose{Code: err.Code, Text: err.Text, Class: err.Class, Method: err.Method})
		return
	}
	s.send(0, &ConnectionClose{Code: err.Code, Text: err.Text, Class: err.Class, Method: err.Method})
	s.end(err)
}

func (s *Session) handleFrame(f Frame) error {
	switch f.Type {
	case FrameHeartbeat:
		if f.Channel != 0 || len(f.Payload) != 0 {
			return errorf(FrameError, "heartbeat frame has a channel or a payload")
		}
		return nil
	case FrameMethod:
		m, err := ParseMethod(f.Payload)
		if err != nil {
			return err
		}
		class, id := ClassMethod(m)
		if f.Channel == 0 {
			err = s.connectionMethod(m)
		} else {
			err = s.channelMethod(f.Channel, m)
		}
		// Name the method that failed, unless the error already names one.
		if e, ok := err.(*Error); ok && e.Class == 0 {
			e.Class, e.Method = class, id
		}
		return err
	}
	return s.handleContent(f)
}

// connectionMethod handles a method on channel 0, which carries the handshake and the
// closing of the connection.
func (s *Session) connectionMethod(m Method) error {
	switch m := m.(type) {
	case *ConnectionClose:
		s.send(0, &ConnectionCloseOK{})
		s.end(nil)
		return nil
	case *ConnectionStartOK:
		if s.state == wantStartOK {
			return s.handleLogin(m)
		}
	case *ConnectionTuneOK:
		if s.state == wantTuneOK {
			return s.handleTune(m)
		}
	case *ConnectionOpen:
		if s.state != wantOpen {
			break
		}
		if m.VirtualHost != "/" {
			return errorf(NotAllowed, "unknown virtual host; only / exists")
		}
		s.state = running
		s.send(0, &ConnectionOpenOK{})
		s.events = append(s.events, Opened{s.user, s.product})
		return nil
	}
	if class, _ := ClassMethod(m); class != connection>>16 { // the constant holds the class ID in its upper 16 bits
		return errorf(CommandInvalid, "channel method received on channel 0")
	}
	return errorf(CommandInvalid, "method not expected now")
}

func (s *Session) handleLogin(m *ConnectionStartOK) error {
	var user, password string
	switch m.Mechanism {
	case "PLAIN": // RFC 4616: authorization identity, user, password
		parts := strings.Split(m.Response, "\x00")
		if len(parts) != 3 {
			return errorf(SyntaxError, "PLAIN response must have three parts")
		}
		user, password = parts[1], parts[2]
	case "AMQPLAIN":
		var t Table
		c := coder{b: []byte(m.Response)}
		c.tableBody(&t, maxDepth)
		if c.err != nil {
			return c.err
		}
		user, password = t.Get("LOGIN"), t.Get("PASSWORD")
	default:
		return &Error{Code: AccessRefused, Text: "unsupported mechanism; use AMQPLAIN or PLAIN", Hard: true}
	}
	if !s.policy.Login(user, password) {
		return &Error{Code: AccessRefused, Text: "wrong user or password", Hard: true}
	}
	s.user, s.product = user, m.Properties.Get("product")
	s.state = wantTuneOK
	s.send(0, &ConnectionTune{ChannelMax: uint16(min(s.policy.MaxChannels, 65535)), FrameMax: FrameMax, Heartbeat: s.policy.Heartbeat})
	return nil
}

// Login returns the response that a client sends for an authentication mechanism.
func Login(mechanism, user, password string) string {
	if mechanism == "PLAIN" {
		return "\x00" + user + "\x00" + password
	}
	c := coder{writing: true}
	c.tableBody(&Table{{"LOGIN", user}, {"PASSWORD", password}}, maxDepth)
	return string(c.b)
}

// handleTune applies the limits and the heartbeat interval that the client chose.
func (s *Session) handleTune(m *ConnectionTuneOK) error {
	if m.FrameMax != 0 {
		if m.FrameMax < minFrameMax || m.FrameMax > FrameMax {
			return errorf(NotAllowed, "frame-max must be between %d and %d", minFrameMax, FrameMax)
		}
		s.frameMax = int(m.FrameMax)
		s.split.Max = s.frameMax
	}
	// SmartOS's stock agent always answers channel-max 0, which means no limit. The server's
	// limit then still applies.
	if n := int(m.ChannelMax); n != 0 && n < s.policy.MaxChannels {
		s.policy.MaxChannels = n
	}
	s.heartbeat, s.state = m.Heartbeat, wantOpen
	return nil
}

// serverName generates a name for a queue or consumer that the client left unnamed.
func (s *Session) serverName(kind string) string {
	s.serial++
	return fmt.Sprintf("amq.%s-%d", kind, s.serial)
}
