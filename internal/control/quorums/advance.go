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
 WHERE node_id IN (SELECT node_id FROM quorum_members WHERE quorum = '' AND report <> '') AND state <> 'decommissioned' AND policy <> 'expunged'`)
	assignNewQuery  = db.Define("quorum-members/assign-new", `UPDATE quorum_members SET quorum = $2 WHERE node_id = $1 AND quorum = ''`)
	markDueQuery    = db.Define("quorums/mark-due", `UPDATE quorums SET rev = rev + 1, due = TRUE WHERE name = $1 AND rev = $2`)
	lockPolicyQuery = db.Define("quorum-policy/lock", `UPDATE quorum_policy SET id = id WHERE id = 1`)
)

// AdvanceEpochs reviews the quorums that may need a change. A settled quorum is not read, and one
// that keeps waiting costs no transaction.
func (s *Service) AdvanceEpochs(ctx context.Context, now time.Time) error {
	due, err := db.Load(ctx, s.Read, "finding quorums to review", func(r *db.ReadTx) ([]string, error) {
		return db.Select[string](r, dueQuery)
	})
	for _, name := range due {
		err = errors.Join(err, s.advance(ctx, now, name))
	}
	return err
}

func (s *Service) advance(ctx context.Context, now time.Time, name string) error {
	step := func(from db.Querier) (changed *edit, err error) {
		e, err := s.beginEdit(from, now, name)
		if e == nil || err != nil {
			return nil, err
		}
		if e.Step(); e.hasChanged() {
			changed = e
		}
		return changed, nil
	}
	var changed *edit
	if err := s.Snapshot(ctx, "reviewing a quorum", func(r *db.ReadTx) (err error) {
		changed, err = step(r)
		return err
	}); err != nil || changed == nil {
		return err
	}
	return s.Write(ctx, "changing a quorum", now, api.SystemCaller, func(t *store.Tx) error {
		e, err := step(t)
		if e == nil {
			return err
		}
		return e.save(t)
	})
}

// A destination is the quorum of which a node has a certificate, or else the label value that selects one.
type destination struct{ claim, labelValue string }

// AssignQuorums assigns the nodes that have announced a member key to quorums, and creates those
// that are missing.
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
		for i := range all {
			n := &all[i]
			d := destination{claim: n.Report.Claim()}
			if d.claim != "" && !n.Report.State.ProvesCommit(d.claim, s.verify) {
				continue // newAssignment asks for the certificate
			}
			if d.claim == "" && n.IsCovered(p) {
				d.labelValue = membership.LabelValue(p, n.Labels)
			}
			if d == (destination{}) {
				continue
			}
			if nodes[d] == nil && d.claim != "" { // first, so that a lost quorum is not created anew
				order = slices.Insert(order, 0, d)
			} else if nodes[d] == nil {
				order = append(order, d)
			}
			nodes[d] = append(nodes[d], n.ID)
		}
		return err
	})
	for _, d := range order {
		err = errors.Join(err, s.Write(ctx, "assigning nodes to a quorum", now, api.SystemCaller, func(t *store.Tx) error {
			return s.assign(t, d, nodes[d])
		}))
	}
	return err
}

func (s *Service) assign(t *store.Tx, d destination, nodeIDs []string) (err error) {
	name := d.claim
	if name == "" {
		name, err = s.findOrGenerateName(t, d.labelValue)
	}
	if err != nil {
		return err
	}
	q, err := FindQuorum(t, name)
	if err == nil && q == nil {
		text, version := encode(&membership.Record{Group: quorum.Group{Quorum: name}})
		if _, err = t.Exec(addQuorumQuery, name, cmp.Or(d.labelValue, membership.LabelValueOf(name)), text, version, d.claim != ""); err == nil {
			q, err = FindQuorum(t, name)
		}
	}
	if err != nil {
		return err
	}
	added := false
	for _, id := range nodeIDs {
		if d.claim == "" && q.IsFull() {
			break
		}
		if _, err := t.Exec(assignNewQuery, id, name); err != nil {
			return err
		}
		q.Nodes, added = append(q.Nodes, membership.Node{}), true
	}
	if !added {
		return nil
	}
	if d.claim != "" { // the entry wakes the polls, so that the members get the instruction
		if _, err := t.Audit(membership.ActionCatchUp, quorumSubject(name), db.Detail{"claimed_by": nodeIDs}); err != nil {
			return err
		}
	}
	return t.UpdateOne(markDueQuery, name, q.Rev)
}

// UnassignedConflicts describes the unproven claims of the nodes that have no quorum, by node ID.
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

// findOrGenerateName returns the name of the open quorum for a label value, or else a new name.
func (s *Service) findOrGenerateName(t *store.Tx, labelValue string) (string, error) {
	names, err := db.Select[string](t, byLabelQuery, labelValue)
	if err == nil && len(names) == 0 { // look again under a lock, so that two replicas create one quorum
		if _, err = t.Exec(lockPolicyQuery); err == nil {
			names, err = db.Select[string](t, byLabelQuery, labelValue)
		}
	}
	if err != nil {
		return "", err
	}
	if len(names) > 0 {
		return names[0], nil
	}
	suffix, err := s.RandomHex(4)
	return membership.NewName(labelValue, suffix), err
}

// assignInterval is how often nodes without a quorum are reviewed if nothing was audited.
const assignInterval = 10 * time.Second

// A quorumLoop remembers when a replica last reviewed the nodes without a quorum.
type quorumLoop struct {
	mu   sync.Mutex
	head int64
	at   time.Time
}

// AdvanceQuorums proposes, commits and aborts the epochs that are due, and assigns new nodes to
// quorums. Every replica runs it.
func (s *Service) AdvanceQuorums(ctx context.Context) error {
	l := &s.loop
	l.mu.Lock()
	defer l.mu.Unlock()
	// The quorums come first, because a new policy may change which nodes they admit.
	failed := s.AdvanceEpochs(ctx, s.Now())
	head, err := s.ChangeHead(ctx)
	if now := s.Now(); err == nil && (head != l.head || now.Sub(l.at).Abs() >= assignInterval) {
		if err = s.AssignQuorums(ctx, now); err == nil {
			l.head, l.at = head, now
		}
	}
	return errors.Join(failed, err)
}
