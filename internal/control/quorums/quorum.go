package quorums

import (
	"cmp"
	"context"
	"encoding/json"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/membership"
	"muster.internal/internal/domain/quorum"
)

var waitingNodesQuery = db.Define("quorum-members/waiting", store.SelectQuorumNodes+`
 WHERE state <> 'decommissioned' AND ($1 OR `+store.HasEncryptedDisksSQL+`) AND NOT EXISTS (SELECT 1 FROM quorum_members m WHERE m.node_id = nodes.node_id AND m.quorum <> '')
 AND `+store.CanJoinQuorumSQL)

// QuorumStatus returns the policy, the quorums, and the nodes that wait for one.
func (s *Service) QuorumStatus(ctx context.Context, f api.QuorumFilter) (out api.QuorumStatus, err error) {
	err = s.Snapshot(ctx, "reading the quorums", func(r *db.ReadTx) (err error) {
		out = api.QuorumStatus{Quorums: []api.Quorum{}}
		if out.Policy, err = store.FindQuorumPolicy(r); err != nil {
			return err
		}
		names := []string{f.Name}
		if f.Name == "" {
			names, err = findStrings(r, openNamesQuery)
		} else {
			names[0], err = resolve(r, f.Name)
		}
		if err != nil {
			return err
		}
		full := map[string]bool{}
		for _, name := range names {
			q, err := store.FindQuorum(r, name)
			if err != nil {
				return err
			}
			if err := store.LinkNodes(r, q.Nodes, s.MarkConnected); err != nil {
				return err
			}
			described, err := describe(r, out.Policy, &q.Quorum)
			if err != nil {
				return err
			}
			out.Quorums, full[q.LabelValue] = append(out.Quorums, described), full[q.LabelValue] || q.IsFull()
		}
		if f.Name != "" || out.Policy == (api.QuorumPolicy{}) {
			return nil
		}
		return s.addWaiting(r, &out, full)
	})
	return out, err
}

func describe(from db.Querier, p api.QuorumPolicy, q *membership.Quorum) (_ api.Quorum, err error) {
	disks := map[string][]api.NodeDisk{}
	for i := 0; err == nil && i < len(q.Nodes); i++ {
		if n := &q.Nodes[i]; !n.IsGone() {
			disks[n.ID], err = store.FindNodeDisks(from, n.ID)
		}
	}
	return q.Describe(p, disks), err
}

func (s *Service) addWaiting(r *db.ReadTx, out *api.QuorumStatus, full map[string]bool) error {
	all, err := store.FindQuorumNodes(r, waitingNodesQuery, out.Policy.Enabled)
	if err != nil {
		return err
	}
	all = slices.DeleteFunc(all, func(n membership.Node) bool { return !n.IsCovered(out.Policy) })
	out.WaitingTotal, all = len(all), all[:min(len(all), api.MaxQuorumWaiting)]
	err = store.LinkNodes(r, all, s.MarkConnected)
	for _, n := range all {
		out.Waiting = append(out.Waiting, api.QuorumMember{NodeID: n.ID, Node: cmp.Or(n.Hostname, n.Serial, n.ID), State: api.MemberJoining,
			Detail: membership.UnassignedReason(out.Policy, &n.Node, func(value string) bool { return full[value] })})
	}
	return err
}

// change applies an operator's change to a quorum.
func (s *Service) change(ctx context.Context, now time.Time, by api.Caller, ref string, apply func(*edit) error) (out api.Quorum, err error) {
	err = s.Write(ctx, "changing a quorum", now, by, func(t *store.Tx) error {
		name, err := resolve(t, ref)
		if err != nil {
			return err
		}
		e, err := s.beginEdit(t, t.Now, name)
		if err != nil {
			return err
		} else if e == nil {
			return t.LostRace()
		}
		if err := apply(e); err != nil {
			return err
		}
		if out, err = describe(t, e.Policy, e.Quorum); err != nil {
			return err
		}
		return e.save(t)
	})
	return out, err
}

// RotateQuorum proposes an epoch with a new secret.
func (op Operations) RotateQuorum(ctx context.Context, name string, r api.RotateQuorumRequest) (api.Quorum, error) {
	if err := op.History.CheckNotRecovering(ctx); err != nil { // the members may know of a newer epoch
		return api.Quorum{}, err
	}
	return op.change(ctx, op.Now(), op.by, name, func(e *edit) error {
		if err := e.StartRotation(r); err != nil {
			return api.Problemf(api.CodeConflict, "cannot start a new epoch of quorum %s: %v", e.Name(), err)
		}
		return nil
	})
}

// AbortQuorumEpoch gives up an unfinished epoch.
func (op Operations) AbortQuorumEpoch(ctx context.Context, name string, r api.AbortEpochRequest) (api.Quorum, error) {
	if err := op.History.CheckNotRecovering(ctx); err != nil { // the epoch may have committed
		return api.Quorum{}, err
	}
	return op.change(ctx, op.Now(), op.by, name, func(e *edit) error {
		if err := e.Abort(quorum.Epoch(r.Epoch)); err != nil {
			return api.Problemf(api.CodeConflict, "%v; see muster quorum status %s", err, e.Name())
		}
		return nil
	})
}

// QuorumCertificate returns the certificate of a quorum's committed epoch.
func (s *Service) QuorumCertificate(ctx context.Context, ref string) (out api.QuorumCertificate, err error) {
	err = s.Snapshot(ctx, "reading a quorum's certificate", func(r *db.ReadTx) error {
		name, err := resolve(r, ref)
		if err != nil {
			return err
		}
		q, err := store.FindQuorumRecord(r, name)
		if err != nil {
			return err
		}
		if q.Group.Committed == nil {
			return api.Problemf(api.CodeConflict, "quorum %s has no certificate, because it has not formed yet; see muster quorum status", name)
		}
		out = api.QuorumCertificate{Quorum: name, Epoch: uint64(q.Group.Committed.Epoch)}
		out.Certificate, err = json.Marshal(q.Group.Committed)
		return err
	})
	return out, err
}

// AddQuorum adds a node's part in its quorum to d, whose other expunge steps must be set.
func (s *Service) AddQuorum(ctx context.Context, d *api.NodeDetail) error {
	member, step, err := s.NodeQuorum(ctx, &d.Node)
	d.Quorum = member
	if step != nil && len(d.ExpungeSteps) > 0 {
		d.ExpungeSteps = slices.Insert(d.ExpungeSteps, 2, *step) // after the credential
	}
	return err
}

// NodeQuorum returns a node's part in its quorum, and if the node is expunged, that step of the
// expunge. Each is nil if it does not apply.
func (s *Service) NodeQuorum(ctx context.Context, n *api.Node) (member *api.QuorumMember, step *api.ExpungeStep, err error) {
	err = s.Snapshot(ctx, "reading a node's quorum", func(r *db.ReadTx) error {
		member, step = nil, nil
		p, err := store.FindQuorumPolicy(r)
		if err != nil {
			return err
		}
		name, standing, err := store.FindStanding(r, n.ID)
		if err != nil {
			return err
		}
		if name == "" {
			if (&membership.Node{Node: *n}).IsCovered(p) {
				member, err = describeUnassigned(r, p, n)
			}
			return err
		}
		q, err := store.FindQuorum(r, name)
		if q == nil {
			return err
		}
		if n.Policy == api.PolicyExpunged && standing != membership.Candidate {
			step = new(q.ExpungeStep(n.ID))
		}
		err = store.LinkNodes(r, q.Nodes, s.MarkConnected)
		for _, m := range q.Describe(p, nil).Members {
			if m.NodeID != n.ID {
				continue
			}
			member = &m
			if m.State == api.MemberJoining || n.Policy == api.PolicyGracefulRemove && standing.BlocksRemoval() && q.Waiting != "" {
				m.Detail = q.WaitReason(p, n.ID)
			}
		}
		return err
	})
	return member, step, err
}

func describeUnassigned(from db.Querier, p api.QuorumPolicy, n *api.Node) (*api.QuorumMember, error) {
	if must, err := store.MustJoinQuorum(from, n.ID); err != nil || !must {
		return nil, err
	}
	names, err := findStrings(from, byLabelQuery, membership.LabelValue(p, n.Labels))
	var q *store.Quorum
	if len(names) > 0 {
		q, err = store.FindQuorum(from, names[0])
	}
	return &api.QuorumMember{NodeID: n.ID, Node: cmp.Or(n.Hostname, n.Serial, n.ID), State: api.MemberJoining,
		Detail: membership.UnassignedReason(p, n, func(string) bool { return q != nil && q.IsFull() })}, err
}
