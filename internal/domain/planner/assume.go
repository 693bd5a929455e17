package planner

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/lifecycle"
)

// Assume puts a change into an input that nobody has made, so that the plan tells
// what would come of it.
func Assume(in *Input, w api.WhatIf) error {
	switch {
	case w.AddModule != nil:
		return in.assumeModule(*w.AddModule)
	case w.RemoveModule != "":
		if module.Find(in.Modules, w.RemoveModule) == nil {
			return api.Problemf(api.CodeNotFound, "no version of module %.64q is wanted", w.RemoveModule)
		}
		in.Modules = slices.DeleteFunc(slices.Clone(in.Modules), func(m module.Module) bool { return m.Name == w.RemoveModule })
		return nil
	case w.Node != "":
		return in.assumeNode(w.Node, w.Event)
	case w.Disk != "":
		return in.assumeDisk(w.Disk, w.Event)
	case w.Event != "":
		return api.Invalid("event", "say which node or disk it is about")
	}
	return nil
}

// assumeModule wants a module in the next version, or in the one that it names.
func (in *Input) assumeModule(m module.Module) error {
	newest := int64(0)
	if in.Parent != nil {
		for _, o := range in.Parent.Modules {
			if o.Name == m.Name {
				newest = max(newest, o.Version)
			}
		}
	}
	was := module.Find(in.Modules, m.Name)
	if was != nil {
		newest = max(newest, was.Version)
	}
	if m.Version == 0 {
		m.Version = newest + 1
		if was != nil {
			same := m
			same.Version = was.Version
			if was.Equal(&same) {
				m.Version = was.Version
			}
		}
	}
	if errs := m.Check(); len(errs) > 0 {
		return api.Invalid("add_module", "%v", errs[0])
	}
	in.Modules = append(slices.DeleteFunc(slices.Clone(in.Modules), func(o module.Module) bool { return o.Name == m.Name }), m)
	return nil
}

var assumedPolicies = map[api.Event]api.NodePolicy{lifecycle.Expunge: api.PolicyExpunged, lifecycle.GracefulRemove: api.PolicyGracefulRemove,
	lifecycle.Quiesce: api.PolicyQuiesce, lifecycle.NoProvision: api.PolicyNoProvision, lifecycle.Resume: api.PolicyInService}

func (in *Input) assumeNode(id string, e api.Event) error {
	policy, known := assumedPolicies[e]
	if !known {
		return api.Invalid("event", "%.64q of a node cannot be assumed: expunge, graceful_remove, quiesce, no_provision and resume can", e)
	}
	for i := range in.Nodes {
		n := &in.Nodes[i]
		if n.ID != id {
			continue
		}
		if n.State == api.NodeDecommissioned || n.Policy == api.PolicyExpunged {
			return api.Problemf(api.CodeConflict, "node %s is %s, and %s: nothing becomes of it any more", api.NodeTitle(id, n.Hostname, n.Serial), n.State.Describe(), n.Policy.Describe())
		}
		if n.Policy = policy; policy == api.PolicyExpunged {
			n.Disks = slices.Clone(n.Disks)
			for k := range n.Disks {
				n.Disks[k].Policy = api.DiskPolicyExpunged
			}
		}
		return nil
	}
	return api.Problemf(api.CodeNotFound, "there is no node %.64q in the fleet", id)
}

func (in *Input) assumeDisk(id string, e api.Event) error {
	policies := map[api.Event]api.DiskPolicy{lifecycle.Expunge: api.DiskPolicyExpunged, lifecycle.GracefulRemove: api.DiskPolicyGracefulRemove}
	policy, known := policies[e]
	if !known {
		return api.Invalid("event", "%.64q of a disk cannot be assumed: expunge and graceful_remove can", e)
	}
	for i := range in.Nodes {
		n := &in.Nodes[i]
		for k := range n.Disks {
			if n.Disks[k].ID == id {
				if why := n.keeps(&n.Disks[k]); why != "" {
					return api.Problemf(api.CodeConflict, "disk %s of node %s cannot be taken out: %s. Another disk can take its place (muster disk replace)", n.Disks[k].title(), api.NodeTitle(n.ID, n.Hostname, n.Serial), why)
				}
				n.Disks = slices.Clone(n.Disks)
				n.Disks[k].Policy = policy
				return nil
			}
		}
	}
	return api.Problemf(api.CodeNotFound, "there is no disk %.64q in the fleet", id)
}

// keeps says why a node's pool cannot do without one of its disks.
func (n *Node) keeps(d *Disk) string {
	switch {
	case !d.Member || d.Policy != api.DiskPolicyInService || d.State != api.DiskInService:
		return ""
	case n.Seen == nil || n.Seen.Profile.Pool == nil:
		return "its host has not said how its pool is"
	}
	var leaving []string
	for _, other := range n.Disks {
		if other.Member && other.ID != d.ID && other.ReplacedBy == "" && other.Policy != api.DiskPolicyInService && other.State == api.DiskInService {
			leaving = append(leaving, other.Identity)
		}
	}
	return n.Seen.Profile.Pool.Without(d.Identity, leaving)
}
