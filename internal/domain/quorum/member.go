package quorum

import (
	"errors"
	"fmt"
	"io"
	"slices"
)

// Options are a member's identity and the effects that it needs. All are required.
type Options struct {
	Quorum string
	ID     MemberID
	Verify Verifier
	Rand   io.Reader // cryptographically secure
	// Encrypt encrypts an epoch's secret to the recovery recipient, for example with age.
	Encrypt func(recipient string, secret Secret) ([]byte, error)
}

// Output is what the caller must do after a step, in the order of the fields.
type Output struct {
	// Save, unless zero, replaces the saved state. It must be durable before the caller
	// sends a message or uses the Member again. If saving fails, discard the Member.
	Save Secret
	// Send may be lost, repeated or reordered. The transport must encrypt each message
	// and authenticate both ends.
	Send []Envelope
	// Err is for the log and the node's status. Save and Send apply regardless.
	Err error
}

// An Envelope is a message for the peer's [Member.Receive].
type Envelope struct {
	To   MemberID
	Data Secret
}

// A Member is one node's part in one quorum. It is not safe for concurrent use.
type Member struct {
	opts   Options
	scheme scheme
	state

	keys       *Keyring          // may be older than committed
	collected  map[int]Secret    // verified shares of committed, while it is locked
	informed   map[MemberID]bool // members that are known to have committed and revoked
	proposal   *SignedProposal   // to deal as soon as its previous epoch is unlocked
	unacked    map[int]Secret    // dealt shares of prepared; nil unless this process dealt them
	signature  []byte            // of the proposal that was dealt
	instructed Epoch             // committed, according to the last instruction

	changed bool
	outbox  []Envelope
}

// NewMember returns a locked member. saved is the last [Output.Save], or nil for a new
// node. A member whose state is damaged can start with nil and catch up.
func NewMember(opts Options, saved []byte) (*Member, error) {
	if opts.Quorum == "" || opts.ID == "" || len(opts.Quorum) > maxName || len(opts.ID) > maxName || opts.Verify == nil || opts.Rand == nil || opts.Encrypt == nil {
		return nil, errors.New("cannot start a quorum member: an option is missing or too long")
	}
	m := &Member{opts: opts, scheme: shamir{}, state: state{quorum: opts.Quorum, id: opts.ID}, collected: map[int]Secret{}, informed: map[MemberID]bool{}}
	if saved == nil {
		return m, nil
	}
	var err error
	if m.state, err = decodeState(saved); err != nil {
		return nil, fmt.Errorf("cannot load the state of quorum %s: %w", opts.Quorum, err)
	}
	if m.quorum != opts.Quorum || m.id != opts.ID {
		return nil, fmt.Errorf("cannot load the state of quorum %s: it belongs to member %s of quorum %s", opts.Quorum, m.id, m.quorum)
	}
	return m, nil
}

// Keys returns the newest keyring that the member has unlocked since it started, or nil.
func (m *Member) Keys() *Keyring { return m.keys }

// Certificate returns the newest certificate that the member has seen, or nil.
func (m *Member) Certificate() *Certificate { return m.committed }

// Expunged reports whether the member knows that it was removed or revoked.
func (m *Member) Expunged() bool { return m.expunged }

// Knows reports whether id is a member of the committed or the prepared epoch, and not revoked.
func (m *Member) Knows(id MemberID) bool {
	return (m.committed != nil && m.committed.Has(id) || m.prepared != nil && m.prepared.Has(id)) && !m.revoked.Has(id)
}

// WaitsFor reports whether the member lacks a peer's share, or its acknowledgment of a dealt one.
func (m *Member) WaitsFor(id MemberID) bool {
	if len(m.unacked) > 0 {
		return !m.unacked[m.prepared.index(id)].IsZero()
	}
	return m.isMember() && m.isLocked() && m.committed.Has(id) && !m.revoked.Has(id) && m.collected[m.committed.index(id)].IsZero()
}

// Report returns the member's status. Send it to the control plane when it changes, and
// after connecting.
func (m *Member) Report() Report {
	r := Report{Committed: m.committed.epoch(), HasShare: !m.share.IsZero(), Unlocked: m.keys.Epoch(), Expunged: m.expunged, Dealing: m.unacked != nil}
	r.LastEpoch, r.Revoked = max(r.Committed, m.aborted), m.revoked
	if r.Committed > m.instructed {
		r.Certificate = m.committed
	}
	if m.prepared != nil {
		r.Prepared, r.LastEpoch = m.prepared.Digest(), m.prepared.Epoch
		if m.prepared.Coordinator == m.id {
			r.Dealt = m.prepared
		}
	}
	return r
}

// Tick repeats whatever is unanswered. Call it at start, and then about once a second.
func (m *Member) Tick() Output {
	err := m.advance()
	m.sendPrepares()
	if m.isMember() {
		// An unlocked member keeps announcing, because a peer that was away for long may
		// know none of the present members.
		request, announce := m.encode(message{kind: kindRequest, epoch: m.committed.Epoch}), Secret{}
		for i, id := range m.committed.Members {
			switch {
			case id == m.id:
			case m.isLocked():
				if m.collected[i].IsZero() {
					m.outbox = append(m.outbox, Envelope{id, request})
				}
			case !m.informed[id]:
				if announce.IsZero() {
					announce = m.announcement()
				}
				m.outbox = append(m.outbox, Envelope{id, announce})
			}
		}
	}
	return m.flush(err)
}

// Instruct applies an instruction that came over the control plane's authenticated
// connection. Repeated and outdated instructions are harmless.
func (m *Member) Instruct(in Instruction) Output {
	err := m.applyInstruction(in)
	if err != nil {
		return m.flush(fmt.Errorf("cannot apply the control plane's instruction: %w", err))
	}
	return m.flush(m.advance())
}

// Receive handles a message from a peer whose identity the transport has verified. The
// peer need not be a member.
func (m *Member) Receive(from MemberID, data []byte) Output {
	msg, err := decodeMessage(data)
	if err == nil {
		err = m.handle(from, &msg)
	}
	if err != nil {
		return m.flush(fmt.Errorf("rejected a message from %s: %w", from, err))
	}
	return m.flush(m.advance())
}

// Recover unlocks the member without its peers, given the decrypted Recovery field of
// its certificate. The member can then coordinate an epoch without the lost members.
func (m *Member) Recover(secret []byte) Output {
	if !m.isMember() {
		return m.flush(fmt.Errorf("cannot recover: %s is not a member of a committed epoch", m.id))
	}
	return m.flush(m.unlock(newSecret(secret)))
}

func (m *Member) isMember() bool { return !m.expunged && m.committed != nil && m.committed.Has(m.id) }

func (m *Member) isLocked() bool { return m.keys.Epoch() != m.committed.epoch() }

// isDecided reports whether an epoch is known to be committed or aborted.
func (m *Member) isDecided(epoch Epoch) bool { return epoch <= max(m.committed.epoch(), m.aborted) }

func (m *Member) encode(msg message) Secret {
	msg.quorum, msg.mask = m.quorum, m.revokedMask()
	return msg.encode()
}

func (m *Member) announcement() Secret {
	return m.encode(message{kind: kindAnnounce, committed: m.committed, revoked: m.revoked})
}

func (m *Member) revokedMask() uint32 { return m.committed.mask(m.revoked) }

func (m *Member) send(to MemberID, msg message) {
	m.outbox = append(m.outbox, Envelope{to, m.encode(msg)})
}

func (m *Member) flush(err error) Output {
	out := Output{Send: m.outbox}
	if err != nil {
		out.Err = fmt.Errorf("quorum %s: %w", m.quorum, err)
	}
	if m.changed {
		out.Save = m.state.encode()
	}
	m.outbox, m.changed = nil, false
	return out
}

func (m *Member) applyInstruction(in Instruction) error {
	if in.Quorum != m.quorum {
		return fmt.Errorf("%w: it is for another quorum", ErrUnauthorized)
	}
	if in.Proposal != nil {
		if err := m.checkProposal(&in.Proposal.Proposal, in.Proposal.Signature); err != nil {
			return err
		}
	}
	// The commit comes first: the aborted range can include the committed epoch.
	m.instructed = in.Committed.epoch()
	if err := m.learn(in.Committed, in.Revoked); err != nil {
		return err
	}
	if !m.isDecided(in.Decided) {
		m.aborted, m.changed = in.Decided, true
		m.dropDecided()
	}
	if p := in.Proposal; p != nil && p.Coordinator == m.id && !m.isDecided(p.Epoch) {
		m.proposal = p
	}
	return nil
}

func (m *Member) checkProposal(p *Proposal, signature []byte) error {
	if err := p.validate(); err != nil {
		return err
	}
	if p.Quorum != m.quorum || !m.opts.Verify(p.statement(), signature) {
		return fmt.Errorf("the proposal of epoch %d is %w", p.Epoch, ErrUnauthorized)
	}
	return nil
}

func (m *Member) handle(from MemberID, msg *message) error {
	if msg.quorum != m.quorum {
		return fmt.Errorf("%w: it is for another quorum", ErrUnauthorized)
	}
	switch msg.kind {
	case kindPrepare:
		return m.handlePrepare(from, msg)
	case kindPrepared:
		if m.prepared != nil && m.prepared.Epoch == msg.epoch {
			delete(m.unacked, m.prepared.index(from))
		}
	case kindAnnounce:
		if err := m.learn(msg.committed, msg.revoked); err != nil {
			return err
		}
		if m.compareEpochs(from, msg.committed.Epoch, msg.committed.mask(msg.revoked)) {
			m.send(from, message{kind: kindKnown, epoch: m.committed.Epoch})
		}
	case kindKnown:
		m.compareEpochs(from, msg.epoch, msg.mask)
	case kindRequest:
		return m.handleRequest(from, msg.epoch, msg.mask)
	case kindShare:
		return m.handleShare(from, msg)
	}
	return nil
}

// compareEpochs reports whether a peer has committed the same epoch. A peer that is
// behind gets the certificate and the revocations, which is also how an expunged member
// learns of its removal.
func (m *Member) compareEpochs(peer MemberID, epoch Epoch, mask uint32) bool {
	uninformed := epoch == m.committed.epoch() && m.revokedMask()&^mask != 0
	if epoch < m.committed.epoch() || uninformed {
		m.outbox = append(m.outbox, Envelope{peer, m.announcement()})
	}
	if m.committed == nil || epoch != m.committed.Epoch {
		return false
	}
	if m.committed.Has(peer) && !uninformed {
		m.informed[peer] = true
	}
	return true
}

// handleRequest answers a request for the committed share. It never releases a prepared share,
// because that epoch may yet be aborted.
func (m *Member) handleRequest(from MemberID, epoch Epoch, mask uint32) error {
	switch {
	case epoch > m.committed.epoch():
		m.send(from, message{kind: kindKnown, epoch: m.committed.epoch()})
	case !m.compareEpochs(from, epoch, mask): // the peer is behind, and is sent the certificate
	case m.revoked.Has(from): // a revoked member gets no share
	case !m.committed.Has(from):
		return fmt.Errorf("its request for a share of epoch %d is %w", epoch, ErrUnauthorized)
	case !m.share.IsZero():
		m.send(from, message{kind: kindShare, epoch: epoch, share: m.share})
	}
	return nil
}

func (m *Member) handleShare(from MemberID, msg *message) error {
	if !m.isMember() || msg.epoch != m.committed.Epoch || !m.compareEpochs(from, msg.epoch, msg.mask) || !m.isLocked() {
		return nil
	}
	if !m.committed.isShareOf(from, msg.share) {
		return ErrBadShare
	}
	m.collected[m.committed.index(from)] = msg.share
	return nil
}

func (m *Member) handlePrepare(from MemberID, msg *message) error {
	config := msg.config
	if m.expunged || m.revoked.Has(from) || m.isDecided(config.Epoch) || m.prepared != nil && config.Epoch < m.prepared.Epoch {
		return nil
	}
	if from != config.Coordinator {
		return fmt.Errorf("%w: the sender does not coordinate epoch %d", ErrUnauthorized, config.Epoch)
	}
	if err := m.checkProposal(&config.Proposal, msg.signature); err != nil {
		return err
	}
	if !config.isShareOf(m.id, msg.share) {
		return ErrBadShare
	}
	// The share that this one replaces may belong to an epoch that was committed meanwhile.
	if err := m.commit(msg.committed); err != nil || m.expunged {
		return err
	}
	switch {
	case config.Previous != m.committed.epoch():
		return fmt.Errorf("epoch %d does not follow epoch %d: %w", config.Epoch, m.committed.epoch(), ErrConflict)
	case m.prepared == nil || m.prepared.Epoch < config.Epoch:
		m.prepared, m.preparedShare, m.unacked, m.changed = config, msg.share, nil, true
	case m.prepared.Digest() != config.Digest():
		return fmt.Errorf("epoch %d has two configurations: %w", config.Epoch, ErrConflict)
	}
	m.send(from, message{kind: kindPrepared, epoch: config.Epoch})
	return nil
}

// learn adopts a certificate, and then the revocations that came with it.
func (m *Member) learn(c *Certificate, revoked Revocations) error {
	if err := m.commit(c); err != nil {
		return err
	}
	for _, r := range revoked {
		if m.committed == nil || !m.committed.Has(r.Member) || m.revoked.Has(r.Member) {
			continue
		}
		if err := r.verify(m.quorum, m.opts.Verify); err != nil {
			return err
		}
		m.revoked, m.changed = append(slices.Clip(m.revoked), r), true
		clear(m.informed)
		if r.Member == m.id {
			m.expunge()
		}
	}
	return nil
}

// expunge deletes every share and key, for good.
func (m *Member) expunge() {
	m.expunged, m.share, m.prepared, m.preparedShare, m.unacked = true, Secret{}, nil, Secret{}, nil
	m.keys = nil
	clear(m.collected)
}

// commit adopts a certificate if it is newer, and deletes the share of the older epoch.
func (m *Member) commit(c *Certificate) error {
	known := m.committed.epoch()
	if c == nil || c.Epoch < known || m.committed != nil && c.Epoch == known && c.SecretDigest == m.committed.SecretDigest {
		return nil
	}
	if err := c.verify(m.quorum, m.opts.Verify); err != nil {
		return err
	}
	// Such an epoch does not carry the secret that this member's disks may be using.
	if c.Previous < known {
		return fmt.Errorf("epoch %d does not follow epoch %d: %w", c.Epoch, known, ErrConflict)
	}
	m.expunged = m.expunged || m.isMember() && !c.Has(m.id)
	m.committed, m.share, m.changed = c, Secret{}, true
	m.revoked = m.revoked.within(&c.Config)
	clear(m.collected)
	clear(m.informed)
	if m.prepared != nil && m.prepared.Digest() == c.Digest() {
		m.share = m.preparedShare
	}
	if m.expunged {
		m.expunge()
	}
	m.dropDecided()
	return nil
}

func (m *Member) dropDecided() {
	if m.prepared != nil && m.isDecided(m.prepared.Epoch) {
		m.prepared, m.preparedShare, m.unacked = nil, Secret{}, nil
	}
	if m.proposal != nil && m.isDecided(m.proposal.Epoch) {
		m.proposal = nil
	}
}

// advance unlocks the member once it has enough shares, and then deals a pending proposal.
func (m *Member) advance() error {
	if m.isMember() && m.isLocked() {
		if !m.share.IsZero() {
			m.collected[m.committed.index(m.id)] = m.share
		}
		if len(m.collected) >= m.committed.Threshold {
			secret, err := m.scheme.combine(m.collected)
			clear(m.collected)
			if err != nil {
				return fmt.Errorf("cannot unlock epoch %d: %w", m.committed.Epoch, err)
			}
			if err := m.unlock(secret); err != nil {
				return err
			}
		}
	}
	p := m.proposal
	if p == nil || m.expunged || m.isLocked() || p.Previous != m.committed.epoch() {
		return nil
	}
	m.proposal = nil
	// A coordinator that restarted has lost the other shares, and must not deal a second
	// secret for the epoch. Its report makes the control plane abort.
	if m.prepared != nil && m.prepared.Epoch >= p.Epoch {
		return nil
	}
	if err := m.deal(p); err != nil {
		return fmt.Errorf("cannot deal epoch %d: %w", p.Epoch, err)
	}
	return nil
}

// unlock derives the keys from secret. It also computes the member's share, if it missed the prepare.
func (m *Member) unlock(secret Secret) error {
	c := m.committed
	keys, err := c.Unlock(secret.Reveal())
	if err != nil {
		return err
	}
	m.keys = keys
	clear(m.collected)
	if !m.share.IsZero() {
		return nil
	}
	shares, err := m.scheme.split(secret, c.Threshold, len(c.Members))
	if err != nil || !c.isShareOf(m.id, shares[c.index(m.id)]) {
		return fmt.Errorf("cannot compute the share of epoch %d: %w", c.Epoch, ErrBadShare)
	}
	m.share, m.changed = shares[c.index(m.id)], true
	return nil
}

func (m *Member) deal(p *SignedProposal) error {
	seed := make([]byte, 64)
	if _, err := io.ReadFull(m.opts.Rand, seed); err != nil {
		return fmt.Errorf("reading random bytes: %w", err)
	}
	secret := m.scheme.generate(seed)
	shares, err := m.scheme.split(secret, p.Threshold, len(p.Members))
	if err != nil {
		return err
	}
	config := &Config{Proposal: p.Proposal, SecretDigest: secretDigest(secret), Older: p.encryptOlder(secret, m.keys)}
	if config.Recovery, err = m.opts.Encrypt(p.Recipient, secret); err != nil {
		return fmt.Errorf("encrypting to the recovery key: %w", err)
	}
	unacked := map[int]Secret{}
	for i, share := range shares {
		config.ShareDigests, unacked[i] = append(config.ShareDigests, shareDigest(share)), share
	}
	if err := config.validate(); err != nil {
		return err
	}
	own := p.index(m.id)
	delete(unacked, own)
	m.prepared, m.preparedShare, m.changed = config, shares[own], true
	m.unacked, m.signature = unacked, p.Signature
	m.sendPrepares()
	return nil
}

func (m *Member) sendPrepares() {
	if len(m.unacked) == 0 {
		return
	}
	for i, id := range m.prepared.Members {
		if share, ok := m.unacked[i]; ok && !m.revoked.Has(id) {
			m.send(id, message{kind: kindPrepare, committed: m.committed, config: m.prepared, signature: m.signature, share: share})
		}
	}
}
