package selfhost

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/store"
)

// runsReplicas reports whether m's placements are replicas of musterd.
func runsReplicas(m *module.Module) bool { return m.Place.ControlPlane }

func (p *layout) runsReplica(nodeID string) bool { return slices.Contains(p.replicas, nodeID) }

// hasPlacedReplica reports whether the target blueprint places a replica of musterd on the node.
func (p *layout) hasPlacedReplica(nodeID string) (has bool) {
	p.eachPlacement(runsReplicas, func(n *api.BlueprintNode, _ *api.BlueprintPlacement) { has = has || n.ID == nodeID })
	return has
}

const handOverAdvice = `start another replica first, as in the guide "Run muster on the fleet", and check muster admin replicas`

// lastReplicaReason returns the reason for refusing to remove a node if it runs the last replica of musterd,
// and otherwise "".
func lastReplicaReason(t *store.Tx, p *layout, nodeID string) (string, error) {
	if !p.runsReplica(nodeID) {
		return "", nil
	}
	survives, err := hasReplicaExcept(t, p, func(id string) bool { return id == nodeID })
	if err != nil {
		return "", err
	}
	if survives {
		return "", nil
	}
	return "it runs the last replica of the control plane; " + handOverAdvice, nil
}

// hasReplicaExcept reports whether at least one replica of musterd would keep running if the fleet lost
// every node for which the given function returns true.
func hasReplicaExcept(t *store.Tx, p *layout, lost func(nodeID string) bool) (bool, error) {
	for _, id := range p.replicas {
		if id == "" {
			return true, nil // this replica runs outside the fleet
		}
		if lost(id) {
			continue
		}
		stays, err := replicaStays(t, p, id)
		if err != nil {
			return false, err
		}
		if stays {
			return true, nil
		}
	}
	return false, nil
}

// replicaStays reports whether the replica that runs on a node will keep running. It is not enough
// that the replica runs now, because a replica that a module started continues to run for a while after
// the module or its placement was removed.
func replicaStays(t *store.Tx, p *layout, nodeID string) (stays bool, err error) {
	n, err := store.FindNodeByID(t, nodeID)
	if err != nil {
		return false, err
	}
	if !staysInFleet(n) {
		return false, nil
	}
	h, err := FindKeyHolder(t, nodeID)
	if err != nil {
		return false, err
	}
	// A replica that a module started gets a database login of its own from the control plane.
	fetchedLogin := h.State == api.HolderAllowed && h.Login != ""
	if !fetchedLogin && !p.hasPlacedReplica(nodeID) {
		return true, nil // the replica was installed manually, so it depends on no module
	}

	// The replica stays if it is still placed on the node, by a module that is still desired and runs musterd.
	desired, err := store.FindModules(t, store.DesiredModulesQuery)
	if err != nil {
		return false, err
	}
	for _, d := range desired {
		match := func(m *module.Module) bool { return m.Name == d.Name && runsReplicas(d.Document) }
		p.eachPlacement(match, func(n *api.BlueprintNode, _ *api.BlueprintPlacement) {
			stays = stays || n.ID == nodeID
		})
	}
	return stays, nil
}

// staysInFleet reports whether a node is approved and is not leaving.
func staysInFleet(n api.Node) bool {
	isLeaving := n.Policy == api.PolicyExpunged || n.Policy == api.PolicyGracefulRemove
	return !isLeaving && n.State != api.NodeDecommissioned && n.Held == ""
}
