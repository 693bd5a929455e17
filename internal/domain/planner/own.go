package planner

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/lifecycle"
)

// This file makes a node's own resources count in plans and previews. The planner never changes them:
// where they are in the way, it names them and asks the operator.

// ownDisk returns how the node's own resources mount a disk, or nil if they do not.
func (n *Node) ownDisk(id string) *blueprint.OwnDisk {
	if i := slices.IndexFunc(n.OwnDisks, func(d blueprint.OwnDisk) bool { return d.ID == id }); i >= 0 {
		return &n.OwnDisks[i]
	}
	return nil
}

// ownMounts returns the node's own resources that mount a matching disk.
func (n *Node) ownMounts(match func(blueprint.OwnDisk) bool) (all []resource.Ref) {
	for _, d := range n.OwnDisks {
		if match(d) {
			all = append(all, d.Ref)
		}
	}
	return all
}

// ownInEffect returns the own resources that the node receives.
func (n *Node) ownInEffect() blueprint.Own {
	expunged := n.ownMounts(func(d blueprint.OwnDisk) bool { return d.Expunged })
	if len(expunged) == 0 {
		return n.Own
	}
	kept, _, _ := blueprint.WithoutDisks(n.Own, expunged)
	return kept
}

func (n *node) publishesOwn(port int) bool {
	if n.in == nil {
		return false
	}
	ref, _ := n.in.Own.FindPort(func(its int, _ string) bool { return its == port })
	return ref != ""
}

func (n *node) declareCommand() string { return "machine config set " + n.now.ID + " FILE" }

// ownBlocksRemoval reports whether the graceful removal of disk d waits for an operator to stop declaring it.
func (p *plan) ownBlocksRemoval(n *node, d *Disk) bool {
	own := n.in.ownDisk(d.ID)
	if own == nil || d.Policy == api.DiskPolicyExpunged {
		return false
	}
	p.reportNeed(subject{node: n.now.ID, disk: d.ID}, api.AttentionDataWaiting, n.declareCommand(),
		"disk %s of %s cannot be removed yet: the node's own declaration has it as %s; copy its data, then declare the node without it",
		d.title(), n.title(), own.Ref)
	return true
}

// reportExpungedOwn reports what a node does not get because its own declaration still has an expunged disk.
func (p *plan) reportExpungedOwn(n *node) {
	if n.in == nil || n.isGone() {
		return
	}
	for _, d := range n.in.OwnDisks {
		if !d.Expunged {
			continue
		}
		_, removed, stopped := blueprint.WithoutDisks(n.in.Own, []resource.Ref{d.Ref})
		effect := api.JoinList(removed)
		if len(stopped) > 0 {
			effect += ", and does not run " + api.JoinList(stopped)
		}
		p.reportAdvice(subject{node: n.now.ID, disk: d.ID}, api.AttentionPlanRefused, n.declareCommand(),
			"disk %s is expunged, so node %s does not get its own %s; to declare the node without that disk", d.Title, n.title(), effect)
	}
}

// ownLossImpacts is LossImpacts for the data in the nodes' own declarations, which has no known copy.
func ownLossImpacts(in *Input, nodes, disks map[string]bool) (all []api.Impact) {
	for i := range in.Nodes {
		n := &node{in: &in.Nodes[i]}
		if len(n.in.Own) == 0 || n.isGone() {
			continue
		}
		impact := api.Impact{Module: api.OwnImpactPrefix + n.in.shortName()}
		for _, ref := range n.in.ownInEffect().Data() {
			disk := ""
			if at := slices.IndexFunc(n.in.OwnDisks, func(d blueprint.OwnDisk) bool { return d.Ref == ref }); at >= 0 {
				disk = n.in.OwnDisks[at].ID
			}
			if !nodes[n.in.ID] && !disks[disk] {
				continue
			}
			impact.OwnData = append(impact.OwnData, ref)
			if n.isAlive() && (disk == "" || n.diskWorks(disk)) {
				impact.AbandonsData = true
			}
		}
		if len(impact.OwnData) > 0 {
			all = append(all, impact)
		}
	}
	return all
}

// addOwnEffects adds what the change does to the own resources of n, a node that it names.
func (c *change) addOwnEffects(entry *api.NodeImpact, n *Node) {
	own := n.ownInEffect()
	switch c.Event {
	case lifecycle.GracefulRemove:
		for i := range own {
			entry.Removed = append(entry.Removed, own[i].Ref())
		}
		if data := own.Data(); len(data) > 0 {
			entry.Other = append(entry.Other, "cannot be removed while its own declaration keeps data in "+api.JoinList(data))
		}
	case WhatIfReboot:
		if !c.Reboots() {
			entry.Kept = own.Running()
		} else {
			entry.Restarted = own.Running()
		}
	case WhatIfCutPower, lifecycle.Expunge, lifecycle.FactoryReset:
		entry.Stopped = own.Running()
	case lifecycle.Quiesce, lifecycle.Disable, lifecycle.Delete:
		entry.Kept = own.Running()
	}
}

// ownDiskEffects returns the nodes whose own resources lose a disk that the change expunges.
func (c *change) ownDiskEffects() (all []api.NodeImpact) {
	if !c.isLoss() {
		return nil
	}
	for i := range c.before.Nodes {
		n := &c.before.Nodes[i]
		if lost := n.ownMounts(func(d blueprint.OwnDisk) bool { return c.disks[d.ID] && !d.Expunged }); len(lost) > 0 {
			entry := api.NodeImpact{ID: n.ID, Name: n.shortName()}
			_, entry.Removed, entry.Stopped = blueprint.WithoutDisks(n.ownInEffect(), lost)
			all = append(all, entry)
		}
	}
	return all
}
