package planner

import (
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/membership"
)

// quorumBlocker returns why node n must not be disrupted now, or "" if it may be. The reason is that its
// trust quorum, the group of nodes that together unlock encrypted disks, would have too few members left.
// Members that are drained or rebooting do not count, and neither do those for which isDown returns
// true. isDown may be nil. Unlike the fleet's budget, this check also applies if no other node is
// unavailable, or if n is already drained, because a member may have failed by itself.
func (p *plan) quorumBlocker(n *node, isDown func(*node) bool) string {
	q := n.input.Quorum
	if q == nil || n.input.Disconnected {
		return ""
	}
	if len(q.Members(func(id string) bool { return id == n.planned.ID })) == 0 {
		return "" // the node is assigned to the quorum, but is not a member yet
	}
	check := func(needFresh bool) error {
		isMissing := func(id string) bool {
			switch other := p.findNode(id); {
			case other == nil, other == n, other.hasLeftFleet():
				return true
			case other.unavailable, other.input.State == api.NodeQuiesced, isDown != nil && isDown(other):
				return true
			default:
				return needFresh && !other.hasFreshProbe()
			}
		}
		return q.Group.CheckDisruption(q.Members(isMissing), q.Reports())
	}
	if err := check(false); err != nil {
		return err.Error()
	}
	// A member that died a moment ago still counts as connected. So check again, counting only the members
	// whose agents have recently answered a request for health checks. If those are too few, ask all
	// reachable members for an answer.
	if p.input.previewSkipsWaits || check(true) == nil {
		return ""
	}
	for i := range q.Nodes {
		if other := p.findNode(q.Nodes[i].ID); other != nil && !other.hasLeftFleet() && other.isReachable() {
			p.requestProbe(other)
		}
	}
	return fmt.Sprintf("waiting for the members of quorum %s to confirm that they are alive", q.Name())
}

// agentRestartBlocker returns why a module that installs the agent itself may not change on node n
// now, or "". The agent is the node's member of its trust quorum, and a new version of the agent may
// fail to start. A node whose agent was changed counts as down until it is verified.
func (p *plan) agentRestartBlocker(mod *moduleState, n *node) string {
	isAgent := func(r resource.Resource) bool { return r.Ref() == resource.AgentPackage }
	if n.input.Quorum == nil || !slices.ContainsFunc(mod.desired.Resources, isAgent) {
		return ""
	}
	return p.quorumBlocker(n, func(other *node) bool {
		return other.anyPlacement(func(pl *api.BlueprintPlacement) bool {
			return pl.Module == mod.name && pl.Declared() && pl.Unverified != nil
		})
	})
}

// quorumWait returns what a change of node n's membership in its trust quorum is waiting for, or "". If
// onlyLeaving is true, it considers only a node that is being removed and must leave the quorum.
// Otherwise it considers only the other nodes, which may be waiting to join. A preview does not simulate
// changes of membership, and so never waits.
func (p *plan) quorumWait(n *node, onlyLeaving bool) string {
	if p.input.previewSkipsWaits || onlyLeaving != (n.input.Policy == api.PolicyGracefulRemove) {
		return ""
	}
	return n.input.QuorumWait
}

// quorumImpacts returns the impacts of a change to the selected nodes on their trust quorums. It
// calls impactsOf for each such quorum, with the IDs of its selected nodes.
func quorumImpacts(
	in *Input, selected map[string]bool, impactsOf func(*membership.Quorum, []string) []api.Impact,
) (all []api.Impact) {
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
		all = append(all, impactsOf(q, members[q])...)
	}
	return all
}

// QuorumImpacts returns how the trust quorums would be affected if the given nodes all stopped at once.
func QuorumImpacts(in Input, nodeIDs []string) []api.Impact {
	return quorumImpacts(&in, setOf(nodeIDs), (*membership.Quorum).Impacts)
}

// encryptionNote returns a suffix for a report line that names the encrypted disks of a placement,
// or "" if it has none.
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
