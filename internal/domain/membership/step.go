package membership

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/backoff"
	"muster.internal/internal/domain/quorum"
	"muster.internal/internal/domain/work"
)

const (
	// retryDelay is the pause after an epoch has failed. It doubles with each failure, up to AbortDelay.
	// Drains and reboots wait while an epoch is pending, so the pause lets them proceed.
	retryDelay = 5 * time.Second
	// AbortDelay is how long automatic changes pause after an operator aborts an epoch.
	AbortDelay = 10 * time.Minute
	// restoreGap is how many epoch numbers the first proposal after a restore skips. The lost part of the
	// database may have used numbers that no connected member knows of.
	restoreGap = 1000
)

// Audit actions.
const (
	ActionPropose = "propose_epoch"
	ActionCommit  = "commit_epoch"
	ActionAbort   = "abort_epoch"
	ActionRevoke  = "revoke_member"
	ActionCatchUp = "catch_up"
	ActionClose   = "close"
)

// An Event is a change for the audit log.
type Event struct {
	Action string
	Detail map[string]any
}

// A Stepper advances the state of one quorum, and collects its changes in Events for the audit log.
type Stepper struct {
	*Quorum
	Policy api.QuorumPolicy
	Now    time.Time
	Sign   quorum.Signer
	Verify quorum.Verifier

	Events []Event
}

func (s *Stepper) record(action string, detail map[string]any) {
	s.Events = append(s.Events, Event{action, detail})
}

// Step applies the nodes' reports, commits or aborts a pending epoch, and proposes a new epoch if one is
// needed. If a needed change cannot proceed, it stores the reason in Waiting.
func (s *Stepper) Step() {
	isOpen := s.observe()
	if isOpen && s.Group.Pending == nil {
		if err := s.propose(false); err != nil {
			s.Waiting = err.Error()
		}
	}
	s.finish()
}

// StartRotation handles an operator's request to replace the disk encryption secret that the quorum's
// members share. It does so by proposing a new epoch, which is a new secret with its list of members.
//
// It first revokes the members in r.Revoke. Only a member whose node is missing from the database, as can
// happen after a restore, may be revoked this way. StartRotation returns an error if no epoch can be
// proposed now, for example because too few members are connected for the epoch to take effect.
func (s *Stepper) StartRotation(r api.RotateQuorumRequest) error {
	isOpen := s.observe()
	for _, node := range r.Revoke {
		i := slices.IndexFunc(s.Committed(), func(id quorum.MemberID) bool { return id.Node() == node })
		switch {
		case i < 0:
			return fmt.Errorf("%.64q is not the node ID of a member", node)
		case s.Node(node) != nil:
			return fmt.Errorf("node %s is in the database; remove or expunge it instead", s.Node(node).Title())
		}
		s.revoke(s.Committed()[i])
	}
	switch {
	case !isOpen:
		return errors.New("all its members have left")
	case s.Group.Pending != nil:
		return fmt.Errorf("epoch %d is unfinished; wait for it, or run muster disk encryption rotate %s --cancel",
			s.Group.Pending.Epoch, s.Name())
	}
	s.Rotate, s.RetryAt = s.Policy.RecoveryKey, time.Time{}
	if s.Rotate == "" && s.Group.Committed != nil { // a restore has lost the policy, so keep the current recovery key
		s.Rotate = s.Group.Committed.Recipient
	}
	err := s.propose(r.Force)
	s.finish()
	return err
}

// Abort gives up the pending epoch, and any rotation that was requested.
func (s *Stepper) Abort(epoch quorum.Epoch) (err error) {
	if s.Group, err = s.Group.Abort(epoch); err != nil {
		return err
	}
	s.Rotate = ""
	s.recordAbort(epoch, "an operator aborted it", AbortDelay)
	s.Step()
	return nil
}

// recordAbort records that an epoch has failed, and postpones the next attempt by delay.
func (s *Stepper) recordAbort(epoch quorum.Epoch, reason string, delay time.Duration) {
	s.Failures++
	s.LastAbort = fmt.Sprintf("epoch %d failed: %s", epoch, reason)
	s.RetryAt = s.Now.Add(delay)
	s.record(ActionAbort, map[string]any{"epoch": epoch, "reason": reason})
}

// observe updates the quorum from the nodes' reports and states, without proposing an epoch. It reports
// whether the quorum is still open.
func (s *Stepper) observe() bool {
	s.Waiting = ""

	// After a restore of the database, catch up with what the members know.
	if g, changed := s.Group.Adopt(s.Reports(), s.Verify); changed {
		if g.Committed != s.Group.Committed {
			s.Rotate, s.Closed = "", false // the adopted certificate is newer than these values
		}
		s.Group, s.Restored = g, false
		s.record(ActionCatchUp, map[string]any{
			"epoch": s.Group.Status(nil).Epoch, "last_epoch": g.LastEpoch, "members": s.names(s.Committed()),
		})
	}

	// Revoke the members whose nodes have left the fleet. In a closed quorum only an expunged node counts,
	// because the other members were removed gracefully.
	for _, id := range slices.Concat(s.Committed(), s.proposed()) {
		n := s.Node(id.Node())
		if n == nil {
			continue
		}
		if n.Policy == api.PolicyExpunged || (n.IsGone() && !s.Closed) {
			s.revoke(id)
		}
	}

	reports := s.Reports()
	s.decide(reports)
	s.revokeTakenOver(reports)

	// Close the quorum once none of its members stays.
	stays := func(id quorum.MemberID) bool {
		n := s.Node(id.Node())
		return s.seatHolder(id) != "" && (n == nil || !n.ReadyToLeave)
	}
	mayClose := !s.Closed && s.Group.Committed != nil && s.Group.Pending == nil
	if mayClose && !slices.ContainsFunc(s.Committed(), stays) {
		s.Closed = true
		s.record(ActionClose, map[string]any{"epoch": s.Group.Committed.Epoch})
	}
	s.followLabel()
	return !s.Closed
}

// revoke revokes a member unless it was already removed. That aborts a pending epoch that lists the member.
// It also ends any pause between attempts, so that an epoch without the member is proposed at once.
func (s *Stepper) revoke(id quorum.MemberID) {
	if slices.Contains(s.Group.Removed, id) {
		return
	}
	pending := s.Group.Pending
	s.Group = s.Group.Revoke(id, s.Sign)
	s.record(ActionRevoke, map[string]any{"node_id": id.Node(), "member": id})
	if pending != nil && s.Group.Pending == nil {
		s.recordAbort(pending.Epoch, s.titles(id)+" was revoked", 0)
	}
	s.RetryAt = time.Time{}
}

// revokeTakenOver revokes the old member of each node that other hardware has taken over, because that
// member's share stayed behind on the former machine. It records the node's new member as the successor.
func (s *Stepper) revokeTakenOver(reports quorum.Reports) {
	// Wait until enough other members are available to unlock, because otherwise the old share may still be
	// needed. status.Margin is the number of members to spare. It omits the old member, which has no report.
	if status := s.Group.Status(reports); s.Closed || status.Standalone || status.Margin < 0 {
		return
	}
	for _, id := range s.Committed() {
		n, machine := s.Node(id.Node()), s.Machines[id]
		isTakenOver := n != nil && machine != "" && machine != n.ServerUUID
		if !isTakenOver || s.Group.Revoked.Has(id) {
			continue
		}
		// Wait for the new machine to report another key. If it has the old system disk, it is the same member.
		if !s.canJoin(n) || n.Report.Member == id {
			continue
		}
		s.revoke(id)
		successors := map[quorum.MemberID]quorum.MemberID{id: n.Report.Member}
		maps.Copy(successors, s.Successors)
		s.Successors = successors
	}
}

// seatHolder returns the member that takes the place of the given committed member in the next epoch.
// That is the member itself, or its successor if it was revoked because other hardware took over its
// node. The result is "" for any other revoked member.
func (s *Stepper) seatHolder(id quorum.MemberID) quorum.MemberID {
	if !s.Group.Revoked.Has(id) {
		return id
	}
	if n := s.Node(id.Node()); n != nil && !n.IsGone() {
		return s.Successors[id]
	}
	return ""
}

// canJoin reports whether the node is connected with a member key that was never removed from the quorum.
func (s *Stepper) canJoin(n *Node) bool {
	return n.isConnected() && !slices.Contains(s.Group.Removed, n.Report.Member)
}

// decide commits or aborts the pending epoch if the reports or its deadline call for that, and records
// the outcome.
func (s *Stepper) decide(reports quorum.Reports) {
	pending := s.Group.Pending
	var d quorum.Decision
	s.Group, d = s.Group.Decide(reports, s.Now, s.Sign) // also updates the retiring epochs
	if pending == nil {
		return
	}
	switch reason := s.withNames(d.Reason, pending.Members); d.Outcome {
	case quorum.Waiting:
		s.Waiting = reason
	case quorum.Aborted:
		s.recordAbort(pending.Epoch, reason, backoff.Delay(retryDelay, AbortDelay, s.Failures))
	case quorum.Committed:
		s.Failures = 0
		s.LastAbort = ""
		s.RetryAt = time.Time{}
		// A requested rotation is done only if the epoch has the requested key and the policy's threshold.
		if s.Rotate == pending.Recipient && pending.Threshold == quorum.Threshold(len(pending.Members), s.Policy.AllowStandalone) {
			s.Rotate = ""
		}
		s.record(ActionCommit, map[string]any{
			"epoch": pending.Epoch, "threshold": pending.Threshold, "members": s.names(pending.Members),
		})
	}
}

// followLabel sets the quorum's label value, by which new nodes are assigned to it, to the value that all
// its members share. That value changes when a rack is renamed, or when the policy names another label.
func (s *Stepper) followLabel() {
	var values []string
	for i := range s.Nodes {
		if n := &s.Nodes[i]; !n.IsGone() && hasNode(s.Committed(), n.ID) {
			values = append(values, LabelValue(s.Policy, n.Labels))
		}
	}
	values = slices.Compact(values)
	if len(values) == 1 && values[0] != "" {
		s.LabelValue = values[0]
	}
}

// A roster lists the members that stay in the quorum, join it and leave it with the next epoch.
type roster struct{ staying, joining, leaving []quorum.MemberID }

func (s *Stepper) roster() (r roster) {
	for _, committed := range s.Committed() {
		switch id, n := s.seatHolder(committed), s.Node(committed.Node()); {
		case id == "": // the member was revoked, and has no successor
		case n != nil && n.ReadyToLeave:
			r.leaving = append(r.leaving, id)
		case n != nil && s.canJoin(n) && s.mayRejoin(n):
			// Use the key that the node reports now, which is a new key if the node has lost its state.
			r.staying = append(r.staying, n.Report.Member)
		default:
			// Keep the member even if a restore has lost its node, because the node's disks need the quorum.
			r.staying = append(r.staying, id)
		}
	}
	for i := range s.Nodes {
		n := &s.Nodes[i]
		if len(r.staying)+len(r.joining) >= quorum.MaxMembers {
			break
		}
		if s.canJoin(n) && s.isNewNode(n) && s.selects(s.Policy, n) {
			r.joining = append(r.joining, n.Report.Member)
		}
	}
	return r
}

// isNewNode reports whether a connected node may be proposed as a new member of the quorum.
func (s *Stepper) isNewNode(n *Node) bool {
	// A restore can bring back a node that was expunged, and that node must not return with a new key.
	if hasNode(s.Committed(), n.ID) || hasNode(s.Group.Removed, n.ID) {
		return false
	}
	// Leave out a node that claims a later epoch than the database has. After a restore the claim can be
	// true, so then the node is included, which makes the proposal fail until the database has caught up.
	isAhead := n.Report.Claim() == s.Name() && n.Report.State.Committed > s.committedEpoch()
	return !isAhead || s.Restored
}

// propose proposes a new epoch if the membership must change or a rotation was requested. It returns an
// error that says why a needed change cannot start. The argument force allows a quorum of two members,
// and an epoch that commits with no member to spare or depends on drained members.
func (s *Stepper) propose(force bool) error {
	// Do not start the quorum afresh after a restore while a node says that it already has an epoch.
	i := slices.IndexFunc(s.Nodes, func(n Node) bool { return !n.IsGone() && n.Report.Claim() == s.Name() })
	if i >= 0 && s.Group.Committed == nil && s.Restored {
		return fmt.Errorf("%s knows of an epoch that the database lost, and has not sent a valid certificate; "+
			"if this lasts, restore a newer backup", s.titles(s.Nodes[i].Report.Member))
	}

	// Choose the members. Replacing the secret is urgent after a revocation, so then every second attempt
	// leaves out the new nodes, in case one of them is what makes the epoch fail.
	r := s.roster()
	urgent := len(s.Group.Revoked) > 0
	if urgent && s.Failures%2 == 1 && len(r.staying) > 1 {
		r.joining = nil
	}
	members := slices.Concat(r.staying, r.joining)

	// Keep as many of the leaving members as the minimum size requires.
	minSize := minMembers
	if s.Policy.AllowStandalone {
		minSize = 1
	} else if force {
		minSize = 2
	}
	var blocked error
	if kept := min(len(r.leaving), minSize-len(members)); kept > 0 {
		members = append(members, r.leaving[:kept]...)
		blocked = fmt.Errorf("removing %s would leave fewer than %d members; add a node first, or remove all the members%s",
			s.titles(r.leaving[:kept]...), minSize, work.RemovalExit(r.leaving[0].Node()).Suffix())
	}
	slices.Sort(members)

	// Stop if nothing would change, if the first epoch lacks members, or if the last failure is too recent.
	if s.Group.Committed != nil && s.Rotate == "" && slices.Equal(members, s.Committed()) {
		return blocked // nil unless a member had to be kept
	}
	canStart := len(members) >= minMembers || (len(members) > 0 && s.Policy.AllowStandalone)
	if s.Group.Committed == nil && !canStart {
		return fmt.Errorf("%d of the %d nodes that it needs are connected; "+
			"add nodes, or run muster disk encryption enable --allow-standalone", len(members), minMembers)
	}
	// A RetryAt that is more than AbortDelay away came from a clock that was ahead, and is ignored.
	if wait := s.RetryAt.Sub(s.Now); wait > 0 && wait <= AbortDelay {
		return fmt.Errorf("%s; the next attempt is at %s, or run muster disk encryption rotate %s",
			s.LastAbort, s.RetryAt.UTC().Format(time.RFC3339), s.Name())
	}

	// Propose on a copy of the group, and keep the copy only if the epoch can commit.
	g, reports := s.Group, s.Reports()
	change := quorum.Change{
		Members: members, Recipient: s.Rotate, AllowStandalone: s.Policy.AllowStandalone, AllowNoMargin: force,
	}
	if g.Committed == nil {
		change.Recipient = s.Policy.RecoveryKey
	}
	if s.Restored {
		g.LastEpoch += restoreGap
	}
	g, err := g.Propose(change, reports, s.Now, s.Sign)
	if err != nil {
		cause := cmp.Or(errors.Unwrap(err), err) // without the prefix that names the quorum
		return errors.New(s.withNames(cause.Error(), members))
	}
	p := g.Pending
	if err := s.checkAvailability(p, reports, force || urgent); err != nil {
		return err
	}
	s.Group = g
	s.Restored = false
	s.Waiting = fmt.Sprintf("coordinator %s has not reported epoch %d", s.titles(p.Coordinator), p.Epoch)
	s.record(ActionPropose, map[string]any{
		"epoch":        p.Epoch,
		"threshold":    p.Threshold,
		"members":      s.names(members),
		"recovery_key": p.Recipient,
		"forced":       force,
	})
	return nil
}

// checkAvailability returns an error if too few members are connected for the epoch p to commit. Unless
// ignoreDrains is set, it also returns an error if the epoch could not be unlocked once its drained
// members are switched off.
func (s *Stepper) checkAvailability(p *quorum.Pending, reports quorum.Reports, ignoreDrains bool) error {
	var disconnected, drained []quorum.MemberID
	for _, id := range p.Members {
		if _, connected := reports[id]; !connected {
			disconnected = append(disconnected, id)
		} else if s.Node(id.Node()).Policy == api.PolicyQuiesce {
			drained = append(drained, id)
		}
	}
	switch present := len(p.Members) - len(disconnected); {
	case present < p.Required:
		next := "start them, or expunge those that are lost, as in muster " + work.LostNodeExit(disconnected[0].Node()).Command
		if present >= p.Threshold {
			next = "start them, expunge those that are lost, or run muster disk encryption rotate " + s.Name() + " --force"
		}
		return fmt.Errorf("a new epoch needs %d of its %d members, and %d are connected; away: %s; %s",
			p.Required, len(p.Members), present, s.titles(disconnected...), next)
	case !ignoreDrains && p.Threshold > 1 && present-len(drained) < p.Threshold:
		return fmt.Errorf("a new epoch would need %d members to unlock, and only %d are in service; drained: %s%s",
			p.Threshold, present-len(drained), s.titles(drained...), work.DrainExit(drained[0].Node()).Suffix())
	}
	return nil
}

// finish updates the fields that are derived from s.Group: each node's Standing (whether it is joining,
// a member or leaving), the machine of each member, and the members' addresses.
func (s *Stepper) finish() {
	for i := range s.Nodes {
		n := &s.Nodes[i]
		committed, proposed := hasNode(s.Committed(), n.ID), hasNode(s.proposed(), n.ID)
		switch {
		case committed && s.Closed:
			n.Standing = Left
		case committed && s.Group.Pending != nil && !proposed:
			n.Standing = Leaving
		case committed:
			n.Standing = Member
		case proposed:
			n.Standing = Proposed
		case hasNode(s.Group.Removed, n.ID):
			n.Standing = Left
		default:
			n.Standing = Candidate
		}
	}

	machines := map[quorum.MemberID]string{}
	for _, id := range s.Committed() {
		if n := s.Node(id.Node()); n != nil {
			machines[id] = cmp.Or(s.Machines[id], n.ServerUUID)
		}
	}
	s.Machines = machines
	if len(s.Group.Revoked) == 0 {
		s.Successors = nil
	}

	// List the addresses of all members that are not revoked. A member that reports no addresses keeps
	// those that were known before.
	known := s.Peers
	s.Peers = nil
	members := slices.Concat(s.Committed(), s.proposed())
	slices.Sort(members)
	for _, id := range slices.Compact(members) {
		i := slices.IndexFunc(known, func(p api.QuorumPeer) bool { return p.Member == string(id) })
		n := s.Node(id.Node())
		hasReport := n != nil && n.Report != nil && n.Report.Member == id
		switch {
		case s.Group.Revoked.Has(id):
		case hasReport && len(n.Report.Addresses) > 0:
			s.Peers = append(s.Peers, api.QuorumPeer{Member: string(id), Addresses: n.Report.Addresses})
		case i >= 0:
			s.Peers = append(s.Peers, known[i])
		}
	}
}
