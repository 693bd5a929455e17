// Package quorumpeer runs a node's member of the trust quorum. It saves the member's key and
// state, carries its messages to and from its peers, exchanges reports and instructions with the
// control plane, and provides the keys of the node's encrypted disks.
//
// A [Peer] starts from its saved state, and needs no control plane to unlock. It has no listener
// unless its node is in a quorum, and it runs a timer only while it has something to retry.
// Package quorum describes the protocol.
package quorumpeer

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/quorum"
)

// tickInterval is how often a member resends unanswered messages and retries failed steps.
const tickInterval = time.Second

// Config holds what a Peer needs from its node. All fields are required.
type Config struct {
	Store   Store
	Network Network
	Log     func(text string)
}

// A Peer is a running member. Its methods are safe for concurrent use.
type Peer struct {
	cfg     Config
	ctx     context.Context
	stop    context.CancelFunc
	running sync.WaitGroup

	keys        atomic.Pointer[Keys]
	keysChanged chan struct{}
	tickNow     chan struct{}
	reportNow   chan struct{}
	exchanging  sync.Mutex // serializes the reports to the control plane and the handling of its replies

	mu               sync.Mutex
	loaded           bool
	record           record
	self             *identity           // nil until the control plane asks for a report
	member           *quorum.Member      // nil until the control plane first assigns the node to a quorum
	unsaved          bool                // the member must not be used until record is saved
	addressesUnsaved bool                // record has new addresses; the member stays usable if saving them fails
	published        *quorum.Certificate // the content of CertificateFile
	proposed         []quorum.MemberID   // the members of the epoch that is being prepared
	problems         problems
	logged           string // the problem that was logged last

	listener net.Listener
	remotes  map[quorum.MemberID]*remote
	limiter  connLimiter

	link     ControlPlane // nil while the agent is not connected to the control plane
	control  ControlPlane // the same as link, once the saved state is known to be this node's
	version  string       // the version of the last instructions from the control plane
	disks    []api.QuorumDisk
	reported []byte // the last report that the control plane accepted
}

// problems holds what is wrong with a member, the most serious first.
type problems struct{ store, assignment, listen, protocol error }

// Start loads the saved state and runs the member until ctx is done or Close is called.
func Start(ctx context.Context, cfg Config) *Peer {
	p := &Peer{
		cfg:         cfg,
		remotes:     map[quorum.MemberID]*remote{},
		keysChanged: make(chan struct{}, 1),
		tickNow:     make(chan struct{}, 1),
		reportNow:   make(chan struct{}, 1),
	}
	p.ctx, p.stop = context.WithCancel(ctx)
	p.keys.Store(&Keys{err: errNoQuorum})
	// The first tick runs before Start returns, so that a member that can unlock without its peers has
	// its disk keys before the agent first applies the node's declaration.
	busy := p.tick()
	p.running.Go(func() { p.tickWhileBusy(busy) })
	p.running.Go(p.reportChanges)
	return p
}

// Close stops the member and waits for it. Open disks stay open.
func (p *Peer) Close() {
	p.stop()
	p.mu.Lock()
	p.disconnect()
	p.mu.Unlock()
	p.running.Wait()
}

// Leave deletes the member's key and share, because its node was expunged or retired. If that
// fails, the Peer still stops providing disk keys, and retries the deletion.
func (p *Peer) Leave() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	defer p.publish()
	if p.loaded && p.self == nil && !p.unsaved {
		return nil // nothing is saved that would need deleting
	}
	// Saving an empty record deletes the key and the share. save leaves its error in p.problems.store.
	p.reset(record{}, nil)
	p.loaded, p.unsaved = true, true
	p.link, p.control = nil, nil
	p.save()
	return p.problems.store
}

// tickWhileBusy calls tick until the Peer is closed: whenever tickNow is signaled, and every tickInterval
// while the last tick has left work to retry. The argument is the result of the tick that Start ran.
func (p *Peer) tickWhileBusy(busy bool) {
	for {
		var due <-chan time.Time
		if busy {
			due = time.After(tickInterval)
		}
		select {
		case <-due:
		case <-p.tickNow:
		case <-p.ctx.Done():
			return
		}
		busy = p.tick()
	}
}

// tick retries loading, saving and listening if they have failed, and resends unanswered messages. It
// reports whether another tick is needed.
func (p *Peer) tick() (busy bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	defer p.publish()
	if !p.load() {
		return true
	}
	if !p.save() {
		return true
	}
	p.updateListener()
	if p.member != nil {
		out := p.member.Tick()
		p.apply(out)
		busy = len(out.Send) > 0
	}
	return busy || p.needsSave() || p.problems.listen != nil
}

// reset replaces the member's identity and state.
func (p *Peer) reset(r record, self *identity) {
	p.disconnect()
	p.record, p.self = r, self
	p.member = nil
	p.proposed = nil
	p.version = ""
	p.problems = problems{}
}

func newMember(r record, self *identity) (*quorum.Member, error) {
	if len(r.SigningKey) != ed25519.PublicKeySize {
		return nil, errors.New("the control plane's signing key is not an Ed25519 key")
	}
	verify := func(statement, signature []byte) bool { return ed25519.Verify(r.SigningKey, statement, signature) }
	return quorum.NewMember(quorum.Options{Quorum: r.Quorum, ID: self.id, Verify: verify, Rand: rand.Reader, Encrypt: encrypt}, r.State)
}

// apply saves the member's new state, and then sends its messages.
func (p *Peer) apply(out quorum.Output) {
	if !out.Save.IsZero() {
		p.record.State = out.Save.Reveal()
		p.unsaved = true
		p.problems.protocol = nil
		notify(p.tickNow)
	}
	if out.Err != nil {
		p.problems.protocol = out.Err
	}
	if !p.save() {
		return // send nothing that depends on unsaved state; the peers will repeat their requests
	}
	for _, e := range out.Send {
		p.send(e)
	}
}

// isUsable reports whether the member exists and its state is saved, so that it may process messages.
func (p *Peer) isUsable() bool { return p.member != nil && !p.unsaved }

// isMember reports whether the newest certificate lists this member.
func (p *Peer) isMember() bool { return isInCertificate(p.member, p.self) }

// isInCertificate reports whether the member m has not been expunged, and its newest certificate lists the
// given identity. m may be nil.
func isInCertificate(m *quorum.Member, self *identity) bool {
	if m == nil || m.Expunged() {
		return false
	}
	c := m.Certificate()
	return c != nil && c.Has(self.id)
}

// knows reports whether id is a present or a proposed member.
func (p *Peer) knows(id quorum.MemberID) bool {
	return p.member != nil && (p.member.Knows(id) || slices.Contains(p.proposed, id))
}

// publish passes on changes of the member's state: it updates the keys that the disk driver reads, logs
// a new problem, and triggers a report to the control plane.
func (p *Peer) publish() {
	if keys := p.currentKeys(); !keys.equal(p.keys.Load()) {
		p.keys.Store(keys)
		p.cfg.Log(keys.String())
		notify(p.keysChanged)
	}
	if problem := p.problem(); problem != p.logged {
		p.logged = problem
		if problem != "" {
			p.cfg.Log("trust quorum: " + problem)
		}
	}
	if p.self != nil {
		notify(p.reportNow)
	}
}

// problem describes what keeps the member from working, or returns "".
func (p *Peer) problem() string {
	if err := cmp.Or(p.problems.store, p.problems.assignment, p.problems.listen, p.problems.protocol); err != nil {
		return err.Error()
	}
	if p.member == nil {
		return ""
	}
	var unreachable []quorum.MemberID
	for _, id := range slices.Sorted(maps.Keys(p.remotes)) {
		// Count a peer as unreachable only once the delay between attempts to connect has grown to
		// maxUrgentDelay. The first attempts often fail because the peer is starting too.
		if r := p.remotes[id]; r.err != nil && r.delay >= maxUrgentDelay && p.member.WaitsFor(id) {
			unreachable = append(unreachable, id)
		}
	}
	if len(unreachable) == 0 {
		return ""
	}
	first := unreachable[0]
	return fmt.Sprintf("cannot reach %s; node %s: %v; check that it is running, and that no firewall blocks the port",
		api.Count(len(unreachable), "member"), first.Node(), p.remotes[first].err)
}

// notify signals c unless a signal is already pending.
func notify(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
