package quorum

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
)

// Messages and saved state have exactly one encoding: big-endian integers, and byte
// strings preceded by a 32-bit length. Signatures and digests depend on it.

const formatVersion = 1

type kind byte

const (
	kindPrepare  kind = iota + 1 // the coordinator gives the receiver its share of a new epoch's secret
	kindPrepared                 // the sender has saved its share of the epoch
	kindAnnounce                 // the sender's newest certificate, and its revocations
	kindKnown                    // the epoch of the sender's newest certificate
	kindRequest                  // the sender asks for a share of the epoch
	kindShare                    // the sender's share of the epoch
)

// A message is sent from one member to another. Which fields it uses depends on its kind.
type message struct {
	kind      kind
	quorum    string
	epoch     Epoch        // in all kinds except prepare and announce
	mask      uint32       // sent with epoch: a bit for each member that the sender knows to be revoked
	committed *Certificate // in announce; also in prepare, where it is the previous epoch's certificate
	revoked   Revocations  // in announce
	config    *Config      // in prepare
	signature []byte       // in prepare: the control plane's signature on the proposal
	share     Secret       // in prepare and share
}

// encode returns the message's wire form, as a Secret because it may contain a share.
func (m *message) encode() Secret {
	b := append(make([]byte, 0, 128), formatVersion, byte(m.kind))
	b = appendBytes(b, m.quorum)
	switch m.kind {
	case kindPrepare:
		b = appendCertificate(b, m.committed)
		b = appendConfig(b, m.config)
		b = appendBytes(b, m.signature)
		b = appendBytes(b, m.share.Reveal())
	case kindAnnounce:
		b = appendCertificate(b, m.committed)
		b = appendRevocations(b, m.revoked)
	default:
		b = appendEpoch(b, m.epoch)
		b = binary.BigEndian.AppendUint32(b, m.mask)
		if m.kind == kindShare {
			b = appendBytes(b, m.share.Reveal())
		}
	}
	return newSecret(b)
}

func decodeMessage(data []byte) (message, error) {
	d := decoder{rest: data}
	d.require(len(data) <= MaxMessageSize && d.byte() == formatVersion)
	m := message{kind: kind(d.byte()), quorum: string(d.bytes(maxName))}
	switch m.kind {
	case kindPrepare:
		m.committed = d.certificate()
		m.config = d.config()
		m.signature = bytes.Clone(d.bytes(maxSignature))
		m.share = d.share()
		d.require(!m.share.IsZero() && m.config.Previous == m.committed.epoch())
	case kindAnnounce:
		m.committed, m.revoked = d.certificate(), d.revocations()
		d.require(m.committed != nil)
	case kindShare:
		m.epoch, m.mask = d.epoch(), d.uint32()
		m.share = d.share()
		d.require(!m.share.IsZero())
	case kindPrepared, kindKnown, kindRequest:
		m.epoch, m.mask = d.epoch(), d.uint32()
	default:
		d.require(false)
	}
	return m, d.finish()
}

// state is what a member keeps across restarts. It includes the member's own shares of the epochs'
// secrets, but never a whole secret, because a stolen machine must not be able to open its disks alone.
type state struct {
	quorum        string
	id            MemberID
	committed     *Certificate // the newest known certificate, even if it does not list this member
	share         Secret       // this member's share of the committed epoch
	revoked       Revocations  // the revoked members of the committed epoch
	prepared      *Config      // an unfinished epoch that is later than those in the fields committed and aborted, or nil
	preparedShare Secret
	aborted       Epoch // no epoch up to this number can be prepared any more
	expunged      bool
}

// encode returns the state's saved form, which ends in a SHA-256 checksum.
func (s *state) encode() Secret {
	b := append(newBuffer(), formatVersion)
	b = appendBytes(b, s.quorum)
	b = appendBytes(b, s.id)
	b = appendCertificate(b, s.committed)
	b = appendBytes(b, s.share.Reveal())
	b = appendBool(b, s.prepared != nil)
	if s.prepared != nil {
		b = appendConfig(b, s.prepared)
		b = appendBytes(b, s.preparedShare.Reveal())
	}
	b = appendEpoch(b, s.aborted)
	b = appendBool(b, s.expunged)
	b = appendRevocations(b, s.revoked)
	sum := sha256.Sum256(b)
	return newSecret(append(b, sum[:]...))
}

func decodeState(data []byte) (state, error) {
	end := len(data) - sha256.Size
	if end < 0 || sha256.Sum256(data[:end]) != Digest(data[end:]) {
		return state{}, fmt.Errorf("%w: wrong checksum", ErrMalformed)
	}
	d := decoder{rest: data[:end]}
	d.require(d.byte() == formatVersion)
	s := state{
		quorum:    string(d.bytes(maxName)),
		id:        MemberID(d.bytes(maxName)),
		committed: d.certificate(),
		share:     d.share(),
	}
	if d.bool() {
		s.prepared, s.preparedShare = d.config(), d.share()
	}
	s.aborted = d.epoch()
	s.expunged = d.bool()
	s.revoked = d.revocations()
	if s.committed == nil { // these fields all refer to a committed epoch
		d.require(s.share.IsZero() && !s.expunged && s.revoked == nil)
	}
	return s, d.finish()
}

func newBuffer() []byte { return make([]byte, 0, 1024) }

func appendEpoch(b []byte, e Epoch) []byte { return binary.BigEndian.AppendUint64(b, uint64(e)) }

func appendBytes[T ~string | ~[]byte](b []byte, v T) []byte {
	return append(binary.BigEndian.AppendUint32(b, uint32(len(v))), v...)
}

func appendBool(b []byte, v bool) []byte {
	if v {
		return append(b, 1)
	}
	return append(b, 0)
}

func appendProposal(b []byte, p *Proposal) []byte {
	b = appendBytes(b, p.Quorum)
	b = appendEpoch(b, p.Epoch)
	b = appendEpoch(b, p.Previous)
	b = append(b, byte(p.Threshold), byte(len(p.Members)))
	for _, id := range p.Members {
		b = appendBytes(b, id)
	}
	return appendBytes(appendBytes(b, p.Coordinator), p.Recipient)
}

func appendConfig(b []byte, c *Config) []byte {
	b = append(appendProposal(b, &c.Proposal), c.SecretDigest[:]...)
	for i := range c.ShareDigests {
		b = append(b, c.ShareDigests[i][:]...)
	}
	return appendBytes(appendBytes(b, c.Older), c.Recovery)
}

func appendCertificate(b []byte, c *Certificate) []byte {
	b = appendBool(b, c != nil)
	if c == nil {
		return b
	}
	return appendBytes(appendConfig(b, &c.Config), c.Signature)
}

func appendRevocations(b []byte, rs Revocations) []byte {
	b = append(b, byte(len(rs)))
	for _, r := range rs {
		b = appendBytes(appendBytes(b, r.Member), r.Signature)
	}
	return b
}

// A decoder reads values from the start of rest. After its first failure it returns zero values, so
// callers check for an error only once, with finish.
type decoder struct {
	rest   []byte
	failed bool
}

// require marks the input as malformed unless ok is true.
func (d *decoder) require(ok bool) { d.failed = d.failed || !ok }

func (d *decoder) finish() error {
	if d.failed || len(d.rest) > 0 {
		return ErrMalformed
	}
	return nil
}

// next consumes n bytes. After a failure it returns zero bytes instead. It limits those to the size of a
// digest, the largest fixed-size value, so that a bad length cannot cause a large allocation.
func (d *decoder) next(n int) []byte {
	d.require(n <= len(d.rest))
	if d.failed {
		return make([]byte, min(n, sha256.Size))
	}
	b := d.rest[:n]
	d.rest = d.rest[n:]
	return b
}

func (d *decoder) byte() byte { return d.next(1)[0] }

func (d *decoder) uint32() uint32 { return binary.BigEndian.Uint32(d.next(4)) }

func (d *decoder) epoch() Epoch { return Epoch(binary.BigEndian.Uint64(d.next(8))) }

func (d *decoder) bool() bool {
	b := d.byte()
	d.require(b <= 1)
	return b == 1
}

// bytes reads a length-prefixed string of at most limit bytes. The result is part of the input, not a copy.
func (d *decoder) bytes(limit uint32) []byte {
	n := d.uint32()
	d.require(n <= limit)
	if d.failed {
		return nil
	}
	return d.next(int(n))
}

func (d *decoder) share() Secret {
	b := d.bytes(secretSize)
	if len(b) == 0 {
		return Secret{}
	}
	d.require(len(b) == secretSize)
	return newSecret(b)
}

func (d *decoder) config() *Config {
	c := &Config{Proposal: Proposal{
		Quorum:    string(d.bytes(maxName)),
		Epoch:     d.epoch(),
		Previous:  d.epoch(),
		Threshold: int(d.byte()),
	}}
	n := d.byte()
	d.require(n <= MaxMembers)
	if d.failed {
		return c
	}
	c.Members, c.ShareDigests = make([]MemberID, n), make([]Digest, n)
	for i := range c.Members {
		c.Members[i] = MemberID(d.bytes(maxName))
	}
	c.Coordinator, c.Recipient = MemberID(d.bytes(maxName)), string(d.bytes(maxRecovery))
	c.SecretDigest = Digest(d.next(sha256.Size))
	for i := range c.ShareDigests {
		c.ShareDigests[i] = Digest(d.next(sha256.Size))
	}
	c.Older, c.Recovery = bytes.Clone(d.bytes(maxOlder)), bytes.Clone(d.bytes(maxRecovery))
	d.require(c.validate() == nil)
	return c
}

func (d *decoder) certificate() *Certificate {
	if !d.bool() {
		return nil
	}
	return &Certificate{Config: *d.config(), Signature: bytes.Clone(d.bytes(maxSignature))}
}

func (d *decoder) revocations() (rs Revocations) {
	n := d.byte()
	d.require(n <= MaxMembers)
	for range n {
		if d.failed {
			break
		}
		rs = append(rs, Revocation{MemberID(d.bytes(maxName)), bytes.Clone(d.bytes(maxSignature))})
	}
	return rs
}
