package planning

import (
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

// fleetSeenOffQuery lists the nodes whose BMC reports the machine as off, or did so during the last power action.
var fleetSeenOffQuery = db.Define("fleet/seen-off", `
SELECT n.node_id, b.state, b.observed_at, b.operation FROM bmcs b CROSS JOIN nodes n
WHERE (b.state = 'off' OR b.operation LIKE '%"off_at"%') AND n.server_uuid = b.server_uuid AND n.state <> 'decommissioned'`)

// loadSeenOff fills in FleetNode.SeenOff. Like loadExceptions, it uses no cache.
func loadSeenOff(r *db.ReadTx, all []FleetNode, indexByID map[string]int) error {
	return r.Each(fleetSeenOffQuery, nil, func(scan db.Scan) error {
		var id string
		var power api.MachinePower
		err := scan(&id, &power.State, &power.ObservedAt, db.JSON(&power.Operation))
		if i, exists := indexByID[id]; exists {
			all[i].SeenOff, _ = power.OffAfter(time.Time{})
		}
		return err
	})
}

// isConnected reports whether the node's agent is connected. A machine that loses power does not close its
// connections, so a poll that began before the BMC reported the machine as off proves nothing. A report from
// the future came from a clock that was ahead, and does not count.
func (n *FleetNode) isConnected(now time.Time) bool {
	if n.Link == nil || !n.Link.Linked {
		return false
	}
	return n.SeenOff.IsZero() || n.SeenOff.Before(n.Link.PolledAt) || n.SeenOff.After(now)
}
