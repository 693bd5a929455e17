package planning

import (
	"errors"

	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var (
	plannedGenerationQuery = db.Define("fleet/planned", `SELECT COALESCE(max(planned), 0) FROM declarations WHERE node_id = $1`)
	fleetLaggingQuery      = db.Define("fleet/lagging", `SELECT node_id, generation, planned FROM declarations WHERE lagging`)
	fleetOwnQuery          = db.Define("fleet/own-declarations", `SELECT node_id, state, digest FROM own_declarations`)
)

// loadDeclarations fills in the generations published for each node, and its own
// declaration. It decrypts only those that have changed.
func (f *FleetReader) loadDeclarations(r *db.ReadTx, all []FleetNode, at map[string]int) error {
	if err := f.loadGenerations(r, all, at); err != nil {
		return err
	}
	if err := r.Each(fleetLaggingQuery, nil, func(scan func(...any) error) error {
		var id string
		var generation, planned int64
		err := scan(&id, &generation, &planned)
		if i, exists := at[id]; exists {
			if all[i].Lagging == nil {
				all[i].Lagging = map[int64]int64{}
			}
			all[i].Lagging[generation] = planned
		}
		return err
	}); err != nil {
		return err
	}
	var outdated []string
	if err := r.Each(fleetOwnQuery, nil, func(scan func(...any) error) error {
		var id, state string
		var digest []byte
		err := scan(&id, &state, &digest)
		if _, exists := at[id]; exists {
			if k, revision := f.cacheFor(id), state+string(digest); k.ownRevision != revision {
				k.ownRevision, outdated = revision, append(outdated, id)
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
		k := f.cacheFor(id)
		if k.own, err = f.s.OpenOwnInEffect(row); errors.Is(err, store.ErrUndecryptable) {
			k.ownRevision = "" // its delivery fails with the reason, and other nodes are still planned
		} else if err != nil {
			return err
		}
	}
	for id, i := range at {
		all[i].Own = f.cacheFor(id).own
	}
	return nil
}

// loadGenerations fills in each node's latest generations. It lists them from the index, and
// reads the rows, which are large, only for nodes that have a new one.
func (f *FleetReader) loadGenerations(r *db.ReadTx, all []FleetNode, at map[string]int) error {
	var id string
	var generation int64
	if err := r.Each(fleetGenerationsQuery, nil, func(scan func(...any) error) error {
		err := scan(&id, &generation)
		if i, exists := at[id]; exists {
			all[i].DeclaredGeneration = generation
		}
		return err
	}); err != nil {
		return err
	}
	for i := range all {
		n, k := &all[i], f.cacheFor(all[i].ID)
		if k.declared != n.DeclaredGeneration {
			if _, err := r.Get(plannedGenerationQuery, []any{n.ID}, &k.planned); err != nil {
				return err
			}
		}
		k.declared, n.PlannedGeneration = n.DeclaredGeneration, k.planned
	}
	return nil
}
