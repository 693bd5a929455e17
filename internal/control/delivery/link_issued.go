package delivery

import (
	"context"

	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/admission"
	"muster.internal/internal/domain/blueprint"
)

// Issued returns the latest generation of a node's declaration and the IDs of the node's placements.
// The control plane ignores what the node reports about later generations or other placements.
func (s *Service) Issued(ctx context.Context, nodeID string) (issued admission.Issued, err error) {
	err = s.Snapshot(ctx, "reading what was issued to a node", func(r *db.ReadTx) error {
		// After a restore, the agent and the database may have different declarations with the same
		// generation. h.baseline is the latest one that they are known to share, normally the newest.
		h, err := findHold(r, nodeID)
		if err != nil {
			return err
		}
		issued = admission.Issued{Generation: h.baseline, Placements: map[string]bool{}}
		if err := s.addOwnChecks(r, nodeID, issued.Placements); err != nil {
			return err
		}
		_, target, err := s.FindTargetBlueprint(r)
		if n := blueprint.FindNode(target, nodeID); n != nil {
			for i := range n.Placements {
				issued.Placements[n.Placements[i].ID] = true
			}
		}
		return err
	})
	return issued, err
}

// addOwnChecks adds to the map ids the IDs under which an agent reports the health of the checks and
// workloads that are declared directly on its node, not by a module.
func (s *Service) addOwnChecks(from db.Querier, nodeID string, ids map[string]bool) error {
	row, err := store.FindOwnDeclaration(from, nodeID)
	if err != nil {
		return err
	}
	if !row.Found {
		return nil
	}
	ids[resource.OwnPart] = true // for the workloads that no check covers
	own, err := s.OpenOwnInEffect(row)
	for _, c := range own.Checks {
		ids[c.ID] = true
	}
	for _, w := range own.Workloads {
		ids[w.ID] = true
	}
	return err
}
