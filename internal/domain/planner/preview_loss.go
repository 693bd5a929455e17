package planner

import (
	"muster.internal/api"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/lifecycle"
)

// describeLoss says what an expunge, a reset or a deletion does to the services that modules run on node n.
// The table of modules cannot show that: a placement can end while its services run on, and host configuration,
// which keeps running through a drain, can stop on a machine that stays on.
func (c *change) describeLoss(n *Node) (phrases []string) {
	if !c.isLoss() {
		return nil
	}
	if c.Restart == api.RestartByBMC {
		phrases = append(phrases, "its BMC cuts the power, without a shutdown, and switches it on again")
	}
	verb := "stops"
	if c.Event != lifecycle.Expunge && c.Restart == "" {
		verb = "leaves running, unmanaged,"
	}
	services, hostConfiguration := c.servicesOn(n.ID)
	if len(services) > 0 {
		phrases = append(phrases, verb+" the services of "+api.JoinList(services))
	}
	if len(hostConfiguration) > 0 {
		phrases = append(phrases, verb+" the host configuration of "+api.JoinList(hostConfiguration))
	}
	return phrases
}

// servicesOn names each module that runs workloads on a node before the change, as in "firewall (service/nftables)".
func (c *change) servicesOn(nodeID string) (services, hostConfiguration []string) {
	planned := blueprint.FindNode(c.before.Parent, nodeID)
	if planned == nil {
		return nil, nil
	}
	if c.renderBefore == nil {
		c.renderBefore = blueprint.NewRenderer(c.before.Parent)
	}
	d, _ := c.renderBefore.Declaration(nodeID) // if it cannot be rendered, the table still names the modules
	for at := range planned.Placements {
		pl := &planned.Placements[at]
		workloads := d.WorkloadOf(pl.ID)
		if !pl.Declared() || len(workloads) == 0 {
			continue
		}
		text := pl.Module + " (" + api.JoinList(workloads) + ")"
		if blueprint.VersionIn(c.before.Parent, pl).RunsWhileDrained() {
			hostConfiguration = append(hostConfiguration, text)
		} else {
			services = append(services, text)
		}
	}
	return services, hostConfiguration
}
