package planner

import (
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/lifecycle"
)

// Assume applies a hypothetical change to in, so that planning shows its effect. It
// returns an *api.Problem if the change is invalid or its subject does not exist.
func Assume(in *Input, w api.WhatIf) error {
	if w.IsZero() {
		return nil
	}
	in.Nodes = slices.Clone(in.Nodes)
	for i := range in.Nodes {
		if s := in.Nodes[i].Seen; s != nil { // the planner would ask for fresh health
			fresh := *s
			fresh.Age, in.Nodes[i].Seen = 0, &fresh
		}
	}
	for _, m := range w.AddModules {
		if err := in.assumeModule(m); err != nil {
			return err
		}
	}
	for _, name := range w.RemoveModules {
		if module.Find(in.Modules, name) == nil {
			return api.Problemf(api.CodeNotFound, "module %.64q has no desired version", name)
		}
		in.Modules = slices.DeleteFunc(slices.Clone(in.Modules), func(m module.Module) bool { return m.Name == name })
	}
	if w.Secret != "" {
		in.Secrets = maps.Collect(maps.All(in.Secrets))
		in.Secrets[w.Secret]++
	}
	switch hasTargets := len(w.Nodes)+len(w.Disks) > 0; {
	case w.Hostname != "" && (len(w.Nodes) != 1 || w.Event != "" || w.Labels != nil):
		return api.Invalid("hostname", "requires exactly one node, and cannot be combined with an event or labels")
	case w.Event != "" && w.Labels != nil:
		return api.Invalid("labels", "cannot be combined with an event")
	case !hasTargets && (w.Event != "" || w.Labels != nil):
		return api.Invalid("event", "requires a node or a disk")
	}
	nodes, disks := setOf(w.Nodes), setOf(w.Disks)
	for i := range in.Nodes {
		n := &in.Nodes[i]
		if nodes[n.ID] {
			if err := in.assumeNode(n, w); err != nil {
				return err
			}
			delete(nodes, n.ID)
		}
		for k := range n.Disks {
			if id := n.Disks[k].ID; disks[id] {
				if err := n.assumeDisk(k, w); err != nil {
					return err
				}
				delete(disks, id)
			}
		}
	}
	switch {
	case len(nodes) > 0:
		return api.Problemf(api.CodeNotFound, "node %.64q not found", sortedKeys(nodes)[0])
	case len(disks) > 0:
		return api.Problemf(api.CodeNotFound, "disk %.64q not found", sortedKeys(disks)[0])
	}
	return nil
}

// AssumeExpunged changes in as if the nodes and disks with the selected IDs were expunged.
func AssumeExpunged(in *Input, selects func(id string) bool) {
	in.Nodes = slices.Clone(in.Nodes)
	for i := range in.Nodes {
		n := &in.Nodes[i]
		if selects(n.ID) {
			n.Policy = api.PolicyExpunged
		}
		for k := range n.Disks {
			if selects(n.Disks[k].ID) {
				n.Disks = slices.Clone(n.Disks)
				n.Disks[k].Policy = api.DiskPolicyExpunged
			}
		}
	}
}

func setOf(all []string) map[string]bool {
	set := make(map[string]bool, len(all))
	for _, s := range all {
		if s != "" { // what a placement without a disk has as its ID
			set[s] = true
		}
	}
	return set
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
		return api.Invalid("add_modules", "module %s: %v", m.Name, errs[0])
	}
	in.Modules = append(slices.DeleteFunc(slices.Clone(in.Modules), func(o module.Module) bool { return o.Name == m.Name }), m)
	return nil
}

// assumedPolicies holds the policy that a node has after each event that can be previewed. It is
// empty if the event leaves it unchanged. A deletion or factory reset ends placements as an expunge does.
var assumedPolicies = map[api.Event]api.NodePolicy{
	lifecycle.Expunge: api.PolicyExpunged, lifecycle.Delete: api.PolicyExpunged, lifecycle.FactoryReset: api.PolicyExpunged,
	lifecycle.GracefulRemove: api.PolicyGracefulRemove, lifecycle.Quiesce: api.PolicyQuiesce,
	lifecycle.NoProvision: api.PolicyNoProvision, lifecycle.Resume: api.PolicyInService,
	lifecycle.Disable: "", api.WhatIfReboot: "", api.WhatIfCutPower: "", api.WhatIfRevoke: "", api.WhatIfUnserve: "",
}

func (in *Input) assumeNode(n *Node, w api.WhatIf) error {
	if w.Hostname != "" {
		n.Hostname = w.Hostname
		return nil
	}
	if w.Labels != nil {
		n.Labels = changedLabels(n.Labels, w.Labels[n.ID])
		return nil
	}
	policy, known := assumedPolicies[w.Event]
	if w.Event == api.WhatIfReboot && !w.Force && n.ID == w.Nodes[0] { // the others wait their turn
		policy, in.assumeRebooting = api.PolicyQuiesce, n.ID
	}
	switch {
	case !known:
		return api.Invalid("event", "cannot preview %.64q for a node; use one of %s", w.Event, api.JoinList(slices.Sorted(maps.Keys(assumedPolicies))))
	case policy == "":
		return nil
	case n.State == api.NodeDecommissioned || n.Policy == api.PolicyExpunged:
		return api.Problemf(api.CodeConflict, "cannot change node %s: its state is %s and its policy is %s", api.NodeTitle(n.ID, n.Hostname, n.Serial), n.State, n.Policy)
	}
	n.Forced = w.Force || n.Forced && n.Policy == policy
	if n.Policy = policy; policy == api.PolicyExpunged {
		n.Unfenced, n.Disks = w.Event == lifecycle.Expunge && !w.ConfirmOff, slices.Clone(n.Disks)
		for k := range n.Disks {
			n.Disks[k].Policy = api.DiskPolicyExpunged
		}
	}
	return nil
}

func (n *Node) assumeDisk(k int, w api.WhatIf) error {
	n.Disks = slices.Clone(n.Disks)
	d := &n.Disks[k]
	if w.Labels != nil {
		d.Labels = changedLabels(d.Labels, w.Labels[d.ID])
		return nil
	}
	policies := map[api.Event]api.DiskPolicy{lifecycle.Expunge: api.DiskPolicyExpunged, lifecycle.GracefulRemove: api.DiskPolicyGracefulRemove}
	policy, known := policies[w.Event]
	if !known {
		return api.Invalid("event", "cannot preview %.64q for a disk; use expunge or graceful_remove", w.Event)
	}
	if reason := n.poolNeeds(d); reason != "" {
		return api.Problemf(api.CodeConflict, "cannot remove disk %s of node %s: %s; replace it instead (muster disk replace)", d.title(), api.NodeTitle(n.ID, n.Hostname, n.Serial), reason)
	}
	d.Policy = policy
	if n.Seen != nil && n.ownDisk(d.ID) != nil && !n.Disconnected { // no blueprint shows that the agent unmounts it
		seen := *n.Seen
		seen.Disks = slices.Clone(seen.Disks)
		if i := slices.Index(seen.Disks, SeenDisk{ID: d.ID, InUse: true}); i >= 0 {
			seen.Disks[i].InUse = false
		}
		n.Seen = &seen
	}
	return nil
}

func changedLabels(old map[string]string, c api.LabelChange) map[string]string {
	labels := map[string]string{}
	maps.Copy(labels, old)
	maps.Copy(labels, c.Set)
	for _, key := range c.Remove {
		delete(labels, key)
	}
	return labels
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
