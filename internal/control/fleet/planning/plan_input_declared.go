package planning

import (
	"errors"

	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var (
	fleetPublishedQuery = db.Define("fleet/published", `SELECT node_id, max(generation), max(planned) FROM declarations GROUP BY node_id`)
	fleetLaggingQuery   = db.Define("fleet/lagging", `SELECT node_id, generation, planned FROM declarations WHERE lagging`)
	fleetOwnQuery       = db.Define("fleet/own-declarations", `SELECT node_id, state, digest FROM own_declarations`)
)

// loadDeclarations fills in the generations published for each node, and its own
// declaration. It decrypts only those that have changed.
func (f *FleetReader) loadDeclarations(r *db.ReadTx, all []FleetNode, at map[string]int) error {
	each := func(q *db.Query, set func(n *FleetNode, generation, planned int64)) error {
		return r.Each(q, nil, func(scan func(...any) error) error {
			var id string
			var generation, planned int64
			err := scan(&id, &generation, &planned)
			if i, exists := at[id]; exists {
				set(&all[i], generation, planned)
			}
			return err
		})
	}
	if err := each(fleetPublishedQuery, func(n *FleetNode, generation, planned int64) {
		n.DeclaredGeneration, n.PlannedGeneration = generation, planned
	}); err != nil {
		return err
	}
	if err := each(fleetLaggingQuery, func(n *FleetNode, generation, planned int64) {
		if n.Lagging == nil {
			n.Lagging = map[int64]int64{}
		}
		n.Lagging[generation] = planned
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
