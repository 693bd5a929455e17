package planning

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// correctAlive clears Alive for each node whose BMC has reported it powered off since its agent last
// polled the control plane. The planner sets Alive from the agent's connection alone.
//
// Alive warns an operator against expunging a node that still runs, so clearing it takes the same
// evidence as fencing (confirming that a node is off). Unlike api.Node.ApplyPower, correctAlive accepts
// neither a power cycle nor a power state that was read during a pending power operation.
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
