package control

import (
	"context"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/fleet/delivery"
	"muster.internal/internal/control/ratelimit"
)

// A presenceTracker tracks the nodes connected to this replica. A node's first
// connection is saved before it is tracked. Later state is saved in batches; the next
// poll restores anything lost in a crash.
type presenceTracker struct {
	mu    sync.Mutex
	nodes map[string]*nodePresence
}

type nodePresence struct {
	polls         int // polls in progress
	arrival       ratelimit.ArrivalTime
	last, savedAt time.Time
	request       api.LinkPoll
	changed       bool
}

// isTracked reports whether the node has polled this replica recently.
func (p *presenceTracker) isTracked(node string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.nodes[node] != nil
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
			node.Link = &api.NodeLink{LastLinked: at, CurrentGeneration: n.request.CurrentGeneration, Version: n.request.Version, Capability: n.request.Capability,
				BootID: n.request.BootID, Image: api.ParseImageRef(n.request.Image)}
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
