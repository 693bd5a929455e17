package delivery

import (
	"context"
	"errors"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
)

// Audit actions for putting a node on hold because its agent has a declaration that the database lost,
// and for accepting the node's rollback.
const (
	actionHold           = "hold"
	actionAcceptRollback = "accept_rollback"
)

// maxLostGenerations is how many generations an agent may be ahead of the database. Without a bound, one
// false report could use up all of a node's generation numbers.
const maxLostGenerations = 1 << 20

// heldCondition selects the nodes that are held until an admin accepts the rollback of their declaration.
const heldCondition = `h.generation >= 0 AND NOT h.accepted AND n.state <> 'decommissioned' AND n.policy <> 'expunged'`

var (
	getHoldQuery = db.Define("node-holds/get", `SELECT baseline, generation, restored, accepted, digests FROM node_holds WHERE node_id = $1`)
	putHoldQuery = db.Define("node-holds/put", `
INSERT INTO node_holds (node_id, baseline, generation, restored, accepted, digests) VALUES ($1, $2, $3, $4, $5, $6)
ON CONFLICT (node_id) DO UPDATE SET
 baseline = excluded.baseline, generation = excluded.generation, accepted = excluded.accepted, digests = excluded.digests`)
	dropHoldQuery     = db.Define("node-holds/drop", `DELETE FROM node_holds WHERE node_id = $1`)
	releasedHoldQuery = db.Define("node-holds/released", `
SELECT 1 FROM node_holds WHERE node_id = $1 AND accepted AND generation < 0 AND baseline < $2`)
	heldNodesQuery = db.Define("node-holds/list", `
SELECT h.node_id, n.hostname
FROM node_holds h JOIN nodes n ON n.node_id = h.node_id
WHERE `+heldCondition+`
ORDER BY n.hostname, h.node_id LIMIT $1`)
	countHoldsQuery = db.Define("node-holds/count", `
SELECT count(CASE WHEN `+heldCondition+` THEN 1 END),
 count(CASE WHEN h.restored AND h.generation < 0 AND NOT h.accepted
  AND n.state <> 'decommissioned' AND n.policy <> 'expunged' THEN 1 END)
FROM node_holds h JOIN nodes n ON n.node_id = h.node_id`)
)

// A hold is a row of node_holds. It tracks a node that may run a declaration which the database has lost,
// for example in a restore. A held node keeps its workloads and receives nothing.
//
// If the hold was caused by a restore, the row outlives the hold: it stays until the node has stopped the
// workloads of the lost declaration. In such a row the column generation is -1, and the column baseline
// has the generation of the lost declaration.
type hold struct {
	nodeID string
	issued int64 // the node's latest generation in the database

	baseline   int64  // the latest generation that the agent and the database are known to share
	generation int64  // the generation that the agent of a held node has reported, or else -1
	restored   bool   // the row was created by entering recovery mode, not by the agent's poll
	accepted   bool   // the node may be rolled back to the database's declaration
	digests    []byte // the encrypted digests of the agent's declaration, or nil until the agent sends them
}

// findHold returns a node's hold. For a node without a row in node_holds, the result's isIdle is true.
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

// isSuperseded reports whether the agent would accept the database's latest declaration, because that has
// a higher generation than the agent's, or because the agent has no declaration.
func (h hold) isSuperseded() bool { return h.issued > h.generation || h.generation == 0 }

func (h hold) save(t *store.Tx) error {
	var digests any // an untyped nil is NULL in both SQLite and PostgreSQL
	if h.digests != nil {
		digests = h.digests
	}
	_, err := t.Exec(putHoldQuery, h.nodeID, h.baseline, h.generation, h.restored, h.accepted, digests)
	return err
}

// A Hold is the result of CheckHold. It says whether a node must be sent no declarations, because its
// agent has one that the database lost.
type Hold struct {
	Held     bool  // the node must be sent no declarations
	Compared bool  // the agent has sent its declaration's digests, for comparison with the database's
	Baseline int64 // the newest generation that the agent and the database agree on
	Issued   int64 // the database's newest generation
	// Unchecked is set if the node's next poll may still show that it must be held.
	Unchecked bool
}

// CheckHold compares the generation in an agent's poll with the database, and holds or releases its node.
// A held node keeps its workloads and receives no declarations.
//
// An agent that is ahead of the database has a declaration that the database lost, or reports a false
// generation. Either way its node is held, and reporting a lower generation later does not end that. A node
// is also held if it has a list of overlay peers that the database lost. If mayRelease is set, a node that
// was held after a restore is released once its declaration and its peers equal the database's.
func (s *Service) CheckHold(ctx context.Context, now time.Time, by api.Caller, p api.LinkPoll, mayRelease bool) (Hold, error) {
	var h hold
	var peersChecked, needsWrite bool
	reported := p.CurrentGeneration
	find := func(from db.Querier) (err error) {
		if h, err = findHold(from, by.NodeID); err != nil {
			return err
		}
		peersChecked, err = s.checkPeers(from, &h, p)
		return err
	}

	// Read first, so that a poll that changes nothing needs no write transaction. If a held node reports no
	// new unknown generation, a write is needed only to release it.
	if err := s.Snapshot(ctx, "checking a node's generation", func(r *db.ReadTx) error {
		if err := find(r); err != nil {
			return err
		}
		if h.isHeld() && (reported == h.generation || h.isKnown(reported)) {
			same, err := s.hasNoDifferences(r, h)
			needsWrite = same && mayRelease
			return err
		}
		agreesWithDatabase := h.isIdle() && reported <= h.issued
		needsWrite = peersChecked && !agreesWithDatabase
		return nil
	}); err != nil {
		return Hold{}, err
	}
	if reported > h.issued+maxLostGenerations {
		return Hold{}, api.Invalid("holds", "generation %d is implausible: the newest that this node was given is %d", reported, h.issued)
	}

	if needsWrite {
		if err := s.Write(ctx, "updating a node's hold", now, by, func(t *store.Tx) (err error) {
			if err := find(t); err != nil {
				return err
			}
			if peersChecked {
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
	return Hold{
		Held:      h.generation >= 0,
		Compared:  h.digests != nil,
		Baseline:  h.baseline,
		Issued:    h.issued,
		Unchecked: !peersChecked,
	}, nil
}

// isKnown reports whether an agent that reports the given generation runs a declaration that the database has.
func (h hold) isKnown(reported int64) bool {
	// After re-enrollment the agent reports generation 0, although its old workloads still run.
	hadDeclaration := h.baseline > 0 || h.generation >= 0
	if h.restored && reported == 0 && hadDeclaration {
		return false
	}
	return reported <= h.baseline
}

// updateHold begins, advances or ends the hold h, given the generation that the agent has just reported, and
// returns the new state. If mayRelease is true, a node whose rollback would change nothing is released
// without an admin's approval.
func (s *Service) updateHold(t *store.Tx, h hold, reported int64, mayRelease bool) (hold, error) {
	known := h.isKnown(reported)
	// Reporting a generation that the database has ends the tracking of a node that is not held yet. For a
	// held node, the rollback must also have been accepted, and the hold must not stem from a restore.
	mayDrop := h.generation < 0 || h.accepted && !h.restored
	switch {
	case h.isIdle() && reported <= h.issued:
		return h, nil
	case known && mayDrop:
		return h.drop(t)
	case !known && reported != h.generation:
		// Audit only the start of the hold, however often the agent changes its reported generation.
		isNew := h.generation < 0
		h.generation, h.accepted, h.digests = reported, false, nil
		if isNew {
			if err := h.audit(t, actionHold); err != nil {
				return h, err
			}
		}
		return h, h.save(t)
	}

	// No admin has to accept a rollback that would change nothing.
	if !h.accepted && mayRelease {
		same, err := s.hasNoDifferences(t, h)
		if err != nil {
			return h, err
		}
		if same {
			if h, err = accept(t, h); err != nil {
				return h, err
			}
		}
	}

	// Once the rollback is accepted, release the node as soon as the database has a declaration that the
	// agent would take.
	if !h.accepted || !h.isSuperseded() {
		return h, nil
	}
	if !h.restored {
		return h.drop(t)
	}
	mustWait, err := s.mayStartSecondCopy(t, h.nodeID)
	if err != nil {
		return h, err
	}
	if mustWait {
		return h, nil
	}
	// The row stays until finishHold sees that the node has stopped its lost workloads.
	h.baseline, h.generation = h.generation, -1
	return h, h.save(t)
}

func (h hold) audit(t *store.Tx, action string) error {
	detail := db.Detail{"agent_generation": h.generation, "generation": h.issued}
	_, err := t.Audit(action, store.NodeSubject(h.nodeID), detail)
	return err
}

func (h hold) drop(t *store.Tx) (hold, error) {
	h.generation, h.digests = -1, nil
	_, err := t.Exec(dropHoldQuery, h.nodeID)
	return h, err
}

// mayStartSecondCopy reports whether sending declarations to a held node again could start a placement that
// must not run twice, while another node may still run it from a declaration that the database lost. If so,
// the node stays held until the planner has blocked that placement's start.
func (s *Service) mayStartSecondCopy(t *store.Tx, nodeID string) (bool, error) {
	_, b, err := s.FindTargetBlueprint(t)
	if err != nil {
		return false, err
	}
	planned := blueprint.FindNode(b, nodeID)
	if planned == nil {
		return false, nil
	}
	exclusive := blueprint.ExclusivePlacements(b, planned)
	if len(exclusive) == 0 {
		return false, nil
	}
	d, err := s.FindDeclaration(t, nodeID)
	if err != nil {
		return true, err
	}
	if d.Origin.Planned < planned.Generation {
		return true, nil // the node would receive an older declaration than the one that is checked below
	}
	lost, err := s.FindLostStates(t)
	strays := blueprint.FindStrays(b, lost)
	return slices.ContainsFunc(exclusive, func(p *api.BlueprintPlacement) bool {
		return p.Declared() && strays.Blocker(planned, p) != ""
	}), err
}

// finishHold deletes the hold of a node that was released after a restore, once its report r shows that the
// workloads which the database lost have stopped.
func (s *Service) finishHold(t *store.Tx, nodeID string, r resource.Report) error {
	isReleased, err := t.Get(releasedHoldQuery, []any{nodeID, r.Generation}, new(int))
	if err != nil {
		return err
	}
	if !isReleased {
		return nil
	}
	d, err := s.FindDeclaration(t, nodeID)
	if errors.Is(err, store.ErrUndecryptable) {
		return nil // without the declaration, the report cannot be checked, so the row stays
	}
	if err != nil {
		return err
	}
	parts := d.Declaration.Split()
	if slices.ContainsFunc(r.Reverts, func(x resource.Revert) bool { return parts[x.Part] == nil }) {
		return nil // the agent has reverted to a placement that the database does not have
	}
	for _, l := range r.Lines {
		declared := d.Declaration.Find(l.Ref)
		mustStop := l.Ref.RunsProgram() && (declared == nil || !declared.KeepsRunning())
		isUnconfirmed := l.Outcome == resource.OutcomeFailed || l.Outcome == resource.OutcomeUnknown
		if isUnconfirmed && (mustStop || l.Ref == resource.DeclarationRef) {
			return nil // a lost workload may still be running
		}
	}
	_, err = t.Exec(dropHoldQuery, nodeID)
	return err
}

// accept accepts the rollback of a held node. Unless the database is already ahead of the agent, it
// publishes the node's declaration again, with a higher generation than the agent's.
func accept(t *store.Tx, h hold) (_ hold, err error) {
	h.accepted = true
	if err := h.save(t); err != nil {
		return h, err
	}
	if err := h.audit(t, actionAcceptRollback); err != nil {
		return h, err
	}
	if h.isSuperseded() {
		return h, nil
	}
	// AmendDeclaration publishes nothing if the planner is about to publish a declaration itself. So read
	// the latest generation again, instead of assuming that it has advanced.
	if _, err := t.AmendDeclaration(h.nodeID); err != nil {
		return h, err
	}
	h.issued, err = store.FindLatestGeneration(t, h.nodeID)
	return h, err
}

// hasNoDifferences reports whether a node that is held after a restore is known to run exactly the database's
// declaration, and has no pending commands.
func (s *Service) hasNoDifferences(from db.Querier, h hold) (bool, error) {
	if !h.restored || h.digests == nil {
		return false, nil
	}
	n, err := s.describeHold(from, h)
	return n.Compared && len(n.Remove)+len(n.Change)+len(n.Add)+len(n.Commands) == 0, err
}

// describeHold returns what releasing a held node would change on it. The result's Compared is false if the
// agent's digests or the database's declaration are not available.
func (s *Service) describeHold(from db.Querier, h hold) (api.HeldNode, error) {
	n := api.HeldNode{NodeID: h.nodeID, AgentGeneration: h.generation, Generation: h.issued}
	commands, err := store.FindCommands(from, store.NodeCommandsQuery, h.nodeID)
	if err != nil {
		return n, err
	}
	for _, c := range commands {
		n.Commands = append(n.Commands, c.Kind)
	}
	described, ok := s.OpenDigests(h.nodeID, h.digests)
	if !ok {
		return n, nil
	}
	agentDigests := described.Digests
	d, err := s.findDeliverable(from, h.nodeID)
	if errors.Is(err, store.ErrUndecryptable) {
		return n, nil
	}
	if err != nil {
		return n, err
	}
	// The digest of the overlay's peer list is not that of a resource, and is compared separately below.
	agentPeers := agentDigests[resource.SharedPeers]
	delete(agentDigests, resource.SharedPeers)
	n.Compared = true
	n.Remove, n.Change, n.Add = resource.CompareDigests(agentDigests, d.Digests())
	peers, err := s.findPeersDigest(from, h.nodeID)
	if agentPeers != "" && peers != "" && agentPeers != peers {
		n.Change = slices.Insert(n.Change, 0, peersDifference) // first, in case the list is shortened
	}
	return n, err
}

// SetLinkDigests stores the digests of a held node's declaration. It does nothing if the node is not held.
func (op Operations) SetLinkDigests(ctx context.Context, d api.DeclarationDigests) error {
	return op.Write(ctx, "saving a declaration's digests", op.Now(), op.by, func(t *store.Tx) error {
		h, err := findHold(t, op.by.NodeID)
		if err != nil {
			return err
		}
		if !h.isHeld() {
			return nil
		}
		if h.digests, err = t.SealJSON(d, store.DigestsOwner(op.by.NodeID)); err != nil {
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
	if err != nil {
		return h, err
	}
	if h.generation < 0 {
		return h, api.Problemf(api.CodeConflict,
			"cannot accept a rollback of node %s: it is not held; see muster admin recovery show", n.Title())
	}
	return h, nil
}

// AcceptHolds allows held nodes to be rolled back to the declarations in the database. r must confirm the data that
// this leaves behind. The nodes keep the given guests, so their data is not left behind.
func (s *Service) AcceptHolds(ctx context.Context, now time.Time, by api.Caller, r api.AcceptRollbackRequest, kept ...planner.GuestClaim) error {
	return s.Write(ctx, "accepting a rollback", now, by, func(t *store.Tx) error {
		return planning.GuardAcceptance(t, r, kept, func(nodeID string) error {
			h, err := findAcceptableHold(t, nodeID)
			if err != nil {
				return err
			}
			if !h.accepted {
				_, err = accept(t, h)
			}
			return err
		})
	})
}

// CountHolds returns the number of held nodes, and of nodes that have not polled since the
// database was restored.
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
			if err != nil {
				return err
			}
			if all[i], err = s.describeHold(r, h); err != nil {
				return err
			}
			all[i].Hostname = n.Hostname
		}
		return nil
	})
	return all, err
}
