package planner

import (
	"fmt"

	"muster.internal/api"
)

// A rollout brings a new version to where a module is, a few at a time: what has
// the new version and is not up yet is in flight. A host that is away with it delays
// nobody, for one dead host is no reason to stop; but of many it is likely the version
// that did it.
type rollout struct {
	inFlight, away, most int
}

// full says why no other may have the new version now; empty: one may.
func (u *rollout) full() string {
	switch {
	case u.away > u.most:
		return fmt.Sprintf("%s with the new version cannot be reached, and that may be its fault", api.Count(u.away, "node"))
	case u.inFlight >= u.most:
		return "others with the new version are not up yet"
	}
	return ""
}

func (p *plan) rollout(k *kind) *rollout {
	u := &rollout{}
	living := 0
	for _, r := range k.all {
		n, pl := p.at(r)
		if !pl.Declared() {
			continue
		}
		living++
		switch {
		case pl.Version != k.want.Version || n.up[r.at]:
		case n.held() || n.in.Away:
			u.away++
		default:
			u.inFlight++
		}
	}
	u.most = max(1, living/10)
	return u
}

// updates brings new versions to what stays. It is the last step, for what the
// others take away counts.
func (p *plan) updates() {
	for _, k := range p.order {
		if k.want == nil || p.no.modules[k.name] {
			continue
		}
		waits, refused := len(p.report.Waits), len(p.report.Refused)
		for p.roll(k) {
			p.report.Waits, p.report.Refused = p.report.Waits[:waits], p.report.Refused[:refused] // it says them again
		}
	}
}

// roll takes a rollout one step further. Again: a replacement went to a node that is
// away, so it delays nobody, and the next may follow.
func (p *plan) roll(k *kind) (again bool) {
	var old []ref
	for _, r := range k.all {
		if _, pl := p.at(r); pl.Version != k.want.Version && pl.Declared() && pl.State != api.PlacementMoving {
			old = append(old, r)
		}
	}
	if len(old) == 0 {
		return false
	}
	u := p.rollout(k)
	if k.want.Surges() {
		p.sort(k).update(old, u)
		return p.rollout(k).away > u.away
	}
	for _, r := range old {
		p.update(k, r, u)
	}
	return false
}

// update gives a placement the new version where it is.
func (p *plan) update(k *kind, r ref, u *rollout) {
	n, pl := p.at(r)
	stays := func(why string) {
		p.wait(n.of(pl), "%s on %s stays at version %d: %s", pl.Name, n.title(), pl.Version, why)
	}
	if n.leftAlone() {
		return // it was said why
	}
	if n.held() || n.in.Policy == api.PolicyQuiesce && pl.Kind != api.PlacementBase || n.in.Policy == api.PolicyGracefulRemove {
		stays("its node " + map[bool]string{true: "is held", false: n.in.Policy.Describe()}[n.held()])
		return
	}
	if n.in.Away {
		stays("its node is not linked")
		return
	}
	if why := u.full(); why != "" {
		stays(why)
		return
	}
	if why := p.spared(k, r); why != "" {
		stays(why)
		return
	}
	if why := p.cannotBecome(k, n, pl); why != "" {
		p.refuse(n.of(pl), "%s on %s cannot have version %d: its node is %s", pl.Name, n.title(), k.want.Version, why)
		return
	}
	if n.up[r.at] {
		k.available--
	}
	from := pl.Version
	pl = n.edit(r.at)
	pl.Version, pl.Since, n.up[r.at] = k.want.Version, n.tell(), false
	u.inFlight++
	p.did(n.of(pl), "%s on %s gets version %d instead of %d", pl.Name, n.title(), k.want.Version, from)
}

// cannotBecome says why a placement cannot have the wanted version where it is.
// What it has now is its own to use.
func (p *plan) cannotBecome(k *kind, n *node, pl *api.BlueprintPlacement) string {
	if n.in.Seen == nil {
		return "without an inventory"
	}
	if why := p.lacks(n, k.want); why != "" {
		return why
	}
	old, m := p.defs[key{pl.Module, pl.Version}], k.want
	if old == nil {
		return ""
	}
	if m.Asks.DurableMiB != old.Asks.DurableMiB || m.Asks.TransientMiB != old.Asks.TransientMiB {
		return "to give it other disks: a new version may not ask for them"
	}
	p.room()
	free := n.free.Plus(old.Asks).Minus(m.Asks)
	switch {
	case free.CPUMillis < 0 && m.Asks.CPUMillis > old.Asks.CPUMillis:
		return "with too little cpu"
	case free.MemoryMiB < 0 && m.Asks.MemoryMiB > old.Asks.MemoryMiB:
		return "with too little memory"
	case free.DiskMiB < 0 && m.Asks.DiskMiB > old.Asks.DiskMiB:
		return "with too little disk"
	}
	for name := range p.conflictsOf(m) {
		for _, other := range n.now.Placements {
			if other.Module == name && !other.Gone() {
				return "with a module that takes the same resource or port"
			}
		}
	}
	n.free = free
	return ""
}
