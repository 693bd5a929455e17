package delivery

import (
	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
)

// After the database is restored from a backup, a node may have a newer list of WireGuard peers than the
// database. Sending it the older list could readmit a machine that was revoked after the backup. So
// such a node is put on hold, like a node whose declaration the database has lost: it keeps its
// workloads and is sent nothing.

// peersDifference is the text that api.HeldNode.Change lists if a node's WireGuard peers differ from
// those in the database.
const peersDifference = resource.SharedPeers + " (may readmit a revoked machine)"

// findPeersDigest returns the digest of the list of WireGuard peers that the target blueprint gives the
// node, or "" if it gives the node no such list.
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

// checkPeers examines a node's first poll since the database was restored. If the node has a list of
// WireGuard peers that the database has lost, checkPeers lowers h.baseline, which causes the node to be
// put on hold and sent nothing. The result checked is false if the poll does not describe the node's
// peers, so that a later poll has to be checked.
func (s *Service) checkPeers(from db.Querier, h *hold, p api.LinkPoll) (checked bool, err error) {
	// The peers do not matter if no loss is suspected, if the node is on hold already, or if the
	// generation that it reports will put it on hold anyway.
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
