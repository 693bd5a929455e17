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
	// After an epoch fails, the next waits for retryDelay, doubling up to AbortDelay. Drains and
	// reboots, which wait for a pending epoch, can proceed in between.
	retryDelay = 5 * time.Second
	// AbortDelay is how long automatic changes pause after an operator aborts an epoch.
	AbortDelay = 10 * time.Minute
	// restoreGap skips the epoch numbers that a restore lost and no connected member knows of.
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

// A Stepper changes one quorum, and collects the events.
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

// Step makes the changes that are due.
func (s *Stepper) Step() {
	if s.observe() && s.Group.Pending == nil {
		if err := s.propose(false); err != nil {
			s.Waiting = err.Error()
		}
	}
	s.finish()
}

// StartRotation proposes an epoch now, or returns why it could not commit.
func (s *Stepper) StartRotation(r api.RotateQuorumRequest) error {
	open := s.observe()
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
	case !open:
		return errors.New("all its members have left")
	case s.Group.Pending != nil:
		return fmt.Errorf("epoch %d is unfinished; wait for it, or run muster disk encryption rotate %s --cancel", s.Group.Pending.Epoch, s.Name())
	}
	s.Rotate, s.RetryAt = s.Policy.RecoveryKey, time.Time{}
	if s.Rotate == "" && s.Group.Committed != nil { // a restore lost the policy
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

func (s *Stepper) recordAbort(epoch quorum.Epoch, reason string, delay time.Duration) {
	s.Failures, s.LastAbort, s.RetryAt = s.Failures+1, fmt.Sprintf("epoch %d failed: %s", epoch, reason), s.Now.Add(delay)
	s.record(ActionAbort, map[string]any{"epoch": epoch, "reason": reason})
}

// observe applies the reports and the expunges. It reports whether the quorum is still open.
func (s *Stepper) observe() bool {
	s.Waiting = ""
	if g, changed := s.Group.Adopt(s.Reports(), s.Verify); changed {
		if g.Committed != s.Group.Committed {
			s.Rotate, s.Closed = "", false // the request is older than the certificate
		}
		s.Group, s.Restored = g, false
		s.record(ActionCatchUp, map[string]any{"epoch": s.Group.Status(nil).Epoch, "last_epoch": g.LastEpoch, "members": s.names(s.Committed())})
	}
	for _, id := range slices.Concat(s.Committed(), s.proposed()) {
		// The members of a closed quorum have left gracefully.
		if n := s.Node(id.Node()); n != nil && (n.Policy == api.PolicyExpunged || n.IsGone() && !s.Closed) {
			s.revoke(id)
		}
	}
	reports := s.Reports()
	s.decide(reports)
	s.revokeTakenOver(reports)
	stays := func(id quorum.MemberID) bool {
		n := s.Node(id.Node())
		return s.seatHolder(id) != "" && (n == nil || !n.ReadyToLeave)
	}
	if !s.Closed && s.Group.Committed != nil && s.Group.Pending == nil && !slices.ContainsFunc(s.Committed(), stays) {
		s.Closed = true
		s.record(ActionClose, map[string]any{"epoch": s.Group.Committed.Epoch})
	}
	s.followLabel()
	return !s.Closed
}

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

// revokeTakenOver revokes the members that stayed behind on a node's former machine. It waits for
// the new machine to report another key, because that may have the old system disk and so be the
// same member, and for K other members, because otherwise the old share may still be needed.
func (s *Stepper) revokeTakenOver(reports quorum.Reports) {
	// The old member has no report, so it is not part of the margin.
	if status := s.Group.Status(reports); s.Closed || status.Standalone || status.Margin < 0 {
		return
	}
	for _, id := range s.Committed() {
		n, machine := s.Node(id.Node()), s.Machines[id]
		if n == nil || machine == "" || machine == n.ServerUUID || s.Group.Revoked.Has(id) || !s.canJoin(n) || n.Report.Member == id {
			continue
		}
		s.revoke(id)
		successors := map[quorum.MemberID]quorum.MemberID{id: n.Report.Member}
		maps.Copy(successors, s.Successors)
		s.Successors = successors
	}
}

// seatHolder returns the member that holds the place of a committed one, or "" if it is vacant.
func (s *Stepper) seatHolder(id quorum.MemberID) quorum.MemberID {
	if !s.Group.Revoked.Has(id) {
		return id
	}
	if n := s.Node(id.Node()); n != nil && !n.IsGone() {
		return s.Successors[id]
	}
	return ""
}

func (s *Stepper) canJoin(n *Node) bool {
	return n.isConnected() && !slices.Contains(s.Group.Removed, n.Report.Member)
}

func (s *Stepper) decide(reports quorum.Reports) {
	pending := s.Group.Pending
	var d quorum.Decision
	if s.Group, d = s.Group.Decide(reports, s.Now, s.Sign); pending == nil {
		return
	}
	switch reason := s.withNames(d.Reason, pending.Members); d.Outcome {
	case quorum.Waiting:
		s.Waiting = reason
	case quorum.Aborted:
		s.recordAbort(pending.Epoch, reason, backoff.Delay(retryDelay, AbortDelay, s.Failures))
	case quorum.Committed:
		s.Failures, s.LastAbort, s.RetryAt = 0, "", time.Time{}
		if s.Rotate == pending.Recipient && pending.Threshold == quorum.Threshold(len(pending.Members), s.Policy.AllowStandalone) {
			s.Rotate = ""
		}
		s.record(ActionCommit, map[string]any{"epoch": pending.Epoch, "threshold": pending.Threshold, "members": s.names(pending.Members)})
	}
}

// followLabel makes the quorum admit the label value that all its members have. That changes when
// a rack is renamed, or the policy gets another label.
func (s *Stepper) followLabel() {
	var values []string
	for i := range s.Nodes {
		if n := &s.Nodes[i]; !n.IsGone() && hasNode(s.Committed(), n.ID) {
			values = append(values, LabelValue(s.Policy, n.Labels))
		}
	}
	if values = slices.Compact(values); len(values) == 1 && values[0] != "" {
		s.LabelValue = values[0]
	}
}

// A roster groups the members of the next epoch by what happens to them.
type roster struct{ staying, joining, leaving []quorum.MemberID }

func (s *Stepper) roster() (r roster) {
	for _, committed := range s.Committed() {
		switch id, n := s.seatHolder(committed), s.Node(committed.Node()); {
		case id == "":
		case n != nil && n.ReadyToLeave:
			r.leaving = append(r.leaving, id)
		case n != nil && s.canJoin(n) && s.mayRejoin(n): // with another key if it lost its state
			r.staying = append(r.staying, n.Report.Member)
		default: // even if the database lost the node, because its disks need the quorum
			r.staying = append(r.staying, id)
		}
	}
	for i := range s.Nodes {
		n := &s.Nodes[i]
		if s.canJoin(n) && s.isNewNode(n) && n.IsCovered(s.Policy) && LabelValue(s.Policy, n.Labels) == s.LabelValue &&
			len(r.staying)+len(r.joining) < quorum.MaxMembers {
			r.joining = append(r.joining, n.Report.Member)
		}
	}
	return r
}

// isNewNode reports whether a connected node is new to the quorum. A restore can bring back a node
// that was expunged, and it must not return with a new key. A new node that reports a later
// epoch than the database has counts only after a restore, when that can be true and must delay the proposal.
func (s *Stepper) isNewNode(n *Node) bool {
	ahead := n.Report.Claim() == s.Name() && n.Report.State.Committed > s.committedEpoch()
	return !hasNode(s.Committed(), n.ID) && !hasNode(s.Group.Removed, n.ID) && (!ahead || s.Restored)
}

// propose starts an epoch if one is needed, or returns why it cannot.
func (s *Stepper) propose(force bool) error {
	i := slices.IndexFunc(s.Nodes, func(n Node) bool { return !n.IsGone() && n.Report.Claim() == s.Name() })
	if i >= 0 && s.Group.Committed == nil && s.Restored {
		return fmt.Errorf("%s knows of an epoch that the database lost, and has not sent a valid certificate; if this lasts, restore a newer backup", s.titles(s.Nodes[i].Report.Member))
	}
	r, urgent := s.roster(), len(s.Group.Revoked) > 0
	if urgent && s.Failures%2 == 1 && len(r.staying) > 1 { // a faulty new node must not delay an expunge forever
		r.joining = nil
	}
	members, minSize := slices.Concat(r.staying, r.joining), minMembers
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
	if s.Group.Committed != nil && s.Rotate == "" && slices.Equal(members, s.Committed()) {
		return blocked
	}
	if s.Group.Committed == nil && len(members) < minMembers && (len(members) == 0 || !s.Policy.AllowStandalone) {
		return fmt.Errorf("%d of the %d nodes that it needs are connected; add nodes, or run muster disk encryption enable --allow-standalone", len(members), minMembers)
	}
	if wait := s.RetryAt.Sub(s.Now); wait > 0 && wait <= AbortDelay { // a later time came from a clock that was ahead
		return fmt.Errorf("%s; the next attempt is at %s, or run muster disk encryption rotate %s", s.LastAbort, s.RetryAt.UTC().Format(time.RFC3339), s.Name())
	}
	g, reports := s.Group, s.Reports()
	change := quorum.Change{Members: members, Recipient: s.Rotate, AllowStandalone: s.Policy.AllowStandalone, AllowNoMargin: force}
	if g.Committed == nil {
		change.Recipient = s.Policy.RecoveryKey
	}
	if s.Restored {
		g.LastEpoch += restoreGap
	}
	g, err := g.Propose(change, reports, s.Now, s.Sign)
	if err != nil {
		return errors.New(s.withNames(cmp.Or(errors.Unwrap(err), err).Error(), members))
	}
	p := g.Pending
	if err := s.checkAvailability(p, reports, force || urgent); err != nil {
		return err
	}
	s.Group, s.Restored, s.Waiting = g, false, fmt.Sprintf("coordinator %s has not reported epoch %d", s.titles(p.Coordinator), p.Epoch)
	s.record(ActionPropose, map[string]any{"epoch": p.Epoch, "threshold": p.Threshold, "members": s.names(members), "recovery_key": p.Recipient, "forced": force})
	return nil
}

// checkAvailability returns an error if p cannot commit, or would leave too few members once the
// drained ones are switched off.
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
		return fmt.Errorf("a new epoch needs %d of its %d members, and %d are connected; away: %s; %s", p.Required, len(p.Members), present, s.titles(disconnected...), next)
	case !ignoreDrains && p.Threshold > 1 && present-len(drained) < p.Threshold:
		return fmt.Errorf("a new epoch would need %d members to unlock, and only %d are in service; drained: %s%s",
			p.Threshold, present-len(drained), s.titles(drained...), work.DrainExit(drained[0].Node()).Suffix())
	}
	return nil
}

// finish derives the standings and the peers from the group.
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
	if s.Machines = machines; len(s.Group.Revoked) == 0 {
		s.Successors = nil
	}
	known := s.Peers
	s.Peers = nil
	for _, id := range slices.Compact(slices.Sorted(slices.Values(slices.Concat(s.Committed(), s.proposed())))) {
		i := slices.IndexFunc(known, func(p api.QuorumPeer) bool { return p.Member == string(id) })
		switch n := s.Node(id.Node()); {
		case s.Group.Revoked.Has(id):
		case n != nil && n.Report != nil && n.Report.Member == id && len(n.Report.Addresses) > 0:
			s.Peers = append(s.Peers, api.QuorumPeer{Member: string(id), Addresses: n.Report.Addresses})
		case i >= 0:
			s.Peers = append(s.Peers, known[i])
		}
	}
}
