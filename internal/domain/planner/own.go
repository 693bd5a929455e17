package planner

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/lifecycle"
)

// This file accounts for a node's own resources, which an operator has declared outside any module,
// in plans and previews. The planner never changes those resources. If one is in the way, the
// planner names it and waits for the operator.

// ownDisk looks for the disk with the given ID among the disks that are declared directly on the node, and
// not by a module. It returns nil if the disk is not one of them.
func (n *Node) ownDisk(id string) *blueprint.OwnDisk {
	if i := slices.IndexFunc(n.OwnDisks, func(d blueprint.OwnDisk) bool { return d.ID == id }); i >= 0 {
		return &n.OwnDisks[i]
	}
	return nil
}

// ownMounts returns the disk resources that are declared directly on the node and satisfy match.
func (n *Node) ownMounts(match func(blueprint.OwnDisk) bool) (all []resource.Ref) {
	for _, d := range n.OwnDisks {
		if match(d) {
			all = append(all, d.Ref)
		}
	}
	return all
}

// ownInEffect returns the resources that are declared directly on the node, as the node receives them:
// without those that are on expunged disks.
func (n *Node) ownInEffect() blueprint.Own {
	expunged := n.ownMounts(func(d blueprint.OwnDisk) bool { return d.Expunged })
	if len(expunged) == 0 {
		return n.Own
	}
	kept, _, _ := blueprint.WithoutDisks(n.Own, nil, expunged)
	return kept
}

// publishesOwn reports whether a container that is declared directly on the node publishes the port.
func (n *node) publishesOwn(port int) bool {
	if n.input == nil {
		return false
	}
	ref, _ := n.input.Own.FindPort(func(published int, _ string) bool { return published == port })
	return ref != ""
}

// declareCommand returns the command, without "muster", with which an operator replaces the resources that
// are declared directly on the node.
func (n *node) declareCommand() string { return "machine config set " + n.planned.ID + " FILE" }

// ownBlocksRemoval reports whether disk d is still mounted by a resource that is declared directly on the
// node, which blocks the disk's graceful removal. If so, it adds a request to the plan's report that the
// operator remove that resource.
func (p *plan) ownBlocksRemoval(n *node, d *Disk) bool {
	own := n.input.ownDisk(d.ID)
	if own == nil || d.Policy == api.DiskPolicyExpunged {
		return false
	}
	p.reportNeed(subject{node: n.planned.ID, disk: d.ID}, api.AttentionDataWaiting,
		remedy{"copy its data, then declare the node without it", n.declareCommand()},
		diskInOwnDeclaration, d.title(), n.title(), own.Ref)
	return true
}

// reportExpungedOwn tells the operator about resources that are declared directly on a node, but that the
// node does not get or run because they use an expunged disk.
func (p *plan) reportExpungedOwn(n *node) {
	if n.input == nil || n.hasLeftFleet() {
		return
	}
	for _, d := range n.input.OwnDisks {
		if !d.Expunged {
			continue
		}
		_, removed, stopped := blueprint.WithoutDisks(n.input.Own, nil, []resource.Ref{d.Ref})
		effect := api.JoinList(removed)
		if len(stopped) > 0 {
			effect += ", and does not run " + api.JoinList(stopped)
		}
		p.reportAdvice(subject{node: n.planned.ID, disk: d.ID}, api.AttentionPlanRefused,
			remedy{"declare the node without that disk", n.declareCommand()},
			ownDiskExpunged, d.Title, n.title(), effect)
	}
}

// ownLossImpacts returns the data that would be lost with the given nodes and disks, counting only resources
// that are declared directly on a node. muster never knows of a copy of such data elsewhere.
func ownLossImpacts(in *Input, nodes, disks map[string]bool) (all []api.Impact) {
	for i := range in.Nodes {
		n := &node{input: &in.Nodes[i]}
		if len(n.input.Own) == 0 || n.hasLeftFleet() {
			continue
		}
		impact := api.Impact{Module: api.OwnImpactPrefix + n.input.shortName()}
		for _, ref := range n.input.ownInEffect().Data() {
			disk := ""
			if at := slices.IndexFunc(n.input.OwnDisks, func(d blueprint.OwnDisk) bool { return d.Ref == ref }); at >= 0 {
				disk = n.input.OwnDisks[at].ID
			}
			if !nodes[n.input.ID] && !disks[disk] {
				continue
			}
			impact.OwnData = append(impact.OwnData, ref)
			// The data counts as abandoned only if it could still be rescued.
			if n.isApprovedAndConnected() && (disk == "" || n.diskWorks(disk)) {
				impact.AbandonsData = true
			}
		}
		if len(impact.OwnData) > 0 {
			all = append(all, impact)
		}
	}
	return all
}

// addOwnEffects records in entry what the change does to the resources that are declared directly on node
// n, and not by a module. n is one of the nodes that the change targets.
func (c *change) addOwnEffects(entry *api.NodeImpact, n *Node) {
	own := n.ownInEffect()
	switch c.Event {
	case lifecycle.GracefulRemove:
		for i := range own {
			entry.Removed = append(entry.Removed, own[i].Ref())
		}
		if data := own.Data(); len(data) > 0 {
			entry.Other = append(entry.Other,
				"cannot be removed while its own declaration keeps data in "+api.JoinList(data))
		}
	case WhatIfReboot:
		if c.Reboots() {
			entry.Restarted = own.Running()
		} else {
			entry.Kept = own.Running()
		}
	case WhatIfCutPower, lifecycle.Expunge:
		entry.Stopped = own.Running()
	case lifecycle.FactoryReset:
		if c.Restart != "" {
			entry.Stopped = own.Running()
		} else {
			entry.Kept = own.Running()
		}
	case lifecycle.Quiesce, lifecycle.Disable, lifecycle.Delete:
		entry.Kept = own.Running()
	}
}

// ownDiskEffects returns, for each node, the directly declared resources that are removed or stopped
// because the change expunges a disk that they use.
func (c *change) ownDiskEffects() (all []api.NodeImpact) {
	if !c.isLoss() {
		return nil
	}
	for i := range c.before.Nodes {
		n := &c.before.Nodes[i]
		lost := n.ownMounts(func(d blueprint.OwnDisk) bool { return c.disks[d.ID] && !d.Expunged })
		if len(lost) > 0 {
			entry := api.NodeImpact{ID: n.ID, Name: n.shortName()}
			_, entry.Removed, entry.Stopped = blueprint.WithoutDisks(n.ownInEffect(), nil, lost)
			all = append(all, entry)
		}
	}
	return all
}
