package delivery

import (
	"context"
	"errors"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
)

// Audit actions of held nodes.
const (
	actionHold           = "hold"
	actionAcceptRollback = "accept_rollback"
)

// maxLostGenerations is how far an agent may be ahead of the database. Without a bound, one
// false report could use up a node's generations.
const maxLostGenerations = 1 << 20

// heldCondition selects the rows of nodes that wait for an admin.
const heldCondition = `h.generation >= 0 AND NOT h.accepted AND n.state <> 'decommissioned' AND n.policy <> 'expunged'`

var (
	getHoldQuery = db.Define("node-holds/get", `SELECT baseline, generation, restored, accepted, digests FROM node_holds WHERE node_id = $1`)
	putHoldQuery = db.Define("node-holds/put", `
INSERT INTO node_holds (node_id, baseline, generation, restored, accepted, digests) VALUES ($1, $2, $3, $4, $5, $6)
ON CONFLICT (node_id) DO UPDATE SET baseline = excluded.baseline, generation = excluded.generation, accepted = excluded.accepted, digests = excluded.digests`)
	dropHoldQuery     = db.Define("node-holds/drop", `DELETE FROM node_holds WHERE node_id = $1`)
	releasedHoldQuery = db.Define("node-holds/released", `
SELECT 1 FROM node_holds WHERE node_id = $1 AND accepted AND generation < 0 AND baseline < $2`)
	heldNodesQuery = db.Define("node-holds/list", `
SELECT h.node_id, n.hostname FROM node_holds h JOIN nodes n ON n.node_id = h.node_id WHERE `+heldCondition+` ORDER BY n.hostname, h.node_id LIMIT $1`)
	countHoldsQuery = db.Define("node-holds/count", `
SELECT count(CASE WHEN `+heldCondition+` THEN 1 END), count(CASE WHEN h.restored AND h.generation < 0 AND NOT h.accepted AND n.state <> 'decommissioned' AND n.policy <> 'expunged' THEN 1 END)
FROM node_holds h JOIN nodes n ON n.node_id = h.node_id`)
)

// A hold is a row of node_holds, with the node's latest generation. After a restore, the row outlasts
// the release, until the node has stopped what the database lost. Its generation is then -1, and
// its stored baseline is the lost generation.
type hold struct {
	nodeID string
	issued int64

	baseline, generation int64
	restored, accepted   bool
	digests              []byte
}

func findHold(from db.Querier, nodeID string) (h hold, err error) {
	h = hold{nodeID: nodeID, generation: -1}
	if h.issued, err = store.FindLatestGeneration(from, nodeID); err != nil {
		return h, err
	}
	_, err = from.Get(getHoldQuery, []any{nodeID}, &h.baseline, &h.generation, &h.restored, &h.accepted, &h.digests)
	if h.isIdle() {
		h.baseline = h.issued
	}
	return h, err
}

// isIdle reports whether nothing suggests that the node has a lost declaration.
func (h hold) isIdle() bool { return h.generation < 0 && (!h.restored || h.accepted) }

func (h hold) isHeld() bool { return h.generation >= 0 && !h.accepted }

// isSuperseded reports whether the database has a declaration that the agent would accept in
// place of its own, or the agent has none.
func (h hold) isSuperseded() bool { return h.issued > h.generation || h.generation == 0 }

func (h hold) save(t *store.Tx) error {
	var digests any // NULL on both engines
	if h.digests != nil {
		digests = h.digests
	}
	_, err := t.Exec(putHoldQuery, h.nodeID, h.baseline, h.generation, h.restored, h.accepted, digests)
	return err
}

// A Hold is the result of CheckHold.
type Hold struct {
	Held     bool
	Compared bool  // the agent has sent its declaration's digests
	Baseline int64 // the newest generation that the agent and the database agree on
	Issued   int64 // the database's newest generation
	// Unchecked is set if the node's next poll may still show that it must be held.
	Unchecked bool
}

// CheckHold compares the generation that a node's agent reports with the database. An agent that
// is ahead has a declaration that the database lost, or reports a false generation; either way its
// node is held, and no later report ends that. So is one that has lost overlay peers. With mayRelease, a
// node that was held by a recovery is released once its declaration and its peers equal the database's.
func (s *Service) CheckHold(ctx context.Context, now time.Time, by api.Caller, p api.LinkPoll, mayRelease bool) (Hold, error) {
	var h hold
	reported, unchanged, checked := p.CurrentGeneration, false, false
	find := func(from db.Querier) (err error) {
		if h, err = findHold(from, by.NodeID); err == nil {
			checked, err = s.checkPeers(from, &h, p)
		}
		return err
	}
	if err := s.Snapshot(ctx, "checking a node's generation", func(r *db.ReadTx) error {
		if err := find(r); err != nil {
			return err
		}
		unchanged = !checked || h.isIdle() && reported <= h.issued
		if h.isHeld() && (reported == h.generation || h.isKnown(reported)) {
			same, err := s.hasNoDifferences(r, h)
			unchanged = !same || !mayRelease
			return err
		}
		return nil
	}); err != nil {
		return Hold{}, err
	}
	if reported > h.issued+maxLostGenerations {
		return Hold{}, api.Invalid("holds", "generation %d is implausible: the newest that this node was given is %d", reported, h.issued)
	}
	if !unchanged {
		if err := s.Write(ctx, "updating a node's hold", now, by, func(t *store.Tx) (err error) {
			if err = find(t); err == nil && checked {
				h, err = s.updateHold(t, h, reported, mayRelease)
			}
			return err
		}); err != nil {
			return Hold{}, err
		}
	}
	if h.accepted && h.generation >= 0 { // the planner must number its next declaration above the agent's
		h.baseline = h.generation
	}
	return Hold{Held: h.generation >= 0, Compared: h.digests != nil, Baseline: h.baseline, Issued: h.issued, Unchecked: !checked}, nil
}

// isKnown reports whether an agent with the given generation has a declaration of this database.
func (h hold) isKnown(reported int64) bool {
	// An agent forgets its declaration when it enrolls again, but its node still runs it.
	forgot := h.restored && reported == 0 && (h.baseline > 0 || h.generation >= 0)
	return reported <= h.baseline && !forgot
}

func (s *Service) updateHold(t *store.Tx, h hold, reported int64, mayRelease bool) (hold, error) {
	switch known := h.isKnown(reported); {
	case h.isIdle() && reported <= h.issued:
		return h, nil
	case known && (h.generation < 0 || h.accepted && !h.restored):
		return h.drop(t)
	case !known && reported != h.generation:
		first := h.generation < 0 // one event per hold, whatever the agent claims
		h.generation, h.accepted, h.digests = reported, false, nil
		if first {
			if _, err := t.Audit(actionHold, store.NodeSubject(h.nodeID), db.Detail{"agent_generation": reported, "generation": h.issued}); err != nil {
				return h, err
			}
		}
		return h, h.save(t)
	}
	if !h.accepted && mayRelease {
		same, err := s.hasNoDifferences(t, h)
		if err == nil && same {
			h, err = accept(t, h)
		}
		if err != nil {
			return h, err
		}
	}
	if !h.accepted || !h.isSuperseded() {
		return h, nil
	}
	if !h.restored {
		return h.drop(t)
	}
	if waits, err := s.mayStartSecondCopy(t, h.nodeID); waits || err != nil {
		return h, err
	}
	h.baseline, h.generation = h.generation, -1
	return h, h.save(t)
}

func (h hold) drop(t *store.Tx) (hold, error) {
	h.generation, h.digests = -1, nil
	_, err := t.Exec(dropHoldQuery, h.nodeID)
	return h, err
}

// mayStartSecondCopy reports whether the declaration of an accepted node could start an exclusive
// placement that another node runs. The planner then holds that placement back, which ends the wait.
func (s *Service) mayStartSecondCopy(t *store.Tx, nodeID string) (bool, error) {
	_, b, err := s.FindTargetBlueprint(t)
	share := blueprint.FindNode(b, nodeID)
	if err != nil || share == nil {
		return false, err
	}
	exclusive := blueprint.ExclusivePlacements(b, share)
	if len(exclusive) == 0 {
		return false, nil
	}
	if d, err := s.FindDeclaration(t, nodeID); err != nil || d.Origin.Planned < share.Generation {
		return true, err // what is published is not what the target says
	}
	lost, err := s.FindLostStates(t)
	strays := blueprint.FindStrays(b, lost)
	return slices.ContainsFunc(exclusive, func(p *api.BlueprintPlacement) bool {
		return p.Declared() && strays.Blocker(share, p) != ""
	}), err
}

// settleHold forgets what a released node ran, once its report shows that all of that has stopped.
func (s *Service) settleHold(t *store.Tx, nodeID string, r resource.Report) error {
	if found, err := t.Get(releasedHoldQuery, []any{nodeID, r.Generation}, new(int)); err != nil || !found {
		return err
	}
	d, err := s.FindDeclaration(t, nodeID)
	if errors.Is(err, store.ErrUndecryptable) {
		return nil
	} else if err != nil {
		return err
	}
	parts := d.Declaration.Split()
	if slices.ContainsFunc(r.Reverts, func(x resource.Revert) bool { return parts[x.Part] == nil }) {
		return nil // the agent has put back a placement that the database does not have
	}
	for _, l := range r.Lines {
		declared := d.Declaration.Find(l.Ref)
		mayRemain := l.Ref == resource.DeclarationRef || l.Ref.RunsProgram() && (declared == nil || !declared.KeepsRunning())
		if mayRemain && (l.Outcome == resource.OutcomeFailed || l.Outcome == resource.OutcomeUnknown) {
			return nil
		}
	}
	_, err = t.Exec(dropHoldQuery, nodeID)
	return err
}

// accept accepts a hold and publishes the node's declaration above the agent's generation.
func accept(t *store.Tx, h hold) (_ hold, err error) {
	h.accepted = true
	if err := h.save(t); err != nil {
		return h, err
	}
	if _, err := t.Audit(actionAcceptRollback, store.NodeSubject(h.nodeID), db.Detail{"agent_generation": h.generation, "generation": h.issued}); err != nil || h.isSuperseded() {
		return h, err
	}
	if _, err := t.AmendDeclaration(h.nodeID); err != nil { // or the planner is about to publish one
		return h, err
	}
	h.issued, err = store.FindLatestGeneration(t, h.nodeID)
	return h, err
}

func (s *Service) hasNoDifferences(from db.Querier, h hold) (bool, error) {
	if !h.restored || h.digests == nil {
		return false, nil
	}
	n, err := s.describeHold(from, h)
	return n.Compared && len(n.Remove)+len(n.Change)+len(n.Add)+len(n.Commands) == 0, err
}

func (s *Service) describeHold(from db.Querier, h hold) (api.HeldNode, error) {
	n := api.HeldNode{NodeID: h.nodeID, AgentGeneration: h.generation, Generation: h.issued}
	commands, err := store.FindCommands(from, store.NodeCommandsQuery, h.nodeID)
	if err != nil {
		return n, err
	}
	for _, c := range commands {
		n.Commands = append(n.Commands, c.Kind)
	}
	has, described := s.OpenDigests(h.nodeID, h.digests)
	if !described {
		return n, nil
	}
	d, err := s.findDeliverable(from, h.nodeID)
	if errors.Is(err, store.ErrUndecryptable) {
		return n, nil
	}
	if err != nil {
		return n, err
	}
	hasPeers := has[resource.SharedPeers]
	delete(has, resource.SharedPeers)
	n.Compared = true
	n.Remove, n.Change, n.Add = resource.CompareDigests(has, d.Digests())
	peers, err := s.findPeersDigest(from, h.nodeID)
	if hasPeers != "" && peers != "" && hasPeers != peers {
		n.Change = slices.Insert(n.Change, 0, peersDifference) // first, in case the list is shortened
	}
	return n, err
}

// SetLinkDigests stores the digests of a held node's declaration. It ignores those of other nodes.
func (op Operations) SetLinkDigests(ctx context.Context, d api.DeclarationDigests) error {
	return op.Write(ctx, "saving a declaration's digests", op.Now(), op.by, func(t *store.Tx) error {
		h, err := findHold(t, op.by.NodeID)
		if err != nil || !h.isHeld() {
			return err
		}
		if h.digests, err = t.SealJSON(d.Digests, store.DigestsOwner(op.by.NodeID)); err != nil {
			return err
		}
		return h.save(t)
	})
}

// findAcceptableHold returns a node's hold, or a conflict if it has none.
func findAcceptableHold(from db.Querier, nodeID string) (hold, error) {
	n, err := store.FindNodeByID(from, nodeID)
	if err != nil {
		return hold{}, err
	}
	h, err := findHold(from, nodeID)
	if err == nil && h.generation < 0 {
		err = api.Problemf(api.CodeConflict, "cannot accept a rollback of node %s: it is not held; see muster admin recovery show", n.Title())
	}
	return h, err
}

// CheckHeld returns the error with which AcceptRollback would refuse the nodes, if any.
func (s *Service) CheckHeld(ctx context.Context, nodeIDs []string) error {
	return s.Read(ctx, "checking held nodes", func(r *db.ReadTx) error {
		for _, id := range nodeIDs {
			if _, err := findAcceptableHold(r, id); err != nil {
				return err
			}
		}
		return nil
	})
}

// AcceptHolds lets held nodes have the database's declarations.
func (s *Service) AcceptHolds(ctx context.Context, now time.Time, by api.Caller, nodeIDs []string) error {
	return s.Write(ctx, "accepting a rollback", now, by, func(t *store.Tx) error {
		for _, id := range nodeIDs {
			h, err := findAcceptableHold(t, id)
			if err == nil && !h.accepted {
				_, err = accept(t, h)
			}
			if err != nil {
				return err
			}
		}
		return nil
	})
}

// CountHolds returns the number of held nodes, and of nodes that have not polled since the
// database went back.
func (s *Service) CountHolds(ctx context.Context) (held, unchecked int, err error) {
	err = s.Read(ctx, "counting held nodes", func(r *db.ReadTx) error {
		_, err := r.Get(countHoldsQuery, nil, &held, &unchecked)
		return err
	})
	return held, unchecked, err
}

// HeldNodes returns the first api.MaxRecoveryItems held nodes, by hostname.
func (s *Service) HeldNodes(ctx context.Context) (all []api.HeldNode, err error) {
	err = s.Snapshot(ctx, "listing held nodes", func(r *db.ReadTx) (err error) {
		all, err = db.OrEmpty(db.Select[api.HeldNode](r, heldNodesQuery, api.MaxRecoveryItems))
		if err != nil {
			return err
		}
		for i, n := range all {
			h, err := findHold(r, n.NodeID)
			if err == nil {
				all[i], err = s.describeHold(r, h)
			}
			if err != nil {
				return err
			}
			all[i].Hostname = n.Hostname
		}
		return nil
	})
	return all, err
}
