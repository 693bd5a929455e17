package planning

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// addPowerOffs says, for each node that is to be expunged, what happens to its machine's power.
func (s *Service) addPowerOffs(ctx context.Context, nodes []api.NodeImpact) error {
	return s.Snapshot(ctx, "reading how machines are powered off", func(r *db.ReadTx) error {
		for i := range nodes {
			text, err := describePowerOff(r, nodes[i].ID)
			if err != nil {
				return err
			}
			nodes[i].Other = append(nodes[i].Other, text)
		}
		return nil
	})
}

// describePowerOff says how the expunge of a node powers its machine off, if it does.
func describePowerOff(r *db.ReadTx, nodeID string) (string, error) {
	n, err := store.FindNodeByID(r, nodeID)
	if err != nil {
		return "", err
	}
	var ownership api.Ownership
	if _, err := r.Get(store.OwnershipQuery, []any{n.ServerUUID}, &ownership); err != nil {
		return "", err
	}
	if ownership != api.FleetOwned {
		return "stays on, because it is shared; once its agent learns of the expunge, it stops the services that muster started", nil
	}
	b, err := store.FindBMC(r, n.ServerUUID)
	if err != nil {
		return "", err
	}
	if b == nil {
		return "has no confirmed BMC to cut its power; its agent powers it off once it learns of the expunge", nil
	}
	return "its BMC cuts the power, without a shutdown, and keeps it off until you readmit it", nil
}
