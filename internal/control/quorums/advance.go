package quorums

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/membership"
	"muster.internal/internal/domain/quorum"
)

var (
	dueQuery        = db.Define("quorums/due", `SELECT name FROM quorums WHERE due ORDER BY name`)
	unassignedQuery = db.Define("quorum-members/unassigned", selectQuorumNodes+`
 WHERE node_id IN (SELECT node_id FROM quorum_members WHERE quorum = '' AND report <> '')
 AND state <> 'decommissioned' AND policy <> 'expunged'`)
	assignNewQuery  = db.Define("quorum-members/assign-new", `UPDATE quorum_members SET quorum = $2 WHERE node_id = $1 AND quorum = ''`)
	markDueQuery    = db.Define("quorums/mark-due", `UPDATE quorums SET rev = rev + 1, due = TRUE WHERE name = $1 AND rev = $2`)
	lockPolicyQuery = db.Define("quorum-policy/lock", `UPDATE quorum_policy SET id = id WHERE id = 1`)
)

// AdvanceEpochs reviews the quorums that are marked as due, and proposes, commits or aborts their epochs
// (the numbered versions of a quorum's membership). It starts a write transaction only for a quorum that the
// review changes.
func (s *Service) AdvanceEpochs(ctx context.Context, now time.Time) error {
	due, err := db.Load(ctx, s.Read, "finding quorums to review", func(r *db.ReadTx) ([]string, error) {
		return db.Select[string](r, dueQuery)
	})
	for _, name := range due {
		err = errors.Join(err, s.advance(ctx, now, name))
	}
	return err
}

// advance proposes, commits or aborts an epoch of the named quorum, if one of these steps is due. It decides
// in a read-only snapshot first, and decides again in a write transaction only if there is something to save.
func (s *Service) advance(ctx context.Context, now time.Time, name string) error {
	// step returns nil if the quorum does not exist or needs no change.
	step := func(from db.Querier) (*edit, error) {
		e, err := s.beginEdit(from, now, name)
		if err != nil {
			return nil, err
		}
		if e == nil {
			return nil, nil
		}
		e.Step()
		if !e.hasChanged() {
			return nil, nil
		}
		return e, nil
	}
	var changed *edit
	if err := s.Snapshot(ctx, "reviewing a quorum", func(r *db.ReadTx) (err error) {
		changed, err = step(r)
		return err
	}); err != nil {
		return err
	}
	if changed == nil {
		return nil
	}
	return s.Write(ctx, "changing a quorum", now, api.SystemCaller, func(t *store.Tx) error {
		e, err := step(t)
		if err != nil {
			return err
		}
		if e == nil {
			return nil
		}
		return e.save(t)
	})
}

// A destination says to which quorum a node is to be assigned. Only one field is set. The field claim
// names the quorum that the node says it already belongs to, and whose signed certificate it has presented.
// For a node without a certificate, labelValue selects a quorum by the label that the quorum policy names.
type destination struct{ claim, labelValue string }

// AssignQuorums assigns the nodes that have announced a member key to quorums, and creates the
// quorums that do not exist yet.
func (s *Service) AssignQuorums(ctx context.Context, now time.Time) error {
	var order []destination
	var nodes map[destination][]string
	err := s.Snapshot(ctx, "finding nodes without a quorum", func(r *db.ReadTx) error {
		order, nodes = nil, map[destination][]string{}
		p, err := store.FindQuorumPolicy(r)
		if err != nil {
			return err
		}
		all, err := findQuorumNodes(r, unassignedQuery)
		if err != nil {
			return err
		}
		for i := range all {
			n := &all[i]
			d := destination{claim: n.Report.Claim()}
			if d.claim != "" && !n.Report.State.ProvesCommit(d.claim, s.verify) {
				continue // the node names a quorum without proof, so newAssignment asks it for that quorum's certificate
			}
			if d.claim == "" && n.IsCovered(p) {
				d.labelValue = membership.LabelValue(p, n.Labels)
			}
			if d == (destination{}) {
				continue
			}
			if nodes[d] == nil && d.claim != "" {
				// Nodes that present a certificate are assigned first. A quorum that the database has lost is thus
				// recovered from its members before another quorum could be created for the same label value.
				order = slices.Insert(order, 0, d)
			} else if nodes[d] == nil {
				order = append(order, d)
			}
			nodes[d] = append(nodes[d], n.ID)
		}
		return nil
	})
	for _, d := range order {
		err = errors.Join(err, s.Write(ctx, "assigning nodes to a quorum", now, api.SystemCaller, func(t *store.Tx) error {
			return s.assign(t, d, nodes[d])
		}))
	}
	return err
}

// assign assigns nodes to the quorum of d, which it creates if necessary. Nodes without a certificate are
// assigned only until the quorum is full.
func (s *Service) assign(t *store.Tx, d destination, nodeIDs []string) (err error) {
	name := d.claim
	if name == "" {
		if name, err = s.findOrGenerateName(t, d.labelValue); err != nil {
			return err
		}
	}
	q, err := FindQuorum(t, name)
	if err != nil {
		return err
	}
	if q == nil {
		text, version := encode(&membership.Record{Group: quorum.Group{Quorum: name}})
		labelValue := cmp.Or(d.labelValue, membership.LabelValueOf(name))
		isRestored := d.claim != ""
		if _, err := t.Exec(addQuorumQuery, name, labelValue, text, version, isRestored); err != nil {
			return err
		}
		if q, err = FindQuorum(t, name); err != nil {
			return err
		}
	}

	added := false
	for _, id := range nodeIDs {
		if d.claim == "" && q.IsFull() {
			break
		}
		if _, err := t.Exec(assignNewQuery, id, name); err != nil {
			return err
		}
		q.Nodes = append(q.Nodes, membership.Node{}) // a placeholder, so that IsFull counts the node
		added = true
	}
	if !added {
		return nil
	}
	if d.claim != "" {
		// The audit entry wakes the nodes' polls, so that they fetch their assignments.
		if _, err := t.Audit(membership.ActionCatchUp, quorumSubject(name), db.Detail{"claimed_by": nodeIDs}); err != nil {
			return err
		}
	}
	return t.UpdateOne(markDueQuery, name, q.Rev)
}

// UnassignedConflicts returns an entry for each node that has no quorum, by node ID. If the node has made an
// unproven statement about belonging to a quorum, the entry describes that statement. Otherwise it is empty.
func (s *Service) UnassignedConflicts(ctx context.Context) (map[string]string, error) {
	return db.Load(ctx, s.Read, "finding unproven quorum claims", func(r *db.ReadTx) (map[string]string, error) {
		all, err := findQuorumNodes(r, unassignedQuery)
		conflicts := map[string]string{}
		for i := range all {
			conflicts[all[i].ID] = all[i].Conflict(quorum.Group{})
		}
		return conflicts, err
	})
}

// findOrGenerateName returns the name of a quorum for the label value that is not closed, or else a name
// for a new quorum.
func (s *Service) findOrGenerateName(t *store.Tx, labelValue string) (string, error) {
	names, err := db.Select[string](t, byLabelQuery, labelValue)
	if err != nil {
		return "", err
	}
	if len(names) == 0 {
		// Query again under a lock, so that two replicas do not each create a quorum.
		if _, err := t.Exec(lockPolicyQuery); err != nil {
			return "", err
		}
		if names, err = db.Select[string](t, byLabelQuery, labelValue); err != nil {
			return "", err
		}
	}
	if len(names) > 0 {
		return names[0], nil
	}
	suffix, err := s.RandomHex(4)
	return membership.NewName(labelValue, suffix), err
}

// assignInterval is how often nodes without a quorum are reviewed while the audit log does not grow.
const assignInterval = 10 * time.Second

// A quorumLoop remembers when a replica last reviewed the nodes without a quorum.
type quorumLoop struct {
	mu   sync.Mutex
	head int64 // the position of the audit log at that review
	at   time.Time
}

// AdvanceQuorums proposes, commits and aborts the epochs that are due, and assigns new nodes to
// quorums. Every replica runs it.
func (s *Service) AdvanceQuorums(ctx context.Context) error {
	s.loop.mu.Lock()
	defer s.loop.mu.Unlock()
	// Review the quorums before assigning nodes, because a new policy may change which nodes they admit.
	advanceErr := s.AdvanceEpochs(ctx, s.Now())
	return errors.Join(advanceErr, s.assignIfDue(ctx))
}

// assignIfDue calls AssignQuorums if the audit log has grown since the last call, or assignInterval has passed.
// The caller holds s.loop.mu.
func (s *Service) assignIfDue(ctx context.Context) error {
	head, err := s.ChangeHead(ctx)
	if err != nil {
		return err
	}
	now := s.Now()
	if head == s.loop.head && now.Sub(s.loop.at).Abs() < assignInterval {
		return nil
	}
	if err := s.AssignQuorums(ctx, now); err != nil {
		return err
	}
	s.loop.head, s.loop.at = head, now
	return nil
}
