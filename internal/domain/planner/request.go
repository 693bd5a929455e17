package planner

import (
	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
)

// This file carries out operators' requests to restart a placement and to stop a guest. They are recorded
// by blueprint.RecordRequest. A request to move is one more departureReason.

// stoppedGuests holds the guests that operators have stopped, or have asked to stop.
type stoppedGuests struct {
	ids      map[string]bool
	byModule map[string]int
}

// findStoppedGuests returns nil if b, which may be nil, has none.
func findStoppedGuests(b *api.Blueprint) (s *stoppedGuests) {
	for i := 0; b != nil && i < len(b.Guests); i++ {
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

// minimumOf returns how many placements of m must stay available. The default counts only the guests
// that should run, or one stopped guest would use up the budget of the others for good.
func (s *stoppedGuests) minimumOf(m *module.Module) int {
	if m.Place.Minimum != nil {
		return m.Minimum()
	}
	return max(m.Minimum()-s.count(m.Name), 0)
}

// keepsStopped reports whether a placement does not run because an operator has stopped its guest.
func (n *node) keepsStopped(pl *api.BlueprintPlacement) bool {
	return pl.IsSuspended() && n.stopped != nil && n.stopped.ids[pl.Guest]
}

// isStoppedForDrain reports whether a placement has run, and only a drain can have stopped it.
func (n *node) isStoppedForDrain(pl *api.BlueprintPlacement) bool {
	return pl.IsSuspendedAfterStart() && !n.keepsStopped(pl)
}

const stoppedByOperator = "an operator has stopped it"

// requestObstacle returns why the declaration of a placement on node n cannot be changed on request, or "".
func (n *node) requestObstacle(pl *api.BlueprintPlacement) string {
	switch {
	case n.keepsPlacements() || n.fallback.modules[pl.Module]:
		return "its node's declaration cannot be changed"
	case n.isFrozen():
		return "its node's registration is not approved"
	}
	return ""
}

// stopGuest stops the guest at owner, or reports what that waits for. A disconnected node is no obstacle:
// it then does not boot the guest when it returns. Neither is a held one, or a stop that a restore has lost
// could not be repeated before the guest boots.
func (p *plan) stopGuest(owner site) {
	n, pl := owner.n, owner.placement()
	reason := n.requestObstacle(pl)
	if reason == "" {
		reason = p.stopPlacement(forRequestedStop, owner.ref(), "")
	}
	if reason != "" {
		p.reportWait(n.subjectOf(pl), "%s on %s cannot be stopped yet: %s", pl.Name, n.title(), reason)
	}
}

// restartRequested restarts the placements for which an operator has asked that. It runs after the drains
// and updates, which get the budget first. The restarts go in batches, like a rollout: a module without a
// minimum would otherwise restart everywhere at once, and go on although it does not come back.
func (p *plan) restartRequested() {
	for _, k := range p.order {
		if !k.hasRestarts || k.desired == nil {
			continue
		}
		room := k.pace().Batch.Of(len(k.all))
		for _, r := range k.all {
			if p.isInRequestedRestart(r) {
				room--
			}
		}
		for _, r := range k.all {
			if _, pl := p.at(r); pl.RestartRequested && !pl.HasEnded() {
				p.restartOnRequest(r, &room)
			}
		}
	}
}

// isInRequestedRestart reports whether a placement was serving, has begun a requested restart, and is not verified yet.
func (p *plan) isInRequestedRestart(r ref) bool {
	n, pl := p.at(r)
	if !n.isReachable() || !pl.Declared() {
		return false
	}
	if pl.RestartRequested && p.isWithdrawn(pl, api.WithdrawForRestart) {
		return true
	}
	return pl.RestartedIn == pl.Since && pl.Unverified != nil && pl.Unverified.Restarted
}

// restartOnRequest restarts one placement, or reports what that waits for. room is what is left of its module's batch.
func (p *plan) restartOnRequest(r ref, room *int) {
	n, pl := p.at(r)
	if pl.IsSuspended() {
		n.editPlacement(r.at).RestartRequested = false
		p.reportDone(n.subjectOf(pl), "%s on %s needs no restart: it has been stopped", pl.Name, n.title())
		return
	}
	reason := n.requestObstacle(pl)
	needsRoom := n.needsBudget(r.at) && !p.isInRequestedRestart(r)
	switch {
	case reason != "":
	case n.in.Held:
		reason = heldReason
	case n.in.Disconnected: // the budget at the time of its return is unknown
		reason = "its node is disconnected"
	case pl.State == api.PlacementMoving || pl.InMigration():
		reason = "it is moving"
	case pl.Since == n.newGeneration: // the budget has already allowed a restart in this plan
	case needsRoom && *room <= 0:
		reason = "waiting for restarted placements to be verified"
	default:
		w := p.requestStop(stop{cause: forRequestedRestart, n: n, at: []int{r.at}})
		if needsRoom && (w.reason == "" || w.withdrawing) {
			*room--
		}
		reason = w.reason
	}
	if reason != "" {
		p.reportWait(n.subjectOf(pl), "%s on %s cannot be restarted yet: %s", pl.Name, n.title(), reason)
		return
	}
	pl = n.editPlacement(r.at)
	pl.RestartRequested, pl.RestartedIn = false, pl.Since
	p.reportDone(n.subjectOf(pl), "%s on %s is restarted: an operator asked for it", pl.Name, n.title())
}

// assumeRequests records the requests of a preview in its input.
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
