package quorumpeer

import (
	"bytes"
	"cmp"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/backoff"
	"muster.internal/internal/domain/quorum"
	"muster.internal/internal/sys/ctxtime"
)

const (
	exchangeTimeout = 15 * time.Second
	// pendingInterval is how often a member asks the control plane for news while a new epoch (a new version
	// of the quorum's members and secret) is being prepared. The agent's polls also learn of changes, but
	// during an apply they run only every api.LinkBusyInterval.
	pendingInterval = 2 * time.Second
	reportSpacing   = 100 * time.Millisecond // the least time between reports, so that a burst of changes needs few of them
	maxReportDelay  = time.Minute
)

// A ControlPlane is the part of api.LinkService that a member uses.
type ControlPlane interface {
	LinkQuorum(ctx context.Context, r api.QuorumReport) (api.QuorumAssignment, error)
}

// Connect gives the peer its node's ID and connection to the control plane. Call it before each poll. It
// returns the version of the last assignment received, which the poll sends in api.LinkPoll.Quorum. If the
// saved quorum state belongs to another node ID, Connect deletes that state.
func (p *Peer) Connect(node string, c ControlPlane) (version string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	defer p.publish() // triggers a report, because this node's network addresses may have changed
	p.link = c
	if !p.loaded {
		return ""
	}
	if p.self != nil && p.record.Node != node {
		p.cfg.Log(fmt.Sprintf("deleting the trust quorum's state, which belongs to node %s", p.record.Node))
		p.reset(record{}, nil)
		p.unsaved = true
		p.save()
	}
	p.record.Node, p.control = node, c
	return p.version
}

// SetDisks sets the list of encrypted disks that the member reports to the control plane.
func (p *Peer) SetDisks(disks []api.QuorumDisk) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.disks = disks
	p.publish()
}

// Sync reports the member's state to the control plane, and applies the assignment in the response. Call
// it when a poll returns with api.LinkResponse.Quorum set. The first call creates the member's key.
func (p *Peer) Sync(ctx context.Context) error {
	if err := p.ensureKey(); err != nil {
		p.reportFailure(ctx)
		return err
	}
	_, err := p.exchange(ctx, true)
	notify(p.reportNow) // lets reportChanges start its timer if an epoch is now unfinished
	return err
}

// reportFailure tells the control plane why the member has no key, so that the control plane stops relying
// on the member's previous report. An error is ignored, because the next poll will cause another Sync.
func (p *Peer) reportFailure(ctx context.Context) {
	p.exchanging.Lock()
	defer p.exchanging.Unlock()
	p.mu.Lock()
	link, hasKey := p.link, p.self != nil
	problem := cmp.Or(p.problem(), "cannot save a key for the trust quorum; see the agent's log")
	p.mu.Unlock()
	if link == nil || hasKey {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, exchangeTimeout)
	defer cancel()
	_, _ = link.LinkQuorum(ctx, api.QuorumReport{Error: problem})
}

// reportChanges sends the member's report whenever that changes, and every pendingInterval while an
// epoch is unfinished. It runs apart from the agent's main loop, which may be busy with an apply.
func (p *Peer) reportChanges() {
	var due <-chan time.Time
	var delay time.Duration
	for {
		always := false
		select {
		case <-p.reportNow:
		case <-due:
			always = true
		case <-p.ctx.Done():
			return
		}
		pending, err := p.exchange(p.ctx, always)
		due = nil
		if pending {
			due = time.After(pendingInterval)
		}
		if err == nil {
			delay = 0
		} else {
			// The error is not logged, because the agent's main loop reports an unreachable control plane.
			delay = backoff.Next(delay, time.Second, maxReportDelay)
			notify(p.reportNow)
		}
		if ctxtime.Sleep(p.ctx, max(delay, reportSpacing)) != nil {
			return
		}
	}
}

// exchange sends the member's report to the control plane, and applies the assignment in the response.
// It skips an unchanged report unless alwaysSend is true. The result pending says whether a new epoch is
// still being prepared.
func (p *Peer) exchange(ctx context.Context, alwaysSend bool) (pending bool, err error) {
	p.exchanging.Lock()
	defer p.exchanging.Unlock()
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.self == nil || p.control == nil {
		return false, nil
	}
	self, control := p.self, p.control
	report := p.report()
	sent := mustMarshal(report)
	if !alwaysSend && bytes.Equal(sent, p.reported) {
		return p.proposed != nil, nil
	}

	p.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, exchangeTimeout)
	a, err := control.LinkQuorum(ctx, report)
	cancel()
	p.mu.Lock()

	if err != nil {
		p.reported = nil // the report may or may not have arrived, so the next one must not be skipped
		return false, err
	}
	if p.self != self {
		p.reported = nil // the member was replaced during the request, so the response is not for it
		return false, nil
	}
	p.reported = sent
	if p.unsaved {
		return false, p.problems.store
	}
	changed := a.Version != p.version
	p.problems.assignment = p.assign(a, changed)
	p.version = a.Version // after assign, which clears the version when it joins a quorum
	p.publish()
	return p.proposed != nil, nil
}

// ensureKey creates the member's key if there is none, and saves it before it can be reported.
func (p *Peer) ensureKey() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.self != nil {
		return nil
	}
	if !p.loaded || p.unsaved {
		return p.problems.store
	}
	if p.control == nil {
		return errors.New("this node has no link")
	}
	r := record{Node: p.record.Node, Seed: make([]byte, ed25519.SeedSize)}
	rand.Read(r.Seed)
	self, err := newIdentity(r.Node, r.Seed)
	if err != nil {
		return fmt.Errorf("cannot save a key for the trust quorum: %w", err)
	}
	if err := p.cfg.Store.Write(StateFile, r.encode()); err != nil {
		return fmt.Errorf("cannot save a key for the trust quorum: %w", err)
	}
	p.reset(r, self)
	return nil
}

func (p *Peer) report() api.QuorumReport {
	addresses := p.cfg.Network.Addresses()
	r := api.QuorumReport{
		Key:       p.self.public,
		Addresses: addresses[:min(len(addresses), api.MaxQuorumAddresses)],
		Quorum:    p.record.Quorum,
		Error:     p.problem(),
		Disks:     p.disks,
	}
	// The control plane takes the reported state as an acknowledgement, so report only state that is saved.
	if p.isUsable() {
		r.State = mustMarshal(p.member.Report())
	}
	return r
}

// assign applies an assignment from the control plane, which tells the member its quorum, its peers and
// what to do next. versionChanged says whether the assignment's version differs from the previous one's.
// An assignment without an instruction leaves the saved state alone.
func (p *Peer) assign(a api.QuorumAssignment, versionChanged bool) error {
	if versionChanged {
		defer notify(p.tickNow)
	}
	p.proposed = nil
	if len(a.Instruction) == 0 {
		return nil
	}
	var in quorum.Instruction
	if err := json.Unmarshal(a.Instruction, &in); err != nil {
		return fmt.Errorf("cannot decode the control plane's instruction: %w", err)
	}
	if err := p.join(in.Quorum, a.SigningKey); err != nil {
		return err
	}
	if in.Proposal != nil {
		p.proposed = in.Proposal.Members
	}
	out := p.member.Instruct(in)
	err := out.Err
	if versionChanged {
		p.problems.protocol = nil
		for _, r := range p.remotes { // reset the backoff, so that every peer may be dialed at once
			r.delay, r.dialAt = 0, time.Time{}
		}
	}
	p.setAddresses(a.Peers)
	out.Err = nil // the error is returned, so p.apply must not also record it as a protocol problem
	p.apply(out)
	p.updateListener()
	return err
}

// join records the name of this node's quorum, and the key with which the control plane signs for that
// quorum. It refuses to change either while the quorum's newest certificate lists the node as a member,
// because the node's disk keys then depend on the quorum.
func (p *Peer) join(name string, signingKey []byte) error {
	if p.member != nil && p.record.Quorum == name && bytes.Equal(p.record.SigningKey, signingKey) {
		return nil
	}
	if p.isMember() {
		if p.record.Quorum != name {
			return fmt.Errorf("refusing to join quorum %s, because this node's disks depend on quorum %s; "+
				"if the control plane was restored, use a backup that has that quorum", name, p.record.Quorum)
		}
		return fmt.Errorf("refusing the instruction for quorum %s, because the control plane signs with another key than before; "+
			"if it was restored, use a backup that has the old key", name)
	}
	r := record{Node: p.record.Node, Seed: p.record.Seed, Quorum: name, SigningKey: signingKey}
	m, err := newMember(r, p.self)
	if err != nil {
		return err
	}
	p.reset(r, p.self)
	p.member, p.unsaved = m, true
	return nil
}

// setAddresses updates the peers' addresses. If none of a peer's new addresses is valid, its old addresses stay.
func (p *Peer) setAddresses(peers []api.QuorumPeer) {
	for _, peer := range peers {
		id := quorum.MemberID(peer.Member)
		if id == p.self.id || !p.knows(id) {
			continue
		}
		addresses := slices.Clone(peer.Addresses[:min(len(peer.Addresses), api.MaxQuorumAddresses)])
		addresses = slices.DeleteFunc(addresses, func(a string) bool {
			_, err := netip.ParseAddrPort(a)
			return err != nil
		})
		if len(addresses) == 0 || slices.Equal(addresses, p.record.Peers[id]) {
			continue
		}
		if p.record.Peers == nil {
			p.record.Peers = map[quorum.MemberID][]string{}
		}
		p.record.Peers[id] = addresses
		p.markAddressesUnsaved()
	}
}
