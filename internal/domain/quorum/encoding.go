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
	kindPrepare  kind = iota + 1 // the coordinator deals a share
	kindPrepared                 // the sender has saved its share of the epoch
	kindAnnounce                 // the sender's newest certificate, and its revocations
	kindKnown                    // the epoch of the sender's newest certificate
	kindRequest                  // the sender asks for a share of the epoch
	kindShare                    // the sender's share of the epoch
)

type message struct {
	kind      kind
	quorum    string
	epoch     Epoch        // all but prepare and announce
	mask      uint32       // with epoch: the members that the sender knows to be revoked, by index
	committed *Certificate // announce; in prepare, that of the previous epoch
	revoked   Revocations  // announce
	config    *Config      // prepare
	signature []byte       // prepare: of the proposal
	share     Secret       // prepare and share
}

func (m *message) encode() Secret {
	b := appendBytes(append(make([]byte, 0, 128), formatVersion, byte(m.kind)), m.quorum)
	switch m.kind {
	case kindPrepare:
		b = appendBytes(appendConfig(appendCertificate(b, m.committed), m.config), m.signature)
		b = appendBytes(b, m.share.Reveal())
	case kindAnnounce:
		b = appendRevocations(appendCertificate(b, m.committed), m.revoked)
	case kindShare:
		b = appendBytes(binary.BigEndian.AppendUint32(appendEpoch(b, m.epoch), m.mask), m.share.Reveal())
	default:
		b = binary.BigEndian.AppendUint32(appendEpoch(b, m.epoch), m.mask)
	}
	return newSecret(b)
}

func decodeMessage(data []byte) (message, error) {
	d := decoder{rest: data}
	d.require(len(data) <= MaxMessageSize && d.byte() == formatVersion)
	m := message{kind: kind(d.byte()), quorum: string(d.bytes(maxName))}
	switch m.kind {
	case kindPrepare:
		m.committed, m.config, m.signature, m.share = d.certificate(), d.config(), bytes.Clone(d.bytes(maxSignature)), d.share()
		d.require(!m.share.IsZero() && m.config.Previous == m.committed.epoch())
	case kindAnnounce:
		m.committed, m.revoked = d.certificate(), d.revocations()
		d.require(m.committed != nil)
	case kindShare:
		m.epoch, m.mask, m.share = d.epoch(), d.uint32(), d.share()
		d.require(!m.share.IsZero())
	case kindPrepared, kindKnown, kindRequest:
		m.epoch, m.mask = d.epoch(), d.uint32()
	default:
		d.require(false)
	}
	return m, d.finish()
}

// state is what a member keeps across restarts. It includes the member's own shares,
// and never a secret that took several shares to obtain.
type state struct {
	quorum        string
	id            MemberID
	committed     *Certificate // the newest known, even if it does not list this member
	share         Secret       // of committed
	revoked       Revocations  // members of committed
	prepared      *Config      // newer than committed and aborted
	preparedShare Secret
	aborted       Epoch // no epoch up to this one can be prepared any more
	expunged      bool
}

func (s *state) encode() Secret {
	b := appendBytes(appendBytes(append(newBuffer(), formatVersion), s.quorum), s.id)
	b = appendBytes(appendCertificate(b, s.committed), s.share.Reveal())
	if b = appendBool(b, s.prepared != nil); s.prepared != nil {
		b = appendBytes(appendConfig(b, s.prepared), s.preparedShare.Reveal())
	}
	b = appendRevocations(appendBool(appendEpoch(b, s.aborted), s.expunged), s.revoked)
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
	s := state{quorum: string(d.bytes(maxName)), id: MemberID(d.bytes(maxName)), committed: d.certificate(), share: d.share()}
	if d.bool() {
		s.prepared, s.preparedShare = d.config(), d.share()
	}
	s.aborted, s.expunged, s.revoked = d.epoch(), d.bool(), d.revocations()
	d.require(s.committed != nil || s.share.IsZero() && !s.expunged && s.revoked == nil)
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
	b = appendEpoch(appendEpoch(appendBytes(b, p.Quorum), p.Epoch), p.Previous)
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
	if b = appendBool(b, c != nil); c == nil {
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

// A decoder returns zero values after its first failure.
type decoder struct {
	rest   []byte
	failed bool
}

func (d *decoder) require(ok bool) { d.failed = d.failed || !ok }

func (d *decoder) finish() error {
	if d.failed || len(d.rest) > 0 {
		return ErrMalformed
	}
	return nil
}

func (d *decoder) next(n int) []byte {
	if d.require(n <= len(d.rest)); d.failed {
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

// bytes returns a part of the input, not a copy.
func (d *decoder) bytes(limit uint32) []byte {
	n := d.uint32()
	if d.require(n <= limit); d.failed {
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
	c := &Config{Proposal: Proposal{Quorum: string(d.bytes(maxName)), Epoch: d.epoch(), Previous: d.epoch(), Threshold: int(d.byte())}}
	n := d.byte()
	if d.require(n <= MaxMembers); d.failed {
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
	for d.require(n <= MaxMembers); n > 0 && !d.failed; n-- {
		rs = append(rs, Revocation{MemberID(d.bytes(maxName)), bytes.Clone(d.bytes(maxSignature))})
	}
	return rs
}
