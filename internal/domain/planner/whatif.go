package planner

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/lifecycle"
)

// Assume applies a hypothetical change to in, so that planning shows its effect. It
// returns an *api.Problem if the change is invalid or its subject does not exist.
func Assume(in *Input, w api.WhatIf) error {
	for i := 0; w != (api.WhatIf{}) && i < len(in.Nodes); i++ {
		if s := in.Nodes[i].Seen; s != nil { // the planner would ask for fresh health
			fresh := *s
			fresh.Age, in.Nodes[i].Seen = 0, &fresh
		}
	}
	switch {
	case w.AddModule != nil:
		return in.assumeModule(*w.AddModule)
	case w.RemoveModule != "":
		if module.Find(in.Modules, w.RemoveModule) == nil {
			return api.Problemf(api.CodeNotFound, "module %.64q has no desired version", w.RemoveModule)
		}
		in.Modules = slices.DeleteFunc(slices.Clone(in.Modules), func(m module.Module) bool { return m.Name == w.RemoveModule })
		return nil
	case w.Node != "":
		return in.assumeNode(w)
	case w.Disk != "":
		return in.assumeDisk(w.Disk, w.Event)
	case w.Event != "":
		return api.Invalid("event", "requires a node or a disk")
	}
	return nil
}

// assumeModule makes m the desired version. If m has no version, it takes the next one,
// or the current one if the content is unchanged.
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
	if errs := m.Validate(); len(errs) > 0 {
		return api.Invalid("add_module", "%v", errs[0])
	}
	in.Modules = append(slices.DeleteFunc(slices.Clone(in.Modules), func(o module.Module) bool { return o.Name == m.Name }), m)
	return nil
}

var assumedPolicies = map[api.Event]api.NodePolicy{lifecycle.Expunge: api.PolicyExpunged, lifecycle.GracefulRemove: api.PolicyGracefulRemove,
	lifecycle.Quiesce: api.PolicyQuiesce, lifecycle.NoProvision: api.PolicyNoProvision, lifecycle.Resume: api.PolicyInService}

func (in *Input) assumeNode(w api.WhatIf) error {
	id, e := w.Node, w.Event
	policy, known := assumedPolicies[e]
	if !known {
		return api.Invalid("event", "cannot preview %.64q for a node; use expunge, graceful_remove, quiesce, no_provision or resume", e)
	}
	for i := range in.Nodes {
		n := &in.Nodes[i]
		if n.ID != id {
			continue
		}
		if n.State == api.NodeDecommissioned || n.Policy == api.PolicyExpunged {
			return api.Problemf(api.CodeConflict, "cannot change node %s: its state is %s and its policy is %s", api.NodeTitle(id, n.Hostname, n.Serial), n.State, n.Policy)
		}
		n.Forced = w.Force || n.Forced && n.Policy == policy
		if n.Policy = policy; policy == api.PolicyExpunged {
			n.Unfenced, n.Disks = !w.ConfirmOff, slices.Clone(n.Disks)
			for k := range n.Disks {
				n.Disks[k].Policy = api.DiskPolicyExpunged
			}
		}
		return nil
	}
	return api.Problemf(api.CodeNotFound, "node %.64q not found", id)
}

func (in *Input) assumeDisk(id string, e api.Event) error {
	policies := map[api.Event]api.DiskPolicy{lifecycle.Expunge: api.DiskPolicyExpunged, lifecycle.GracefulRemove: api.DiskPolicyGracefulRemove}
	policy, known := policies[e]
	if !known {
		return api.Invalid("event", "cannot preview %.64q for a disk; use expunge or graceful_remove", e)
	}
	for i := range in.Nodes {
		n := &in.Nodes[i]
		for k := range n.Disks {
			if n.Disks[k].ID == id {
				if reason := n.poolNeeds(&n.Disks[k]); reason != "" {
					return api.Problemf(api.CodeConflict, "cannot remove disk %s of node %s: %s; replace it instead (muster disk replace)", n.Disks[k].title(), api.NodeTitle(n.ID, n.Hostname, n.Serial), reason)
				}
				n.Disks = slices.Clone(n.Disks)
				n.Disks[k].Policy = policy
				return nil
			}
		}
	}
	return api.Problemf(api.CodeNotFound, "disk %.64q not found", id)
}

// poolNeeds returns the reason that the node's storage pool cannot lose disk d, or ""
// if it can.
func (n *Node) poolNeeds(d *Disk) string {
	switch {
	case !d.Member || d.Policy != api.DiskPolicyInService || d.State != api.DiskInService:
		return ""
	case n.Seen == nil || n.Seen.Profile.Pool == nil:
		return "the agent has not reported the pool's status"
	}
	var leaving []string
	for _, other := range n.Disks {
		if other.Member && other.ID != d.ID && other.ReplacedBy == "" && other.Policy != api.DiskPolicyInService && other.State == api.DiskInService {
			leaving = append(leaving, other.Identity)
		}
	}
	return n.Seen.Profile.Pool.RemovalBlocker(d.Identity, leaving)
}
