package selfhost

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/store"
)

func runsReplicas(m *module.Module) bool { return m.Place.ControlPlane }

func (p *layout) runsReplica(nodeID string) bool { return slices.Contains(p.replicas, nodeID) }

func (p *layout) hasPlacedReplica(nodeID string) (has bool) {
	p.eachPlacement(runsReplicas, func(n *api.BlueprintNode, _ *api.BlueprintPlacement) { has = has || n.ID == nodeID })
	return has
}

const handOverAdvice = `start another replica first, as in the guide "Run muster on the fleet", and check muster admin replicas`

func lastReplicaReason(t *store.Tx, p *layout, nodeID string) (string, error) {
	if !p.runsReplica(nodeID) {
		return "", nil
	}
	if survives, err := hasReplicaExcept(t, p, func(id string) bool { return id == nodeID }); err != nil || survives {
		return "", err
	}
	return "it runs the last replica of the control plane; " + handOverAdvice, nil
}

// hasReplicaExcept reports whether a replica runs on a machine that stays, other than the nodes
// that lost selects.
func hasReplicaExcept(t *store.Tx, p *layout, lost func(nodeID string) bool) (bool, error) {
	for _, id := range p.replicas {
		if id == "" {
			return true, nil
		}
		if lost(id) {
			continue
		}
		if stays, err := replicaStays(t, p, id); err != nil || stays {
			return stays, err
		}
	}
	return false, nil
}

// replicaStays reports whether the replica that runs on a node will keep running. A module's replica
// still reports for a while after its module or its placement was removed.
func replicaStays(t *store.Tx, p *layout, nodeID string) (stays bool, err error) {
	n, err := store.FindNodeByID(t, nodeID)
	if err != nil || !staysInFleet(n) {
		return false, err
	}
	h, err := FindKeyHolder(t, nodeID)
	if err != nil {
		return false, err
	}
	if fetchedLogin := h.State == api.HolderAllowed && h.Login != ""; !fetchedLogin && !p.hasPlacedReplica(nodeID) {
		return true, nil // it was installed by hand
	}
	desired, err := store.FindModules(t, store.DesiredModulesQuery)
	if err != nil {
		return false, err
	}
	for _, d := range desired {
		p.eachPlacement(func(m *module.Module) bool { return m.Name == d.Name && runsReplicas(d.Document) }, func(n *api.BlueprintNode, _ *api.BlueprintPlacement) {
			stays = stays || n.ID == nodeID
		})
	}
	return stays, nil
}

// staysInFleet reports whether a node is approved and is not leaving.
func staysInFleet(n api.Node) bool {
	return n.State != api.NodeDecommissioned && n.Policy != api.PolicyExpunged && n.Policy != api.PolicyGracefulRemove && n.Held == ""
}
