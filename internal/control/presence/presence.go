// Package presence tracks which nodes are connected to this replica, and merges that with what other
// replicas have saved. Its state is in memory only; package delivery writes it to the database.
package presence

import (
	"cmp"
	"reflect"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/ratelimit"
)

// BrokenLinkGrace is how long a node still counts as connected after its poll's connection was closed,
// in place of the longer api.NodeSilence. It leaves time for the agent to poll another replica, and
// for that replica to save the node's state.
const BrokenLinkGrace = 15 * time.Second

const linkSaveInterval = time.Minute // resolution of the stored last-connected time

// probeRequestInterval is the least time between two requests to a node for a health probe. Each
// request causes a poll, so the interval must stay within pollRate.
const probeRequestInterval = 2 * time.Second

// evidenceLifetime is an upper bound on how long the planner may rely on an agent's answer to a
// request to check its placements' health (a probe).
const evidenceLifetime = api.NodeSilence

const maxConcurrentPolls = 8 // per node: one live poll plus some broken ones

const pollRetryDelay = 10 * time.Second // how long a poll that exceeds maxConcurrentPolls is told to wait

// pollRate limits polls per node. An agent polls at most once a second, except after an
// update.
var pollRate = ratelimit.Rate{Interval: time.Second, Burst: 60}

// A Tracker tracks the nodes connected to this replica. A node's first connection is saved to the
// database before the Tracker learns of it. Later changes are saved in batches. If musterd crashes
// before saving them, the node's next poll supplies them again.
type Tracker struct {
	mu    sync.Mutex
	nodes map[string]*nodePresence

	opened   time.Time             // when this replica started
	replicas map[string]replicaRun // the other replicas, by ID

	Changes atomic.Uint64 // increases when a node connects or its connection state changes
	Lag     Lag
}

// NewTracker returns a tracker that knows no node, for a replica that started at opened.
func NewTracker(opened time.Time) *Tracker {
	return &Tracker{nodes: map[string]*nodePresence{}, opened: opened}
}

// A nodePresence is what this replica knows about the connection of one node's agent.
type nodePresence struct {
	polls   int // polls in progress
	arrival ratelimit.ArrivalTime
	last    time.Time     // when the agent was last known to be connected
	savedAt time.Time     // the value that the field last had when the state was most recently saved
	request api.LinkPoll  // the latest poll, without its transient fields
	changed bool          // the state must be saved with the next batch
	skew    time.Duration // how far the node's clock is ahead
	load    *api.Load     // saved only along with other state, so it causes no writes

	// shared says which versions of the DNS zone and the overlay's peer list the node has loaded. A
	// change to it causes a database write only if its error changes, or SaveZoneSoon is called.
	shared    api.SharedStatus
	savedZone int64 // the node's version of the DNS zone, as last saved to the database

	// earlierBoots has the boot IDs of earlier polls. A machine never returns to a boot ID, so one that returns
	// shows a second machine. That ID and those that were seen since then move to overlappingBoots.
	earlierBoots, overlappingBoots []string
	bootSince                      time.Time // when the first poll with the current boot ID began
	// otherBoot is the latest poll with another boot ID that another replica has saved since then.
	// otherBootIsLive is set once there have been two such polls.
	otherBoot       StoredPoll
	otherBootIsLive bool

	latest   int       // number of the latest poll
	polledAt time.Time // when the latest poll began
	broken   bool      // the latest poll's connection was closed before the response

	// A probe is a request that the agent check its placements' health now. probedAt is when this
	// replica sent the latest probe that the agent has answered. It is zero if the connection has
	// broken since, or the agent has missed a response, because the answer then no longer counts.
	probedAt     time.Time
	probeAskedAt time.Time // when a probe was last requested or answered
	probeWanted  bool      // the next response must ask for a probe
	probeSentAt  time.Time // when the unanswered request for a probe was first sent, or zero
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

// KnowsBoot reports whether the node has polled this replica recently, and its latest poll had this
// boot ID.
func (p *Tracker) KnowsBoot(node, bootID string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	n := p.nodes[node]
	return n != nil && n.request.BootID == bootID
}

// A Poll is one long poll of an agent, from BeginPoll until End.
type Poll struct {
	p      *Tracker
	n      *nodePresence
	now    func() time.Time
	number int
	// AnswersProbe is set if the poll answers a request for a probe, and must be saved at once.
	AnswersProbe bool
	// RevealsCopy is set if the poll is the first to show that its machine and another use one credential.
	RevealsCopy bool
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

	// Leave out the transient fields, so that a poll with no news compares equal to the previous poll.
	stored := reported
	stored.Busy, stored.Missed, stored.Probed = false, false, false
	stored.Time = time.Time{}
	stored.Erasing, stored.Orders, stored.RebootError = "", nil, ""
	stored.Load = nil
	stored.Shared = api.SharedCopies{}

	n.load = cmp.Or(reported.Load, n.load)
	if !reported.Busy {
		n.changed = n.changed || n.shared.Error != reported.Shared.Error
		n.shared = reported.Shared.Status()
	}
	hasNews := !reflect.DeepEqual(&n.request, &stored) || n.skew != skew
	// After a missed response, any replica may have recorded the previous poll as broken.
	mayBeSavedAsBroken := n.broken || reported.Missed
	n.changed = n.changed || hasNews || mayBeSavedAsBroken
	if n.changed || (n.polls == 1 && now().Sub(n.last) >= api.NodeSilence) {
		p.Changes.Add(1)
	}

	revealsCopy := n.recordBoot(now(), reported.BootID)
	n.skew = skew
	n.request = stored
	n.last = now()
	n.polledAt = n.last
	n.latest++
	n.broken = false
	n.recordEvidence(reported) // note whether the poll answers a health probe
	return &Poll{p: p, n: n, now: now, number: n.latest, AnswersProbe: reported.Probed, RevealsCopy: revealsCopy}, nil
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
		q.RetryAfter = int((wait + time.Second - 1) / time.Second) // seconds, rounded up
		return q
	}
	return nil
}

// RecordMissedTurn records that the API turned a node's request away because it was overloaded. That
// counts as contact with the node: an agent polls only once its reports are accepted, so during an
// overload there is no other sign of life. It says nothing about the health of the node's placements.
func (p *Tracker) RecordMissedTurn(now time.Time, node string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if n := p.nodes[node]; n != nil {
		n.last = now
		n.changed = n.changed || n.broken
		n.broken = false
	}
}

// recordEvidence updates probedAt, the time of the node's latest health probe, for a poll that has
// just begun. A probe is dated by when this replica asked for it, and not by when the answer arrived,
// because the answer may have been delayed by a handshake or in the socket of a frozen process. An
// answer to another replica's request does not count, because the time of that request is unknown here.
func (n *nodePresence) recordEvidence(p api.LinkPoll) {
	if p.Probed && !n.probeSentAt.IsZero() {
		n.probedAt, n.probeWanted = n.probeSentAt, false
		n.probeAskedAt = n.polledAt // a plan that was begun before the answer must not ask again
	} else if p.Missed {
		n.probedAt = time.Time{}
	}
	if !p.Busy { // a keepalive from a busy agent leaves the request open; any other poll closes it
		n.probeSentAt = time.Time{}
	}
}

// End records the end of the poll.
func (h *Poll) End() {
	h.p.mu.Lock()
	defer h.p.mu.Unlock()
	h.n.polls--
	if !h.n.broken {
		h.n.last = h.now()
	}
}

// MarkBroken records that the poll's connection was closed, unless the agent has polled again. That
// invalidates the node's latest health probe. MarkBroken reports whether the probe was recent enough
// for the planner to be relying on it.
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

// SaveZoneSoon makes the next batch save the node's state if the node has loaded a version of the DNS
// zone that is not saved yet.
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

// TakeProbeRequest reports whether the poll's response must ask the agent for a health probe, and if
// so marks the request as sent.
func (h *Poll) TakeProbeRequest() bool {
	h.p.mu.Lock()
	defer h.p.mu.Unlock()
	if !h.n.probeWanted {
		return false
	}
	h.n.probeWanted = false
	if h.n.probeSentAt.IsZero() {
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
	return NodeSeen{
		NodeID:    node,
		At:        n.last,
		Poll:      n.request,
		Load:      n.load,
		Shared:    n.shared,
		ClockSkew: n.skew,
		PolledAt:  n.polledAt,
		ProbedAt:  n.probedAt,
		Broken:    n.broken,
	}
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

// RequestProbe makes the response to the node's current or next poll ask for a health probe. It
// returns false if the node does not poll this replica, or if a probe was requested or answered within
// probeRequestInterval.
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
		n.savedAt = s.At
		// The node stays unsaved if its state has changed while s was being written.
		differs := !reflect.DeepEqual(&n.request, &s.Poll) || n.broken != s.Broken
		polledSince := !n.polledAt.Equal(s.PolledAt)
		n.changed = differs || (n.changed && polledSince)
	}
	// Forget the silent nodes. Periods in which the control plane was overloaded postpone the deadline.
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
	n := p.nodes[node]
	if n == nil || n.load == nil {
		return stored
	}
	if stored == nil || !stored.ObservedAt.After(n.load.ObservedAt) {
		return n.load
	}
	return stored
}

// mergeLink combines this replica's view of a node's connection with the stored state, which another
// replica may have written and which may be nil. The newer of the two wins.
func (n *nodePresence) mergeLink(now time.Time, stored *api.NodeLink) *api.NodeLink {
	l := &api.NodeLink{
		LastLinked:        n.last,
		CurrentGeneration: n.request.CurrentGeneration,
		Version:           n.request.Version,
		Capability:        n.request.Capability,
		BootID:            n.request.BootID,
		Image:             api.ParseImageRef(n.request.Image),
		PolledAt:          n.polledAt,
		Broken:            n.broken,
		ClockSkewSeconds:  int64(n.skew / time.Second),
		Shared:            n.shared,
	}
	if n.isPolling() {
		l.LastLinked = now
	}
	switch {
	case stored == nil, stored.LastLinked.Sub(now) > api.NodeSilence: // a time far in the future is from a wrong clock
		return l
	case stored.PolledAt.After(n.polledAt) && !n.isPolling():
		return stored
	}
	l.RestartedAt = stored.RestartedAt
	if stored.BootID != l.BootID && !stored.PolledAt.After(n.polledAt) { // the restart has not been saved yet
		l.RestartedAt = n.polledAt
	}
	if stored.PolledAt.After(n.polledAt) { // the agent has moved to another replica, though its poll here is still open
		l.Shared = stored.Shared
	}
	// ProbedAt says how recent the stored health results are, so it must come from the same database
	// snapshot as they do. It is therefore copied from the stored state, never from n.probedAt. It is
	// left zero if this replica has the latest poll and knows of no valid probe.
	if !n.probedAt.IsZero() || stored.PolledAt.After(n.polledAt) {
		l.ProbedAt = stored.ProbedAt
	}
	return l
}

// isSilent reports whether a node has gone too long without polling. Periods in which the control
// plane was too overloaded to take polls in time (see Lag) extend the time allowed.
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
	// PolledAt is when the agent's latest poll began. ProbedAt is when the latest health probe that
	// the agent has answered was requested. Broken is set if the latest poll's connection was closed
	// before the response.
	PolledAt, ProbedAt time.Time
	Broken             bool
}
