package amqp

// Property flags of a content header (section 4.2.6.1), in wire order.
const (
	HasContentType     = 1 << 15
	HasContentEncoding = 1 << 14
	HasHeaders         = 1 << 13
	HasDeliveryMode    = 1 << 12
	HasPriority        = 1 << 11
	HasCorrelationID   = 1 << 10
	HasReplyTo         = 1 << 9
	HasExpiration      = 1 << 8
	HasMessageID       = 1 << 7
	HasTimestamp       = 1 << 6
	HasType            = 1 << 5
	HasUserID          = 1 << 4
	HasAppID           = 1 << 3
	HasClusterID       = 1 << 2
)

// Properties describes a message. A field is present only if its flag is set.
type Properties struct {
	Flags           uint16
	ContentType     string
	ContentEncoding string
	Headers         Table
	DeliveryMode    uint8
	Priority        uint8
	CorrelationID   string
	ReplyTo         string
	Expiration      string
	MessageID       string
	Timestamp       uint64
	Type            string
	UserID          string
	AppID           string
	ClusterID       string
}

// JSON holds the properties of every message between a booter and the machines that it boots. SmartOS's
// stock agent ignores messages without this content type.
var JSON = Properties{Flags: HasContentType, ContentType: "application/json"}

// A ContentHeader precedes a message's body.
type ContentHeader struct {
	Class uint16
	Size  uint64
	Properties
}

// codeFields encodes or decodes the fields of h, depending on the direction of c.
func (h *ContentHeader) codeFields(c *coder) {
	var weight uint16
	c.short(&h.Class)
	c.short(&weight)
	c.longlong(&h.Size)
	c.short(&h.Flags)
	if weight != 0 {
		c.fail("content header has a nonzero weight")
	}
	if h.Flags&0b11 != 0 { // the two lowest bits stand for no property
		c.fail("content header has undefined property flags")
	}
	ifSet := func(flag uint16, f func()) {
		if h.Flags&flag != 0 {
			f()
		}
	}
	ifSet(HasContentType, func() { c.shortstr(&h.ContentType) })
	ifSet(HasContentEncoding, func() { c.shortstr(&h.ContentEncoding) })
	ifSet(HasHeaders, func() { c.table(&h.Headers) })
	ifSet(HasDeliveryMode, func() { c.octet(&h.DeliveryMode) })
	ifSet(HasPriority, func() { c.octet(&h.Priority) })
	ifSet(HasCorrelationID, func() { c.shortstr(&h.CorrelationID) })
	ifSet(HasReplyTo, func() { c.shortstr(&h.ReplyTo) })
	ifSet(HasExpiration, func() { c.shortstr(&h.Expiration) })
	ifSet(HasMessageID, func() { c.shortstr(&h.MessageID) })
	ifSet(HasTimestamp, func() { c.longlong(&h.Timestamp) })
	ifSet(HasType, func() { c.shortstr(&h.Type) })
	ifSet(HasUserID, func() { c.shortstr(&h.UserID) })
	ifSet(HasAppID, func() { c.shortstr(&h.AppID) })
	ifSet(HasClusterID, func() { c.shortstr(&h.ClusterID) })
}

// ParseHeader parses the payload of a content header frame.
func ParseHeader(payload []byte) (ContentHeader, error) {
	c := coder{b: payload}
	var h ContentHeader
	h.codeFields(&c)
	if len(c.b) > 0 {
		c.fail("trailing bytes after the last property")
	}
	if c.err != nil {
		return ContentHeader{}, c.err
	}
	return h, nil
}

// AppendContent appends a message's header and body frames. No frame exceeds frameMax
// bytes, including overhead.
func AppendContent(dst []byte, channel uint16, p Properties, body []byte, frameMax int) []byte {
	c := coder{b: make([]byte, 0, 64), writing: true}
	// The constant basic has the ID of the AMQP class Basic in its upper 16 bits.
	h := ContentHeader{Class: basic >> 16, Size: uint64(len(body)), Properties: p}
	h.codeFields(&c)
	dst = AppendFrame(dst, Frame{Type: FrameHeader, Channel: channel, Payload: c.b})
	for len(body) > 0 {
		n := min(frameMax-frameOverhead, len(body))
		dst = AppendFrame(dst, Frame{Type: FrameBody, Channel: channel, Payload: body[:n]})
		body = body[n:]
	}
	return dst
}

// A Message is a published or delivered message.
type Message struct {
	Exchange string
	Key      string // routing key
	Properties
	Body []byte
}

// An Assembly reassembles a message from the frames of one channel. The zero value
// expects a publish or deliver method.
type Assembly struct {
	msg       Message
	left      uint64 // bytes of the body that have yet to arrive
	tableSize int    // memory used by the headers, in bytes
	stage     assemblyStage
	Discard   bool // the message was rejected; count its bytes but do not store them
}

type assemblyStage uint8

const (
	awaitingMethod assemblyStage = iota
	awaitingHeader
	awaitingBody
)

// Begin starts a message. The previous message must be complete.
func (a *Assembly) Begin(exchange, key string) error {
	if a.Busy() {
		return errorf(UnexpectedFrame, "method frame in the middle of a message")
	}
	*a = Assembly{msg: Message{Exchange: exchange, Key: key}, stage: awaitingHeader}
	return nil
}

// Busy reports whether a message is incomplete.
func (a *Assembly) Busy() bool { return a.stage != awaitingMethod }

// Buffered returns the memory used by the body and the header table, in bytes. A
// decoded table can be many times larger than its encoding.
func (a *Assembly) Buffered() int { return cap(a.msg.Body) + a.tableSize }

// Header processes the content header, and reports whether the message is complete. If the body is
// larger than max bytes, the error has code ContentTooLarge. The caller must still pass in that
// body's frames, which are discarded.
func (a *Assembly) Header(payload []byte, max int) (done bool, err error) {
	if a.stage != awaitingHeader {
		return false, errorf(UnexpectedFrame, "content header without a preceding method")
	}
	h, err := ParseHeader(payload)
	if err != nil {
		return false, err
	}
	if h.Class != basic>>16 {
		return false, errorf(FrameError, "content header has unexpected class %d", h.Class)
	}
	a.msg.Properties = h.Properties
	a.left = h.Size
	a.tableSize = h.Headers.memorySize()
	a.stage = awaitingBody
	if h.Size > uint64(max) {
		a.Discard = true
		err = &Error{Code: ContentTooLarge, Text: "the message is too large", Class: 60, Method: 40} // basic.publish
	}
	return a.left == 0, err
}

// Body processes a body frame, and reports whether the message is complete.
func (a *Assembly) Body(payload []byte) (done bool, err error) {
	if a.stage != awaitingBody || a.left == 0 {
		return false, errorf(UnexpectedFrame, "body frame without a content header")
	}
	if uint64(len(payload)) > a.left {
		return false, errorf(FrameError, "body is longer than the header declared")
	}
	a.left -= uint64(len(payload))
	if !a.Discard {
		a.msg.Body = append(a.msg.Body, payload...)
	}
	return a.left == 0, nil
}

// Take returns the complete message and resets the Assembly. It returns false if the
// message was discarded.
func (a *Assembly) Take() (Message, bool) {
	m, kept := a.msg, !a.Discard
	*a = Assembly{}
	return m, kept
}
