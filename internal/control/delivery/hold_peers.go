package delivery

import (
	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
)

// After a restore, a node's list of WireGuard peers may be the only remaining evidence that a peer was
// revoked. So a node that has a list which the database lost is held, like a node with a lost declaration.

// peersDifference is the item of api.HeldNode.Change for a node whose peers differ.
const peersDifference = resource.SharedPeers + " (may readmit a revoked machine)"

// findPeersDigest returns the digest of the peers that the node would receive, or "" if it receives none.
func (s *Service) findPeersDigest(from db.Querier, nodeID string) (string, error) {
	_, b, err := s.FindTargetBlueprint(from)
	if err != nil {
		return "", err
	}
	if b == nil || !blueprint.NewSharedReaders(b).Includes(nodeID, resource.SharedPeers) {
		return "", nil
	}
	return b.Shared[resource.SharedPeers].Digest, nil
}

// checkPeers looks at a node's first poll since a restore. If the node has a list of overlay peers that the
// database lost, it lowers h.baseline so that the node will be held. checked is false if the poll does not
// describe the node's peers, so that a later poll has to be checked.
func (s *Service) checkPeers(from db.Querier, h *hold, p api.LinkPoll) (checked bool, err error) {
	if h.isIdle() || h.generation >= 0 || !h.isKnown(p.CurrentGeneration) {
		return true, nil
	}
	digest, err := s.findPeersDigest(from, h.nodeID)
	if err != nil {
		return true, err
	}
	if digest == "" {
		return true, nil
	}
	if p.Busy { // a keepalive does not describe the peers
		return false, nil
	}
	agentPeers := p.Shared.Peers
	if agentPeers.Version == 0 || agentPeers.Digest == digest {
		return true, nil
	}
	// The peers differ. That is harmless if the node is merely behind, in which case it still has the version
	// that the database recorded for it.
	link, err := store.FindLink(from, h.nodeID)
	if link == nil || link.Shared.Peers != agentPeers.Version {
		h.baseline = -1 // every generation that the agent reports now counts as unknown
	}
	return true, err
}
