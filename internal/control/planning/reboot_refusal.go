package planning

import (
	"cmp"
	"errors"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/work"
)

var nodeHeldQuery = db.Define("node-holds/is-held", `SELECT 1 FROM node_holds WHERE node_id = $1 AND generation >= 0`)

// findRollbackHolds reports, by node ID, which nodes run a declaration that the database lost when it
// was restored from a backup. Such nodes are held: their agents receive nothing until an admin accepts
// that they go back to the restored configuration.
func findRollbackHolds(from db.Querier) (map[string]bool, error) {
	held := map[string]bool{}
	err := from.Each(fleetHoldsQuery, nil, func(scan db.Scan) error {
		var id string
		var generation int64
		err := scan(&id, &generation)
		held[id] = generation >= 0
		return err
	})
	return held, err
}

// whyUnreachable returns why a node's agent receives no commands until an operator acts, or "" if it
// receives them. isHeld says that nothing is sent to the node because it runs a declaration that the
// database lost in a restore; see findRollbackHolds.
func whyUnreachable(n *api.Node, isHeld bool) string {
	switch {
	case n.Held != "":
		return "its registration is " + string(n.Held) + ", so its agent receives nothing; see muster machine explain " + n.Ref()
	case isHeld:
		return "it is held, so its agent receives nothing; see muster admin recovery show"
	}
	return ""
}

// CheckForcedReboot returns a conflict if a node is known to be unable to reboot at once.
func CheckForcedReboot(t *store.Tx, m *store.Machine) error {
	held, err := t.Get(nodeHeldQuery, []any{m.Node.ID}, new(int))
	if err != nil {
		return err
	}
	off, err := store.WhyPoweredOff(t, &m.Node, t.Now)
	if err != nil {
		return err
	}
	if reason := cmp.Or(whyUnreachable(&m.Node, held), off); reason != "" {
		return api.Problemf(api.CodeConflict, "cannot reboot node %s: %s", m.Node.Title(), reason)
	}
	return store.CheckWork(t, m, work.ForcedReboot, "reboot node "+m.Node.Title())
}

// whyNoTurn returns why a rollout cannot reboot a node, or "" if no reason is known. isHeld is as for
// whyUnreachable, and obstacle is any other operation on the machine that conflicts with a reboot. Being
// disconnected is no reason, because the node may come back by itself; the rollout postpones such a
// node.
func whyNoTurn(n *api.Node, isHeld bool, obstacle work.Obstacle) string {
	if reason := whyUnreachable(n, isHeld); reason != "" {
		return reason
	}
	if n.State == api.NodeInitializing {
		return "it is not in service yet (see muster machine explain " + n.Ref() + "); " +
			"to restart it anyway, run muster machine reboot " + n.Ref() + " --now"
	}
	if obstacle.Outcome == work.Refuse {
		return obstacle.Item.String()
	}
	return ""
}

// CheckCommandable returns a conflict unless the machine's node is active and its agent
// has connected before.
func CheckCommandable(t *store.Tx, m *store.Machine) error {
	if err := m.CheckNodeActive(); err != nil {
		return err
	}
	everConnected, err := t.Get(store.EverLinkedQuery, []any{m.Node.ID}, new(int))
	if err != nil {
		return err
	}
	if everConnected {
		return nil
	}
	p := api.Problemf(api.CodeConflict, "cannot send a command to node %s: its agent has never connected; "+
		"power-cycle the machine to restart it, or use muster machine remove to remove the node", m.Node.Title())
	p.State = string(m.Node.State)
	return p
}

// CheckEachNode calls check for each node, and returns the first conflict. The conflict's Unable field lists
// the nodes that have a conflict, so that a client can repeat the request without them. Any other error
// is returned at once.
func CheckEachNode(nodeIDs []string, check func(nodeID string) error) error {
	var first *api.Problem
	for _, id := range nodeIDs {
		err := check(id)
		if err == nil {
			continue
		}
		p, isProblem := errors.AsType[*api.Problem](err)
		if !isProblem || p.Code != api.CodeConflict {
			return err
		}
		if first == nil {
			first = p
		}
		first.Unable = append(first.Unable, api.UnableNode{NodeID: id, Detail: p.Detail})
		if len(first.Unable) == api.MaxUnableNodes {
			break
		}
	}
	if first == nil {
		return nil
	}
	return first
}

// checkAllRebootable returns a conflict if a rollout cannot reboot some of the requested nodes. drainable is
// the result of findRebootable, and verb names the operation in the message.
func checkAllRebootable(t *store.Tx, requested []string, drainable map[string]api.Node, verb string) error {
	held, err := findRollbackHolds(t)
	if err != nil {
		return err
	}
	// Asking about work.Reboot serves patch rollouts too, because the same operations block both.
	obstacles, err := store.FindTurnObstacles(t, work.Reboot)
	if err != nil {
		return err
	}
	return CheckEachNode(requested, func(id string) error {
		n, found := drainable[id]
		if !found {
			return explainNotRebootable(t, id)
		}
		reason := whyNoTurn(&n, held[id], obstacles[id])
		// The power state costs a query for each node, so it is checked only for drained nodes.
		if reason == "" && n.Policy == api.PolicyQuiesce {
			reason, err = store.WhyPoweredOff(t, &n, t.Now)
			if err != nil {
				return err
			}
		}
		// A recurring patch has no operator who would see a refusal. Its rollout keeps such nodes, and
		// shows why they wait.
		if reason == "" || t.Caller == api.SystemCaller {
			return nil
		}
		return api.Problemf(api.CodeConflict, "cannot %s node %s: %s", verb, n.Title(), reason)
	})
}
