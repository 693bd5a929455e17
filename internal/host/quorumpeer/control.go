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
	// pendingInterval is how often a member asks about an unfinished epoch. The link also reports
	// changes, but only every api.LinkBusyInterval during an apply.
	pendingInterval = 2 * time.Second
	reportSpacing   = 100 * time.Millisecond // combines the changes of one epoch into few reports
	maxReportDelay  = time.Minute
)

// A ControlPlane is the part of api.LinkService that a member uses.
type ControlPlane interface {
	LinkQuorum(ctx context.Context, r api.QuorumReport) (api.QuorumAssignment, error)
}

// Connect gives the member its node's link, and returns the value for api.LinkPoll.Quorum. Call it
// before each poll. If the machine has become another node, its old member is deleted.
func (p *Peer) Connect(node string, c ControlPlane) (version string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	defer p.publish() // the addresses may have changed
	if p.link = c; !p.loaded {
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

// SetDisks sets the encrypted disks to report.
func (p *Peer) SetDisks(disks []api.QuorumDisk) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.disks = disks
	p.publish()
}

// Sync sends a report and applies the assignment that it gets. Call it when api.LinkResponse.Quorum
// asks for it. The first call creates the member's key.
func (p *Peer) Sync(ctx context.Context) error {
	if err := p.ensureKey(); err != nil {
		p.reportFailure(ctx)
		return err
	}
	_, err := p.exchange(ctx, true)
	notify(p.reportNow) // an unfinished epoch starts its timer
	return err
}

// reportFailure tells the control plane why the member has no key, so that its last report no
// longer counts. If that fails too, the next poll asks again.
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

// reportChanges sends a report whenever it changes. It does not depend on the link's main loop,
// which may be busy with an apply.
func (p *Peer) reportChanges() {
	var due <-chan time.Time
	for delay := time.Duration(0); ; {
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
		} else { // the link reports an unreachable control plane
			delay = backoff.Next(delay, time.Second, maxReportDelay)
			notify(p.reportNow)
		}
		if ctxtime.Sleep(p.ctx, max(delay, reportSpacing)) != nil {
			return
		}
	}
}

// exchange sends the report if it has changed, or always. It returns whether an epoch is unfinished.
func (p *Peer) exchange(ctx context.Context, always bool) (pending bool, err error) {
	p.exchanging.Lock()
	defer p.exchanging.Unlock()
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.self == nil || p.control == nil {
		return false, nil
	}
	self, control, report := p.self, p.control, p.report()
	sent := mustMarshal(report)
	if !always && bytes.Equal(sent, p.reported) {
		return p.proposed != nil, nil
	}

	p.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, exchangeTimeout)
	a, err := control.LinkQuorum(ctx, report)
	cancel()
	p.mu.Lock()

	if err != nil || p.self != self {
		p.reported = nil // it may have arrived
		return false, err
	}
	p.reported = sent
	if p.unsaved {
		return false, p.problems.store
	}
	changed := a.Version != p.version
	p.version, p.problems.assignment = a.Version, p.assign(a, changed)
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
	if err == nil {
		err = p.cfg.Store.Write(StateFile, r.encode())
	}
	if err != nil {
		return fmt.Errorf("cannot save a key for the trust quorum: %w", err)
	}
	p.reset(r, self)
	return nil
}

func (p *Peer) report() api.QuorumReport {
	addresses := p.cfg.Network.Addresses()
	r := api.QuorumReport{Key: p.self.public, Addresses: addresses[:min(len(addresses), api.MaxQuorumAddresses)], Quorum: p.record.Quorum, Error: p.problem(), Disks: p.disks}
	if p.isUsable() { // a report acknowledges what is saved
		r.State = mustMarshal(p.member.Report())
	}
	return r
}

// assign applies an assignment. One without an instruction changes nothing that is saved.
func (p *Peer) assign(a api.QuorumAssignment, changed bool) error {
	if changed {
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
	if changed {
		p.problems.protocol = nil
		for _, r := range p.remotes {
			r.delay, r.dialAt = 0, time.Time{}
		}
	}
	p.setAddresses(a.Peers)
	out.Err = nil
	p.apply(out)
	p.updateListener()
	return err
}

// join pins a quorum and the key that signs for it. A member keeps both, because its disks depend on them.
func (p *Peer) join(name string, signingKey []byte) error {
	switch r := &p.record; {
	case p.member != nil && r.Quorum == name && bytes.Equal(r.SigningKey, signingKey):
		return nil
	case !p.isMember():
	case r.Quorum != name:
		return fmt.Errorf("refusing to join quorum %s, because this node's disks depend on quorum %s; if the control plane was restored, use a backup that has that quorum", name, r.Quorum)
	default:
		return fmt.Errorf("refusing the instruction for quorum %s, because the control plane signs with another key than before; if it was restored, use a backup that has the old key", name)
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

// setAddresses updates the peers' addresses. A peer without a valid new one keeps its old ones.
func (p *Peer) setAddresses(peers []api.QuorumPeer) {
	for _, peer := range peers {
		id := quorum.MemberID(peer.Member)
		addresses := slices.DeleteFunc(slices.Clone(peer.Addresses[:min(len(peer.Addresses), api.MaxQuorumAddresses)]), func(a string) bool {
			_, err := netip.ParseAddrPort(a)
			return err != nil
		})
		if len(addresses) == 0 || id == p.self.id || !p.knows(id) || slices.Equal(addresses, p.record.Peers[id]) {
			continue
		}
		if p.record.Peers == nil {
			p.record.Peers = map[quorum.MemberID][]string{}
		}
		p.record.Peers[id] = addresses
		p.noteMoved()
	}
}
