// Package amqp implements the subset of AMQP 0-9-1 that a new machine's connection to its booter
// (the boot bus) needs. It converts between bytes and frames, methods and events. It supports both
// directions, because the booter is a server and the agent is a client.
//
// Its input comes from an untrusted network, so it must never panic or exceed its
// memory limits. It does no I/O, reads no clock and starts no goroutines.
//
// Section numbers in comments refer to the AMQP 0-9-1 specification.
package amqp

import (
	"cmp"
	"encoding/binary"
	"fmt"
)

// Header is the protocol header that opens a connection (section 4.2.2).
const Header = "AMQP\x00\x00\x09\x01"

// Frame types (section 4.2.3).
const (
	FrameMethod    = 1
	FrameHeader    = 2
	FrameBody      = 3
	FrameHeartbeat = 8
)

const (
	frameEnd      = 0xce
	frameHeader   = 7               // bytes before the payload: type, channel and size
	frameOverhead = frameHeader + 1 // the header and the byte frameEnd
)

// FrameMax is the negotiated frame size, in bytes. SmartOS's stock agent fills a body
// payload to this size, which makes the frame 8 bytes larger. Like RabbitMQ, this
// package accepts such frames.
const FrameMax = 131072

// minFrameMax is the frame size that every peer must accept (section 4.2.3).
const minFrameMax = 4096

// Reply codes (section 1.2 of the generated reference).
const (
	ReplySuccess       = 200
	ContentTooLarge    = 311
	ConnectionForced   = 320
	AccessRefused      = 403
	NotFound           = 404
	ResourceLocked     = 405
	PreconditionFailed = 406
	FrameError         = 501
	SyntaxError        = 502
	CommandInvalid     = 503
	ChannelError       = 504
	UnexpectedFrame    = 505
	ResourceError      = 506
	NotAllowed         = 530
	NotImplemented     = 540
	InternalError      = 541
)

// An Error closes a channel or a connection. Class and Method identify the method that
// caused it, if any.
type Error struct {
	Code   uint16
	Text   string
	Class  uint16
	Method uint16
	// Hard closes the whole connection even if the code alone would not.
	Hard bool
}

func (e *Error) Error() string { return fmt.Sprintf("AMQP %d: %s", e.Code, e.Text) }

// Soft reports whether the error closes only the channel (section 1.2: codes 3xx except
// 320, and 403 to 406).
func (e *Error) Soft() bool {
	if e.Hard {
		return false
	}
	switch e.Code {
	case ContentTooLarge, 312, 313, AccessRefused, NotFound, ResourceLocked, PreconditionFailed:
		return true
	}
	return false
}

func errorf(code uint16, format string, args ...any) *Error {
	return &Error{Code: code, Text: fmt.Sprintf(format, args...)}
}

// A Frame is the unit of transport. Payload may alias the read buffer and is valid
// until the next call to the Splitter.
type Frame struct {
	Type    uint8
	Channel uint16
	Payload []byte
}

// AppendFrame appends the encoding of f to dst.
func AppendFrame(dst []byte, f Frame) []byte {
	dst = append(dst, f.Type)
	dst = binary.BigEndian.AppendUint16(dst, f.Channel)
	dst = binary.BigEndian.AppendUint32(dst, uint32(len(f.Payload)))
	dst = append(dst, f.Payload...)
	return append(dst, frameEnd)
}

// ParseFrame parses the frame at the start of b and returns its length. A length of 0
// with a nil error means that more bytes are needed. A payload larger than the argument max
// is an error, detected from the first seven bytes.
func ParseFrame(b []byte, max int) (Frame, int, error) {
	if len(b) < frameHeader {
		return Frame{}, 0, nil
	}
	f := Frame{Type: b[0], Channel: binary.BigEndian.Uint16(b[1:])}
	size := binary.BigEndian.Uint32(b[3:])
	switch f.Type {
	case FrameMethod, FrameHeader, FrameBody, FrameHeartbeat:
	default:
		return Frame{}, 0, errorf(FrameError, "unknown frame type %d", f.Type)
	}
	if uint64(size) > uint64(max) {
		return Frame{}, 0, errorf(FrameError, "frame of %d bytes exceeds the negotiated maximum of %d", size, max)
	}
	n := int(size) + frameOverhead
	if len(b) < n {
		return Frame{}, 0, nil
	}
	if b[n-1] != frameEnd {
		return Frame{}, 0, errorf(FrameError, "frame does not end in 0xce")
	}
	f.Payload = b[frameHeader : n-1 : n-1]
	return f, n, nil
}

// A Splitter splits a byte stream into frames. It buffers at most one incomplete frame
// plus the data pushed after it. The zero value accepts payloads of up to FrameMax
// bytes.
type Splitter struct {
	Max int // maximum payload size; 0 means FrameMax
	buf []byte
	off int // the number of bytes of buf that Next has already returned
}

// Push adds bytes from the stream. It invalidates previously returned frames.
func (s *Splitter) Push(b []byte) {
	if s.off > 0 { // move the unread bytes to the front
		unread := copy(s.buf, s.buf[s.off:])
		s.buf, s.off = s.buf[:unread], 0
	}
	if cap(s.buf) > 2*frameOverhead+4096 && len(s.buf)+len(b) < 1024 {
		s.buf = append([]byte(nil), s.buf...) // release the memory of an earlier large frame
	}
	s.buf = append(s.buf, b...)
}

// Next returns the next complete frame, or false when more bytes are needed.
func (s *Splitter) Next() (Frame, bool, error) {
	f, n, err := ParseFrame(s.buf[s.off:], cmp.Or(s.Max, FrameMax))
	if err != nil {
		return Frame{}, false, err
	}
	if n == 0 {
		return Frame{}, false, nil
	}
	s.off += n
	return f, true, nil
}

// Buffered returns the number of bytes not yet returned in a frame.
func (s *Splitter) Buffered() int { return len(s.buf) - s.off }

// AppendHeartbeat appends a heartbeat frame (section 4.2.7).
func AppendHeartbeat(dst []byte) []byte { return AppendFrame(dst, Frame{Type: FrameHeartbeat}) }
