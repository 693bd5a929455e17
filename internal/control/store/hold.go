package store

import (
	"encoding/json"
	"errors"
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/blueprint"
)

var (
	acceptedGenerationQuery = db.Define("node-holds/accepted", `SELECT generation FROM node_holds WHERE node_id = $1 AND accepted`)
	restoredHoldsQuery      = db.Define("node-holds/restored", `
SELECT h.node_id, h.baseline, h.generation, h.accepted, h.digests, n.state = 'decommissioned' OR n.policy = 'expunged'
FROM node_holds h JOIN nodes n ON n.node_id = h.node_id WHERE h.restored`)
	unsettledHoldQuery = db.Define("node-holds/unsettled",
		`SELECT 1 FROM node_holds WHERE node_id = $1 AND (`+IsUnsettledHold+`)`)
)

// IsUnsettledHold is true of a row of node_holds whose node is held, or has not reported since a restore.
const IsUnsettledHold = `generation >= 0 OR restored AND NOT accepted`

// MayRunLostDeclaration reports whether a node's state in the database proves nothing about what it runs.
func MayRunLostDeclaration(from db.Querier, nodeID string) (bool, error) {
	return from.Get(unsettledHoldQuery, []any{nodeID}, new(int))
}

// DigestsOwner returns the owner for which the digests of a held node's declaration are sealed.
func DigestsOwner(nodeID string) string { return "digests " + nodeID }

// OpenDigests decrypts the digests of a held node's declaration. It reports false if the agent has
// not sent them, or if their master key is lost.
func (s *Store) OpenDigests(nodeID string, sealed []byte) (digests map[string]string, ok bool) {
	text, err := s.Vault.Open(sealed, DigestsOwner(nodeID))
	return digests, err == nil && json.Unmarshal(text, &digests) == nil
}

// FindLostStates returns, by node ID, what nodes may be running since the database went back in
// time. A hold that a node has caused by its own report is not among them.
func (s *Store) FindLostStates(from db.Querier) (map[string]blueprint.LostState, error) {
	type row struct {
		node                 string
		baseline, generation int64
		accepted, gone       bool
		digests              []byte
	}
	var rows []row
	if err := from.Each(restoredHoldsQuery, nil, func(scan func(...any) error) error {
		var r row
		err := scan(&r.node, &r.baseline, &r.generation, &r.accepted, &r.digests, &r.gone)
		rows = append(rows, r)
		return err
	}); err != nil || len(rows) == 0 {
		return nil, err
	}
	all := map[string]blueprint.LostState{}
	for _, r := range rows {
		var n api.Node
		var err error
		if r.gone {
			if n, err = FindNodeByID(from, r.node); err != nil {
				return nil, err
			} else if !n.Unfenced() {
				continue
			}
		}
		digests, described := s.OpenDigests(r.node, r.digests)
		lost := blueprint.LostState{Accepted: r.accepted, Released: r.accepted && r.generation < 0}
		forgot := r.generation == 0 || lost.Released && r.baseline == 0
		if lost.Unknown = !described || forgot; described {
			if lost.Workloads, err = s.findLostWorkloads(from, r.node, digests, forgot); err != nil {
				return nil, err
			}
		}
		all[r.node] = lost
	}
	return all, nil
}

// findLostWorkloads returns blueprint.LostState.Workloads. An agent that forgot its declaration may
// still have its ledger.
func (s *Store) findLostWorkloads(from db.Querier, nodeID string, digests map[string]string, forgot bool) ([]resource.Ref, error) {
	refs := resource.RunningWorkloads(digests)
	if forgot {
		var document string
		var owned []resource.Owned
		if _, err := from.Get(MirrorQuery, []any{nodeID, OwnedMirror}, new(int64), new([]byte), &document); err != nil {
			return nil, err
		}
		_ = json.Unmarshal([]byte(document), &owned) // there may be none
		for _, o := range owned {
			if o.Ref.RunsProgram() && !o.Local && !o.Stopped && o.Applied[resource.FieldRunning] != resource.No {
				refs = append(refs, o.Ref)
			}
		}
	}
	if len(refs) == 0 {
		return nil, nil
	}
	row, err := FindOwnDeclaration(from, nodeID)
	if err != nil {
		return nil, err
	}
	own, err := s.OpenOwnInEffect(row)
	if err != nil && !errors.Is(err, ErrUndecryptable) {
		return nil, err
	}
	return slices.DeleteFunc(refs, func(ref resource.Ref) bool { return own.Find(ref) != nil }), nil
}
