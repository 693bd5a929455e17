package planner

import (
	"cmp"
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/lifecycle"
)

// computeCapacity computes each node's free capacity. It is called only when something needs placing,
// and does nothing after its first call on p.
func (p *plan) computeCapacity() {
	if p.capacityComputed {
		return
	}
	p.capacityComputed = true
	var last *module.Module // saves a lookup when consecutive placements have the same version
	for i := range p.nodes {
		n := &p.nodes[i]
		if s := n.seen(); s != nil {
			// Subtract the reserved capacity, and the demand of the resources declared directly on the node.
			n.free = s.Capacity.Minus(n.input.Reservoir).Minus(n.input.Own.Demand())
		}
		for at := range n.planned.Placements {
			pl := &n.planned.Placements[at]
			if pl.Gone() {
				continue
			}
			if last == nil || last.Name != pl.Module || last.Version != pl.Version {
				last = p.versionOf(pl)
			}
			n.placementCount++
			if last != nil {
				n.free = n.free.Minus(last.Demand())
			}
		}
	}
}

// ineligibleReason returns why the node cannot take a new placement of module m,
// or nil if it can.
func (n *node) ineligibleReason(m *module.Module) rejection {
	reason, _ := n.eligibility(m)
	return reason
}

// unmanagedReason returns why the node can take no placement of any module, or nil.
func (n *node) unmanagedReason() rejection {
	switch {
	case n.input == nil:
		return notInDatabase
	case n.hasLeftFleet() || n.planned.State == api.NodeDecommissioned:
		return leftFleet
	case n.isUnapproved():
		return notApproved.with(cmp.Or(n.input.Registration, "no registration"))
	case n.input.Illumos:
		return runsSmartOS
	case n.input.FirstBootWait != "":
		return awaitsFirstBoot
	case n.input.InitrdOnlyImage != "":
		return runsInitrdOnly.with(n.input.InitrdOnlyImage)
	case n.mustKeepPlacements():
		return declarationBlocked
	}
	return nil
}

// eligibility returns why the node cannot take a new placement of module m, or nil if it can.
// The result deferred is true if the only obstacle is temporary: a cordon, a drain, a pause or a critical
// hardware condition. A module that runs on every node or disk is placed on the node once the obstacle is gone.
func (n *node) eligibility(m *module.Module) (reason rejection, deferred bool) {
	if reason := n.unmanagedReason(); reason != nil {
		return reason, false
	}
	kind := kindOf(m)
	// Base and per-disk modules are placed before the node enters service, and on cordoned nodes.
	isEarly := kind == api.PlacementBase || kind == api.PlacementPerDisk
	// Modules that configure the host are placed even on a cordoned or drained node. The node may stay in
	// that state for weeks, and needs its user accounts and its firewall during that time.
	configuresHost := m.RunsWhileDrained()
	var accepts, drained bool
	avoided := n.avoided
	switch n.input.Policy {
	case api.PolicyInService:
		accepts = true
	case api.PolicyNoProvision:
		accepts = ignoresCordon(m)
		deferred = true
		// n.avoided marks a node with a critical hardware condition, but avoidFaulty does not set it on
		// cordoned nodes. So check for such a condition here.
		avoided = !isEarly && !n.input.FaultySince.IsZero()
	case api.PolicyQuiesce:
		drained = n.input.State == api.NodeQuiesced && n.planned.State == api.NodeQuiesced && !n.rebooting
		accepts = drained && configuresHost
		deferred = true
	}
	ready := drained || n.input.State == api.NodeInService
	readyEarly := isEarly && n.input.State == api.NodeInitializing
	switch {
	case !accepts:
		return closedByPolicy.with(describePolicy(n.input.Policy)), deferred && n.input.Seen != nil
	case !ready && !readyEarly:
		return notInService.with(n.input.State.Describe()), false
	case n.input.Seen == nil:
		return inventoryMissing, false
	case n.input.Paused:
		return configPaused, true
	case avoided && kind != api.PlacementBase: // even a faulty node needs its base modules
		return criticalCondition, true
	}
	return nil, false
}

// noteDisputed adds a note to the plan report for each node whose self-reported IP
// address was rejected.
func (p *plan) noteDisputed() {
	for i := range p.nodes {
		if n := &p.nodes[i]; n.input != nil && n.input.Disputed != "" && !n.hasLeftFleet() {
			p.reportNote(subject{node: n.planned.ID},
				addressDisputed, n.title(), cmp.Or(n.input.Address, "(unknown)"), n.input.Disputed)
		}
	}
}

// unmetRequirement returns the first of module m's requirements that the node does not
// meet, or nil.
func (p *plan) unmetRequirement(n *node, m *module.Module) rejection {
	if !n.input.matches(m.Place.Where) {
		return labelsMissing
	}
	if m.Place.ControlPlane && !n.input.KeyHolder {
		return masterKeyDenied
	}
	if n.fallback.modules[m.Name] {
		return rendersInvalid
	}
	if len(m.Needs) > 0 {
		if what := m.Needs.FirstUnmet(profileLookup(&n.input.Seen.Profile)); what != "" {
			return needUnmet.with(what)
		}
	}
	if reason := n.overlayRequirement(m); reason != nil {
		return reason
	}
	if m.Place.Spread != "" && n.spreadGroup(m.Place.Spread) == "" {
		return labelMissing.with(m.Place.Spread)
	}
	if reason := p.inputsOf(m).missingVariable(n); reason != nil {
		return reason
	}
	if m.Guest() != nil {
		return n.hypervisorReason(m, nil)
	}
	return nil
}

// shortage returns which capacity (CPU, memory or disk space) the node lacks for a placement, or nil if
// the placement fits. oldDemand is the placement's present demand, which is zero for a new placement,
// and need is its new demand. A total of zero in the node's inventory means that the size is unknown,
// and no additional demand fits an unknown size.
func (n *node) shortage(oldDemand, need module.Capacity) rejection {
	var total module.Capacity
	if s := n.seen(); s != nil {
		total = s.Capacity
	}
	lacks := func(total int64, shortOf, unknown string) rejection {
		if total == 0 {
			return sizeUnknown.with(unknown)
		}
		return capacityShort.with(shortOf)
	}
	switch left := n.free.Plus(oldDemand).Minus(need); {
	case left.CPUMillis < 0 && need.CPUMillis > oldDemand.CPUMillis:
		return lacks(total.CPUMillis, "CPU", "a CPU count")
	case left.MemoryMiB < 0 && need.MemoryMiB > oldDemand.MemoryMiB:
		return lacks(total.MemoryMiB, "memory", "a memory size")
	case left.DiskMiB < 0 && need.DiskMiB > oldDemand.DiskMiB:
		return lacks(total.DiskMiB, "disk space", "a file system size")
	}
	return nil
}

// capacityShortfall returns why a new placement of m does not fit on the node, or nil if it does. It
// checks free capacity, conflicts, ports and disks. The caller must have called computeCapacity.
func (p *plan) capacityShortfall(n *node, m *module.Module) rejection {
	if slices.ContainsFunc(n.planned.ReportedData, func(d api.PlacementData) bool { return d.Module == m.Name && d.Disk == "" }) {
		return holdsStaleData // the placement would find that data; diskHolder protects the data on disks
	}
	if reason := n.shortage(module.Capacity{}, m.Demand()); reason != nil {
		return reason
	}
	if reason := p.conflictReason(n, nil, m); reason != nil {
		return reason
	}
	if m.Ports != nil && n.freePort(m.Ports) == 0 {
		return portsExhausted
	}
	if m.Place.EachDisk {
		return nil // the caller checks the specific disk
	}
	durable := ""
	if m.Requests.DurableMiB > 0 {
		durable = p.findDisk(n, m, module.DurableDisk, "")
		if durable == "" {
			return p.noDiskReason(n, m, module.DurableDisk, durableDiskMissing)
		}
	}
	if m.Requests.TransientMiB > 0 && p.findDisk(n, m, module.TransientDisk, durable) == "" {
		return p.noDiskReason(n, m, module.TransientDisk, transientDiskMissing)
	}
	return nil
}

// findDisk returns the ID of a usable disk of n that has room for a placement of m, or "". It skips the
// disk whose ID is given as exclude. It prefers the disk with the fewest placements, then the lowest ID.
func (p *plan) findDisk(n *node, m *module.Module, role module.DiskRole, exclude string) string {
	use := p.diskUse(m, role)
	best, fewest := "", 0
	for i := range n.input.Disks {
		d := &n.input.Disks[i]
		if d.ID == exclude || !n.diskUsable(d) || !m.Place.WhereDisk.Matches(d.Labels) {
			continue
		}
		free, count := p.diskUsage(n, d)
		if free < use.MiB || p.diskHolder(n, d, m, use, "") != nil {
			continue
		}
		winsTie := count == fewest && d.ID < best
		if best == "" || count < fewest || winsTie {
			best, fewest = d.ID, count
		}
	}
	return best
}

// freePort returns the lowest port in r that is free on the node, or 0 if there is none. A port is
// taken if a container that is declared directly on the node publishes it, or if it belongs to a
// placement whose removal the agent has not confirmed yet.
func (n *node) freePort(r *module.PortRange) int {
	taken := map[int]bool{}
	for at := range n.planned.Placements {
		if pl := &n.planned.Placements[at]; !pl.Gone() {
			taken[pl.Port] = true
		}
	}
	for port := r.From; port <= r.To; port++ {
		if !taken[port] && !n.publishesOwn(port) {
			return port
		}
	}
	return 0
}

// diskUsage returns the MiB on disk d that no placement has requested, and the number of placements
// that use the disk.
func (p *plan) diskUsage(n *node, d *Disk) (free int64, count int) {
	free = d.SizeMiB
	for at := range n.planned.Placements {
		pl := &n.planned.Placements[at]
		if pl.Gone() || !isOnDisk(pl, d.ID) {
			continue
		}
		count++
		if m := p.versionOf(pl); m != nil && pl.Disk == d.ID {
			free -= m.Requests.DurableMiB
		} else if m != nil {
			free -= m.Requests.TransientMiB
		}
	}
	return free, count
}

// isOnDisk reports whether the disk with the given ID is the durable or the transient disk of pl.
func isOnDisk(pl *api.BlueprintPlacement, id string) bool { return pl.Disk == id || pl.Transient == id }

// conflictReason returns what on node n uses a resource or port that m needs, or nil. old is the version
// that m replaces there, or nil for a new placement, which must not block the update of another either.
func (p *plan) conflictReason(n *node, old, m *module.Module) rejection {
	var ending rejection // counts only if no lasting conflict is found
	for at := range n.planned.Placements {
		pl := &n.planned.Placements[at]
		switch held, lasting := p.heldAgainst(n, pl, m), p.lastingConflict(n, pl, m); {
		case lasting != "" && (held.what != "" || old == nil):
			return moduleConflict.with(pl.Module, lasting)
		case held.isPort && old != nil && p.lastingConflict(n, pl, old) != "":
			return portSwapped.with(pl.Module)
		case held.what != "":
			ending = endingConflict{conflictEnding.with(pl.Module, held.what)}
		}
	}
	if len(n.input.Own) == 0 {
		return ending
	}
	if ref, port := n.input.Own.PortConflict(m, 0); ref != "" {
		return ownPortConflict.with(port, ref)
	}
	// Compare the module's resources with those declared directly on the node. Every template variable is
	// filled with "?", so a resource name that depends on the placement matches nothing here. findInvalid
	// checks such names once the declaration is rendered.
	for _, list := range m.ResourceLists() {
		// The error can be ignored, because the module's templates were validated when it was parsed.
		filled, _ := module.Fill(list, func(string) (string, bool) { return "?", true })
		if c := blueprint.FindConflict(n.input.Own, m.Name, filled); c != nil {
			return ownResourceConflict.with(c.Own)
		}
	}
	return ending
}

// createPlacement adds a new placement of version m, which is mod.desired or mod.startVersion, to
// node i. The caller presets fields such as Disk, Guest and Replaces in pl. The placement is
// declared as running, unless the caller has marked pl as suspended, or pl must wait because another
// copy may still be running (see startBlocker).
func (p *plan) createPlacement(i int, mod *moduleState, m *module.Module, pl api.BlueprintPlacement) *api.BlueprintPlacement {
	n := &p.nodes[i]
	pl.ID = n.nextID(p.input.Seed, mod.name)
	pl.Module, pl.Version = mod.name, m.Version
	pl.Kind, pl.State = blueprint.KindOf(m), api.PlacementReserved
	isReplica := m.Place.Replicas > 0
	switch {
	case isReplica && pl.Guest != "": // the placement of a virtual machine keeps that machine's name and number
	case isReplica:
		pl.Number = mod.nextNumber(p)
		pl.First = !p.anyPlacement(mod.placements, func(other *api.BlueprintPlacement) bool { return !other.HasEnded() })
		pl.Name = fmt.Sprintf("%s-%d", mod.name, pl.Number)
	case m.Place.EachDisk && pl.Disk != "":
		pl.Name = mod.name + "-" + shortID(pl.Disk)
	default:
		pl.Name = mod.name + "-" + shortID(n.planned.ID)
	}

	// Allocate its disks and its port.
	if m.Requests.DurableMiB > 0 && (isReplica || pl.Disk == "") {
		pl.Disk = p.findDisk(n, m, module.DurableDisk, "")
	}
	if m.Requests.TransientMiB > 0 {
		pl.Transient = p.findDisk(n, m, module.TransientDisk, pl.Disk)
	}
	if m.Ports != nil {
		pl.Port = n.freePort(m.Ports)
	}
	pl.DiskIdentity, pl.TransientIdentity = n.diskIdentity(pl.Disk), n.diskIdentity(pl.Transient)

	n.changed = true
	mayStart := !pl.IsSuspended() && p.startBlocker(mod, n, &pl).reason == ""
	pl.RunState = api.RunUnstarted
	if mayStart {
		p.advanceRunState(n, &pl, lifecycle.StartPlacement)
		pl.Since, pl.Unverified = n.bumpGeneration(), p.newVerification(n, false)
		n.noteFailingNode(&pl)
		mod.markChanged(i)
	}

	// Add it to the node, whose list may still be shared with the parent blueprint.
	at := len(n.planned.Placements)
	if !n.copied {
		n.planned.Placements = append(make([]api.BlueprintPlacement, 0, at+1), n.planned.Placements...)
		n.copied = true
	}
	n.planned.Placements = append(n.planned.Placements, pl)
	n.up = append(n.up, false)
	mod.placements = append(mod.placements, placementRef{i, at})
	n.free = n.free.Minus(m.Demand())
	n.placementCount++
	return &n.planned.Placements[at]
}

// nextNumber allocates the lowest unused replica number.
func (mod *moduleState) nextNumber(p *plan) int {
	if mod.numbers == nil {
		mod.numbers, mod.lowest = make(map[int]bool, mod.desired.Place.Replicas), 1
		for _, r := range mod.placements {
			_, pl := p.resolve(r)
			mod.numbers[pl.Number] = true
		}
	}
	for mod.numbers[mod.lowest] {
		mod.lowest++
	}
	mod.numbers[mod.lowest] = true
	return mod.lowest
}

// shortID returns the last 12 characters of an ID. Unlike the first characters, they differ even
// between IDs that were created at the same time.
func shortID(id string) string { return id[max(0, len(id)-12):] }

// describePolicy returns a node policy as an adjective for the report.
func describePolicy(p api.NodePolicy) string {
	switch p {
	case api.PolicyNoProvision:
		return "cordoned"
	case api.PolicyQuiesce:
		return "drained"
	case api.PolicyGracefulRemove:
		return "being removed"
	}
	return string(p)
}
