package delivery

import (
	"context"
	"sync"

	"muster.internal/api"
	"muster.internal/internal/control/history"
)

// A generationCache remembers, for each node, a generation of its declaration that the database is
// known to have issued. Most polls and reports then need no query to check that the agent is not
// ahead of the database. It has no entry for a node that is held; see CheckHold.
type generationCache struct {
	mu     sync.Mutex
	issued map[string]int64
}

// covers reports whether the cache shows that the database has issued the generation to the node.
func (g *generationCache) covers(nodeID string, generation int64) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	issued, known := g.issued[nodeID]
	return known && generation <= issued
}

func (g *generationCache) set(nodeID string, issued int64) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.issued == nil {
		g.issued = map[string]int64{}
	}
	g.issued[nodeID] = issued
}

// raise records a newer generation for a node that is in the cache.
func (g *generationCache) raise(nodeID string, issued int64) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if _, known := g.issued[nodeID]; known {
		g.issued[nodeID] = issued
	}
}

func (g *generationCache) remove(nodeID string) {
	g.mu.Lock()
	defer g.mu.Unlock()
	delete(g.issued, nodeID)
}

func (g *generationCache) clear() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.issued = nil
}

// checkPollGeneration checks the declaration generation that a polling agent reports, and returns the
// generation to record for its node. refusal is the error for the agent if it must not receive anything
// now. That is so in recovery mode, and while the node is held, which means that the agent has a
// declaration that the database may have lost. stored is the result of findReturn.
func (s *Service) checkPollGeneration(
	ctx context.Context, by api.Caller, poll api.LinkPoll, isRecovering bool, stored *nodeReturn,
) (generation int64, refusal, err error) {
	reported := poll.CurrentGeneration
	if isRecovering {
		refusal = history.ErrRecovering()
	}
	if s.generations.covers(by.NodeID, reported) {
		return reported, refusal, nil
	}
	if stored != nil && !stored.hasHold && reported <= stored.issued {
		s.generations.set(by.NodeID, stored.issued)
		return reported, refusal, nil
	}
	h, err := s.CheckHold(ctx, s.Now(), by, poll, !isRecovering)
	if err != nil {
		return 0, nil, err
	}
	if !h.Held {
		// Caching the generation lets the node's later polls skip CheckHold. They must not skip it while
		// h.Unchecked is set, which means that CheckHold has yet to compare the node's list of WireGuard
		// peers with the restored database.
		if !h.Unchecked {
			s.generations.set(by.NodeID, h.Issued)
		}
		return reported, refusal, nil
	}
	s.generations.remove(by.NodeID)
	p := api.Problemf(api.CodeUnavailable, "this node keeps declaration %d, which the control plane's database may have lost; "+
		"an admin must review it with muster admin recovery show", reported)
	p.Type, p.RetryAfter = api.TypeHeld, history.RetrySeconds
	if !h.Compared { // the agent has yet to send the digests of its declaration
		p.State = api.HeldUncompared
	}
	// Record at most the newest generation on which the agent and the database agree.
	return max(0, min(reported, h.Baseline)), p, nil
}
