package planner

import (
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/membership"
)

// quorumBlocker returns why the trust quorum cannot spare node n now, or "". Members that are
// drained or rebooting do not count, and neither do those for which isDown, which may be nil, is
// true. Unlike the fleet's budget, it also applies to the first node, and to one that is already
// drained, because a member may have failed since.
func (p *plan) quorumBlocker(n *node, isDown func(*node) bool) string {
	q := n.in.Quorum
	if q == nil || n.isForced() || n.in.Disconnected || len(q.Members(func(id string) bool { return id == n.now.ID })) == 0 {
		return ""
	}
	check := func(needFresh bool) error {
		return q.Group.CheckDisruption(q.Members(func(id string) bool {
			other := p.findNode(id)
			return other == nil || other == n || other.isGone() || other.unavailable || other.in.State == api.NodeQuiesced ||
				isDown != nil && isDown(other) || needFresh && !other.isFresh()
		}), q.Reports())
	}
	if err := check(false); err != nil {
		return err.Error()
	}
	// A member that died a moment ago still counts as connected.
	if p.in.assumeVerified || check(true) == nil {
		return ""
	}
	for i := range q.Nodes {
		if other := p.findNode(q.Nodes[i].ID); other != nil && !other.isGone() && other.isReachable() {
			p.requestProbe(other)
		}
	}
	return fmt.Sprintf("waiting for the members of quorum %s to confirm that they are alive", q.Name())
}

// agentRestartBlocker returns why a module that installs the agent may not change on node n now,
// or "". The agent is the node's member of the quorum, and a new version may fail to start.
func (p *plan) agentRestartBlocker(k *moduleState, n *node) string {
	if n.in.Quorum == nil || !slices.ContainsFunc(k.desired.Resources, func(r resource.Resource) bool { return r.Ref() == resource.AgentPackage }) {
		return ""
	}
	return p.quorumBlocker(n, func(other *node) bool {
		return slices.ContainsFunc(other.now.Placements, func(pl api.BlueprintPlacement) bool {
			return pl.Module == k.name && pl.Declared() && pl.Unverified != nil
		})
	})
}

// quorumWait returns why a node's joining or leaving its quorum is not complete, or "". A preview
// does not simulate epochs.
func (p *plan) quorumWait(n *node, leaving bool) string {
	if p.in.assumeVerified || leaving != (n.in.Policy == api.PolicyGracefulRemove) {
		return ""
	}
	return n.in.QuorumWait
}

// quorumImpacts returns the impacts of a change to the given nodes on each of their trust quorums.
func quorumImpacts(in *Input, selected map[string]bool, of func(*membership.Quorum, []string) []api.Impact) (all []api.Impact) {
	var quorums []*membership.Quorum
	members := map[*membership.Quorum][]string{}
	for i := range in.Nodes {
		if n := &in.Nodes[i]; n.Quorum != nil && selected[n.ID] {
			if members[n.Quorum] == nil {
				quorums = append(quorums, n.Quorum)
			}
			members[n.Quorum] = append(members[n.Quorum], n.ID)
		}
	}
	for _, q := range quorums {
		all = append(all, of(q, members[q])...)
	}
	return all
}

// QuorumImpacts returns the impact of stopping nodes at once on their trust quorums.
func QuorumImpacts(in Input, nodeIDs []string) []api.Impact {
	return quorumImpacts(&in, setOf(nodeIDs), (*membership.Quorum).Impacts)
}

// encryptionNote returns a suffix that names the encrypted disks of a placement.
func (n *node) encryptionNote(pl *api.BlueprintPlacement) string {
	var titles []string
	for _, id := range slices.Compact([]string{pl.Disk, pl.Transient}) {
		if d := n.disk(id); d != nil && d.Encrypted {
			titles = append(titles, d.title())
		}
	}
	if len(titles) == 0 {
		return ""
	}
	return "; encrypted: " + api.JoinList(titles)
}
