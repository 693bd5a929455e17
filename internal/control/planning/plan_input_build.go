package planning

import (
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/clock"
	"muster.internal/internal/domain/membership"
	"muster.internal/internal/domain/planner"
)

// BuildInput builds the planner input from a database snapshot with current connection
// states. r renders the target blueprint and is nil if there is none.
func (f *FleetReader) BuildInput(state FleetState, r *blueprint.Renderer, now time.Time) planner.Input {
	in := planner.Input{Parent: state.Blueprint, ID: state.NextBlueprintID, CreatedAt: now.UTC().Truncate(time.Microsecond), Reason: "planned", Seed: state.Seed, Modules: state.Modules, Budget: state.Budget,
		Nodes: make([]planner.Node, len(state.Nodes)), Secrets: state.Secrets, Cleaned: map[string]bool{}, Lost: state.Lost, Incarnation: state.Incarnation}
	in.Window = windowStatus(in.Budget.Windows, now)
	if r == nil {
		r = blueprint.NewRenderer(&api.Blueprint{})
	}
	for _, b := range state.Booters {
		running := !b.Stopped && clock.Since(*b.LastSeen, now) < netboot.BooterSilence
		in.Booters = append(in.Booters, planner.Booter{
			Name: b.Booter, Networks: b.Networks, Offline: b.Offline, Running: running, Seq: b.Seq, Staged: b.Staged, Errors: b.Errors,
		})
	}
	addresses := ResolveAddresses(state.Nodes, state.Blueprint)
	for i := range state.Nodes {
		from := &state.Nodes[i]
		n := &in.Nodes[i]
		*n = planner.Node{ID: from.ID, Hostname: from.Hostname, Serial: from.Serial, Address: addresses[i].Addr, Disputed: addresses[i].Disputed, Registration: from.Registration, Policy: from.Policy, State: from.State,
			Labels: from.Labels, Reservoir: from.Reservoir, Disconnected: from.Link == nil || !from.Link.Linked, Held: from.Held, Unchecked: from.Unchecked, Floor: from.DeclaredGeneration, Planned: from.PlannedGeneration,
			Values: from.Own.Values, Own: from.Own.Resources, OwnDisks: from.OwnDisks}
		if strings.HasPrefix(from.ReservedAddress, "127.") {
			n.Loopback = from.ReservedAddress
		}
		if n.Disconnected {
			n.InitrdOnlyImage, n.LastContact = from.InitrdOnlyImage, lastContact(from, now)
		}
		n.PolicySeq = from.PolicySeq
		n.Forced, n.Unfenced, n.Boot = from.ForceReason != "", from.Unfenced(), plannedBoot(from)
		n.KeyHolder, n.OverlayKey = from.KeyHolder, from.System.OverlayKey
		n.Disks, n.Illumos, n.FaultySince = plannedDisks(from), from.Illumos, from.FaultySince
		addClaims(n, from.Claims)
		n.FirstBootWait, n.Boot.OtherWork = from.FirstBootWait, state.Obstacles[from.ID].Item.String()
		if from.HasInventory {
			n.Seen = f.cacheFor(from.ID).observed.Observe(r, from.ID, observedState(from, now))
			if from.Link != nil {
				n.Seen.ZoneVersion = from.Link.Shared.Zone
			}
			if planned, lagging := from.Lagging[n.Seen.Reconciled]; lagging {
				n.Seen.Reconciled = planned // the agent does not have the blueprint's later changes
			}
		}
	}
	addQuorums(&in, &state)
	if b := state.Blueprint; b != nil {
		for i := range b.Nodes {
			for k := range b.Nodes[i].Placements {
				// The placement's cleanup was committed together with the blueprint
				// that marks it as gone.
				if p := &b.Nodes[i].Placements[k]; planner.IsFinished(p) {
					in.Cleaned[p.ID] = true
				}
			}
		}
	}
	return in
}

// addQuorums gives each node of in its trust quorum, with current names and connection states.
func addQuorums(in *planner.Input, state *FleetState) {
	policy, full := state.QuorumPolicy, map[string]bool{}
	for _, stored := range state.Quorums {
		q := &membership.Quorum{Record: stored.Record, Nodes: slices.Clone(stored.Nodes)}
		for k := range q.Nodes {
			i, found := slices.BinarySearchFunc(state.Nodes, q.Nodes[k].ID, func(n FleetNode, id string) int { return strings.Compare(n.ID, id) })
			if found {
				q.Nodes[k].Node, in.Nodes[i].Quorum = state.Nodes[i].Node, q
				if l := q.Nodes[k].Link; l != nil { // the reader's owner updates the original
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
		case !policy.Enabled || n.Illumos || standing == membership.Member || n.Policy == api.PolicyExpunged || n.State == api.NodeDecommissioned:
		case n.Quorum != nil:
			n.QuorumWait = "it has not joined quorum " + n.Quorum.Name() + ": " + n.Quorum.WaitReason(policy, n.ID)
		default:
			n.QuorumWait = "it has not joined a quorum: " + membership.UnassignedReason(policy, &state.Nodes[i].Node, func(value string) bool { return full[value] })
		}
	}
}

// lastContact returns when the node's agent last polled or reported. It ignores a time in
// the future, which came from a clock that was ahead.
func lastContact(from *FleetNode, now time.Time) (last time.Time) {
	if !from.ReceivedAt.After(now) {
		last = from.ReceivedAt
	}
	if l := from.Link; l != nil && l.LastLinked.After(last) && !l.LastLinked.After(now) {
		last = l.LastLinked
	}
	return last
}

// addClaims adds the schedulers that hold workload claims to the node and its disks.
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

func plannedBoot(from *FleetNode) planner.Boot {
	r := &from.Reboot
	b := planner.Boot{Assigned: r.Assigned, RecordSeq: r.RecordSeq, Queued: r.Queued, Delivered: r.Delivered, Completed: r.Completed, Patch: r.Patch,
		RestartedAt: r.RestartedAt, ApplyFailed: from.Report != nil && from.Report.Outcome == resource.OutcomeFailed}
	b.Services, b.Networks = r.Services, r.Networks
	if b.ApplyFailed {
		for _, l := range from.Report.Lines {
			if l.Outcome == resource.OutcomeFailed {
				b.FailedResources = append(b.FailedResources, l.Ref)
			}
		}
	}
	if local := from.System.LocalBoot; local.CanBoot() {
		b.OnDisk = local.Image
	}
	if l := from.Link; l != nil {
		b.ID, b.Running = l.BootID, l.Image
		b.Unserved = l.Image.Digest != "" && r.Assigned.Digest == ""
	}
	return b
}

func plannedDisks(from *FleetNode) []planner.Disk {
	if len(from.Disks) == 0 {
		return nil
	}
	all := make([]planner.Disk, len(from.Disks))
	for i, d := range from.Disks {
		all[i] = planner.Disk{ID: d.ID, Title: d.Disk.Name(), Identity: d.Disk.Identity(), Policy: d.Policy, State: d.State, Labels: d.Labels, SizeMiB: d.Disk.Size >> 20, Member: d.Member, Encrypted: d.Encrypted, Failing: d.Health.Failing(), ReplacedBy: d.ReplacedBy}
	}
	return all
}

// observedState returns the state that the node's agent reported.
func observedState(from *FleetNode, now time.Time) planner.Observed {
	h := planner.Observed{Report: from.Report, Owned: from.Owned, Own: from.Own.Resources, Profile: from.System, Health: from.Health, HealthAt: from.HealthAt, Age: EvidenceAge(from.Link, now)}
	if from.Link != nil {
		h.CurrentGeneration, h.RestartedAt = from.Link.CurrentGeneration, from.Link.RestartedAt
		if from.Link.Linked { // the planner has its own rules for a disconnected node
			h.Unknown = api.WhyHealthIsUnknown(from.Link, from.Health)
		}
	}
	h.Capacity = NodeCapacity(from)
	for _, d := range from.Disks {
		if d.MissingSince == nil {
			h.Disks = append(h.Disks, d.ID)
		}
		isMount := func(o planner.Owned) bool { return o.Applied.Identity != "" && d.Disk.IsNamedBy(o.Applied.Identity) }
		if d.Policy != api.DiskPolicyInService && !d.Member && slices.ContainsFunc(from.Owned, isMount) {
			h.Mounted = append(h.Mounted, d.ID)
		}
		if refs := PendingPoolChanges(from, d); refs != nil {
			if h.Pooled == nil {
				h.Pooled = map[string][]resource.Ref{}
			}
			h.Pooled[d.ID] = refs
		}
	}
	return h
}

// NodeCapacity returns a node's total capacity, or zero if it is unknown.
func NodeCapacity(from *FleetNode) module.Capacity {
	m := from.Capacity
	if m == nil {
		return module.Capacity{}
	}
	return module.Capacity{CPUMillis: m.CPUs * 1000, MemoryMiB: m.MemoryMiB, DiskMiB: m.PoolMiB}
}

// NoEvidence is the age of health that was never confirmed.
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

// PendingPoolChanges returns the resources that remove disk d from the node's pool. It
// returns nil once the pool is known not to use d and contains the replacement, if
// there is one.
func PendingPoolChanges(from *FleetNode, d api.NodeDisk) (refs []resource.Ref) {
	if !d.Member || d.Policy == api.DiskPolicyInService {
		return nil
	}
	p, identity := from.System.Pool, d.Disk.Identity()
	former := resource.NewRef(resource.KindFormerMember, identity)
	stays := p == nil || p.Uses(identity) || !reportedDone(from, former)
	if by := replacementIdentity(from, d); by != "" {
		stays = stays || !p.IsSynced(by)
		refs = append(refs, resource.NewRef(resource.KindPoolMember, by))
	}
	if !stays {
		return nil
	}
	return append(refs, former)
}

// reportedDone reports whether the agent has applied its latest declaration without
// failing on ref. The reported pool state alone is not enough: it arrives after the
// report and may predate the addition of a disk.
func reportedDone(from *FleetNode, ref resource.Ref) bool {
	r := from.Report
	return r != nil && r.Generation >= from.DeclaredGeneration && !slices.ContainsFunc(r.Lines, func(l resource.Line) bool {
		return (l.Ref == ref || l.Ref == resource.DeclarationRef) && (l.Outcome == resource.OutcomeFailed || l.Outcome == resource.OutcomeUnknown)
	})
}

// replacementIdentity returns the identity of the in-service disk that replaces d, or
// "".
func replacementIdentity(from *FleetNode, d api.NodeDisk) string {
	for _, other := range from.Disks {
		if other.ID == d.ReplacedBy && other.State == api.DiskInService {
			return other.Disk.Identity()
		}
	}
	return ""
}
