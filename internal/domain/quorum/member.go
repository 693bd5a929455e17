package quorum

import (
	"errors"
	"fmt"
	"io"
	"slices"
)

// Options holds a member's identity, and the functions and randomness that it needs. All fields are required.
type Options struct {
	Quorum string
	ID     MemberID
	Verify Verifier
	Rand   io.Reader // cryptographically secure
	// Encrypt encrypts an epoch's secret to the recovery recipient, for example with age.
	Encrypt func(recipient string, secret Secret) ([]byte, error)
}

// Output is what the caller must do after a call of a Member's Tick, Instruct, Receive or Recover. It must
// handle the fields in their order.
type Output struct {
	// Save, unless zero, is the member's new state, and replaces the state on disk. It must be durable
	// before the caller sends a message or uses the Member again. If saving fails, discard the Member.
	Save Secret
	// Send holds messages for other members. They may be lost, repeated or reordered in transit. The
	// transport must encrypt each message and authenticate both ends.
	Send []Envelope
	// Err is for the log and the node's status. The caller must handle Save and Send even if it is set.
	Err error
}

// An Envelope is a message for the peer's [Member.Receive].
type Envelope struct {
	To   MemberID
	Data Secret
}

// A Member is one node's part in one quorum, a group of nodes that each hold a share of a secret. Each
// epoch of the quorum has a new secret, which one member, the coordinator, creates and splits (deals). A
// member is locked until it has collected enough shares to rebuild the secret of the committed epoch.
//
// A Member is not safe for concurrent use.
type Member struct {
	opts   Options
	scheme scheme
	state

	keys       *Keyring          // keys of the last epoch that was unlocked, which may be older than the committed epoch
	collected  map[int]Secret    // verified shares of the committed epoch, by member index, while locked
	informed   map[MemberID]bool // peers that are known to have the current certificate and revocations
	proposal   *SignedProposal   // the epoch that this member must deal once it has unlocked the previous epoch
	unacked    map[int]Secret    // dealt shares that their recipients have yet to acknowledge; nil unless this process dealt them
	signature  []byte            // the control plane's signature on the proposal that was dealt
	instructed Epoch             // the committed epoch according to the control plane's last instruction

	changed bool // the state must be saved
	outbox  []Envelope
}

// NewMember returns a member that is locked: it has no keys yet. The caller passes the last
// [Output.Save], or nil for a new node. If the saved state is damaged, pass nil; the member then learns
// the current epoch again from its peers and the control plane.
func NewMember(opts Options, saved []byte) (*Member, error) {
	hasNames := isValidName(opts.Quorum) && isValidName(opts.ID)
	hasDependencies := opts.Verify != nil && opts.Rand != nil && opts.Encrypt != nil
	if !hasNames || !hasDependencies {
		return nil, errors.New("cannot start a quorum member: an option is missing or too long")
	}
	m := &Member{
		opts:      opts,
		scheme:    shamir{},
		state:     state{quorum: opts.Quorum, id: opts.ID},
		collected: map[int]Secret{},
		informed:  map[MemberID]bool{},
	}
	if saved == nil {
		return m, nil
	}
	var err error
	if m.state, err = decodeState(saved); err != nil {
		return nil, fmt.Errorf("cannot load the state of quorum %s: %w", opts.Quorum, err)
	}
	if m.quorum != opts.Quorum || m.id != opts.ID {
		return nil, fmt.Errorf("cannot load the state of quorum %s: it belongs to member %s of quorum %s",
			opts.Quorum, m.id, m.quorum)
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
	isCommitted := m.committed != nil && m.committed.Has(id)
	isPrepared := m.prepared != nil && m.prepared.Has(id)
	return (isCommitted || isPrepared) && !m.revoked.Has(id)
}

// WaitsFor reports whether the member is waiting for the peer with the given ID. A coordinator waits for
// the peer to acknowledge the share that was dealt to it, and a locked member waits for the peer's share.
func (m *Member) WaitsFor(id MemberID) bool {
	if len(m.unacked) > 0 {
		return !m.unacked[m.prepared.index(id)].IsZero()
	}
	if !m.isMember() || !m.isLocked() {
		return false
	}
	return m.committed.Has(id) && !m.revoked.Has(id) && m.collected[m.committed.index(id)].IsZero()
}

// Report returns the member's status. Send it to the control plane when it changes, and
// after connecting.
func (m *Member) Report() Report {
	r := Report{
		Committed: m.committed.epoch(),
		HasShare:  !m.share.IsZero(),
		Unlocked:  m.keys.Epoch(),
		Expunged:  m.expunged,
		Dealing:   m.unacked != nil,
		LastEpoch: max(m.committed.epoch(), m.aborted),
		Revoked:   m.revoked,
	}
	if r.Committed > m.instructed {
		r.Certificate = m.committed // the control plane's last instruction did not know of this epoch
	}
	if m.prepared != nil {
		r.Prepared, r.LastEpoch = m.prepared.Digest(), m.prepared.Epoch
		if m.prepared.Coordinator == m.id {
			r.Dealt = m.prepared
		}
	}
	return r
}

// Tick resends every message that has not been answered. Call it at start, and then about once a second.
func (m *Member) Tick() Output {
	err := m.advance()
	m.sendPrepares()
	if m.isMember() {
		// A locked member asks for the shares that it lacks. An unlocked member announces its certificate until
		// each peer has it, because a peer that was down for long may know none of the present members.
		request := m.encode(message{kind: kindRequest, epoch: m.committed.Epoch})
		var announce Secret // encoded on first use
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

// Recover unlocks the member without its peers' shares, for when too many members have been lost. The
// argument is the decrypted Recovery field of the member's certificate. The member can then coordinate a
// new epoch that leaves out the lost members.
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

// encode fills in the quorum's name and the mask of revoked members, and encodes msg.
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

// flush builds the Output of a call from the queued messages, the member's state if that has changed, and
// err, which may be nil. It then empties the queue.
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

// applyInstruction adopts the commits, aborts and revocations in an instruction from the control plane. If
// the instruction proposes a new epoch with this member as its coordinator, it keeps the proposal.
func (m *Member) applyInstruction(in Instruction) error {
	if in.Quorum != m.quorum {
		return fmt.Errorf("%w: it is for another quorum", ErrUnauthorized)
	}
	if in.Proposal != nil {
		if err := m.checkProposal(&in.Proposal.Proposal, in.Proposal.Signature); err != nil {
			return err
		}
	}
	// Apply the commit before the aborts. The numbers up to in.Decided can include the committed epoch, whose
	// prepared share would otherwise be dropped as aborted.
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

// compareEpochs reports whether a peer has committed the same epoch as this member. The arguments are the
// peer's committed epoch, and the bit mask of the members that the peer knows to be revoked. If the peer
// has an older epoch or lacks a revocation, this member sends it the certificate and the revocations. That
// is also how a peer that was removed from the quorum learns of its removal.
func (m *Member) compareEpochs(peer MemberID, epoch Epoch, mask uint32) bool {
	lacksRevocation := epoch == m.committed.epoch() && m.revokedMask()&^mask != 0
	if epoch < m.committed.epoch() || lacksRevocation {
		m.outbox = append(m.outbox, Envelope{peer, m.announcement()})
	}
	if m.committed == nil || epoch != m.committed.Epoch {
		return false
	}
	if m.committed.Has(peer) && !lacksRevocation {
		m.informed[peer] = true
	}
	return true
}

// handleRequest answers a peer's request for this member's share of the committed epoch. It never gives
// out the share of an epoch that is only prepared, because such an epoch may yet be aborted.
func (m *Member) handleRequest(from MemberID, epoch Epoch, mask uint32) error {
	switch {
	case epoch > m.committed.epoch(): // this member is behind; saying so makes the peer send its certificate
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

// handleShare verifies and keeps a peer's share, if this member still needs shares of that epoch.
func (m *Member) handleShare(from MemberID, msg *message) error {
	if !m.isMember() || msg.epoch != m.committed.Epoch {
		return nil
	}
	isSameEpoch := m.compareEpochs(from, msg.epoch, msg.mask) // also sends the revocations that the peer lacks
	if !isSameEpoch || !m.isLocked() {
		return nil
	}
	if !m.committed.isShareOf(from, msg.share) {
		return ErrBadShare
	}
	m.collected[m.committed.index(from)] = msg.share
	return nil
}

// handlePrepare verifies, saves and acknowledges the share that the coordinator of a new epoch has dealt
// to this member.
func (m *Member) handlePrepare(from MemberID, msg *message) error {
	config := msg.config
	isOutdated := m.isDecided(config.Epoch) || (m.prepared != nil && config.Epoch < m.prepared.Epoch)
	if m.expunged || m.revoked.Has(from) || isOutdated {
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

	// Apply the previous epoch's certificate first. The prepared share that is about to be replaced may belong
	// to that epoch, and must then be kept as the committed share.
	if err := m.commit(msg.committed); err != nil {
		return err
	}
	if m.expunged {
		return nil // the certificate has removed this member
	}
	switch {
	case config.Previous != m.committed.epoch():
		return fmt.Errorf("epoch %d does not follow epoch %d: %w", config.Epoch, m.committed.epoch(), ErrConflict)
	case m.prepared == nil || m.prepared.Epoch < config.Epoch:
		m.prepared, m.preparedShare = config, msg.share
		m.unacked = nil
		m.changed = true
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
		m.revoked = append(slices.Clip(m.revoked), r)
		m.changed = true
		clear(m.informed) // every peer must be told of the new revocation
		if r.Member == m.id {
			m.expunge()
		}
	}
	return nil
}

// expunge deletes every share and key, for good.
func (m *Member) expunge() {
	m.expunged = true
	m.share = Secret{}
	m.dropPrepared()
	m.keys = nil
	clear(m.collected)
}

// dropPrepared forgets the prepared epoch, with this member's share and any shares that it has dealt.
func (m *Member) dropPrepared() {
	m.prepared, m.preparedShare = nil, Secret{}
	m.unacked = nil
}

// commit adopts the certificate c if it is for a newer epoch than the member's committed one. It deletes
// the member's share of the older epoch. If the member has prepared the new epoch, the prepared share
// becomes its share.
func (m *Member) commit(c *Certificate) error {
	known := m.committed.epoch()
	if c == nil || c.Epoch < known {
		return nil
	}
	if m.committed != nil && c.Epoch == known && c.SecretDigest == m.committed.SecretDigest {
		return nil // the member already has this certificate
	}
	if err := c.verify(m.quorum, m.opts.Verify); err != nil {
		return err
	}
	// Each epoch contains the encrypted secrets of its predecessors. If the predecessor of c is older than
	// this member's committed epoch, c lacks the secret of the committed epoch, from which the keys of this
	// node's disks may be derived. Adopting c could make those disks unreadable.
	if c.Previous < known {
		return fmt.Errorf("epoch %d does not follow epoch %d: %w", c.Epoch, known, ErrConflict)
	}

	if m.isMember() && !c.Has(m.id) {
		m.expunged = true
	}
	m.committed = c
	m.share = Secret{}
	m.changed = true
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

// dropDecided forgets the prepared epoch and the proposal if they have been committed or aborted.
func (m *Member) dropDecided() {
	if m.prepared != nil && m.isDecided(m.prepared.Epoch) {
		m.dropPrepared()
	}
	if m.proposal != nil && m.isDecided(m.proposal.Epoch) {
		m.proposal = nil
	}
}

// advance unlocks the member once it has collected enough shares. If the member is the coordinator of a
// proposed epoch, it then creates that epoch's secret and deals its shares.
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
	if p == nil || m.expunged {
		return nil
	}
	if m.isLocked() || p.Previous != m.committed.epoch() {
		return nil // dealing needs the secrets of the previous epoch
	}
	m.proposal = nil
	// If the epoch is prepared already, this member has dealt it, and must not deal a second secret for
	// it. If the member has restarted since, it has lost the other members' shares. Its Report shows that,
	// and the control plane then aborts the epoch.
	if m.prepared != nil && m.prepared.Epoch >= p.Epoch {
		return nil
	}
	if err := m.deal(p); err != nil {
		return fmt.Errorf("cannot deal epoch %d: %w", p.Epoch, err)
	}
	return nil
}

// unlock derives the keys from secret. It also computes the member's own share, if the member did not
// receive that from the coordinator.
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
	if err != nil {
		return fmt.Errorf("cannot compute the share of epoch %d: %w", c.Epoch, ErrBadShare)
	}
	share := shares[c.index(m.id)]
	if !c.isShareOf(m.id, share) {
		return fmt.Errorf("cannot compute the share of epoch %d: %w", c.Epoch, ErrBadShare)
	}
	m.share, m.changed = share, true
	return nil
}

// deal creates the secret of the proposed epoch and splits it. It keeps this member's share, and sends
// each other member its share.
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
		config.ShareDigests = append(config.ShareDigests, shareDigest(share))
		unacked[i] = share
	}
	if err := config.validate(); err != nil {
		return err
	}

	own := p.index(m.id)
	delete(unacked, own)
	m.prepared, m.preparedShare = config, shares[own]
	m.changed = true
	m.unacked, m.signature = unacked, p.Signature
	m.sendPrepares()
	return nil
}

// sendPrepares sends each dealt share that its member has not acknowledged yet.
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
