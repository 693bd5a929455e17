package planning

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/clock"
	"muster.internal/internal/domain/membership"
	"muster.internal/internal/domain/planner"
)

// BuildInput builds the planner input from a database snapshot with current connection
// states. r renders the target blueprint and is nil if there is none.
func (f *FleetReader) BuildInput(state FleetState, r *blueprint.Renderer, now time.Time) planner.Input {
	return f.buildInputIn(new(inputMemory), state, r, now)
}

// An inputMemory holds the parts of a planner.Input that grow with the fleet. The planning loop uses the
// same one for every plan, because collecting them as garbage would cost as much as planning.
type inputMemory struct {
	nodes []planner.Node
	seen  []planner.Seen
}

// resized returns a slice of length n, in the memory of s if that suffices. The caller must set all elements.
func resized[T any](s []T, n int) []T { return slices.Grow(s[:0], n)[:n] }

// buildInputIn is like BuildInput, but overwrites the input that was last built in the same memory.
func (f *FleetReader) buildInputIn(
	memory *inputMemory, state FleetState, r *blueprint.Renderer, now time.Time,
) planner.Input {
	memory.nodes, memory.seen = resized(memory.nodes, len(state.Nodes)), resized(memory.seen, len(state.Nodes))
	in := planner.Input{
		Parent:      state.Blueprint,
		ID:          state.NextBlueprintID,
		CreatedAt:   now.UTC().Truncate(time.Microsecond),
		Reason:      "planned",
		Seed:        state.Seed,
		Modules:     state.Modules,
		Budget:      state.Budget,
		Window:      windowStatus(state.Budget.Windows, now),
		Nodes:       memory.nodes,
		Secrets:     state.Secrets,
		Cleaned:     map[string]bool{},
		Lost:        state.Lost,
		Incarnation: state.Incarnation,
	}
	if r == nil {
		r = blueprint.NewRenderer(&api.Blueprint{})
	}
	for _, b := range state.Booters {
		running := !b.Stopped && clock.Since(*b.LastSeen, now) < api.BooterSilence
		in.Booters = append(in.Booters, planner.Booter{
			Name: b.Booter, Networks: b.Networks, Offline: b.Offline, Running: running,
			Seq: b.Seq, Staged: b.Staged, StagingErrors: b.StagingErrors,
		})
	}
	addresses := ResolveAddresses(state.Nodes, state.Blueprint, state.AddressSources)
	for i := range state.Nodes {
		node := &state.Nodes[i]
		n := &in.Nodes[i]
		*n = planner.Node{
			ID:            node.ID,
			Hostname:      node.Hostname,
			Serial:        node.Serial,
			Address:       addresses[i].Addr,
			Disputed:      addresses[i].Disputed,
			Registration:  node.Registration,
			Policy:        node.Policy,
			PolicySeq:     node.PolicySeq,
			State:         node.State,
			Labels:        node.Labels,
			Reservoir:     node.Reservoir,
			Disconnected:  !node.isConnected(now),
			Held:          node.Held,
			Paused:        node.Pause != nil,
			Unchecked:     node.Unchecked,
			Floor:         node.DeclaredGeneration,
			Planned:       node.PlannedGeneration,
			Values:        node.Own.Values,
			Own:           node.Own.Resources,
			OwnDisks:      node.OwnDisks,
			Forced:        node.ForceReason != "",
			Unfenced:      node.Unfenced(),
			Boot:          plannedBoot(node),
			KeyHolder:     node.KeyHolder,
			OverlayKey:    node.System.OverlayKey,
			Disks:         plannedDisks(node),
			Illumos:       node.Illumos,
			FaultySince:   node.FaultySince,
			FirstBootWait: node.FirstBootWait,
		}
		n.Loopback, n.AssignedAddress = node.loopbackAddress(), addresses[i].Assigned
		if n.Disconnected {
			n.InitrdOnlyImage, n.LastContact = node.InitrdOnlyImage, lastContact(node, now)
		}
		if node.OwnChange != nil {
			n.OwnChange = new(*node.OwnChange)
			n.OwnChange.Report, n.OwnChange.Health = *cmp.Or(node.Report, &resource.Report{}), node.Health
			n.OwnChange.HasChecks = len(node.Own.Checks) > 0
		}
		addClaims(n, node.Claims)
		n.Boot.OtherWork = state.Obstacles[node.ID].Item.String()
		if node.HasInventory {
			n.Seen = &memory.seen[i]
			*n.Seen = f.cacheFor(node.ID).observed.Observe(r, node.ID, observedState(node, now))
			if node.Link != nil {
				n.Seen.ZoneVersion = node.Link.Shared.Zone
			}
			if planned, lagging := node.Lagging[n.Seen.Reconciled]; lagging {
				// The generation that the agent has applied was published without the target blueprint's latest
				// changes to the node. Tell the planner the older blueprint generation that it really contains.
				n.Seen.Reconciled = planned
			}
		}
	}
	addQuorums(&in, &state)
	if b := state.Blueprint; b != nil {
		for i := range b.Nodes {
			for k := range b.Nodes[i].Placements {
				// A finished placement counts as cleaned up, because its cleanup was committed
				// together with the blueprint that marks it as gone.
				if p := &b.Nodes[i].Placements[k]; planner.IsFinished(p) {
					in.Cleaned[p.ID] = true
				}
			}
		}
	}
	return in
}

// addQuorums sets the trust quorum of each node in the planner's input, and says in QuorumWait why a node
// has yet to join or leave its quorum. The quorums are copies that have the nodes' current names and
// connection states.
func addQuorums(in *planner.Input, state *FleetState) {
	policy := state.QuorumPolicy
	full := map[string]bool{} // the label values that have a full quorum
	for _, stored := range state.Quorums {
		q := &membership.Quorum{Record: stored.Record, Nodes: slices.Clone(stored.Nodes)}
		for k := range q.Nodes {
			i, found := slices.BinarySearchFunc(state.Nodes, q.Nodes[k].ID, func(n FleetNode, id string) int {
				return strings.Compare(n.ID, id)
			})
			if found {
				q.Nodes[k].Node = state.Nodes[i].Node
				in.Nodes[i].Quorum = q
				// The link is copied, because the caller of the FleetReader may update the original.
				if l := q.Nodes[k].Link; l != nil {
					q.Nodes[k].Link = new(*l)
				}
			}
		}
		full[q.LabelValue] = full[q.LabelValue] || q.IsFull()
	}
	for i := range in.Nodes {
		n, standing := &in.Nodes[i], membership.Candidate
		if n.Quorum != nil {
			standing = n.Quorum.Node(n.ID).Standing
		}
		switch {
		case n.Policy == api.PolicyGracefulRemove:
			if standing.BlocksRemoval() {
				n.QuorumWait = "it has not left quorum " + n.Quorum.Name() + ": " + n.Quorum.WaitReason(policy, n.ID)
			}
		case !policy.Enabled, n.Illumos, standing == membership.Member:
		// The node needs no quorum, or has already joined one.
		case n.Policy == api.PolicyExpunged, n.State == api.NodeDecommissioned:
			// The node has left the fleet.
		case n.Quorum != nil:
			n.QuorumWait = "it has not joined quorum " + n.Quorum.Name() + ": " + n.Quorum.WaitReason(policy, n.ID)
		default:
			isFull := func(value string) bool { return full[value] }
			n.QuorumWait = "it has not joined a quorum: " + membership.UnassignedReason(policy, &state.Nodes[i].Node, isFull)
		}
	}
}

// lastContact returns when the node's agent last polled or reported. It ignores a time in
// the future, which came from a clock that was ahead.
func lastContact(node *FleetNode, now time.Time) (last time.Time) {
	if !node.ReceivedAt.After(now) {
		last = node.ReceivedAt
	}
	if l := node.Link; l != nil && l.LastLinked.After(last) && !l.LastLinked.After(now) {
		last = l.LastLinked
	}
	return last
}

// addClaims records, on the node and on each of its disks, the external schedulers that have claimed the
// node or disk for their workloads.
func addClaims(n *planner.Node, claims []api.Claim) {
	for _, c := range claims {
		if c.DiskID == "" {
			n.Claims = append(n.Claims, c.Holder)
			continue
		}
		for i := range n.Disks {
			if n.Disks[i].ID == c.DiskID {
				n.Disks[i].Claims = append(n.Disks[i].Claims, c.Holder)
			}
		}
	}
}

// plannedBoot returns what the planner needs to reboot or patch a node, and to verify it afterwards.
func plannedBoot(node *FleetNode) planner.Boot {
	r := &node.Reboot
	b := planner.Boot{
		Assigned:    r.Assigned,
		RecordSeq:   r.RecordSeq,
		Networks:    r.Networks,
		Completed:   r.Completed,
		RestartedAt: r.RestartedAt,
		Order:       r.Order,
		Services:    r.Services,
		ApplyFailed: node.Report != nil && node.Report.Outcome == resource.OutcomeFailed,
	}
	if b.ApplyFailed {
		for _, l := range node.Report.Lines {
			if l.Outcome == resource.OutcomeFailed {
				b.FailedResources = append(b.FailedResources, l.Ref)
			}
		}
	}
	if local := node.System.LocalBoot; local.CanBoot() {
		b.OnDisk = local.Image
	}
	if l := node.Link; l != nil {
		b.ID, b.Running = l.BootID, l.Image
		b.Unserved = l.Image.Digest != "" && r.Assigned.Digest == ""
	}
	return b
}

// plannedDisks converts a node's disks to the planner's type.
func plannedDisks(node *FleetNode) []planner.Disk {
	if len(node.Disks) == 0 {
		return nil
	}
	all := make([]planner.Disk, len(node.Disks))
	for i, d := range node.Disks {
		all[i] = planner.Disk{
			ID:         d.ID,
			Title:      d.Disk.Name(),
			Identity:   d.Disk.Identity(),
			Policy:     d.Policy,
			State:      d.State,
			Labels:     d.Labels,
			SizeMiB:    d.Disk.Size >> 20,
			Member:     d.Member,
			Encrypted:  d.Encrypted,
			Failing:    d.Health.Failing(),
			ReplacedBy: d.ReplacedBy,
		}
	}
	return all
}

// observedState returns the state that the node's agent reported.
func observedState(node *FleetNode, now time.Time) planner.Observed {
	observed := planner.Observed{
		Report:   node.Report,
		Owned:    node.Owned,
		Own:      node.Own.Resources,
		Profile:  node.System,
		Health:   node.Health,
		HealthAt: node.HealthAt,
		Age:      EvidenceAge(node.Link, now),
		Capacity: NodeCapacity(node),
	}
	if node.Link != nil {
		observed.CurrentGeneration, observed.RestartedAt = node.Link.CurrentGeneration, node.Link.RestartedAt
		if node.isConnected(now) { // the planner has its own rules for a disconnected node
			observed.Unknown = api.WhyHealthIsUnknown(node.Link, node.Health)
		}
	}
	for _, d := range node.Disks {
		if d.MissingSince == nil {
			observed.Disks = append(observed.Disks, d.ID)
		}
		// A data disk that is being taken out of service counts as mounted while a resource that the
		// agent has applied still names the disk.
		isMount := func(o planner.Owned) bool { return o.Applied.Identity != "" && d.Disk.IsNamedBy(o.Applied.Identity) }
		if d.Policy != api.DiskPolicyInService && !d.Member && slices.ContainsFunc(node.Owned, isMount) {
			observed.Mounted = append(observed.Mounted, d.ID)
		}
		if refs := PendingPoolChanges(node, d); refs != nil {
			if observed.Pooled == nil {
				observed.Pooled = map[string][]resource.Ref{}
			}
			observed.Pooled[d.ID] = refs
		}
	}
	return observed
}

// NodeCapacity returns a node's total capacity, or zero if it is unknown.
func NodeCapacity(node *FleetNode) module.Capacity {
	m := node.Capacity
	if m == nil {
		return module.Capacity{}
	}
	return module.Capacity{CPUMillis: m.CPUs * 1000, MemoryMiB: m.MemoryMiB, DiskMiB: m.PoolMiB}
}

// NoEvidence is the age that EvidenceAge returns if an agent has never confirmed the health of its
// placements.
const NoEvidence = 100 * 365 * 24 * time.Hour

// EvidenceAge returns the time since an agent last confirmed the health of its
// placements. l may be nil. A time in the future came from a clock that was ahead and
// proves nothing.
func EvidenceAge(l *api.NodeLink, now time.Time) time.Duration {
	if l == nil || l.ProbedAt.IsZero() || l.ProbedAt.After(now) {
		return NoEvidence
	}
	return now.Sub(l.ProbedAt)
}

// PendingPoolChanges returns the resources that take disk d out of the node's storage pool and, if d has a
// replacement, add the replacement. It returns nil if d is not leaving the pool, or if the change is complete:
// the pool is known not to use d, and the replacement is in sync.
func PendingPoolChanges(node *FleetNode, d api.NodeDisk) (refs []resource.Ref) {
	if !d.Member || d.Policy == api.DiskPolicyInService {
		return nil
	}
	pool, identity := node.System.Pool, d.Disk.Identity()
	former := resource.NewRef(resource.KindFormerMember, identity)
	isPending := pool == nil || pool.Uses(identity) || !reportedDone(node, former)
	if replacement := replacementIdentity(node, d); replacement != "" {
		isPending = isPending || !pool.IsSynced(replacement)
		refs = append(refs, resource.NewRef(resource.KindPoolMember, replacement))
	}
	if !isPending {
		return nil
	}
	return append(refs, former)
}

// reportedDone reports whether the agent has applied its latest declaration without failing on the resource
// ref. The pool state that the agent reports cannot show by itself that a disk has left the pool. That state
// arrives after the report of an apply, so the stored state may be from before the disk was even added.
func reportedDone(node *FleetNode, ref resource.Ref) bool {
	r := node.Report
	if r == nil || r.Generation < node.DeclaredGeneration {
		return false
	}
	return !slices.ContainsFunc(r.Lines, func(l resource.Line) bool {
		concernsRef := l.Ref == ref || l.Ref == resource.DeclarationRef
		return concernsRef && (l.Outcome == resource.OutcomeFailed || l.Outcome == resource.OutcomeUnknown)
	})
}

// replacementIdentity returns the identity of the in-service disk that replaces d, or
// "".
func replacementIdentity(node *FleetNode, d api.NodeDisk) string {
	for _, other := range node.Disks {
		if other.ID == d.ReplacedBy && other.State == api.DiskInService {
			return other.Disk.Identity()
		}
	}
	return ""
}
