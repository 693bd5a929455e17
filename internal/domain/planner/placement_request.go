package planner

import (
	"muster.internal/api"
	"muster.internal/internal/domain/blueprint"
)

// This file carries out operators' requests to restart a placement and to stop a guest.
// blueprint.RecordRequest records them in the blueprint. A request to move a replica is handled by
// departureReason.

// stoppedGuests holds the guests that operators have stopped, or have asked to stop. A nil
// *stoppedGuests has none.
type stoppedGuests struct {
	ids      map[string]bool
	byModule map[string]int // their number, by module name
}

// findStoppedGuests returns the stopped guests of b, or nil if it has none. b may be nil.
func findStoppedGuests(b *api.Blueprint) (s *stoppedGuests) {
	if b == nil {
		return nil
	}
	for i := range b.Guests {
		if g := &b.Guests[i]; g.Stopped && !g.Retired && g.Lost == "" {
			if s == nil {
				s = &stoppedGuests{map[string]bool{}, map[string]int{}}
			}
			s.ids[g.ID] = true
			s.byModule[g.Module]++
		}
	}
	return s
}

func (s *stoppedGuests) count(name string) int {
	if s == nil {
		return 0
	}
	return s.byModule[name]
}

// isStoppedByOperator reports whether a placement does not run because an operator has stopped its guest.
func (n *node) isStoppedByOperator(pl *api.BlueprintPlacement) bool {
	return pl.IsSuspended() && n.stoppedGuests != nil && n.stoppedGuests.ids[pl.Guest]
}

// isStoppedForDrain reports whether a placement has run and is now suspended, for another reason
// than an operator's stop of its guest. On a draining node, that reason is the drain.
func (n *node) isStoppedForDrain(pl *api.BlueprintPlacement) bool {
	return pl.IsSuspendedAfterStart() && !n.isStoppedByOperator(pl)
}

const stoppedByOperator = "an operator has stopped it"

// requestObstacle returns the reason why node n cannot carry out an operator's request to stop or restart
// pl, or "" if the node is no obstacle.
func (n *node) requestObstacle(pl *api.BlueprintPlacement) string {
	switch {
	case n.mustKeepModule(pl.Module):
		return "its node's declaration cannot be changed"
	case n.isUnapproved():
		return "its node's registration is not approved"
	}
	return ""
}

// stopGuest stops the guest that runs in the given placement, or reports what the stop waits for.
// It declares the stop even on a disconnected node, so that the node does not boot the guest when it
// returns. It also does so on a held node, which receives no declarations after a restore of the
// database: if the restore has lost a stop, the operator must be able to repeat the stop before the
// node receives declarations again and boots the guest.
func (p *plan) stopGuest(owner nodePlacement) {
	n, pl := owner.n, owner.placement()
	reason := n.requestObstacle(pl)
	if reason == "" {
		reason = p.stopPlacement(forRequestedStop, owner.ref(), "")
	}
	if reason != "" {
		p.reportWait(n.subjectOf(pl), stopWaits, pl.Name, n.title(), reason)
	}
}

// restartRequested restarts the placements that an operator has asked to restart. It runs after
// drains and updates, which have priority for the disruption budget.
// The restarts go in batches, like a rollout. Otherwise a module that sets no minimum of available
// placements would restart everywhere at once, even if its placements do not come back.
func (p *plan) restartRequested() {
	for _, mod := range p.order {
		if !mod.hasRestarts || mod.desired == nil {
			continue
		}
		slots := mod.pace().Batch.Of(len(mod.placements))
		for _, r := range mod.placements {
			if p.isInRequestedRestart(r) {
				slots--
			}
		}
		for _, r := range mod.placements {
			if _, pl := p.resolve(r); pl.RestartRequested && !pl.HasEnded() {
				p.restartOnRequest(r, &slots)
			}
		}
	}
}

// isInRequestedRestart reports whether a placement was serving, has begun a requested restart, and
// has not yet stayed healthy for the minimum time. Removing the placement from DNS ahead of the
// restart counts as beginning it.
func (p *plan) isInRequestedRestart(r placementRef) bool {
	n, pl := p.resolve(r)
	if !n.isReachable() || !pl.Declared() {
		return false
	}
	if pl.RestartRequested && p.isWithdrawn(pl, api.WithdrawForRestart) {
		return true
	}
	// RestartedIn equals Since if the placement's latest start was a requested restart.
	return pl.RestartedIn == pl.Since && pl.Unverified != nil && pl.Unverified.Restarted
}

// restartOnRequest restarts placement r, or reports what the restart waits for. *slots is how many
// more placements of its module may restart in this batch, and is decremented if r takes one.
func (p *plan) restartOnRequest(r placementRef, slots *int) {
	n, pl := p.resolve(r)
	if pl.IsSuspended() {
		n.editPlacement(r.at).RestartRequested = false
		p.reportDone(n.subjectOf(pl), restartNotNeeded, pl.Name, n.title())
		return
	}
	reason := n.requestObstacle(pl)
	needsSlot := n.needsBudget(r.at) && !p.isInRequestedRestart(r)
	switch {
	case reason != "":
	case n.input.Held:
		reason = heldReason
	case n.input.Disconnected: // it would restart when it returns, and the budget may not allow that then
		reason = "its node is disconnected"
	case pl.State == api.PlacementMoving || pl.InMigration():
		reason = "it is moving"
	case pl.Since == n.newGeneration: // this plan restarts the placement anyway, so nothing is left to wait for
	case needsSlot && *slots <= 0:
		reason = "waiting for restarted placements to be verified"
	default:
		w := p.requestStop(stop{cause: forRequestedRestart, n: n, indexes: []int{r.at}})
		// The restart takes a slot if it proceeds, or only waits for its removal from DNS.
		if needsSlot && (w.reason == "" || w.withdrawing) {
			*slots--
		}
		reason = w.reason
	}
	if reason != "" {
		p.reportWait(n.subjectOf(pl), restartWaits, pl.Name, n.title(), reason)
		return
	}
	pl = n.editPlacement(r.at)
	pl.RestartRequested, pl.RestartedIn = false, pl.Since
	p.reportDone(n.subjectOf(pl), restartedByOperator, pl.Name, n.title())
}

// assumeRequests records c.Request, the operator's request whose impact is being previewed, for each
// of c.Placements in the hypothetical blueprint c.after.Parent.
func (c *change) assumeRequests() error {
	for _, id := range c.Placements {
		r, err := blueprint.RecordRequest(c.after.Parent, id, c.Request)
		if err != nil {
			return err
		}
		c.after.Parent = r.Blueprint
	}
	return nil
}
