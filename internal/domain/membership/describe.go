package membership

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/quorum"
)

// Describe returns a quorum's status. disks has the adopted disks by node ID; without it, disks
// are named by their IDs, and none is listed as unencrypted.
func (q *Quorum) Describe(p api.QuorumPolicy, disks map[string][]api.NodeDisk) api.Quorum {
	s := q.Group.Status(q.Reports())
	out := api.Quorum{Name: q.Name(), LabelValue: q.LabelValue, Closed: q.Closed, Epoch: uint64(s.Epoch), Threshold: s.Threshold, Size: len(s.Members), Margin: s.Margin, Members: []api.QuorumMember{}}
	out.Changing = !q.Closed && (q.Group.Pending != nil || q.Rotate != "" || q.Waiting != "")
	if c := q.Group.Committed; c != nil {
		out.RecoveryKey = c.Recipient
	}
	if e := q.Group.Pending; e != nil {
		out.Pending = &api.PendingEpoch{Epoch: uint64(e.Epoch), Size: len(e.Members), Threshold: e.Threshold, Deadline: e.Deadline.UTC()}
	}
	for _, e := range s.Retiring {
		out.Retiring = append(out.Retiring, uint64(e.Epoch))
	}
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
		m.Detail = fmt.Sprintf("a restore lost this node; save its data, then run muster disk encryption rotate %s --revoke %s", q.Name(), id.Node())
	case n.Conflict(q.Group) != "":
		m.Detail = n.Conflict(q.Group)
	case n.Report != nil && slices.Contains(q.Group.Removed, n.Report.Member):
		m.Detail = "it has returned to a member key that was replaced; restore its newer state, or remove the node"
	case n.Report != nil && n.Report.Member != id && !q.mayRejoin(n) && !slices.Contains(q.proposed(), n.Report.Member):
		m.Detail = "it keeps losing its share; check the machine, then let it rejoin with muster disk encryption rotate " + q.Name()
	case n.Report != nil && n.Report.Member != id:
		m.Detail = "it lost its share, and rejoins with the next epoch"
	case n.isConnected() && n.Report.Error != "":
		m.Detail = n.Report.Error
	case n.Policy == api.PolicyGracefulRemove:
		m.Detail = "it leaves once nothing else delays its removal"
	case LabelValue(p, n.Labels) != q.LabelValue:
		m.Detail = fmt.Sprintf("its label %s is not %s; it stays in this quorum, which has the keys of its disks", p.Label, q.LabelValue)
	}
	return m
}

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
		switch title := cmp.Or(titles[d.ID], d.ID); {
		case !d.Open && n.isConnected() && uint64(n.Report.State.Unlocked) < max(d.Epoch, 1):
			m.Locked = append(m.Locked, title)
		case q.Group.Committed != nil && d.Epoch < uint64(q.Group.Committed.Epoch):
			m.NotRekeyed = append(m.NotRekeyed, title)
		}
	}
}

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

// WaitReason returns why a node's joining or leaving is not complete.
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
	unlocks := slices.ContainsFunc(q.Group.Retiring, func(e quorum.Retiring) bool { return hasNode(e.Holders, nodeID) })
	switch listed := hasNode(q.Committed(), nodeID); {
	case !hasNode(q.Group.Removed, nodeID) && (listed || hasNode(q.proposed(), nodeID)):
		step.Detail = "its member has not been revoked yet"
	case q.Closed:
		step.State, step.Detail = api.StepSkipped, "no member of its quorum remains; erase its disks"
	case listed && q.Group.Pending != nil:
		step.Detail = "its member is revoked; " + q.Waiting
	case listed:
		step.State, step.Detail = api.StepSkipped, "its member is revoked, but the secret is not replaced yet: "+q.Waiting
	case unlocks:
		step.State, step.Detail = api.StepDone, "the secret is replaced; its disks may still open until the other members have connected and deleted their old shares"
	default:
		step.State, step.Detail, step.Command = api.StepDone, "the secret of quorum "+q.Name()+" is replaced", ""
	}
	return step
}

// Members returns the committed and proposed members whose nodes match.
func (q *Quorum) Members(match func(nodeID string) bool) []quorum.MemberID {
	return slices.DeleteFunc(slices.Concat(q.Committed(), q.proposed()), func(id quorum.MemberID) bool { return !match(id.Node()) })
}

// Impacts returns the impact of stopping nodes at once, or none if the quorum can still unlock. Drained
// members count as stopped, because they may be switched off without another check. Locked ones do not
// count either; see quorum.Group.CheckDisruption.
func (q *Quorum) Impacts(nodeIDs []string) []api.Impact {
	c := q.Group.Committed
	if q.Closed || c == nil || c.Threshold == 1 {
		return nil
	}
	o := api.Effect{Minimum: c.Threshold}
	for id, state := range q.Group.Status(q.Reports()).Members {
		switch {
		case state != quorum.Locked && state != quorum.Unlocked:
		case slices.Contains(nodeIDs, id.Node()):
			o.Interrupted++
		case state == quorum.Unlocked && q.Node(id.Node()).State != api.NodeQuiesced:
			o.Available++
		}
	}
	if o.Interrupted == 0 || o.Available >= o.Minimum {
		return nil
	}
	return []api.Impact{{Module: api.QuorumImpactPrefix + q.Name(), Total: len(c.Members), Effect: &o}}
}

// ExpungeImpacts returns the impact of expunging nodes, or none if the quorum keeps a margin.
func (q *Quorum) ExpungeImpacts(nodeIDs []string) []api.Impact {
	c := q.Group.Committed
	if q.Closed || c == nil || c.Threshold == 1 {
		return nil
	}
	o := api.Effect{Minimum: c.Threshold}
	i := api.Impact{Module: api.QuorumImpactPrefix + q.Name(), Effect: &o}
	for id, state := range q.Group.Status(q.Reports()).Members {
		switch n := q.Node(id.Node()); {
		case state == quorum.Revoked, n != nil && n.IsGone():
			continue
		case slices.Contains(nodeIDs, id.Node()):
			i.Ended++
		case state == quorum.Locked, state == quorum.Unlocked:
			o.Available++
		}
		i.Total++
	}
	remaining := i.Total - i.Ended
	// If all the others are there, a new epoch follows at once, and it may have a lower threshold.
	if o.Available == remaining && remaining >= c.Threshold {
		o.Minimum = quorum.Threshold(remaining, false)
	}
	if i.Ended == 0 || remaining == 0 || o.Available > o.Minimum {
		return nil
	}
	return []api.Impact{i}
}
