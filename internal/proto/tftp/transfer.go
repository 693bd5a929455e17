package tftp

import (
	"fmt"
	"time"
)

// Defaults and limits of a transfer. Sizes are in bytes.
const (
	DefaultBlkSize = 512
	MaxBlkSize     = 1468  // fits in one Ethernet frame
	MaxWindow      = 64    // in blocks; the most UDP segments that the kernel sends in one system call
	maxWindowBytes = 65507 // the largest UDP payload
	DefaultTimeout = time.Second
	MaxTries       = 6 // retransmissions before a sender gives up
)

// Terms holds the negotiated parameters of a transfer.
type Terms struct {
	BlkSize int
	Window  int
	Timeout time.Duration
	// Options is set if the client requested any option. The transfer then starts with
	// an OACK.
	Options bool

	req Request
}

// Limit returns r with its block size and window reduced to the given limits. A zero limit
// is ignored.
func (r Request) Limit(blksize, window int) Request {
	if blksize > 0 {
		r.BlkSize = min(r.BlkSize, blksize)
	}
	if window > 0 {
		r.Window = min(r.Window, window)
	}
	return r
}

// Negotiate grants the requested options, limiting a block to one Ethernet frame, and a
// window to what the kernel can send in one call with UDP segmentation offload (GSO).
func Negotiate(r Request) Terms {
	t := Terms{BlkSize: DefaultBlkSize, Window: 1, Timeout: DefaultTimeout, Options: r.TSize, req: r}
	if r.BlkSize > 0 {
		t.BlkSize = min(r.BlkSize, MaxBlkSize)
		t.Options = true
	}
	if r.Window > 0 {
		t.Window = min(r.Window, MaxWindow, maxWindowBytes/(t.BlkSize+headerSize))
		t.Options = true
	}
	if r.Timeout > 0 {
		t.Timeout = time.Duration(r.Timeout) * time.Second
		t.Options = true
	}
	return t
}

// AppendOACK appends the OACK packet for a file of size bytes to dst. It includes only
// the requested options.
func (t Terms) AppendOACK(dst []byte, size int64) []byte {
	dst = append(dst, 0, OpOACK)
	if t.req.TSize {
		dst = appendOption(dst, "tsize", size)
	}
	var blksize, window int
	if t.req.BlkSize > 0 {
		blksize = t.BlkSize
	}
	if t.req.Window > 0 {
		window = t.Window
	}
	return appendOptions(dst, blksize, window, t.req.Timeout)
}

// A Step is a sender's next action.
type Step struct {
	Do Do
	// First and Count select the blocks to send. Blocks are numbered from 1.
	First int64
	Count int
}

// Do is a kind of step.
type Do byte

const (
	Wait   Do = iota // wait for an ACK or a timeout
	Offer            // send the OACK
	Send             // send Count blocks from First
	Finish           // the transfer is complete
	GiveUp           // the client stopped responding
)

func (d Do) String() string { return [...]string{"wait", "offer", "send", "finish", "give up"}[d] }

// A Sender is the sending end of a transfer.
type Sender struct {
	terms  Terms
	blocks int64 // total; the last block is short and may be empty
	acked  int64 // blocks acknowledged so far
	sent   int64 // the last block sent
	oack   bool  // the OACK is not yet acknowledged
	tries  int   // timeouts since the last progress
}

// NewSender returns a Sender for a transfer of size bytes.
func NewSender(size int64, t Terms) Sender {
	return Sender{terms: t, blocks: size/int64(t.BlkSize) + 1, oack: t.Options}
}

// Start returns the first step.
func (s *Sender) Start() Step {
	if s.oack {
		return Step{Do: Offer}
	}
	return s.nextWindow()
}

// Ack processes an ACK and returns the next step. A duplicate ACK never causes a
// retransmission, which would double every remaining packet (the Sorcerer's Apprentice
// bug). Lost blocks are resent when a later ACK reveals the gap, or on timeout.
func (s *Sender) Ack(block uint16) Step {
	// ahead is the number of newly acknowledged blocks. Block numbers roll over at 65536.
	ahead := int64(block - uint16(s.acked))
	switch {
	case s.oack && block == 0:
		s.oack, s.tries = false, 0
		return s.nextWindow()
	case s.oack || ahead == 0 || ahead > s.sent-s.acked: // a duplicate, or the ACK of a block that was not sent
		return Step{Do: Wait}
	}
	s.acked += ahead
	s.tries = 0
	if s.acked == s.blocks {
		return Step{Do: Finish}
	}
	return s.nextWindow()
}

// Timeout returns the next step after the wait for an ACK has timed out.
func (s *Sender) Timeout() Step {
	s.tries++
	if s.tries > MaxTries {
		return Step{Do: GiveUp}
	}
	if s.oack {
		return Step{Do: Offer}
	}
	return s.nextWindow()
}

// Negotiating reports whether the client has yet to accept the OACK.
func (s *Sender) Negotiating() bool { return s.oack }

// Acked returns the number of blocks that the client has acknowledged.
func (s *Sender) Acked() int64 { return s.acked }

// maxAckTimeout caps the timeout that a client may request, so that a silent client
// cannot hold a transfer open for an hour.
const maxAckTimeout = 15 * time.Second

// AckTimeout returns how long to wait for the next ACK. That is the negotiated timeout, doubled for each of
// the first three retries, but at most maxAckTimeout.
func (s *Sender) AckTimeout() time.Duration {
	return min(s.terms.Timeout<<min(s.tries, 3), maxAckTimeout)
}

// nextWindow returns the step that sends the window after the last acknowledged block.
func (s *Sender) nextWindow() Step {
	n := min(int64(s.terms.Window), s.blocks-s.acked)
	s.sent = s.acked + n
	return Step{Do: Send, First: s.acked + 1, Count: int(n)}
}

// AppendBlocks appends the DATA packets of a step to dst, back to back. Every packet
// but the file's last is BlkSize+4 bytes long.
func (t Terms) AppendBlocks(dst, content []byte, s Step) []byte {
	for n := s.First; n < s.First+int64(s.Count); n++ {
		from := (n - 1) * int64(t.BlkSize)
		to := min(from+int64(t.BlkSize), int64(len(content)))
		dst = AppendData(dst, uint16(n), content[from:to])
	}
	return dst
}

// SegmentSize returns the length of a full DATA packet.
func (t Terms) SegmentSize() int { return t.BlkSize + headerSize }

// A Receiver is the client's end of a transfer, which collects the downloaded file in Data.
type Receiver struct {
	blksize, window int
	max             int64
	Data            []byte
	Size            int64 // as reported by the server; negative if unknown
	Done            bool
	blocks          int64 // the number of blocks received in order so far
	sinceAck        int   // blocks since the last ACK
	started         bool  // a DATA packet has arrived
	gapReported     bool  // an ACK has told the sender that the next block is missing
}

// NewReceiver returns a Receiver for request r that accepts at most max bytes.
func NewReceiver(r Request, max int64) *Receiver {
	return &Receiver{blksize: DefaultBlkSize, window: 1, max: max, Size: -1}
}

// Receive processes a packet and appends the response, if any, to dst. An error ends
// the transfer.
func (r *Receiver) Receive(dst []byte, p Packet) ([]byte, error) {
	switch p.Op {
	case OpError:
		return dst, fmt.Errorf("tftp: server error %d: %s", p.Code, p.Text)
	case OpOACK:
		if r.started {
			return dst, nil
		}
		if p.BlkSize > 0 {
			r.blksize = p.BlkSize
		}
		if p.Window > 0 {
			r.window = p.Window
		}
		r.Size = p.TSize
		return AppendAck(dst, 0), nil
	case OpData:
		return r.handleData(dst, p)
	}
	return dst, ErrMalformed
}

// handleData stores a DATA packet that is next in order, and appends an ACK to dst if one is due.
func (r *Receiver) handleData(dst []byte, p Packet) ([]byte, error) {
	r.started = true
	if p.Block != uint16(r.blocks+1) {
		// The block is out of order, so repeat the ACK of the last good block. Do that for every
		// duplicate, since the earlier ACK may have been lost. If blocks are missing, do it only once.
		gap := int16(p.Block-uint16(r.blocks)) > 0 // a signed difference, because block numbers roll over
		if gap && r.gapReported {
			return dst, nil
		}
		r.gapReported, r.sinceAck = gap, 0
		return AppendAck(dst, uint16(r.blocks)), nil
	}
	if len(p.Data) > r.blksize || int64(len(r.Data)+len(p.Data)) > r.max {
		return dst, fmt.Errorf("tftp: data exceeds the block size or the size limit")
	}
	r.Data = append(r.Data, p.Data...)
	r.blocks++
	r.sinceAck++
	r.gapReported = false
	r.Done = len(p.Data) < r.blksize
	if r.Done || r.sinceAck >= r.window {
		r.sinceAck = 0
		return AppendAck(dst, uint16(r.blocks)), nil
	}
	return dst, nil
}

// Timeout appends the packet to send after a timeout, which is the last ACK.
func (r *Receiver) Timeout(dst []byte) []byte {
	r.sinceAck, r.gapReported = 0, false
	return AppendAck(dst, uint16(r.blocks))
}
