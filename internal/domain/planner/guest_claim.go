package planner

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/lifecycle"
)

// After the database is restored from a backup, a node may have a guest that migrated to it after
// the backup was made. Only that node's report says so, and nodes are not trusted. The blueprint
// therefore gives the guest to the node only when an admin accepts the node.

// A GuestClaim is a node's report, after the database was restored from a backup, that it has a guest (a
// virtual machine) which the blueprint places on another node.
type GuestClaim struct {
	Node, Guest string // the node's ID and the guest's name
	// Doubt says why the claim cannot be decided yet, or is "".
	Doubt string
}

// GuestClaims returns every GuestClaim in the input. For a claim without a Doubt, the planner gives
// the guest to the claiming node once an admin accepts that node, which is when Input.Accepting lists
// it.
func GuestClaims(in Input) (all []GuestClaim) {
	p := loadPlan(&in, newInvalidDeclarations())
	for _, g := range p.guests {
		if n, doubt := p.findClaimant(p.moduleState(g.Module), g); n != nil {
			all = append(all, GuestClaim{n.planned.ID, g.Name, doubt})
		}
	}
	return all
}

// findClaimant returns the node that, after a restore of the database, reports having guest g although the
// blueprint places g elsewhere. That node must be able to host g. The result is nil if there is no such
// node or more than one, or if g is still declared as running elsewhere and nothing shows that it has
// left. doubt says why it is still uncertain that g runs only on the returned node, or is "".
func (p *plan) findClaimant(mod *moduleState, g *api.Guest) (n *node, doubt string) {
	if p.strays == nil || mod.desired.Guest() == nil || g.Retired {
		return nil, ""
	}
	owner := p.ownerOf(g)
	vm := blueprint.GuestRef(mod.desired, g.Number)
	for _, id := range p.strays.Having(vm) {
		other := p.findNode(id)
		if other == nil || other == owner.n {
			continue
		}
		if !p.input.Lost[id].Has(vm) || !p.couldHost(other, mod.desired) {
			continue
		}
		if n != nil {
			return nil, "" // two nodes claim the guest
		}
		n = other
	}
	if n == nil {
		return nil, ""
	}

	// Check each placement of the guest that the blueprint believes may be running.
	for _, r := range mod.placements {
		other, pl := p.resolve(r)
		if pl.Guest != g.ID || !blueprint.MayRun(pl) {
			continue
		}
		lost, hasLostState := p.input.Lost[other.planned.ID]
		reportedAbsent := hasLostState && !slices.Contains(lost.Workloads, vm)
		mayHaveStartedSince := lost.Released && pl.Declared()
		switch {
		case lost.Unknown:
			// It is not known what this node runs, so it may have the guest too.
			doubt = p.strayWait(other.planned.ID).String()
		case pl.InMigration() && (nodePlacement{other, r.at}).guestState() == resource.GuestStopped:
		// This end of a migration does not run the guest.
		case reportedAbsent && !mayHaveStartedSince && !other.mustKeepPlacements():
		// The guest has left this node, as the claim implies.
		case pl.Declared():
			return nil, "" // the guest runs where the blueprint has it
		default:
			// The placement is no longer declared, but nothing proves that it has stopped.
			doubt = p.copyWait(r).String()
		}
	}
	return n, doubt
}

// couldHost reports whether node n meets the requirements of m, and has a disk for its guest if it
// needs one.
func (p *plan) couldHost(n *node, m *module.Module) bool {
	if n.isUnapproved() || n.hasLeftFleet() || n.seen() == nil {
		return false
	}
	if n.mustKeepModule(m.Name) {
		return false
	}
	p.computeCapacity()
	if p.unmetRequirement(n, m) != nil {
		return false
	}
	return m.Requests.DurableMiB == 0 || p.findDisk(n, m, module.DurableDisk, "") != ""
}

// acceptClaim gives guest g to the node that reports having it after a restore of the database, provided
// that Input.Accepting lists that node; see findClaimant. It reports whether it reassigned the guest.
func (p *plan) acceptClaim(mod *moduleState, g *api.Guest) bool {
	n, doubt := p.findClaimant(mod, g)
	if n == nil || doubt != "" || !slices.Contains(p.input.Accepting, n.planned.ID) {
		return false
	}
	if g.IsMigrating() {
		p.newAttempt(g).cancelAfterRestore("it has moved to " + n.title())
	}
	owner, m := p.ownerOf(g), mod.startVersion
	if !owner.hasEnded() {
		m = p.versionOf(owner.placement())
		p.stopPlacement(forDiscard, owner.ref(), "it has moved to "+n.title())
	}
	for _, r := range mod.placements {
		// findClaimant has checked that none of the guest's old placements is running.
		if other, pl := p.resolve(r); pl.Guest == g.ID {
			pl = other.editPlacement(r.at)
			pl.Retained = false
			p.advanceRunState(other, pl, lifecycle.WriteOffPlacement)
		}
	}
	g.Lost, g.Booted = "", true
	// The guest is already running there. Declare it as running, so that a later stop waits for the
	// agent's confirmation.
	s := p.assignGuest(mod, g, n.index, m, false)
	p.reportDone(n.subjectOf(s.placement()), guestMovedAfterBackup, g.Name, n.title())
	return true
}
