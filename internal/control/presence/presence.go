// Package presence tracks which nodes are connected to this replica, and merges that with what
// other replicas have saved. It is in memory only; package delivery saves it.
package presence

import (
	"cmp"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/ratelimit"
)

// BrokenLinkGrace replaces api.NodeSilence after a poll's connection was closed. It leaves
// time for the agent to poll another replica, and for that one to save its state.
const BrokenLinkGrace = 15 * time.Second

const linkSaveInterval = time.Minute // resolution of the stored last-connected time

const probeRequestInterval = 2 * time.Second // per node; stays within pollRate

const evidenceLifetime = api.NodeSilence // well beyond the age at which the planner ignores a probe

const maxConcurrentPolls = 8 // per node: one live poll plus some broken ones

const pollRetryDelay = 10 * time.Second // retry delay for polls beyond that limit

// pollRate limits polls per node. An agent polls at most once a second, except after an
// update.
var pollRate = ratelimit.Rate{Interval: time.Second, Burst: 60}

// A Tracker tracks the nodes connected to this replica. A node's first
// connection is saved before it is tracked. Later state is saved in batches; the next
// poll restores anything lost in a crash.
type Tracker struct {
	mu    sync.Mutex
	nodes map[string]*nodePresence

	opened   time.Time             // when this replica started
	replicas map[string]replicaRun // the others, by ID

	Changes atomic.Uint64 // increases when a node connects or its connection state changes
	Lag     Lag
}

// NewTracker returns a tracker that knows no node, for a replica that started at opened.
func NewTracker(opened time.Time) *Tracker {
	return &Tracker{nodes: map[string]*nodePresence{}, opened: opened}
}

type nodePresence struct {
	polls         int // polls in progress
	arrival       ratelimit.ArrivalTime
	last, savedAt time.Time
	request       api.LinkPoll
	changed       bool
	skew          time.Duration // of the node's clock
	load          *api.Load     // saved only along with other state, so it causes no writes

	shared    api.SharedStatus // likewise, unless it has a new error or SaveZoneSoon is called
	savedZone int64

	latest   int       // number of the latest poll
	polledAt time.Time // when it began
	broken   bool      // its connection was closed before the response

	// probedAt is when the agent was sent the request with which it last confirmed its placements' health. It
	// is zero if that no longer holds.
	probedAt     time.Time
	probeAskedAt time.Time
	probeWanted  bool      // the next response must ask for a probe
	probeSentAt  time.Time // when the first response since the agent's last poll did, or zero
}

// CountPolling returns the number of agents that are waiting for a response from this
// replica.
func (p *Tracker) CountPolling() (count int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, n := range p.nodes {
		if n.isPolling() {
			count++
		}
	}
	return count
}

// KnowsBoot reports whether the node has polled this replica recently, and did so in the given boot.
func (p *Tracker) KnowsBoot(node, bootID string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	n := p.nodes[node]
	return n != nil && n.request.BootID == bootID
}

// A Poll identifies a poll to the Tracker.
type Poll struct {
	p      *Tracker
	n      *nodePresence
	now    func() time.Time
	number int
	// AnswersProbe is set if the poll answers a request for a probe, and must be saved at once.
	AnswersProbe bool
}

// BeginPoll records the start of a poll. It rejects a node that polls faster than one
// agent would, which indicates a faulty agent or a certificate copied with a disk image.
func (p *Tracker) BeginPoll(now func() time.Time, node string, reported api.LinkPoll, skew time.Duration) (*Poll, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	n := p.nodes[node]
	if n == nil {
		n = new(nodePresence)
		p.nodes[node] = n
	}
	if err := n.checkPollRate(now(), node); err != nil {
		return nil, err
	}
	n.arrival = pollRate.Add(n.arrival, now())
	n.polls++
	stored := reported
	stored.Busy, stored.Missed, stored.Probed, stored.Time = false, false, false, time.Time{} // transient fields
	stored.Erasing, stored.Load, n.load = "", nil, cmp.Or(reported.Load, n.load)
	if stored.Shared = (api.SharedCopies{}); !reported.Busy {
		n.changed = n.changed || n.shared.Error != reported.Shared.Error
		n.shared = reported.Shared.Status()
	}
	// After a missed response, any replica may have recorded the previous poll as broken.
	n.changed = n.changed || n.request != stored || n.broken || reported.Missed || n.skew != skew
	n.skew = skew
	if n.changed || n.polls == 1 && now().Sub(n.last) >= api.NodeSilence {
		p.Changes.Add(1)
	}
	n.last, n.request = now(), stored
	n.latest, n.polledAt, n.broken = n.latest+1, n.last, false
	n.recordEvidence(reported)
	return &Poll{p: p, n: n, now: now, number: n.latest, AnswersProbe: reported.Probed}, nil
}

// CheckPollRate returns the problem with which BeginPoll would refuse a node's poll, and records nothing.
func (p *Tracker) CheckPollRate(now time.Time, node string) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if n := p.nodes[node]; n != nil {
		return n.checkPollRate(now, node)
	}
	return nil
}

func (n *nodePresence) checkPollRate(now time.Time, node string) error {
	wait := pollRate.Wait(n.arrival, now)
	if n.polls >= maxConcurrentPolls {
		wait = max(wait, pollRetryDelay)
	}
	if wait > 0 {
		q := api.Problemf(api.CodeTooMany, "node %s exceeded its poll rate limit (%s, with at most %d open); "+
			"check for cloned machines that share its certificate. If there are any, run \"muster machine retire\" or "+
			"\"muster machine disable\" and enroll each machine separately",
			node, pollRate.Describe(), maxConcurrentPolls)
		q.RetryAfter = int((wait + time.Second - 1) / time.Second)
		return q
	}
	return nil
}

// RecordMissedTurn records that a node's request got no turn. An agent polls only once its reports are accepted,
// so this is its only sign of life during an overload. It is no evidence of health.
func (p *Tracker) RecordMissedTurn(now time.Time, node string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if n := p.nodes[node]; n != nil {
		n.last, n.changed, n.broken = now, n.changed || n.broken, false
	}
}

// recordEvidence updates probedAt for a poll that has just begun. The arrival of an answer cannot date it: it may
// have waited for a handshake, or in the socket of a frozen process. So an answer to another replica is no evidence.
func (n *nodePresence) recordEvidence(p api.LinkPoll) {
	if p.Probed && !n.probeSentAt.IsZero() {
		n.probedAt, n.probeWanted = n.probeSentAt, false
		n.probeAskedAt = n.polledAt // a plan that was begun before the answer must not ask again
	} else if p.Missed {
		n.probedAt = time.Time{}
	}
	if !p.Busy {
		n.probeSentAt = time.Time{}
	}
}

// End records the end of the poll.
func (h *Poll) End() {
	h.p.mu.Lock()
	defer h.p.mu.Unlock()
	if h.n.polls--; !h.n.broken {
		h.n.last = h.now()
	}
}

// MarkBroken records that the poll's connection was closed, unless the agent has polled
// again. It reports whether that invalidates evidence that the planner could still use.
func (h *Poll) MarkBroken() (invalidated bool) {
	h.p.mu.Lock()
	defer h.p.mu.Unlock()
	n := h.n
	if n.latest != h.number {
		return false
	}
	n.last = h.now()
	invalidated = n.last.Sub(n.probedAt) < evidenceLifetime
	n.broken, n.changed, n.probedAt = true, true, time.Time{}
	h.p.Changes.Add(1)
	return invalidated
}

// SaveZoneSoon has the next batch save the version of the DNS zone that the node has loaded, if it is new.
func (h *Poll) SaveZoneSoon() {
	h.p.mu.Lock()
	defer h.p.mu.Unlock()
	h.n.changed = h.n.changed || h.n.shared.Zone != h.n.savedZone
}

// IsProbeWanted reports whether TakeProbeRequest would return true.
func (h *Poll) IsProbeWanted() bool {
	h.p.mu.Lock()
	defer h.p.mu.Unlock()
	return h.n.probeWanted
}

// TakeProbeRequest reports whether the poll's response must ask for a probe.
func (h *Poll) TakeProbeRequest() bool {
	h.p.mu.Lock()
	defer h.p.mu.Unlock()
	if !h.n.probeWanted {
		return false
	}
	if h.n.probeWanted = false; h.n.probeSentAt.IsZero() {
		h.n.probeSentAt = h.now()
	}
	return true
}

// Seen returns the node's connection state for saving.
func (h *Poll) Seen(node string) NodeSeen {
	h.p.mu.Lock()
	defer h.p.mu.Unlock()
	return h.n.seen(node)
}

func (n *nodePresence) seen(node string) NodeSeen {
	return NodeSeen{NodeID: node, At: n.last, Poll: n.request, Load: n.load, Shared: n.shared, ClockSkew: n.skew, PolledAt: n.polledAt, ProbedAt: n.probedAt, Broken: n.broken}
}

// isPolling reports whether the agent is waiting for a response from this replica.
func (n *nodePresence) isPolling() bool { return n.polls > 0 && !n.broken }

// ClockSkews returns how far the clock of each node that polls this replica is ahead.
func (p *Tracker) ClockSkews() (skews []time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, n := range p.nodes {
		skews = append(skews, n.skew)
	}
	return skews
}

// RequestProbe has the node's current or next poll ask for a probe. It returns false if
// the node does not poll this replica or has been asked, or has answered, recently.
func (p *Tracker) RequestProbe(now time.Time, node string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	n := p.nodes[node]
	if n == nil || now.Sub(n.probeAskedAt).Abs() < probeRequestInterval {
		return false
	}
	n.probeAskedAt, n.probeWanted = now, true
	return true
}

// UnsavedNodes returns the nodes whose connection state needs saving.
func (p *Tracker) UnsavedNodes(now time.Time) (seen []NodeSeen) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for id, n := range p.nodes {
		if n.isPolling() {
			n.last = now
		}
		if n.changed || n.last.Sub(n.savedAt) >= linkSaveInterval {
			seen = append(seen, n.seen(id))
		}
	}
	return seen
}

// MarkSaved records which states were saved, and drops nodes that have disconnected.
func (p *Tracker) MarkSaved(now time.Time, seen []NodeSeen) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, s := range seen {
		n := p.nodes[s.NodeID]
		if n == nil {
			continue // disconnected, and dropped with an earlier batch
		}
		n.savedZone = s.Shared.Zone
		n.savedAt, n.changed = s.At, n.request != s.Poll || n.broken != s.Broken || n.changed && !n.polledAt.Equal(s.PolledAt)
	}
	behind := p.Lag.Periods(now)
	for id, n := range p.nodes {
		if n.polls == 0 && !n.changed && now.After(behind.SilenceDeadline(n.last, api.NodeSilence)) {
			delete(p.nodes, id)
		}
	}
}

// FillLink sets the node's connection state by merging this replica's view with the
// stored state from other replicas.
func (p *Tracker) FillLink(now time.Time, node *api.Node) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if n := p.nodes[node.ID]; n != nil {
		node.Link = n.mergeLink(now, node.Link)
	}
	if node.Link != nil {
		node.Link.Unconfirmed = p.isUnconfirmed(node.Link)
		// A timestamp far in the future came from a clock that was ahead and proves
		// nothing.
		isPlausible := now.Sub(node.Link.LastLinked) > -api.NodeSilence
		hasLeft := node.State == api.NodeDecommissioned || node.Policy == api.PolicyExpunged
		node.Link.Linked = isPlausible && !p.isSilent(now, node.Link) && !hasLeft
		node.Link.Unconfirmed = node.Link.Unconfirmed && node.Link.Linked
		if at := node.Link.LastLinked; node.LastSeen == nil || node.LastSeen.Before(at) {
			node.LastSeen = &at
		}
	}
}

// NewerLoad returns the newer of this replica's load summary of a node and the stored one.
// Either may be nil.
func (p *Tracker) NewerLoad(node string, stored *api.Load) *api.Load {
	p.mu.Lock()
	defer p.mu.Unlock()
	if n := p.nodes[node]; n != nil && n.load != nil && (stored == nil || !stored.ObservedAt.After(n.load.ObservedAt)) {
		return n.load
	}
	return stored
}

// mergeLink returns the newer of this replica's view of a connection and the stored one,
// which may be nil.
func (n *nodePresence) mergeLink(now time.Time, stored *api.NodeLink) *api.NodeLink {
	l := &api.NodeLink{LastLinked: n.last, CurrentGeneration: n.request.CurrentGeneration, Version: n.request.Version, Capability: n.request.Capability,
		BootID: n.request.BootID, Image: api.ParseImageRef(n.request.Image), PolledAt: n.polledAt, Broken: n.broken, ClockSkewSeconds: int64(n.skew / time.Second)}
	if l.Shared = n.shared; n.isPolling() {
		l.LastLinked = now
	}
	switch {
	case stored == nil, stored.LastLinked.Sub(now) > api.NodeSilence:
		return l
	case stored.PolledAt.After(n.polledAt) && !n.isPolling():
		return stored
	}
	l.RestartedAt = stored.RestartedAt
	if stored.PolledAt.After(n.polledAt) { // the agent has abandoned its poll here
		l.Shared = stored.Shared
	}
	// Evidence must come from the same database snapshot as the health that it confirms,
	// so this replica's view can only withdraw it.
	if !n.probedAt.IsZero() || stored.PolledAt.After(n.polledAt) {
		l.ProbedAt = stored.ProbedAt
	}
	return l
}

// isSilent reports whether a node has been silent for too long, by its own fault.
func (p *Tracker) isSilent(now time.Time, l *api.NodeLink) bool {
	if p.missedFailover(now, l) {
		return true
	}
	limit := allowedSilence(l)
	return now.Sub(l.LastLinked) >= limit && !now.Before(p.Lag.Periods(now).SilenceDeadline(l.LastLinked, limit))
}

// allowedSilence returns how long after its last poll a node counts as connected.
func allowedSilence(l *api.NodeLink) time.Duration {
	if l.Broken {
		return BrokenLinkGrace
	}
	return api.NodeSilence
}

// NodeSeen records when a node's agent last polled the control plane, and the poll's
// contents.
type NodeSeen struct {
	NodeID string
	At     time.Time
	Poll   api.LinkPoll
	Load   *api.Load // may be nil
	Shared api.SharedStatus
	// ClockSkew is how far the node's clock is ahead.
	ClockSkew time.Duration
	// PolledAt, ProbedAt and Broken are as in api.NodeLink.
	PolledAt, ProbedAt time.Time
	Broken             bool
}
