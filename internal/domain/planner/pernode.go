package planner

import (
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
)

// removeUnwanted removes the placements of modules that are no longer desired.
func (p *plan) endUnwanted() {
	var names []string
	for name, k := range p.kinds {
		if k.want == nil && len(k.all) > 0 {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	for _, name := range names {
		if by := p.neededBy(name); by != "" {
			p.refuse(line{module: name}, "cannot remove module %s: %s depends on it; remove that module first", name, by)
			continue
		}
		for _, r := range p.kinds[name].all {
			if n, pl := p.at(r); (pl.Declared() || pl.Held) && n.keeps.what < keepsAll {
				p.take(p.kinds[name], r, api.PlacementRemoved, "its module is no longer desired")
			}
		}
	}
}

// neededBy returns a desired module that depends on the named one, or "".
func (p *plan) neededBy(name string) string {
	for _, k := range p.order {
		if k.want != nil && slices.Contains(k.want.After, name) {
			return k.name
		}
	}
	return ""
}

// removePlacement ends a placement deliberately and reports the reason.
func (p *plan) take(k *kind, r ref, state api.PlacementState, why string) {
	n, pl := p.at(r)
	if n.up[r.at] {
		k.available--
	}
	p.did(n.of(pl), "%s on %s is removed: %s", pl.Name, n.title(), why)
	p.end(n, r.at, state)
}

// minimumBlocks returns a reason if stopping the placement would take its module below
// its minimum, and "" otherwise.
func (p *plan) spared(k *kind, r ref) string {
	n, pl := p.at(r)
	others := k.available
	if n.up[r.at] {
		others--
	} else if !n.mayServe(pl, r.at) {
		return ""
	}
	if k.want == nil || others >= k.want.Minimum() {
		return ""
	}
	return fmt.Sprintf("%[2]s has %[1]d available and needs at least %[3]d", k.available, k.name, k.want.Minimum())
}

// placeEverywhere plans the modules of the given kind that run on each node or each
// disk.
func (p *plan) eachPlace(kind api.PlacementKind) {
	for _, k := range p.order {
		if k.want != nil && len(k.want.Place.Pinned) == 0 && k.want.Place.Replicas == 0 && kindOf(k.want) == kind {
			p.each(k)
		}
	}
}

func (p *plan) each(k *kind) {
	next, was := 0, k.all // sorted by node, except for the placements created below
	for i := range p.nodes {
		from := next
		for next < len(was) && was[next].node == i {
			next++
		}
		p.eachOn(k, i, was[from:next])
	}
	p.nowhere(k)
}

// reportNoFit reports a module that has no placement and fits no node. If some node
// fits, the module was placed or the reason is already in the report.
func (p *plan) nowhere(k *kind) {
	if slices.ContainsFunc(k.all, func(r ref) bool { _, pl := p.at(r); return !pl.Gone() }) {
		return
	}
	for i := range p.nodes {
		if p.unfitting(&p.nodes[i], k.want) == "" {
			return
		}
	}
	p.refuse(line{module: k.name}, "cannot place %s: %s", k.name, p.tally(func(i int) string { return p.unfitting(&p.nodes[i], k.want) }))
}

// misfitReason returns why a per-node or per-disk module does not fit node n, or "" if
// it does.
func (p *plan) unfitting(n *node, m *module.Module) string {
	if why := n.mayHold(kindOf(m)); why != "" {
		return why
	}
	if why := p.lacks(n, m); why != "" || !m.Place.EachDisk {
		return why
	}
	usable := false
	for i := range n.in.Disks {
		d := &n.in.Disks[i]
		if !n.usable(d) {
			continue
		}
		if usable = true; module.Selects(m.Place.WhereDisk, d.Labels) {
			return ""
		}
	}
	if usable {
		return "missing a disk with the required labels"
	}
	return "missing an in-service disk outside the pool"
}

// placeOnNode plans a per-node or per-disk module on node i.
func (p *plan) eachOn(k *kind, i int, there []ref) {
	n, m := &p.nodes[i], k.want
	if n.leftAlone() || n.gone() {
		return
	}
	if !m.Place.EachDisk {
		p.onePlace(k, i, "", there)
		return
	}
	for d := range n.in.Disks {
		disk := &n.in.Disks[d]
		var here []ref
		for _, r := range there {
			if n.now.Placements[r.at].Disk == disk.ID {
				here = append(here, r)
			}
		}
		switch absent := disk.Policy == api.DiskPolicyInService && disk.State == api.DiskInService && !disk.Member && n.in.Seen != nil && !n.there(disk.ID); {
		case len(here) > 0 || n.usable(disk):
			p.onePlace(k, i, disk.ID, here)
		case absent && n.mayHold(kindOf(m)) == "":
			p.wait(line{node: n.now.ID, disk: disk.ID, module: k.name}, "%s is pending on disk %s of %s: the disk is not attached", k.name, disk.title(), n.title())
		}
	}
}

// reconcileSlot plans a module's single placement on a node, or on one of its disks.
func (p *plan) onePlace(k *kind, i int, disk string, there []ref) {
	n, m := &p.nodes[i], k.want
	selected := module.Selects(m.Place.Where, n.in.Labels)
	if d := n.disk(disk); d != nil {
		selected = selected && module.Selects(m.Place.WhereDisk, d.Labels)
	}
	going := false
	for _, r := range there {
		_, pl := p.at(r)
		switch {
		case pl.Gone():
		case pl.State == api.PlacementRemoved || pl.State == api.PlacementLost:
			going = true
		case !selected:
			if why := p.spared(k, r); why != "" {
				p.wait(n.of(pl), "%s on %s no longer matches the labels, but cannot be removed yet: %s", pl.Name, n.title(), why)
			} else {
				p.take(k, r, api.PlacementRemoved, "the labels no longer match")
			}
			return
		case pl.Held && n.disk(pl.Disk).released(): // no point in restarting it just to remove it
			p.take(k, r, api.PlacementRemoved, "its disk is being removed")
			return
		default:
			if pl.Held {
				p.comeBack(k, r)
			}
			return
		}
	}
	if selected && !going {
		p.begin(k, i, disk)
	}
}

// startHeld declares a held placement, such as one that was stopped while its node was
// quiesced. It reports whether it did.
func (p *plan) comeBack(k *kind, r ref) bool {
	n, _ := p.at(r)
	if n.held() || n.leftAlone() || n.keeps.modules[k.name] || n.in.Policy == api.PolicyQuiesce || n.in.Policy == api.PolicyGracefulRemove {
		return false
	}
	pl := n.edit(r.at)
	pl.Held, pl.AsOf, pl.Ready, pl.Version, pl.Since = false, 0, false, k.want.Version, n.tell()
	k.move(r.node)
	p.did(n.of(pl), "%s is starting on %s", pl.Name, n.title())
	return true
}

// placeNew places a module on a node or disk for the first time.
func (p *plan) begin(k *kind, i int, disk string) {
	n, m := &p.nodes[i], k.want
	d := n.disk(disk)
	if p.no.modules[k.name] || n.mayHold(kindOf(m)) != "" || p.lacks(n, m) != "" || d != nil && !n.usable(d) {
		return
	}
	at := line{node: n.now.ID, disk: disk, module: k.name}
	if kindOf(m) == api.PlacementPerDisk {
		if why := p.notInitialized(n); why != "" {
			p.wait(at, "%s is pending on disk %s of %s: %s", k.name, n.diskTitle(disk), n.title(), why)
			return
		}
	}
	if p.comesAfter(m, at, k.name+" on "+n.title()) {
		return
	}
	p.room()
	why := p.full(n, m)
	if why == "" && d != nil {
		if free, _ := p.diskRoom(n, d); free < m.Asks.DurableMiB {
			why = "short of space on disk " + d.title()
		}
	}
	if why != "" {
		p.refuse(at, "cannot place %s on %s: node is %s", k.name, n.title(), why)
		return
	}
	pl := p.create(i, k, api.BlueprintPlacement{Disk: disk})
	where := n.title()
	if disk != "" {
		where += ", disk " + n.diskTitle(disk)
	}
	p.did(n.of(pl), "%s is scheduled on %s: %s runs %s", pl.Name, where, k.name, place(m))
}

// activateNodes puts nodes in service once all their base modules are up, and after
// they are resumed.
func (p *plan) beginService() {
	for i := range p.nodes {
		n := &p.nodes[i]
		if n.in == nil || n.gone() {
			continue
		}
		switch {
		case n.now.State == api.NodeQuiesced && (n.in.Policy == api.PolicyInService || n.in.Policy == api.PolicyNoProvision):
			n.now.State, n.changed = api.NodeInService, true
			p.did(line{node: n.now.ID}, "node %s is back in service", n.title())
		case n.now.State != api.NodeInitializing:
		default:
			if why := p.notInitialized(n); why != "" {
				p.wait(line{node: n.now.ID}, "node %s is not in service yet: %s", n.title(), why)
				continue
			}
			n.now.State, n.changed = api.NodeInService, true
			why := "all base modules are up"
			if n.in.ByHand {
				why = "its inventory has arrived and it is manually managed"
			}
			p.did(line{node: n.now.ID}, "node %s is in service: %s", n.title(), why)
		}
	}
}

// notInitialized returns why a node is still initializing, or "" if it is ready.
func (p *plan) notInitialized(n *node) string {
	switch {
	case n.now.State != api.NodeInitializing:
		return ""
	case n.held():
		return "its registration is " + string(n.in.Registration)
	case n.in.Seen == nil:
		return "its agent has not reported yet"
	}
	if n.in.ByHand {
		return "" // base modules do not apply to manually managed nodes
	}
	for _, k := range p.order {
		if k.want == nil || !k.want.Base || p.lacks(n, k.want) != "" && !n.keeps.modules[k.name] {
			continue
		}
		if !slices.ContainsFunc(n.now.Placements, func(pl api.BlueprintPlacement) bool {
			return pl.Module == k.name && pl.State == api.PlacementPlaced
		}) {
			if image := n.in.InitrdOnlyImage; image != "" {
				return "it needs " + k.name + ", and its image " + image + " cannot apply declarations"
			}
			return k.name + " is not up yet"
		}
	}
	return ""
}

// placePinned plans the modules that are pinned to specific nodes.
func (p *plan) pinned() {
	for _, k := range p.order {
		if k.want == nil || len(k.want.Place.Pinned) == 0 {
			continue
		}
		there := map[int][]ref{}
		for _, r := range k.all {
			there[r.node] = append(there[r.node], r)
		}
		for _, id := range k.want.Place.Pinned {
			i, found := slices.BinarySearchFunc(p.nodes, id, func(n node, id string) int { return compareID(n.now.ID, id) })
			if !found || p.nodes[i].in == nil || p.nodes[i].gone() {
				p.refuse(line{node: id, module: k.name}, "%s is pinned to node %s, which is not in the fleet", k.name, id)
				continue
			}
			p.pinnedOn(k, i, there[i])
		}
		for _, r := range slices.Clone(k.all) {
			n, pl := p.at(r)
			if (pl.Declared() || pl.Held) && n.keeps.what < keepsAll && !slices.Contains(k.want.Place.Pinned, n.now.ID) {
				if why := p.spared(k, r); why != "" {
					p.wait(n.of(pl), "%s is no longer pinned to %s, but cannot be removed yet: %s", pl.Name, n.title(), why)
					continue
				}
				p.take(k, r, api.PlacementRemoved, "it is no longer pinned there")
			}
		}
	}
}

func (p *plan) pinnedOn(k *kind, i int, there []ref) {
	n := &p.nodes[i]
	if !slices.ContainsFunc(there, func(r ref) bool { _, pl := p.at(r); return !pl.Gone() }) {
		if why := n.mayHold(api.PlacementService); why != "" {
			p.refuse(line{node: n.now.ID, module: k.name}, "cannot place %s on its pinned node %s: node is %s", k.name, n.title(), why)
			return
		} else if why := p.lacks(n, k.want); why != "" {
			p.refuse(line{node: n.now.ID, module: k.name}, "cannot place %s on its pinned node %s: node is %s", k.name, n.title(), why)
			return
		}
	}
	if !n.leftAlone() {
		p.onePlace(k, i, "", there)
	}
}

func compareID(a, b string) int {
	switch {
	case a < b:
		return -1
	case a > b:
		return 1
	}
	return 0
}
