package planning

import (
	"errors"

	"muster.internal/internal/control/db"
	"muster.internal/internal/control/quorums"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/planner"
)

var (
	plannedGenerationQuery = db.Define("fleet/planned", `SELECT COALESCE(max(planned), 0) FROM declarations WHERE node_id = $1`)
	fleetLaggingQuery      = db.Define("fleet/lagging", `SELECT node_id, generation, planned FROM declarations WHERE lagging`)
	fleetOwnQuery          = defineNodeQuery("fleet/own-declarations", "node_id", `
SELECT node_id, state, digest, generation, rollout FROM own_declarations WHERE %s`)
	// openQuorumsQuery lists the name and the revision of each quorum that is not closed.
	openQuorumsQuery = db.Define("quorums/open", `SELECT name, rev FROM quorums WHERE NOT closed ORDER BY name`)
)

// loadDeclarations fills in, for each node, the generations of the declarations that were published for
// it, and its "own declaration": the resources declared directly on the node, not by a module. Own
// declarations are cached, so only those that have changed are decrypted.
func (f *FleetReader) loadDeclarations(r *nodeScope, all []FleetNode, indexByID map[string]int) error {
	if err := f.loadGenerations(r, all, indexByID); err != nil {
		return err
	}
	if err := r.Each(fleetLaggingQuery, nil, func(scan db.Scan) error {
		var id string
		var generation, planned int64
		err := scan(&id, &generation, &planned)
		if i, exists := indexByID[id]; exists {
			if all[i].Lagging == nil {
				all[i].Lagging = map[int64]int64{}
			}
			all[i].Lagging[generation] = planned
		}
		return err
	}); err != nil {
		return err
	}

	var outdated []string // the IDs of the nodes whose own declaration has changed since it was cached
	if err := r.Each(fleetOwnQuery, nil, func(scan db.Scan) error {
		var id, state string
		var digest []byte
		var change planner.OwnChange
		err := scan(&id, &state, &digest, &change.Generation, db.JSON(&change.Rollout))
		if i, exists := indexByID[id]; exists {
			all[i].OwnReverted = state == store.OwnReverted
			if change.Rollout.ID != "" {
				change.Reverted, all[i].OwnChange = all[i].OwnReverted, &change
			}
			cached, revision := f.cacheFor(id), state+string(digest)
			if cached.ownRevision != revision {
				cached.ownRevision = revision
				outdated = append(outdated, id)
			}
		}
		return err
	}); err != nil {
		return err
	}
	for _, id := range outdated {
		row, err := store.FindOwnDeclaration(r, id)
		if err != nil {
			return err
		}
		cached := f.cacheFor(id)
		cached.own, err = f.s.OpenOwnInEffect(row)
		if errors.Is(err, store.ErrUndecryptable) {
			// The other nodes must still be planned. This node's delivery will fail and show the reason,
			// and the next read tries to decrypt the declaration again.
			cached.ownRevision = ""
			f.nodes.retry = append(f.nodes.retry, id)
		} else if err != nil {
			return err
		}
	}
	for id, i := range indexByID {
		all[i].Own = f.cacheFor(id).own
		own, err := store.FindOwnDisks(r, id, all[i].Own.Resources)
		if err != nil {
			return err
		}
		all[i].OwnDisks = own
	}
	return nil
}

// loadGenerations fills in each node's DeclaredGeneration and PlannedGeneration. DeclaredGeneration is
// cheap to read from a database index. PlannedGeneration is in the declaration's row, which is large, so
// it is cached, and read again only if the node has a new declaration.
func (f *FleetReader) loadGenerations(r *nodeScope, all []FleetNode, indexByID map[string]int) error {
	var id string
	var generation int64
	if err := r.Each(fleetGenerationsQuery, nil, func(scan db.Scan) error {
		err := scan(&id, &generation)
		if i, exists := indexByID[id]; exists {
			all[i].DeclaredGeneration = generation
		}
		return err
	}); err != nil {
		return err
	}
	for i := range all {
		n, cached := &all[i], f.cacheFor(all[i].ID)
		if cached.declared != n.DeclaredGeneration {
			if _, err := r.Get(plannedGenerationQuery, []any{n.ID}, &cached.planned); err != nil {
				return err
			}
		}
		cached.declared = n.DeclaredGeneration
		n.PlannedGeneration = cached.planned
	}
	return nil
}

// loadQuorums fills in the trust quorum policy and the quorums that are not closed. It decodes only the
// quorums whose revision has changed since the last read.
func (f *FleetReader) loadQuorums(r *db.ReadTx, state *FleetState) (err error) {
	if state.QuorumPolicy, err = store.FindQuorumPolicy(r); err != nil {
		return err
	}
	cached := map[string]*quorums.Quorum{}
	for _, q := range f.last.Quorums {
		cached[q.Name()] = q
	}
	var names []string
	if err := r.Each(openQuorumsQuery, nil, func(scan db.Scan) error {
		var name string
		var rev int64
		err := scan(&name, &rev)
		if q := cached[name]; q != nil && q.Rev != rev {
			delete(cached, name)
		}
		names = append(names, name)
		return err
	}); err != nil {
		return err
	}
	for _, name := range names {
		q := cached[name]
		if q == nil {
			if q, err = quorums.FindQuorum(r, name); err != nil {
				return err
			}
		}
		state.Quorums = append(state.Quorums, q)
	}
	return nil
}
