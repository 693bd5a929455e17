package planning

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// correctAlive withdraws the warning that a node is still alive if its BMC has seen it powered off since its
// last poll. The planner sets that warning from the agent's connection alone.
//
// The warning guards an expunge, so withdrawing it takes the same evidence as fencing. Unlike
// api.Node.ApplyPower, this accepts neither a power cycle nor a reading during a pending power operation.
func (s *Service) correctAlive(ctx context.Context, nodes []api.NodeImpact) error {
	return s.Snapshot(ctx, "reading power states", func(r *db.ReadTx) error {
		for i := range nodes {
			n, err := store.FindNodeByID(r, nodes[i].ID)
			if err != nil {
				return err
			}
			if n.Link, err = store.FindLink(r, n.ID); err != nil {
				return err
			}
			b, err := store.FindBMC(r, n.ServerUUID)
			if err != nil {
				return err
			}
			s.MarkConnected(&n)
			if n.Link != nil && b.OffSince(n.Link.PolledAt, s.Now()) {
				nodes[i].Alive = false
			}
		}
		return nil
	})
}
