package planner

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/lifecycle"
)

// computeCapacity computes each node's free capacity. It runs at most once, and only if
// something needs placing.
func (p *plan) computeCapacity() {
	if p.capacityComputed {
		return
	}
	p.capacityComputed = true
	var last *module.Module
	for i := range p.nodes {
		n := &p.nodes[i]
		if s := n.seen(); s != nil {
			n.free = s.Capacity.Minus(n.in.Reservoir).Minus(n.in.Own.Demand())
		}
		for at := range n.now.Placements {
			pl := &n.now.Placements[at]
			if pl.Gone() {
				continue
			}
			if last == nil || last.Name != pl.Module || last.Version != pl.Version {
				last = p.versionOf(pl)
			}
			n.total++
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
	case n.in == nil:
		return notInDatabase
	case n.isGone() || n.now.State == api.NodeDecommissioned:
		return leftFleet
	case n.isFrozen():
		return notApproved.with(cmp.Or(n.in.Registration, "no registration"))
	case n.in.Illumos:
		return runsSmartOS
	case n.in.FirstBootWait != "":
		return awaitsFirstBoot
	case n.in.InitrdOnlyImage != "":
		return runsInitrdOnly.with(n.in.InitrdOnlyImage)
	case n.keepsPlacements():
		return declarationBlocked
	}
	return nil
}

// eligibility is ineligibleReason, and has all its rules. deferred means that only a cordon, a drain or
// a critical condition is in the way, so that the node gets a module for each node once that ends.
func (n *node) eligibility(m *module.Module) (reason rejection, deferred bool) {
	if reason := n.unmanagedReason(); reason != nil {
		return reason, false
	}
	kind := kindOf(m)
	early := kind == api.PlacementBase || kind == api.PlacementPerDisk
	// A node may stay cordoned or drained for weeks, and needs its accounts and its firewall meanwhile.
	configuresHost := m.RunsWhileDrained()
	accepts, drained, avoided := false, false, n.avoided
	switch n.in.Policy {
	case api.PolicyInService:
		accepts = true
	case api.PolicyNoProvision:
		accepts, deferred = early || configuresHost, true
		avoided = !early && !n.in.FaultySince.IsZero() // avoidFaulty passes over a cordoned node
	case api.PolicyQuiesce:
		drained = n.in.State == api.NodeQuiesced && n.now.State == api.NodeQuiesced && !n.rebooting
		accepts, deferred = drained && configuresHost, true
	}
	ready := drained || n.in.State == api.NodeInService
	switch {
	case !accepts:
		return closedByPolicy.with(describePolicy(n.in.Policy)), deferred && n.in.Seen != nil
	case !ready && !(early && n.in.State == api.NodeInitializing):
		return notInService.with(n.in.State.Describe()), false
	case n.in.Seen == nil:
		return inventoryMissing, false
	case avoided && kind != api.PlacementBase: // it still needs its accounts and its firewall
		return criticalCondition, true
	}
	return nil, false
}

// noteDisputed adds a note to the plan report for each node whose self-reported IP
// address was rejected.
func (p *plan) noteDisputed() {
	for i := range p.nodes {
		if n := &p.nodes[i]; n.in != nil && n.in.Disputed != "" && !n.isGone() {
			p.reportNote(subject{node: n.now.ID}, "node %s uses address %s: %s", n.title(), cmp.Or(n.in.Address, "(unknown)"), n.in.Disputed)
		}
	}
}

// unmetRequirement returns the first of module m's requirements that the node does not
// meet, or nil.
func (p *plan) unmetRequirement(n *node, m *module.Module) rejection {
	if !module.Selects(m.Place.Where, n.in.Labels) {
		return labelsMissing
	}
	if m.Place.ControlPlane && !n.in.KeyHolder {
		return masterKeyDenied
	}
	if n.fallback.modules[m.Name] {
		return rendersInvalid
	}
	if len(m.Needs) > 0 {
		if what := m.Needs.FirstUnmet(profileLookup(&n.in.Seen.Profile)); what != "" {
			return needUnmet.with(what)
		}
	}
	if reason := n.overlayRequirement(m); reason != nil {
		return reason
	}
	if m.Place.Spread != "" && n.in.Labels[m.Place.Spread] == "" {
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

// shortage returns what the node lacks for a placement whose demand grows from had to need, or nil.
// A size that its inventory omits is unknown, and nothing fits into that.
func (n *node) shortage(had, need module.Capacity) rejection {
	var total module.Capacity
	if s := n.seen(); s != nil {
		total = s.Capacity
	}
	lacks := func(total int64, what, figure string) rejection {
		if total == 0 {
			return sizeUnknown.with(figure)
		}
		return capacityShort.with(what)
	}
	switch left := n.free.Plus(had).Minus(need); {
	case left.CPUMillis < 0 && need.CPUMillis > had.CPUMillis:
		return lacks(total.CPUMillis, "CPU", "a CPU count")
	case left.MemoryMiB < 0 && need.MemoryMiB > had.MemoryMiB:
		return lacks(total.MemoryMiB, "memory", "a memory size")
	case left.DiskMiB < 0 && need.DiskMiB > had.DiskMiB:
		return lacks(total.DiskMiB, "disk space", "a file system size")
	}
	return nil
}

// capacityShortfall returns the resource that the node is short of or the conflict that
// excludes m, or nil if m fits.
func (p *plan) capacityShortfall(n *node, m *module.Module) rejection {
	if reason := n.shortage(module.Capacity{}, m.Demand()); reason != nil {
		return reason
	}
	if reason := p.conflictReason(n, m); reason != nil {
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
		if durable = p.findDisk(n, m, module.DurableDisk, ""); durable == "" {
			return p.noDiskReason(n, m, module.DurableDisk, durableDiskMissing)
		}
	}
	if m.Requests.TransientMiB > 0 && p.findDisk(n, m, module.TransientDisk, durable) == "" {
		return p.noDiskReason(n, m, module.TransientDisk, transientDiskMissing)
	}
	return nil
}

// findDisk returns the ID of a usable disk with room for a placement of m, other than exclude, or
// "". It prefers the fewest placements, then the lowest ID.
func (p *plan) findDisk(n *node, m *module.Module, role module.DiskRole, exclude string) string {
	best, fewest, use := "", 0, p.diskUse(m, role)
	for i := range n.in.Disks {
		d := &n.in.Disks[i]
		if d.ID == exclude || !n.diskUsable(d) || !module.Selects(m.Place.WhereDisk, d.Labels) {
			continue
		}
		free, count := p.diskUsage(n, d)
		if free < use.MiB || p.diskHolder(n, d, m, use, "") != nil {
			continue
		}
		if best == "" || count < fewest || count == fewest && d.ID < best {
			best, fewest = d.ID, count
		}
	}
	return best
}

// freePort returns the lowest port in r that no placement on the node may still use, and no own
// container publishes, or 0.
func (n *node) freePort(r *module.PortRange) int {
	taken := map[int]bool{}
	for at := range n.now.Placements {
		if pl := &n.now.Placements[at]; !pl.Gone() {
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

func (p *plan) diskUsage(n *node, d *Disk) (free int64, count int) {
	free = d.SizeMiB
	for at := range n.now.Placements {
		pl := &n.now.Placements[at]
		if pl.Gone() || pl.Disk != d.ID && pl.Transient != d.ID {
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

// conflictReason returns what on node n uses a resource or port that m needs, or nil.
func (p *plan) conflictReason(n *node, m *module.Module) rejection {
	conflicts := p.conflictsOf(m)
	for at := 0; len(conflicts) > 0 && at < len(n.now.Placements); at++ {
		if pl := &n.now.Placements[at]; conflicts[pl.Module] != "" && !pl.Gone() {
			return moduleConflict.with(pl.Module, conflicts[pl.Module])
		}
	}
	if len(n.in.Own) == 0 {
		return nil
	}
	if ref, port := n.in.Own.PortConflict(m, 0); ref != "" {
		return ownPortConflict.with(port, ref)
	}
	// Names that depend on the placement match nothing here; findInvalid checks those.
	for _, list := range m.ResourceLists() {
		filled, _ := module.Fill(list, func(string) (string, bool) { return "?", true }) // validated by Parse
		if c := blueprint.FindConflict(n.in.Own, m.Name, filled); c != nil {
			return ownResourceConflict.with(c.Own)
		}
	}
	return nil
}

// conflictsOf returns the modules that cannot share a node with m, each with something
// that both use.
func (p *plan) conflictsOf(m *module.Module) map[string]string {
	if p.conflicts == nil {
		p.conflicts = map[string]map[string]string{}
		type holder struct{ module, want string }
		holders := map[string][]holder{}
		keys := slices.SortedFunc(maps.Keys(p.defs), func(a, b key) int {
			return cmp.Or(cmp.Compare(a.name, b.name), cmp.Compare(a.version, b.version))
		})
		for _, k := range keys {
			for _, h := range p.defs[k].Occupies() {
				for _, o := range holders[h.Name] {
					if o.module != k.name && (h.Want == "" || h.Want != o.want) {
						p.addConflict(o.module, k.name, h.Name)
						p.addConflict(k.name, o.module, h.Name)
					}
				}
				holders[h.Name] = append(holders[h.Name], holder{k.name, h.Want})
			}
		}
	}
	return p.conflicts[m.Name]
}

func (p *plan) addConflict(a, b, what string) {
	if p.conflicts[a] == nil {
		p.conflicts[a] = map[string]string{}
	}
	p.conflicts[a][b] = cmp.Or(p.conflicts[a][b], what)
}

// createPlacement adds a new placement of version m, which is k.desired or k.starts, to
// node i.
func (p *plan) createPlacement(i int, k *moduleState, m *module.Module, pl api.BlueprintPlacement) *api.BlueprintPlacement {
	n := &p.nodes[i]
	if pl.Secrets = k.startRevision.Secrets; m == k.desired {
		pl.Secrets = k.target.Secrets
	}
	pl.ID, pl.Module, pl.Kind, pl.State, pl.Version = n.nextID(p.in.Seed, k.name), k.name, blueprint.KindOf(m), api.PlacementReserved, m.Version
	if m.Place.Replicas > 0 {
		if pl.Guest == "" {
			pl.Number, pl.First = k.nextNumber(p), !slices.ContainsFunc(k.all, func(r ref) bool { _, o := p.at(r); return !o.HasEnded() })
			pl.Name = fmt.Sprintf("%s-%d", k.name, pl.Number)
		}
		if m.Requests.DurableMiB > 0 {
			pl.Disk = p.findDisk(n, m, module.DurableDisk, "")
		}
	} else {
		pl.Name = k.name + "-" + shortID(cmp.Or(map[bool]string{true: pl.Disk}[m.Place.EachDisk], n.now.ID))
		if m.Requests.DurableMiB > 0 && pl.Disk == "" {
			pl.Disk = p.findDisk(n, m, module.DurableDisk, "")
		}
	}
	if m.Requests.TransientMiB > 0 {
		pl.Transient = p.findDisk(n, m, module.TransientDisk, pl.Disk)
	}
	if m.Ports != nil {
		pl.Port = n.freePort(m.Ports)
	}
	pl.DiskIdentity, pl.TransientIdentity = n.diskIdentity(pl.Disk), n.diskIdentity(pl.Transient)
	n.changed = true
	mayStart := !pl.IsSuspended() && p.startBlocker(k, n, &pl).reason == ""
	pl.RunState = api.RunUnstarted
	if mayStart {
		p.advanceRunState(n, &pl, lifecycle.StartPlacement)
		pl.Since, pl.Unverified = n.bumpGeneration(), p.newVerification(n, false)
		n.noteFailingNode(&pl)
		k.markChanged(i)
	}
	if !n.copied {
		n.now.Placements, n.copied = append(make([]api.BlueprintPlacement, 0, len(n.now.Placements)+1), n.now.Placements...), true
	}
	n.now.Placements, n.up = append(n.now.Placements, pl), append(n.up, false)
	k.all = append(k.all, ref{i, len(n.now.Placements) - 1})
	n.free, n.total = n.free.Minus(m.Demand()), n.total+1
	return &n.now.Placements[len(n.now.Placements)-1]
}

// nextNumber allocates the lowest unused replica number.
func (k *moduleState) nextNumber(p *plan) int {
	if k.numbers == nil {
		k.numbers, k.lowest = make(map[int]bool, k.desired.Place.Replicas), 1
		for _, r := range k.all {
			_, pl := p.at(r)
			k.numbers[pl.Number] = true
		}
	}
	for k.numbers[k.lowest] {
		k.lowest++
	}
	k.numbers[k.lowest] = true
	return k.lowest
}

// shortID returns the last 12 characters of an ID, which differ even between IDs
// created at the same time.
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
