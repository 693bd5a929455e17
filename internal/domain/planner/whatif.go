package planner

import (
	"cmp"
	"maps"
	"math"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/lifecycle"
)

// A WhatIf is a change that a dry run has not made: an event or a label change on nodes or
// disks, a new name or secret, or modules that are added and removed. The zero value assumes no change.
type WhatIf struct {
	// Event is expunge, graceful_remove, quiesce, no_provision, resume, disable, factory_reset,
	// delete or one of the WhatIf constants. For disks it is one of the first two.
	Event api.Event
	// Nodes holds IDs, in the order of the requests. Machines names further nodes by their server UUIDs,
	// which the control plane resolves before it asks the planner.
	Nodes, Machines []string
	Disks           []string
	Labels          map[string]api.LabelChange // by the ID of each node or disk, instead of Event
	Hostname        string                     // the new name of the one node, instead of Event
	AddModules      []module.Module
	RemoveModules   []string
	Force           bool              // the event overrides the disruption budget
	ConfirmOff      bool              // the expunged nodes are also fenced
	Image           string            // as in api.RebootRequest
	Patch           *api.Patch        // set if the turns of WhatIfReboot install updates
	Window          *api.WindowStatus // set if the change replaces the maintenance windows
	Provider        string            // for WhatIfRevoke
	MACs            []string          // for WhatIfUnserve
	Secret          string            // the name of a secret that gets a new value
	Release         string            // a placement whose data is given up
	// Request is made for each of Placements. It takes the place of Event.
	Request    api.PlacementRequest
	Placements []string
	// AbandonData names the modules whose data on the nodes or disks is given up.
	AbandonData []string
}

// Events of a WhatIf that belong to no lifecycle.
const (
	WhatIfReboot   api.Event = "reboot"
	WhatIfCutPower api.Event = "cut_power"
	WhatIfRevoke   api.Event = "revoke"  // the nodes' grants at a provider
	WhatIfUnserve  api.Event = "unserve" // boot records of the nodes are decommissioned
)

// IsZero reports whether w names nothing that it could change.
func (w WhatIf) IsZero() bool {
	targets := len(w.Nodes) + len(w.Machines) + len(w.Disks) + len(w.Placements) + len(w.AddModules) + len(w.RemoveModules)
	return targets == 0 && w.Secret+w.Release == ""
}

// Reboots reports whether the nodes of w take turns in which they reboot.
func (w WhatIf) Reboots() bool {
	return w.Event == WhatIfReboot && (w.Patch == nil || !w.Patch.NoReboot)
}

// NeedsPlanner reports whether the operation is complete only once the planner has acted on it.
func (w WhatIf) NeedsPlanner() bool {
	switch w.Event {
	case lifecycle.Quiesce, lifecycle.GracefulRemove:
		return true
	case WhatIfReboot:
		return !w.Force
	}
	return len(w.AddModules)+len(w.RemoveModules)+len(w.Placements) > 0
}

// Merge returns the change that consists of all the given ones. It returns an *api.Problem if they do
// different things to their targets, which one preview cannot show.
func Merge(all []WhatIf) (w WhatIf, err error) {
	type kind struct {
		event                                      api.Event
		request                                    api.PlacementRequest
		force, confirmOff                          bool
		hostname, image, provider, secret, release string
	}
	var common kind
	for _, o := range all {
		k := kind{o.Event, o.Request, o.Force, o.ConfirmOff, o.Hostname, o.Image, o.Provider, o.Secret, o.Release}
		common = cmp.Or(common, k)
		if k != (kind{}) && k != common {
			return WhatIf{}, api.Invalid("requests", "do different things; make a dry run for each kind of change")
		}
		w.Nodes, w.Machines, w.Disks = append(w.Nodes, o.Nodes...), append(w.Machines, o.Machines...), append(w.Disks, o.Disks...)
		w.AddModules, w.RemoveModules = append(w.AddModules, o.AddModules...), append(w.RemoveModules, o.RemoveModules...)
		w.Placements, w.MACs = append(w.Placements, o.Placements...), append(w.MACs, o.MACs...)
		w.AbandonData = append(w.AbandonData, o.AbandonData...)
		w.Patch, w.Window = cmp.Or(w.Patch, o.Patch), cmp.Or(w.Window, o.Window)
		if w.Labels == nil && o.Labels != nil {
			w.Labels = map[string]api.LabelChange{}
		}
		maps.Copy(w.Labels, o.Labels)
	}
	w.Event, w.Request, w.Force, w.ConfirmOff = common.event, common.request, common.force, common.confirmOff
	w.Hostname, w.Image, w.Provider, w.Secret, w.Release = common.hostname, common.image, common.provider, common.secret, common.release
	w.Nodes, w.RemoveModules = distinct(w.Nodes), distinct(w.RemoveModules)
	return w, nil
}

// distinct returns all without its repetitions, in the same order.
func distinct(all []string) (kept []string) {
	seen := make(map[string]bool, len(all))
	for _, s := range all {
		if !seen[s] {
			seen[s], kept = true, append(kept, s)
		}
	}
	return kept
}

// Assume applies a hypothetical change to in, so that planning shows its effect. It
// returns an *api.Problem if the change is invalid or its subject does not exist.
func Assume(in *Input, w WhatIf) error {
	if w.Event != "" && len(w.Nodes)+len(w.Disks) == 0 {
		return api.Invalid("event", "requires a node or a disk")
	}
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
	switch {
	case w.Hostname != "" && (len(w.Nodes) != 1 || w.Event != ""):
		return api.Invalid("hostname", "requires exactly one node, and cannot be combined with an event")
	case w.Event != "" && w.Labels != nil:
		return api.Invalid("labels", "cannot be combined with an event")
	}
	nodes, disks := setOf(w.Nodes), setOf(w.Disks)
	requested := map[string]int64{} // later than any stored request
	for i, id := range w.Nodes {
		requested[id] = math.MaxInt64 - int64(len(w.Nodes)-i)
	}
	for i := range in.Nodes {
		n := &in.Nodes[i]
		if nodes[n.ID] {
			was := n.Policy
			if err := in.assumeNode(n, w); err != nil {
				return err
			}
			if n.Policy != was {
				n.PolicySeq = requested[n.ID]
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
	lifecycle.Disable: "", WhatIfReboot: "", WhatIfCutPower: "", WhatIfRevoke: "", WhatIfUnserve: "",
}

func (in *Input) assumeNode(n *Node, w WhatIf) error {
	if w.Event == "" {
		n.Hostname = cmp.Or(w.Hostname, n.Hostname)
		if change, isLabeled := w.Labels[n.ID]; isLabeled {
			n.Labels = changedLabels(n.Labels, change)
		}
		return nil
	}
	policy, known := assumedPolicies[w.Event]
	if w.Event == WhatIfReboot && !w.Force && n.ID == w.Nodes[0] { // the others wait their turn
		policy, in.assumeRebooting, in.assumePatching = api.PolicyQuiesce, n.ID, w.Patch != nil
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

func (n *Node) assumeDisk(k int, w WhatIf) error {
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
