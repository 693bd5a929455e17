package membership

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/quorum"
)

// Describe returns a quorum's status. The argument disks holds each node's adopted disks, by node ID. If
// it is nil, the status names disks by their IDs, and lists none as unencrypted.
func (q *Quorum) Describe(p api.QuorumPolicy, disks map[string][]api.NodeDisk) api.Quorum {
	s := q.Group.Status(q.Reports())
	out := api.Quorum{
		Name:       q.Name(),
		LabelValue: q.LabelValue,
		Closed:     q.Closed,
		Epoch:      uint64(s.Epoch),
		Threshold:  s.Threshold,
		Size:       len(s.Members),
		Margin:     s.Margin,
		Members:    []api.QuorumMember{},
	}
	if !q.Closed {
		out.Changing = q.Group.Pending != nil || q.Rotate != "" || q.Waiting != ""
	}
	if c := q.Group.Committed; c != nil {
		out.RecoveryKey = c.Recipient
	}
	if e := q.Group.Pending; e != nil {
		out.Pending = &api.PendingEpoch{
			Epoch: uint64(e.Epoch), Size: len(e.Members), Threshold: e.Threshold, Deadline: e.Deadline.UTC(),
		}
	}
	for _, e := range s.Retiring {
		out.Retiring = append(out.Retiring, uint64(e.Epoch))
	}

	// List the members of the committed epoch, which is the current split of the quorum's secret. Then list
	// the nodes that are assigned to the quorum but are not in that epoch.
	for _, id := range q.Committed() {
		out.Members = append(out.Members, q.describeMember(p, id, api.MemberState(s.Members[id])))
	}
	for i := range q.Nodes {
		if n := &q.Nodes[i]; !n.IsGone() && !hasNode(q.Committed(), n.ID) {
			out.Members = append(out.Members, q.describeNonMember(p, n))
		}
	}
	for i := range out.Members {
		m := &out.Members[i]
		if n := q.Node(m.NodeID); n != nil && !n.IsGone() {
			q.addDisks(m, n, disks[n.ID])
		}
	}
	slices.SortFunc(out.Members, func(a, b api.QuorumMember) int { return strings.Compare(a.Node, b.Node) })
	out.Next = q.nextStep(p, &out)
	return out
}

// describeMember returns the status of a member of the committed epoch. Its Detail explains the most
// important thing that is unusual about the member.
func (q *Quorum) describeMember(p api.QuorumPolicy, id quorum.MemberID, state api.MemberState) api.QuorumMember {
	m := api.QuorumMember{NodeID: id.Node(), Node: q.name(id), Quorum: q.Name(), State: state}
	switch n := q.Node(id.Node()); {
	case state == api.MemberRevoked:
		if q.Successors[id] != "" && n != nil && !n.IsGone() {
			m.Detail = "other hardware took over the node, and joins with the next epoch"
		}
	case q.Closed:
		m.State = api.MemberRemoved
	case n == nil:
		m.Detail = fmt.Sprintf("a restore lost this node; save its data, "+
			"then run muster disk encryption rotate %s --revoke %s", q.Name(), id.Node())
	case n.Conflict(q.Group) != "":
		m.Detail = n.Conflict(q.Group)
	case n.Report != nil && slices.Contains(q.Group.Removed, n.Report.Member):
		m.Detail = "it has returned to a member key that was replaced; restore its newer state, or remove the node"
	case n.Report != nil && n.Report.Member != id: // the node has a new member key
		if q.mayRejoin(n) || slices.Contains(q.proposed(), n.Report.Member) {
			m.Detail = "it lost its share, and rejoins with the next epoch"
		} else {
			m.Detail = "it keeps losing its share; check the machine, " +
				"then let it rejoin with muster disk encryption rotate " + q.Name()
		}
	case n.isConnected() && n.Report.Error != "":
		m.Detail = n.Report.Error
	case n.Policy == api.PolicyGracefulRemove:
		m.Detail = "it leaves once nothing else delays its removal"
	case LabelValue(p, n.Labels) != q.LabelValue:
		m.Detail = fmt.Sprintf("its label %s is not %s; it stays in this quorum, which has the keys of its disks",
			p.Label, q.LabelValue)
	}
	return m
}

// describeNonMember returns the status of a node that is assigned to the quorum but is not in the
// committed epoch, because it has not joined yet or has already left.
func (q *Quorum) describeNonMember(p api.QuorumPolicy, n *Node) api.QuorumMember {
	m := api.QuorumMember{NodeID: n.ID, Node: cmp.Or(n.Hostname, n.Serial, n.ID), Quorum: q.Name(), State: api.MemberJoining}
	switch {
	case n.Standing == Left:
		m.State, m.Detail = api.MemberRemoved, "its encrypted disks do not open again; finish the node's removal"
	case !n.isConnected():
		m.Detail = "it is disconnected"
	case n.Report.Error != "":
		m.Detail = n.Report.Error
	case n.Conflict(q.Group) != "":
		m.Detail = n.Conflict(q.Group)
	case q.Closed:
		m.Detail = "it follows a closed quorum; remove the node, and enroll its machine again"
	case LabelValue(p, n.Labels) != q.LabelValue:
		m.Detail = fmt.Sprintf("it follows this quorum, but its label %s is not %s", p.Label, q.LabelValue)
	}
	return m
}

// addDisks lists in m the node's data disks that are unencrypted, locked, or still use the key of an
// earlier epoch. The last argument lists the node's adopted disks.
func (q *Quorum) addDisks(m *api.QuorumMember, n *Node, adopted []api.NodeDisk) {
	titles := map[string]string{}
	for _, d := range adopted {
		titles[d.ID] = cmp.Or(d.Disk.Name(), d.ID)
		if d.State == api.DiskInService && !d.Member && !d.Encrypted {
			m.Unencrypted = append(m.Unencrypted, titles[d.ID])
		}
	}
	if n.Report == nil {
		return
	}
	for _, d := range n.Report.Disks {
		title := cmp.Or(titles[d.ID], d.ID)
		lacksKey := uint64(n.Report.State.Unlocked) < max(d.Epoch, 1) // the node has not unlocked the disk's epoch
		switch {
		case !d.Open && n.isConnected() && lacksKey:
			m.Locked = append(m.Locked, title)
		case q.Group.Committed != nil && d.Epoch < uint64(q.Group.Committed.Epoch):
			m.NotRekeyed = append(m.NotRekeyed, title)
		}
	}
}

// nextStep returns the quorum's most urgent problem or wait, with advice for the operator, or "".
// s is the status that Describe has built, complete except for Next.
func (q *Quorum) nextStep(p api.QuorumPolicy, s *api.Quorum) string {
	var disconnected []string
	for _, m := range s.Members {
		if m.State == api.MemberDisconnected {
			disconnected = append(disconnected, m.Node)
		}
	}
	remedy := "add a node"
	if len(disconnected) > 0 {
		remedy = "start or replace " + api.JoinList(disconnected)
	} else if !p.Enabled {
		remedy = "enable the policy and add a node"
	}
	switch {
	case q.Closed:
		return ""
	case s.Pending != nil:
		return q.Waiting
	case s.HasMargin() && s.Margin < 0:
		return "a member that restarts stays locked; " + remedy + ", or unlock a member with the recovery key"
	case q.Waiting != "":
		return q.Waiting
	case s.HasMargin() && s.Margin == 0:
		return "one more failure would keep restarted members locked; " + remedy
	case s.Epoch > 0 && p.RecoveryKey != "" && s.RecoveryKey != p.RecoveryKey:
		return "its recovery key is not the policy's; check the policy, then run muster disk encryption rotate " + q.Name()
	case s.LockedDisks() > 0:
		return "locked members cannot reach enough peers; check the network between them"
	case len(s.Retiring) > 0:
		return fmt.Sprintf("members that have not heard of epoch %d may still unlock epoch %d", s.Epoch, s.Retiring[0])
	}
	return ""
}

// WaitReason returns why the given node has not finished joining or leaving the quorum.
func (q *Quorum) WaitReason(p api.QuorumPolicy, nodeID string) string {
	reason := q.Waiting
	if n := q.Node(nodeID); n != nil && !hasNode(q.Committed(), nodeID) {
		reason = cmp.Or(q.describeNonMember(p, n).Detail, reason)
	}
	return cmp.Or(reason, "the next epoch has not been proposed yet")
}

// ExpungeStep returns the progress of an expunged node's removal from the quorum.
func (q *Quorum) ExpungeStep(nodeID string) api.ExpungeStep {
	step := api.ExpungeStep{Name: api.StepQuorumLeft, State: api.StepWaiting, Command: "muster disk encryption status " + q.Name()}
	// The node may have a share of an earlier epoch's secret, of which other members have not yet deleted
	// their shares. Those members could still help the node to unlock its disks.
	hasRetiringShare := slices.ContainsFunc(q.Group.Retiring, func(e quorum.Retiring) bool { return hasNode(e.Holders, nodeID) })
	switch listed := hasNode(q.Committed(), nodeID); {
	case !hasNode(q.Group.Removed, nodeID) && (listed || hasNode(q.proposed(), nodeID)):
		step.Detail = "its member has not been revoked yet"
	case q.Closed:
		step.State, step.Detail = api.StepSkipped, "no member of its quorum remains; erase its disks"
	case listed && q.Group.Pending != nil:
		step.Detail = "its member is revoked; " + q.Waiting
	case listed:
		step.State, step.Detail = api.StepSkipped, "its member is revoked, but the secret is not replaced yet: "+q.Waiting
	case hasRetiringShare:
		step.State = api.StepDone
		step.Detail = "the secret is replaced; " +
			"its disks may still open until the other members have connected and deleted their old shares"
	default:
		step.State, step.Detail = api.StepDone, "the secret of quorum "+q.Name()+" is replaced"
		step.Command = ""
	}
	return step
}

// Members returns the members of the committed and the proposed epoch for whose node ID match returns true.
func (q *Quorum) Members(match func(nodeID string) bool) []quorum.MemberID {
	all := slices.Concat(q.Committed(), q.proposed())
	return slices.DeleteFunc(all, func(id quorum.MemberID) bool { return !match(id.Node()) })
}

// Impacts returns the impact on the quorum of stopping these nodes at the same time. The result is empty
// if enough members stay available for a restarted member to unlock its disks. A drained member does not
// count as available, because it may be switched off without another check. A member that has not unlocked
// its own disks does not count either; see quorum.Group.CheckDisruption.
func (q *Quorum) Impacts(nodeIDs []string) []api.Impact {
	c := q.Group.Committed
	if q.Closed || c == nil || c.Threshold == 1 {
		return nil
	}
	effect := api.Effect{Minimum: c.Threshold}
	for id, state := range q.Group.Status(q.Reports()).Members {
		switch {
		case state != quorum.Locked && state != quorum.Unlocked: // the member is unavailable already
		case slices.Contains(nodeIDs, id.Node()):
			effect.Interrupted++
		case state == quorum.Unlocked && q.Node(id.Node()).State != api.NodeQuiesced:
			effect.Available++
		}
	}
	if effect.Interrupted == 0 || effect.Available >= effect.Minimum {
		return nil
	}
	return []api.Impact{{Module: api.QuorumImpactPrefix + q.Name(), Total: len(c.Members), Effect: &effect}}
}

// ExpungeImpacts returns the impact on the quorum of expunging these nodes. The result is empty if the
// quorum could still lose another member afterwards, or if no member remains.
func (q *Quorum) ExpungeImpacts(nodeIDs []string) []api.Impact {
	c := q.Group.Committed
	if q.Closed || c == nil || c.Threshold == 1 {
		return nil
	}
	effect := api.Effect{Minimum: c.Threshold}
	impact := api.Impact{Module: api.QuorumImpactPrefix + q.Name(), Effect: &effect}
	for id, state := range q.Group.Status(q.Reports()).Members {
		switch n := q.Node(id.Node()); {
		case state == quorum.Revoked, n != nil && n.IsGone():
			continue
		case slices.Contains(nodeIDs, id.Node()):
			impact.Ended++
		case state == quorum.Locked, state == quorum.Unlocked:
			effect.Available++
		}
		impact.Total++
	}
	remaining := impact.Total - impact.Ended
	// If all remaining members are available, a new epoch follows at once, and it may have a lower threshold.
	if effect.Available == remaining && remaining >= c.Threshold {
		effect.Minimum = quorum.Threshold(remaining, false)
	}
	if impact.Ended == 0 || remaining == 0 || effect.Available > effect.Minimum {
		return nil
	}
	return []api.Impact{impact}
}
