package planner

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/lifecycle"
)

// After the database went back in time, a held node may have a guest that moved there since. That
// is only its own word, so the guest becomes its placement only when an admin accepts the node.

// A GuestClaim is a held node's word that it has a guest which the blueprint has elsewhere.
type GuestClaim struct {
	Node, Guest string // the node's ID and the guest's name
	// Doubt says why the claim cannot be decided yet, or is "".
	Doubt string
}

// GuestClaims returns the claims that take effect if Input.Accepting lists their nodes.
func GuestClaims(in Input) (all []GuestClaim) {
	p := loadPlan(&in, newInvalidDeclarations())
	for _, g := range p.guests {
		if n, doubt := p.claimant(p.moduleState(g.Module), g); n != nil {
			all = append(all, GuestClaim{n.now.ID, g.Name, doubt})
		}
	}
	return all
}

// claimant returns the only held node that says it has g and could host it, or nil. A claim to a
// guest that runs where the blueprint has it is void.
func (p *plan) claimant(k *moduleState, g *api.Guest) (n *node, doubt string) {
	if p.strays == nil || k.desired.Guest() == nil || g.Retired {
		return nil, ""
	}
	m, owner, vm := k.desired, p.ownerOf(g), blueprint.GuestRef(k.desired, g.Number)
	for _, id := range p.strays.Having(vm) {
		switch other := p.findNode(id); {
		case other == nil || other == owner.n || !p.in.Lost[id].Has(vm) || !p.couldHost(other, m):
		case n != nil:
			return nil, ""
		default:
			n = other
		}
	}
	for i := 0; n != nil && i < len(k.all); i++ {
		other, pl := p.at(k.all[i])
		switch lost, isLost := p.in.Lost[other.now.ID]; {
		case pl.Guest != g.ID || !blueprint.MayRun(pl):
		case lost.Unknown:
			doubt = p.strayWait(other.now.ID).String()
		case pl.InMigration() && (site{other, k.all[i].at}).guestState() == resource.GuestStopped:
		case isLost && !slices.Contains(lost.Workloads, vm) && !(lost.Released && pl.Declared()) && !other.keepsPlacements():
		case pl.Declared():
			return nil, ""
		default:
			doubt = p.copyWait(k.all[i]).String()
		}
	}
	return n, doubt
}

// couldHost reports whether module m selects node n, which has what its guests need.
func (p *plan) couldHost(n *node, m *module.Module) bool {
	if n.isFrozen() || n.isGone() || n.keepsPlacements() || n.fallback.modules[m.Name] || n.seen() == nil {
		return false
	}
	p.computeCapacity()
	return p.unmetRequirement(n, m) == nil && (m.Requests.DurableMiB == 0 || p.findDisk(n, m, module.DurableDisk, "") != "")
}

// acceptClaim gives g to its claimant, if an admin is accepting that node. It reports whether it did.
func (p *plan) acceptClaim(k *moduleState, g *api.Guest) bool {
	n, doubt := p.claimant(k, g)
	if n == nil || doubt != "" || !slices.Contains(p.in.Accepting, n.now.ID) {
		return false
	}
	if g.IsMigrating() {
		p.newAttempt(g).abandon("it has moved to " + n.title())
	}
	owner, m := p.ownerOf(g), k.starts
	if !owner.hasEnded() {
		m = p.versionOf(owner.placement())
		p.stopPlacement(forDiscard, owner.ref(), "it has moved to "+n.title())
	}
	for _, r := range k.all {
		if other, pl := p.at(r); pl.Guest == g.ID { // claimant has checked that none of them runs
			pl = other.editPlacement(r.at)
			pl.Retained = false
			p.advanceRunState(other, pl, lifecycle.WriteOffPlacement)
		}
	}
	g.Lost, g.Booted = "", true
	s := p.assignGuest(k, g, n.index, m, false) // it runs, so a stop must be confirmed
	p.reportDone(n.subjectOf(s.placement()), "%s stays on %s, where it moved after the database's backup", g.Name, n.title())
	return true
}
