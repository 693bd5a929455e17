package control

import (
	"cmp"
	"context"
	"math/rand/v2"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/fleet/delivery"
	"muster.internal/internal/domain/inventory"
)

// Timing and limits of the link.
const (
	linkWait         = 45 * time.Second // long poll duration, plus up to 10 s of jitter
	linkGrace        = 2 * time.Minute  // silence after which a node counts as disconnected
	linkSaveInterval = time.Minute      // resolution of the stored last-connected time

	maxConcurrentPolls = 8                // per node: one live poll plus some broken ones
	pollRetryDelay     = 10 * time.Second // retry delay for polls beyond that limit
)

// pollRate limits polls per node. An agent polls at most once a second, except after an
// update.
var pollRate = Rate{Interval: time.Second, Burst: 60}

// nextPollSeconds returns the jittered delay before an agent's next poll.
func nextPollSeconds() int { return 1 + rand.IntN(3) }

// LinkNext waits until there is a newer declaration or a command for the node, or the
// poll times out.
func (s session) LinkNext(ctx context.Context, p api.LinkPoll) (api.LinkResponse, error) {
	q, err := s.BeginPoll(s.by, p)
	if err != nil {
		return api.LinkResponse{}, err
	}
	defer q.End()
	if p.Busy {
		return api.LinkResponse{NextSeconds: int(api.LinkBusyInterval / time.Second)}, nil
	}
	a, err := q.awaitUpdate(ctx)
	if err != nil && ctx.Err() != nil { // shutting down: have the agent poll again soon
		return api.LinkResponse{NextSeconds: nextPollSeconds()}, nil
	}
	return a, err
}

func (q *Poll) awaitUpdate(ctx context.Context) (api.LinkResponse, error) {
	updates, leave, err := q.c.watcher.subscribe(ctx, q.by.NodeID)
	if err != nil {
		return api.LinkResponse{}, err
	}
	defer leave()
	timeout := time.NewTimer(linkWait + rand.N(10*time.Second))
	defer timeout.Stop()
	for ended := false; ; {
		a, hasUpdate, err := q.Check(ctx)
		if err != nil || hasUpdate || ended || ctx.Err() != nil {
			return a, err
		}
		select {
		case <-updates:
		case <-timeout.C:
			ended = true
		case <-ctx.Done():
		}
	}
}

// A Poll is an agent's request for updates. The node counts as connected until End is
// called.
type Poll struct {
	c       *Control
	by      api.Caller
	request api.LinkPoll
	end     func()
}

// BeginPoll registers a poll. Most callers use LinkNext instead. A simulation with its
// own clock calls BeginPoll, then calls Check whenever NodeToWake returns the node.
func (c *Control) BeginPoll(by api.Caller, p api.LinkPoll) (*Poll, error) {
	for field, text := range map[string]string{"version": p.Version, "boot_id": p.BootID} {
		if err := checkText(field, text); err != nil {
			return nil, err
		}
	}
	if err := checkGeneration("holds", p.CurrentGeneration); err != nil {
		return nil, err
	}
	stored := p
	stored.Busy, stored.Missed = false, false // transient fields are not stored
	leave, err := c.presence.beginPoll(c.now, by.NodeID, stored)
	if err != nil {
		return nil, err
	}
	return &Poll{c, by, p, leave}, nil
}

// Check returns the current response and reports whether it contains anything new; if
// not, the poll may keep waiting. The response repeats commands that were already
// delivered, in case the agent missed them.
func (q *Poll) Check(ctx context.Context) (a api.LinkResponse, hasUpdate bool, err error) {
	n, err := q.c.store.PendingUpdates(ctx, q.by.NodeID, q.request.CurrentGeneration)
	if err != nil {
		return a, false, err
	}
	a = api.LinkResponse{Generation: n.Generation, Declaration: n.Declaration, NextSeconds: nextPollSeconds()}
	undelivered := false
	for _, o := range n.Commands {
		kind := o.Kind
		if kind == api.CommandReboot || kind == api.CommandRebootDrained {
			if o.DeliveredAt != nil {
				back, err := q.completeReboot(ctx)
				if err != nil {
					return a, false, err
				}
				if back {
					return q.Check(ctx) // check again without the completed command
				}
			}
			kind = api.CommandReboot
		}
		a.Commands, undelivered = append(a.Commands, kind), undelivered || o.DeliveredAt == nil
	}
	if undelivered {
		err = q.c.store.MarkCommandsDelivered(ctx, q.c.now(), q.by, q.request.BootID)
	}
	again := q.request.Missed && len(a.Commands) > 0
	return a, undelivered || again || n.Declaration != nil, err
}

// completeReboot completes the reboot command if the machine has rebooted, and reports
// whether it has.
func (q *Poll) completeReboot(ctx context.Context) (rebooted bool, err error) {
	if rebooted, err = q.c.store.HasRebooted(ctx, q.by.NodeID, q.request.BootID); err != nil || !rebooted {
		return false, err
	}
	return true, q.c.store.RecordReboot(ctx, q.c.now(), q.by, q.request.BootID)
}

// End ends the poll.
func (q *Poll) End() { q.end() }

// limitReports counts a report from the node's agent, or returns an error if the node
// exceeded its rate limit.
func (s session) limitReports() error { return s.reportLimiter.Take(s.now(), s.by.NodeID) }

func (s session) LinkReport(ctx context.Context, r resource.Report) error {
	if err := s.limitReports(); err != nil {
		return err
	}
	if err := cmp.Or(checkGeneration("generation", r.Generation), checkGeneration("taken_back", r.Reverted)); err != nil {
		return err
	}
	if len(r.Lines) > 2*resource.MaxResources {
		return api.Invalid("lines", "a report may contain at most %d lines", 2*resource.MaxResources)
	}
	if err := checkText("version", r.Version); err != nil {
		return err
	}
	return s.store.SaveReport(ctx, s.now(), s.by, r)
}

func (s session) LinkProfile(ctx context.Context, p api.Profile) error {
	if err := s.limitReports(); err != nil {
		return err
	}
	if err := checkProfile(p); err != nil {
		return err
	}
	return s.store.SaveProfile(ctx, s.now(), s.by, p)
}

func (s session) LinkHardware(ctx context.Context, h api.Hardware) error {
	if err := s.limitReports(); err != nil {
		return err
	}
	if err := inventory.CheckHardware(h); err != nil {
		return api.Invalid("hardware", "%v", err)
	}
	return s.store.SaveHardware(ctx, s.now(), s.by, h)
}

func (s session) SetLinkOwned(ctx context.Context, owned []resource.Owned) error {
	if err := s.limitReports(); err != nil {
		return err
	}
	if len(owned) > 2*resource.MaxResources {
		return api.Invalid("owned", "an agent may own at most %d resources", 2*resource.MaxResources)
	}
	return s.store.SaveOwned(ctx, s.now(), s.by, owned)
}

func (s session) LinkOwned(ctx context.Context) ([]resource.Owned, error) {
	o, err := s.store.NodeOwned(ctx, s.by.NodeID)
	return o.Owned, err
}

func (s session) SetLinkHealth(ctx context.Context, all []api.PlacementHealth) error {
	if err := s.limitReports(); err != nil {
		return err
	}
	if len(all) > resource.MaxChecks {
		return api.Invalid("health", "an agent may report the health of at most %d placements", resource.MaxChecks)
	}
	for _, p := range all {
		for field, text := range map[string]string{"id": p.ID, "reason": p.Reason} {
			if err := checkText(field, text); err != nil {
				return err
			}
		}
	}
	now, node := s.now(), s.by.NodeID
	hasUpdate := s.flaps.mayEmit(now, node)
	changes, err := s.store.SaveHealth(ctx, now, s.by, all, hasUpdate)
	if err == nil {
		s.flaps.recordChanges(now, node, changes, hasUpdate)
	}
	return err
}

func (s session) LinkKey(ctx context.Context) (k api.LinkKey, err error) {
	if err := s.limitReports(); err != nil {
		return k, err
	}
	k.APIKey, err = s.store.IssuePendingKey(ctx, s.now(), s.by)
	return k, err
}

// A presenceTracker tracks the nodes connected to this replica. Its state is saved in
// batches; the next poll restores anything lost in a crash.
type presenceTracker struct {
	mu    sync.Mutex
	nodes map[string]*nodePresence
}

type nodePresence struct {
	polls         int // polls in progress
	arrival       ArrivalTime
	last, savedAt time.Time
	request       api.LinkPoll
	changed       bool
}

// beginPoll records the start of a poll and returns a function that records its end. It
// rejects a node that polls faster than one agent would, which indicates a faulty agent
// or a certificate copied with a disk image.
func (p *presenceTracker) beginPoll(now func() time.Time, node string, reported api.LinkPoll) (leave func(), err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	n := p.nodes[node]
	if n == nil {
		n = new(nodePresence)
		p.nodes[node] = n
	}
	wait := pollRate.Wait(n.arrival, now())
	if n.polls >= maxConcurrentPolls {
		wait = max(wait, pollRetryDelay)
	}
	if wait > 0 {
		q := api.Problemf(api.CodeTooMany, "node %s exceeded its poll rate limit; check for cloned machines that share its certificate. If there are any, run \"muster node retire\" or \"muster registration disable\" and enroll each machine separately", node)
		q.RetryAfter = int((wait + time.Second - 1) / time.Second)
		return nil, q
	}
	n.arrival = pollRate.Add(n.arrival, now())
	n.polls++
	n.changed = n.changed || n.request != reported
	n.last, n.request = now(), reported
	return func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		n.polls--
		n.last = now()
	}, nil
}

// unsavedNodes returns the nodes whose connection state needs saving.
func (p *presenceTracker) unsavedNodes(now time.Time) (seen []delivery.NodeSeen) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for id, n := range p.nodes {
		if n.polls > 0 {
			n.last = now
		}
		if n.changed || n.last.Sub(n.savedAt) >= linkSaveInterval {
			seen = append(seen, delivery.NodeSeen{NodeID: id, At: n.last, Poll: n.request})
		}
	}
	return seen
}

// markSaved records which states were saved, and drops nodes that have disconnected.
func (p *presenceTracker) markSaved(now time.Time, seen []delivery.NodeSeen) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, s := range seen {
		n := p.nodes[s.NodeID]
		if n == nil {
			continue // disconnected, and dropped with an earlier batch
		}
		n.savedAt, n.changed = s.At, n.request != s.Poll
	}
	for id, n := range p.nodes {
		if n.polls == 0 && !n.changed && now.Sub(n.last) > linkGrace {
			delete(p.nodes, id)
		}
	}
}

// fillLink sets the node's connection state by merging this replica's view with the
// stored state from other replicas.
func (p *presenceTracker) fillLink(now time.Time, node *api.Node) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if n := p.nodes[node.ID]; n != nil {
		at := n.last
		if n.polls > 0 {
			at = now
		}
		if node.Link == nil || node.Link.LastLinked.Before(at) || node.Link.LastLinked.Sub(now) > linkGrace {
			node.Link = &api.NodeLink{LastLinked: at, CurrentGeneration: n.request.CurrentGeneration, Version: n.request.Version, Capability: n.request.Capability}
		}
	}
	if node.Link != nil {
		// A timestamp far in the future came from a clock that was ahead and proves
		// nothing.
		node.Link.Linked = now.Sub(node.Link.LastLinked).Abs() < linkGrace && node.State != api.NodeDecommissioned && node.Policy != api.PolicyExpunged
		if at := node.Link.LastLinked; node.LastSeen == nil || node.LastSeen.Before(at) {
			node.LastSeen = &at
		}
	}
}

// linkBatchSize is the number of nodes saved per transaction.
const linkBatchSize = 500

// SaveLinks saves which nodes are connected and emits events for those that
// disconnected. After startup, agents get linkGrace to reconnect before any is reported
// as disconnected.
func (c *Control) SaveLinks(ctx context.Context) error {
	now := c.now()
	seen := c.presence.unsavedNodes(now)
	for len(seen) > 0 {
		n := min(len(seen), linkBatchSize)
		if err := c.store.SaveLinks(ctx, now, seen[:n]); err != nil {
			return err
		}
		c.presence.markSaved(now, seen[:n])
		seen = seen[n:]
	}
	if now.Sub(c.opened) < linkGrace {
		return nil
	}
	_, err := c.store.EmitDisconnected(ctx, now)
	return err
}
