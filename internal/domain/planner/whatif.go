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

// A WhatIf is a hypothetical change, for a dry run: an event or a label change on nodes or disks, a
// new hostname, secret or values, a request for placements, or modules that are added and removed. The zero
// value assumes no change.
type WhatIf struct {
	// Event is expunge, graceful_remove, quiesce, no_provision, resume, disable, factory_reset, delete
	// or one of the WhatIf constants. For disks it must be expunge or graceful_remove.
	Event api.Event
	// Nodes holds the IDs of the affected nodes, in the order in which the operator named them.
	// Machines names further nodes by their server UUIDs,
	// which the control plane resolves before it asks the planner.
	Nodes, Machines []string
	Disks           []string
	Labels          map[string]api.LabelChange   // by the ID of each node or disk; cannot be combined with Event
	Hostname        string                       // the new name of the only node in Nodes; cannot be combined with Event
	Values          map[string]map[string]string // by the ID of a node in Nodes, all its new values; cannot be combined with Event
	AddModules      []module.Module
	RemoveModules   []string
	Force           bool              // the event overrides the disruption budget
	ConfirmOff      bool              // the operator asserts that the expunged nodes are powered off
	Restart         api.RestartMethod // for a factory reset: how the machine is restarted, or "" if it is not
	Image           string            // for WhatIfReboot: the name of an image to reboot into
	Patch           *api.Patch        // for WhatIfReboot: set if the nodes also install package updates
	Order           []string          // for WhatIfReboot: see api.RebootRequest.Order
	Groups          map[string]int    // the index of each node's group in Order, by ID; the control plane fills it in
	Window          *api.WindowStatus // set if the change replaces the maintenance windows
	Provider        string            // for WhatIfRevoke: the provider, or "" for all
	MACs            []string          // for WhatIfUnserve: the MACs of the boot records to decommission
	Secret          string            // the name of a secret that gets a new value
	Release         string            // the ID of a placement whose data is given up
	Undo            string            // the ID of a rollout of inputs that is undone
	// Request is made for each placement whose ID is in Placements. It takes the place of Event.
	Request    api.PlacementRequest
	Placements []string
	// AbandonData names the modules whose data on the nodes or disks is given up.
	AbandonData []string
	// Unstoppable describes the work that goes on in spite of an undo. It does not affect the plan.
	Unstoppable []string
}

// Values of WhatIf.Event for the operations that are not events of package lifecycle.
const (
	WhatIfReboot   api.Event = "reboot"
	WhatIfCutPower api.Event = "cut_power"
	WhatIfRevoke   api.Event = "revoke"  // the nodes' accounts at a provider are revoked
	WhatIfUnserve  api.Event = "unserve" // boot records of the nodes are decommissioned
)

// IsZero reports whether w names nothing that it could change.
func (w WhatIf) IsZero() bool {
	targets := len(w.Nodes) + len(w.Machines) + len(w.Disks) + len(w.Placements) + len(w.AddModules) + len(w.RemoveModules)
	return targets == 0 && w.Secret+w.Release+w.Undo == ""
}

// Reboots reports whether w reboots its nodes. A patch rollout has the event WhatIfReboot too, but does
// not count if Patch.NoReboot is set.
func (w WhatIf) Reboots() bool {
	return w.Event == WhatIfReboot && (w.Patch == nil || !w.Patch.NoReboot)
}

// NeedsPlanner reports whether the change that w describes is complete only once the planner has acted
// on it.
func (w WhatIf) NeedsPlanner() bool {
	switch w.Event {
	case lifecycle.Quiesce, lifecycle.GracefulRemove:
		return true
	case WhatIfReboot:
		return !w.Force
	}
	return len(w.AddModules)+len(w.RemoveModules)+len(w.Placements) > 0
}

// Merge combines several changes into one. It returns an *api.Problem if they do different things to
// their targets, which one preview cannot show.
func Merge(all []WhatIf) (w WhatIf, err error) {
	type kind struct {
		event                                      api.Event
		request                                    api.PlacementRequest
		restart                                    api.RestartMethod
		force, confirmOff                          bool
		hostname, image, provider, secret, release string
	}
	var common kind
	for _, other := range all {
		otherKind := kind{
			other.Event, other.Request, other.Restart, other.Force, other.ConfirmOff,
			other.Hostname, other.Image, other.Provider, other.Secret, other.Release,
		}
		common = cmp.Or(common, otherKind)
		if otherKind != (kind{}) && otherKind != common { // a change of only labels, values or modules combines with any kind
			return WhatIf{}, api.Invalid("requests", "do different things; make a dry run for each kind of change")
		}
		w.Nodes = append(w.Nodes, other.Nodes...)
		w.Machines = append(w.Machines, other.Machines...)
		w.Disks = append(w.Disks, other.Disks...)
		w.AddModules = append(w.AddModules, other.AddModules...)
		w.RemoveModules = append(w.RemoveModules, other.RemoveModules...)
		w.Placements = append(w.Placements, other.Placements...)
		w.MACs = append(w.MACs, other.MACs...)
		w.AbandonData = append(w.AbandonData, other.AbandonData...)
		w.Unstoppable = append(w.Unstoppable, other.Unstoppable...)
		w.Patch, w.Window = cmp.Or(w.Patch, other.Patch), cmp.Or(w.Window, other.Window)
		w.Order = append(w.Order, other.Order...)
		w.Undo = cmp.Or(w.Undo, other.Undo)
		if w.Labels == nil && other.Labels != nil {
			w.Labels = map[string]api.LabelChange{}
		}
		maps.Copy(w.Labels, other.Labels)
		if w.Values == nil && other.Values != nil {
			w.Values = map[string]map[string]string{}
		}
		maps.Copy(w.Values, other.Values)
	}
	w.Event, w.Request, w.Restart = common.event, common.request, common.restart
	w.Force, w.ConfirmOff = common.force, common.confirmOff
	w.Hostname, w.Image = common.hostname, common.image
	w.Provider, w.Secret = common.provider, common.secret
	w.Release = common.release
	w.Nodes, w.RemoveModules = distinct(w.Nodes), distinct(w.RemoveModules)
	return w, nil
}

// distinct returns the given strings without duplicates, in their original order.
func distinct(all []string) (kept []string) {
	seen := make(map[string]bool, len(all))
	for _, s := range all {
		if !seen[s] {
			seen[s] = true
			kept = append(kept, s)
		}
	}
	return kept
}

// Assume applies a hypothetical change to the planner's input, so that planning shows its effect. It
// returns an *api.Problem if the change is invalid or its subject does not exist.
func Assume(in *Input, w WhatIf) error {
	if w.Event != "" && len(w.Nodes)+len(w.Disks) == 0 {
		return api.Invalid("event", "requires a node or a disk")
	}
	if w.IsZero() {
		return nil
	}
	in.assumeFreshReports()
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
	if w.Undo != "" && in.Parent != nil {
		in.Parent = new(*in.Parent)
		in.Parent.Rollouts = slices.Clone(in.Parent.Rollouts)
		for i := range in.Parent.Rollouts {
			if r := &in.Parent.Rollouts[i]; r.ID == w.Undo {
				r.State = api.RolloutRolledBack
			}
		}
	}
	if w.Secret != "" {
		in.Secrets = maps.Collect(maps.All(in.Secrets)) // a copy that is never nil
		in.Secrets[w.Secret]++                          // the secret gets a new version
	}
	switch {
	case w.Hostname != "" && (len(w.Nodes) != 1 || w.Event != ""):
		return api.Invalid("hostname", "requires exactly one node, and cannot be combined with an event")
	case w.Event != "" && w.Labels != nil:
		return api.Invalid("labels", "cannot be combined with an event")
	case w.Event != "" && w.Values != nil:
		return api.Invalid("values", "cannot be combined with an event")
	}
	return in.assumeOnTargets(w)
}

// assumeFreshReports copies in.Nodes, and treats every health report as fresh. The planner would ask the agents to
// confirm an old report, and a preview assumes that they do.
func (in *Input) assumeFreshReports() {
	in.Nodes = slices.Clone(in.Nodes)
	for i := range in.Nodes {
		if s := in.Nodes[i].Seen; s != nil {
			fresh := *s
			fresh.Age = 0
			in.Nodes[i].Seen = &fresh
		}
	}
}

// assumeOnTargets applies the event, labels, values or hostname of w to its nodes and disks. It modifies
// in.Nodes in place, so the caller must have copied that slice.
func (in *Input) assumeOnTargets(w WhatIf) error {
	nodes, disks := setOf(w.Nodes), setOf(w.Disks) // the targets that have not been found yet
	// Drains and removals get the disruption budget in the order of PolicySeq. Number the nodes so that
	// they come after every real request, in the order of w.Nodes.
	requested := map[string]int64{}
	for i, id := range w.Nodes {
		requested[id] = math.MaxInt64 - int64(len(w.Nodes)-i)
	}
	for i := range in.Nodes {
		n := &in.Nodes[i]
		if nodes[n.ID] {
			oldPolicy := n.Policy
			if err := in.assumeNode(n, w); err != nil {
				return err
			}
			if n.Policy != oldPolicy {
				n.PolicySeq = requested[n.ID]
			}
			delete(nodes, n.ID)
		}
		for d := range n.Disks {
			if id := n.Disks[d].ID; disks[id] {
				if err := n.assumeDisk(d, w); err != nil {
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

// AssumeExpunged changes the planner's input as if every node and disk for whose ID the given function
// returns true had been expunged.
func AssumeExpunged(in *Input, selects func(id string) bool) {
	in.Nodes = slices.Clone(in.Nodes)
	for i := range in.Nodes {
		n := &in.Nodes[i]
		if selects(n.ID) {
			n.Policy = api.PolicyExpunged
		}
		for d := range n.Disks {
			if selects(n.Disks[d].ID) {
				n.Disks = slices.Clone(n.Disks)
				n.Disks[d].Policy = api.DiskPolicyExpunged
			}
		}
	}
}

// setOf returns the strings as a set. It leaves out "", so that looking up the disk of a placement
// that has none finds nothing.
func setOf(all []string) map[string]bool {
	set := make(map[string]bool, len(all))
	for _, s := range all {
		if s != "" {
			set[s] = true
		}
	}
	return set
}

// assumeModule makes m the desired version of its module. If m has no version number, it gets the
// next unused number, or the number of the currently desired version if it has the same content.
func (in *Input) assumeModule(m module.Module) error {
	newest := int64(0)
	if in.Parent != nil {
		for _, other := range in.Parent.Modules {
			if other.Name == m.Name {
				newest = max(newest, other.Version)
			}
		}
	}
	desired := module.Find(in.Modules, m.Name)
	if desired != nil {
		newest = max(newest, desired.Version)
	}
	if m.Version == 0 {
		m.Version = newest + 1
		if desired != nil {
			same := m
			same.Version = desired.Version
			if desired.Equal(&same) {
				m.Version = desired.Version
			}
		}
	}
	if errs := m.Validate(); len(errs) > 0 {
		return api.Invalid("add_modules", "module %s: %v", m.Name, errs[0])
	}
	hasSameName := func(other module.Module) bool { return other.Name == m.Name }
	in.Modules = append(slices.DeleteFunc(slices.Clone(in.Modules), hasSameName), m)
	return nil
}

// assumedPolicies holds the policy that a node has after each event that can be previewed. The
// policy is "" if the event leaves it unchanged. A deletion or factory reset ends placements as an
// expunge does.
var assumedPolicies = map[api.Event]api.NodePolicy{
	lifecycle.Expunge:        api.PolicyExpunged,
	lifecycle.Delete:         api.PolicyExpunged,
	lifecycle.FactoryReset:   api.PolicyExpunged,
	lifecycle.GracefulRemove: api.PolicyGracefulRemove,
	lifecycle.Quiesce:        api.PolicyQuiesce,
	lifecycle.NoProvision:    api.PolicyNoProvision,
	lifecycle.Resume:         api.PolicyInService,
	lifecycle.Disable:        "",
	WhatIfReboot:             "",
	WhatIfCutPower:           "",
	WhatIfRevoke:             "",
	WhatIfUnserve:            "",
}

// assumeNode applies w to n, one of its target nodes.
func (in *Input) assumeNode(n *Node, w WhatIf) error {
	if w.Event == "" {
		n.Hostname = cmp.Or(w.Hostname, n.Hostname)
		if change, isLabeled := w.Labels[n.ID]; isLabeled {
			n.Labels = changedLabels(n.Labels, change)
		}
		if values, isSet := w.Values[n.ID]; isSet {
			n.Values = values
		}
		return nil
	}
	policy, known := assumedPolicies[w.Event]
	if w.Event == WhatIfReboot && !w.Force && n.ID == w.Nodes[0] { // only the first node's turn is simulated
		policy = api.PolicyQuiesce
		in.assumeRebooting = n.ID
		in.assumePatching = w.Patch != nil
	}
	switch {
	case !known:
		events := slices.Sorted(maps.Keys(assumedPolicies))
		return api.Invalid("event", "cannot preview %.64q for a node; use one of %s", w.Event, api.JoinList(events))
	case policy == "":
		return nil
	case n.State == api.NodeDecommissioned || n.Policy == api.PolicyExpunged:
		return api.Problemf(api.CodeConflict, "cannot change node %s: its state is %s and its policy is %s",
			api.NodeTitle(n.ID, n.Hostname, n.Serial), n.State, n.Policy)
	}
	n.Forced = w.Force || n.Forced && n.Policy == policy
	n.Policy = policy
	if policy == api.PolicyExpunged {
		n.Unfenced = w.Event == lifecycle.Expunge && !w.ConfirmOff
		n.Disks = slices.Clone(n.Disks)
		for d := range n.Disks {
			n.Disks[d].Policy = api.DiskPolicyExpunged
		}
	}
	return nil
}

// assumeDisk applies w to the node's disk at the given index, which is one of its targets.
func (n *Node) assumeDisk(index int, w WhatIf) error {
	n.Disks = slices.Clone(n.Disks)
	d := &n.Disks[index]
	if w.Labels != nil {
		d.Labels = changedLabels(d.Labels, w.Labels[d.ID])
		return nil
	}
	var policy api.DiskPolicy
	switch w.Event {
	case lifecycle.Expunge:
		policy = api.DiskPolicyExpunged
	case lifecycle.GracefulRemove:
		policy = api.DiskPolicyGracefulRemove
	default:
		return api.Invalid("event", "cannot preview %.64q for a disk; use expunge or graceful_remove", w.Event)
	}
	if reason := n.poolNeeds(d); reason != "" {
		return api.Problemf(api.CodeConflict,
			"cannot remove disk %s of node %s: %s; replace it instead (muster disk replace)",
			d.title(), api.NodeTitle(n.ID, n.Hostname, n.Serial), reason)
	}
	d.Policy = policy
	// If a resource that is declared directly on the node, not by a module, mounts the disk, assume
	// that the agent unmounts it. simulateApply would not, because it follows only the blueprint.
	if n.Seen != nil && n.ownDisk(d.ID) != nil && !n.Disconnected {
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
	for _, name := range c.Remove {
		delete(labels, name)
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
	var leaving []string // other members of the pool that are being removed without a replacement
	for _, other := range n.Disks {
		isOtherMember := other.Member && other.ID != d.ID
		isLeaving := other.Policy != api.DiskPolicyInService && other.State == api.DiskInService
		if isOtherMember && isLeaving && other.ReplacedBy == "" {
			leaving = append(leaving, other.Identity)
		}
	}
	return n.Seen.Profile.Pool.RemovalBlocker(d.Identity, leaving)
}
