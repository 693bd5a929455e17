package store

import (
	"cmp"
	"encoding/json"
	"errors"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/blueprint"
)

var (
	acceptedGenerationQuery = db.Define("node-holds/accepted", `SELECT generation FROM node_holds WHERE node_id = $1 AND accepted`)
	restoredHoldsQuery      = db.Define("node-holds/restored", `
SELECT h.node_id, h.baseline, h.generation, h.accepted, h.digests, n.state = 'decommissioned' OR n.policy = 'expunged' AS gone
FROM node_holds h
JOIN nodes n ON n.node_id = h.node_id
WHERE h.restored`)
	heldDigestsQuery = db.Define("node-holds/digests",
		`SELECT restored, digests FROM node_holds WHERE node_id = $1 AND generation >= 0 AND NOT accepted`)
	unsettledHoldQuery = db.Define("node-holds/unsettled",
		`SELECT 1 FROM node_holds WHERE node_id = $1 AND (`+IsUnsettledHold+`)`)
)

// IsUnsettledHold is an SQL condition on a row of node_holds. It is true if the node is held, which means
// that it gets no declarations because it may run one that the database has lost. It is also true if the
// node has not reported since the database was restored.
const IsUnsettledHold = `generation >= 0 OR restored AND NOT accepted`

// MayRunLostDeclaration reports whether a node may be running a declaration that the database has
// lost, for example in a restore. The node's stored state then proves nothing about what it runs.
func MayRunLostDeclaration(from db.Querier, nodeID string) (bool, error) {
	return from.Get(unsettledHoldQuery, []any{nodeID}, new(int))
}

// DigestsOwner returns the label with which a node's digests are encrypted; see OpenDigests. Decryption
// needs the same label, which ties the digests to that node.
func DigestsOwner(nodeID string) string { return "digests " + nodeID }

// OpenDigests decrypts the digests by which a node's agent has described the resources of a declaration
// that the database may have lost. It reports false if the agent has not sent the digests, or if the
// master key that encrypted them is lost.
func (s *Store) OpenDigests(nodeID string, sealed []byte) (d api.DeclarationDigests, ok bool) {
	text, err := s.Vault.Open(sealed, DigestsOwner(nodeID))
	if err != nil {
		return d, false
	}
	err = json.Unmarshal(text, &d)
	if d.Digests == nil { // version 0.1.0 stored the digests alone
		err = json.Unmarshal(text, &d.Digests)
	}
	return d, err == nil
}

// FindLostStates returns, by node ID, the workloads that each node may be running unknown to a database
// that has gone back in time, as in a restore. It covers the nodes whose declarations recovery mode has put
// on hold. It leaves out a node that was put on hold only because of what its own agent reported.
func (s *Store) FindLostStates(from db.Querier) (map[string]blueprint.LostState, error) {
	type row struct {
		NodeID               string
		Baseline, Generation int64
		Accepted, Gone       bool
		Digests              []byte
	}
	rows, err := db.Select[row](from, restoredHoldsQuery)
	if err != nil {
		return nil, err
	}
	if len(rows) == 0 {
		return nil, nil
	}
	all := map[string]blueprint.LostState{}
	for _, r := range rows {
		if r.Gone { // a node that has left the fleet may still run workloads until it is fenced
			n, err := FindNodeByID(from, r.NodeID)
			if err != nil {
				return nil, err
			}
			if !n.Unfenced() {
				continue
			}
		}
		reported, described := s.OpenDigests(r.NodeID, r.Digests)
		lost := blueprint.LostState{Accepted: r.Accepted, Released: r.Accepted && r.Generation < 0}
		// An agent that has forgotten its declaration reports generation 0, although its workloads may
		// still run. Once the hold is released, the last reported generation is in Baseline instead.
		forgotDeclaration := r.Generation == 0 || (lost.Released && r.Baseline == 0)
		lost.Unknown = !described || forgotDeclaration
		if described {
			if lost.Workloads, err = s.findLostWorkloads(from, r.NodeID, reported.Digests, forgotDeclaration); err != nil {
				return nil, err
			}
		}
		if described && !r.Accepted {
			if lost.Data, err = s.findUndeclaredData(from, r.NodeID, reported); err != nil {
				return nil, err
			}
		}
		all[r.NodeID] = lost
	}
	return all, nil
}

// findLostWorkloads returns the workloads that a node's agent says it runs, apart from those declared
// directly on the node rather than by a module. The argument digests describes the declaration that the
// agent has. If the agent has forgotten its declaration, the list of managed resources that it last
// reported (its ledger) is consulted too.
func (s *Store) findLostWorkloads(from db.Querier, nodeID string, digests map[string]string, forgotDeclaration bool) ([]resource.Ref, error) {
	refs := resource.RunningWorkloads(digests)
	if forgotDeclaration {
		var document string
		var owned []resource.Owned
		if _, err := from.Get(MirrorQuery, []any{nodeID, OwnedMirror}, new(int64), new([]byte), &document); err != nil {
			return nil, err
		}
		_ = json.Unmarshal([]byte(document), &owned) // the agent may not have reported a ledger
		for _, o := range owned {
			isStopped := o.Stopped || o.Applied[resource.FieldRunning] == resource.No
			if o.Ref.RunsProgram() && !o.Local && !isStopped {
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

// FindHeldData returns the data that a held node reports, and that its declaration in the database would
// leave behind. It returns nil if the node is not held.
func (s *Store) FindHeldData(from db.Querier, nodeID string) ([]api.PlacementData, error) {
	var restored bool
	var sealed []byte
	if _, err := from.Get(heldDigestsQuery, []any{nodeID}, &restored, &sealed); err != nil {
		return nil, err
	}
	reported, described := s.OpenDigests(nodeID, sealed)
	if !described && !restored {
		return nil, nil
	}
	if !described {
		reported.Data = []resource.DeclaredData{{Type: resource.StoreDisk, Name: "or other data that the agent has not described"}}
	}
	return s.findUndeclaredData(from, nodeID, reported)
}

// findUndeclaredData returns the data in a node's report that the node's declaration in the database does not keep.
func (s *Store) findUndeclaredData(from db.Querier, nodeID string, reported api.DeclarationDigests) (all []api.PlacementData, _ error) {
	row, err := s.FindDeclaration(from, nodeID)
	if err != nil && !errors.Is(err, ErrUndecryptable) { // a declaration that cannot be read keeps nothing
		return nil, err
	}
	node, err := FindNodeByID(from, nodeID)
	if err != nil {
		return nil, err
	}
	disks, err := FindNodeDisks(from, nodeID)
	if err != nil {
		return nil, err
	}
	if reported.Data == nil {
		reported.Data = resource.PossibleData(reported.Digests, row.Declaration)
	}
	kept := row.Declaration.Data()
	for _, d := range reported.Data {
		if slices.Contains(kept, d) {
			continue
		}
		data := api.PlacementData{Name: cmp.Or(d.Guest, strings.TrimSpace(d.Type+" "+d.Name)), Module: d.Module,
			Node: nodeID, NodeName: node.Title(), Ended: true, Reported: true}
		if !module.IsName(d.Module) { // the name becomes part of commands, and the node is not trusted
			data.Module = api.OwnImpactPrefix + cmp.Or(node.Hostname, nodeID)
		}
		if d.Type == resource.StoreDisk {
			// A disk that was adopted after the backup has no record by which it could be protected alone.
			record := blueprint.RecordOf(&resource.DataDisk{Identity: d.Name}, disks)
			data.AnyDisk = record == nil || record.State != api.DiskInService
			if !data.AnyDisk {
				data.Disk = record.ID
			}
		}
		if !slices.Contains(all, data) {
			all = append(all, data)
		}
	}
	return all, nil
}
