package delivery

import (
	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
)

// After a restore, a node's copy of the overlay's peers may be the only trace of a revocation. So a
// copy that the database lost holds its node, as a lost declaration does.

// peersDifference is the item of api.HeldNode.Change for a node whose peers differ.
const peersDifference = resource.SharedPeers + " (may readmit a revoked machine)"

// findPeersDigest returns the digest of the peers that the node would receive, or "" if it receives none.
func (s *Service) findPeersDigest(from db.Querier, nodeID string) (string, error) {
	_, b, err := s.FindTargetBlueprint(from)
	if err != nil || b == nil || !blueprint.NewSharedReaders(b).Includes(nodeID, resource.SharedPeers) {
		return "", err
	}
	return b.Shared[resource.SharedPeers].Digest, nil
}

// checkPeers makes h hold its node if the first poll since a restore shows lost peers. It reports false
// if the poll cannot show that.
func (s *Service) checkPeers(from db.Querier, h *hold, p api.LinkPoll) (checked bool, err error) {
	if h.isIdle() || h.generation >= 0 || !h.isKnown(p.CurrentGeneration) {
		return true, nil
	}
	digest, err := s.findPeersDigest(from, h.nodeID)
	if err != nil || digest == "" {
		return true, err
	}
	if p.Busy { // it does not describe the copies
		return false, nil
	}
	has := p.Shared.Peers
	if has.Version == 0 || has.Digest == digest {
		return true, nil
	}
	// A node that has only missed later versions still has the one that the database saw it load.
	link, err := store.FindLink(from, h.nodeID)
	if link == nil || link.Shared.Peers != has.Version {
		h.baseline = -1 // below every generation
	}
	return true, err
}
