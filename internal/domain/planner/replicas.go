package planner

import (
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
)

// placeReplicas keeps each replicated module at its desired count and moves replicas
// off nodes and disks they must leave.
func (p *plan) placeReplicas() {
	for _, k := range p.order {
		if k.desired == nil || k.desired.Place.Replicas == 0 {
			continue
		}
		if k.desired.Guest() != nil {
			p.placeGuests(k)
			continue
		}
		if !k.settled {
			p.cancelAbandoned(k)
		}
		s := p.classifyReplicas(k)
		s.addMissing()
		s.removeSurplus() // before finishing moves, because it may remove a replacement
		s.unlinkCanceled()
		s.finishMoves()
		s.startSuspended()
	}
}

// cancelAbandoned removes each replacement that never came up with an abandoned revision
// and cannot be updated in place. It would otherwise hold its node forever.
func (p *plan) cancelAbandoned(k *moduleState) {
	s := &service{p: p, k: k}
	for _, r := range k.all {
		n, pl := p.at(r)
		if !pl.Declared() || k.isUpdated(pl) || k.isStable(pl) || n.keepsPlacements() || !s.isArriving(r) {
			continue
		}
		if reason := p.updateBlocker(n, pl, k.desired); reason != nil {
			p.stopPlacement(forDiscard, r, fmt.Sprintf("it never came up, and cannot be updated to version %d: node is %s", k.desired.Version, reason))
		}
	}
}

// A service is the working state of one module's replicas.
type service struct {
	p            *plan
	k            *moduleState
	staying      []ref
	departing    []departingReplica
	replacements map[string]ref // replacement of each departing replica, by the departing replica's ID
	byID         map[string]ref // built on first use
	// stopped names the node whose stopped replica holds the module's data while no
	// replica is up to copy from. A new replica would start empty and be mistaken for a
	// valid replacement.
	stopped  string
	chooser  *chooser
	updating bool // new replicas carry the desired version to connected nodes
}

// A departingReplica is a replica that must move or be replaced.
type departingReplica struct {
	ref
	reason departure
}

func (p *plan) classifyReplicas(k *moduleState) *service {
	s := &service{p: p, k: k, staying: make([]ref, 0, len(k.all)), replacements: map[string]ref{}}
	s.findStopped()
	var perhaps []ref
	for _, r := range k.all {
		n, pl := p.at(r)
		if !pl.HasEnded() {
			if reason := p.departureReason(n, pl, k.desired); reason != noDeparture {
				s.departing = append(s.departing, departingReplica{r, reason})
				continue
			} else if pl.State == api.PlacementMoving {
				perhaps = append(perhaps, r)
				continue
			}
			s.staying = append(s.staying, r)
		}
	}
	if len(s.departing)+len(perhaps) == 0 {
		return s
	}
	s.unlinkDeparting()
	for _, r := range s.staying {
		if _, pl := p.at(r); pl.Replaces != "" {
			s.replacements[pl.Replaces] = r
		}
	}
	for _, r := range perhaps {
		n, pl := p.at(r)
		_, has := s.replacements[pl.ID]
		if has && p.updatesBySurge(k, pl) {
			s.departing = append(s.departing, departingReplica{r, oldVersion})
			continue
		}
		if has && n.keepsPlacements() {
			s.departing = append(s.departing, departingReplica{r, moveStarted})
			continue
		}
		s.cancelMove(r)
		s.staying = append(s.staying, r)
	}
	return s
}

func (s *service) findStopped() {
	if s.stopped = ""; s.k.available > 0 || !s.k.desired.HoldsData() {
		return
	}
	for _, r := range s.k.all {
		if n, pl := s.p.at(r); pl.IsSuspendedAfterStart() {
			s.stopped = n.title()
		}
	}
}

// unlinkDeparting clears Replaces on each replacement replica that must itself leave its
// node before the move has finished.
func (s *service) unlinkDeparting() {
	for _, l := range s.departing {
		if _, pl := s.p.at(l.ref); s.isActiveReplacement(pl) {
			s.unlink(l.ref, l.reason.String())
		}
	}
}

// unlinkCanceled clears Replaces on each replica that stays together with the one it was
// to replace, because a third replica was removed instead.
func (s *service) unlinkCanceled() {
	if len(s.staying) > s.k.desired.Place.Replicas {
		return
	}
	var replacements map[string]ref
	for _, r := range s.staying {
		if n, pl := s.p.at(r); pl.Replaces != "" && !n.keepsPlacements() {
			if replacements == nil {
				replacements = map[string]ref{}
			}
			replacements[pl.Replaces] = r
		}
	}
	if replacements == nil {
		return
	}
	for _, r := range s.staying {
		_, pl := s.p.at(r)
		if replacement, has := replacements[pl.ID]; has {
			s.unlink(replacement, pl.Name+" stays")
		}
	}
}

func (s *service) unlink(r ref, reason string) {
	n := &s.p.nodes[r.node]
	pl := n.editPlacement(r.at)
	pl.Replaces = ""
	s.p.reportDone(n.subjectOf(pl), "%s on %s is no longer a replacement: %s", pl.Name, n.title(), reason)
	if s.hasMoveResources(pl) && pl.State == api.PlacementReserved && !pl.IsSuspended() {
		pl.Since = n.bumpGeneration()
	}
}

// cancelMove cancels an unfinished move.
func (s *service) cancelMove(r ref) {
	n, pl := s.p.at(r)
	if pl.State != api.PlacementMoving {
		return
	}
	live := s.hasMoveResources(pl)
	pl = n.editPlacement(r.at)
	pl.State = api.PlacementPlaced
	s.p.reportDone(n.subjectOf(pl), "%s stays on %s: its move is canceled", pl.Name, n.title())
	if live {
		s.p.markDown(n, r.at)
		pl.Since = n.bumpGeneration()
	}
}

func (s *service) hasMoveResources(pl *api.BlueprintPlacement) bool {
	return s.p.versionOf(pl).HasMoveResources()
}

// movesOnDrain reports whether a drain moves a placement instead of stopping it.
func movesOnDrain(pl *api.BlueprintPlacement, m *module.Module) bool {
	return m.Movable() || pl.Guest != ""
}

// departureReason returns why a replica must leave its node or disk, or noDeparture if it can stay.
func (p *plan) departureReason(n *node, pl *api.BlueprintPlacement, m *module.Module) departure {
	if n.keepsPlacements() {
		return noDeparture
	}
	switch {
	case n.in.Policy == api.PolicyGracefulRemove:
		return nodeRemoved
	case n.in.Policy == api.PolicyQuiesce && movesOnDrain(pl, m):
		return nodeDrained
	case !module.Selects(m.Place.Where, n.in.Labels):
		return labelsLost
	case m.Place.ControlPlane && !n.in.KeyHolder:
		return masterKeyLost
	case pl.MoveRequested:
		return moveRequested
	}
	if d := n.disk(pl.Disk); d != nil && d.Policy == api.DiskPolicyGracefulRemove {
		return diskRemoved
	}
	if d := n.disk(pl.Transient); d != nil && d.Policy == api.DiskPolicyGracefulRemove && p.findDisk(n, m, module.TransientDisk, pl.Disk) == "" {
		return transientDiskRemoved
	}
	return noDeparture
}

// addMissing creates missing replicas and replacements for departing ones. One that must
// wait for a lost replica to stop is only reserved.
func (s *service) addMissing() {
	p, k := s.p, s.k
	missing := k.desired.Place.Replicas - len(s.staying)
	if missing <= 0 || p.invalid.modules[k.name] {
		return
	}
	if p.blockedByDependency(k.desired, subject{module: k.name}, fmt.Sprintf("%d of %s of %s", missing, api.Count(k.desired.Place.Replicas, "replica"), k.name)) {
		return
	}
	p.report.Done, k.all = slices.Grow(p.report.Done, missing), slices.Grow(k.all, missing)
	for i := range s.departing {
		l := &s.departing[i]
		n, pl := p.at(l.ref)
		if _, has := s.replacements[pl.ID]; has || missing == 0 {
			continue
		}
		if p.lacksEvidence(k, pl) { // an empty replacement must not serve beside it
			p.needRelease(n, pl, l.reason.String()+", but "+noEvidence)
			s.cancelMove(l.ref)
		} else if s.waitsOutReboot(l) {
			p.reportNote(n.subjectOf(pl), "%s stays on %s during its reboot: a move would weaken its spread over %s", pl.Name, n.title(), k.desired.Place.Spread)
			forecast(p.report.Notes, "%s stops during the %s, because a move would weaken its spread over %s",
				pl.Name, p.drainPurpose(n), k.desired.Place.Spread)
			s.cancelMove(l.ref)
		} else if s.addReplica(pl, "it replaces "+pl.Name+" on "+n.title()+": "+l.reason.String()) == nil {
			s.reportUnmoved(l)
			s.cancelMove(l.ref)
		}
		missing-- // without a replacement, the old replica still counts
	}
	for ; missing > 0; missing-- {
		if s.addReplica(nil, "") == nil {
			has, below := k.desired.Place.Replicas-missing, ""
			if least := k.pace().Minimum; has < least {
				below = fmt.Sprintf(", below its minimum of %d", least)
			}
			p.reportRefusal(subject{module: k.name}, "%s has %d/%d replicas%s; %s", k.name, has, k.desired.Place.Replicas, below, s.chooser.explainShortage())
			return
		}
	}
}

// reportUnmoved reports a departing replica for which no node has room. That holds up no drain
// that can stop the replica in place.
func (s *service) reportUnmoved(l *departingReplica) {
	n, pl := s.p.at(l.ref)
	shortage := s.chooser.explainShortage()
	stopsInPlace := pl.IsSuspended() || s.k.pace().Minimum < s.k.desired.Place.Replicas
	if l.reason == nodeDrained && stopsInPlace {
		s.p.reportNote(n.subjectOf(pl).because(api.PlanStopsInPlace),
			"%s stays on %s and stops for the drain, because no other node can take it; %s", pl.Name, n.title(), shortage)
		forecast(s.p.report.Notes, "%s stops during the %s, because no other node has room", pl.Name, s.p.drainPurpose(n))
		return
	}
	s.p.reportRefusal(n.subjectOf(pl), "%s must leave %s (%s) but cannot be moved; %s", pl.Name, n.title(), l.reason, shortage)
}

// waitsOutReboot reports whether a replica on a rebooting node is better stopped in place
// than moved. Only an operator rebalances replicas, so a move to a more crowded rack would last.
func (s *service) waitsOutReboot(l *departingReplica) bool {
	n, m := &s.p.nodes[l.node], s.k.desired
	return n.rebooting && l.reason == nodeDrained && s.k.pace().Minimum < m.Place.Replicas && s.nodeChooser().crowdsGroup(n)
}

// nodeChooser returns the chooser for new replicas, creating it on first use.
func (s *service) nodeChooser() *chooser {
	if s.chooser == nil && s.updating {
		s.chooser = s.p.newChooser(s.k, s.k.desired, s.staying, true, nil)
	} else if s.chooser == nil {
		s.chooser = s.p.newChooser(s.k, s.k.starts, s.staying, false, nil)
	}
	return s.chooser
}

// addReplica creates a replica, replacing old if it is not nil. It returns nil if no
// node fits.
func (s *service) addReplica(old *api.BlueprintPlacement, reason string) *api.BlueprintPlacement {
	p, k := s.p, s.k
	i, ok := s.nodeChooser().next()
	if !ok {
		return nil
	}
	var pl api.BlueprintPlacement
	if s.stopped != "" {
		pl.RunState = api.RunUnstarted
	}
	if old != nil {
		pl.Replaces = old.ID
	}
	made := p.createPlacement(i, k, s.chooser.m, pl)
	s.chooser.commitChoice()
	r := k.all[len(k.all)-1]
	s.staying = append(s.staying, r)
	n := &p.nodes[i]
	if reason == "" {
		reason = "one of " + api.Count(k.desired.Place.Replicas, "replica")
	}
	if reason += n.encryptionNote(made); made.IsSuspended() {
		p.reportDone(n.subjectOf(made), "%s is reserved on %s: %s", made.Name, n.title(), reason)
	} else {
		p.reportDone(n.subjectOf(made), "%s is scheduled on %s: %s", made.Name, n.title(), reason)
	}
	if old != nil {
		s.replacements[old.ID] = r
	}
	return made
}

// finishMoves removes each departing replica whose replacement is up or, for modules
// that move by restarting, reserved.
func (s *service) finishMoves() {
	p := s.p
	s.k.replaced = s.countReplaced()
	for _, l := range s.departing {
		n, pl := p.at(l.ref)
		r, has := s.replacements[pl.ID]
		if !has {
			s.cancelMove(l.ref)
			s.removeUnreplaced(l)
			continue
		}
		at, replacement := p.at(r)
		if n.keepsPlacements() {
			continue // the plan report already gives the reason
		}
		if reason := s.replacementWait(l, r); reason != "" {
			s.markMoving(l.ref)
			p.reportWait(n.subjectOf(pl), "%s stays on %s until %s is up on %s: %s", pl.Name, n.title(), replacement.Name, at.title(), reason)
			continue
		}
		if reason := s.removeDeparting(l, replacement.Name+" on "+at.title()+" replaces it"); reason != "" {
			s.markMoving(l.ref)
			p.reportWait(n.subjectOf(pl), "%s cannot leave %s yet: %s", pl.Name, n.title(), reason)
		}
	}
}

// countReplaced returns how many replicas of an old version could begin to leave now.
func (s *service) countReplaced() (count int) {
	for _, l := range s.departing {
		_, pl := s.p.at(l.ref)
		r, has := s.replacements[pl.ID]
		if has && l.reason == oldVersion && !s.p.isLeavingDNS(pl) && s.replacementWait(l, r) == "" {
			count++
		}
	}
	return count
}

// replacementWait returns why replacement r cannot take over from a departing replica
// yet, or "".
func (s *service) replacementWait(l departingReplica, r ref) string {
	n, pl := s.p.at(r)
	switch {
	case !s.k.desired.StartsFirst():
		return ""
	case !n.up[r.at]:
		return n.unavailableReason(pl, r.at)
	case !n.isVerified(r.at):
		return "it is not verified yet"
	case l.reason == oldVersion:
		return s.k.holdReason()
	}
	return ""
}

// removeDeparting removes a departing replica, or returns why not yet. detail says why it is not needed.
func (s *service) removeDeparting(l departingReplica, detail string) string {
	cause := forDeparture
	if l.reason == oldVersion {
		cause = forSurge
	}
	return s.p.stopPlacement(cause, l.ref, l.reason.String()+", and "+detail)
}

// removeUnreplaced removes a departing replica that needs no replacement because enough
// others remain.
func (s *service) removeUnreplaced(l departingReplica) {
	n, pl := s.p.at(l.ref)
	if len(s.staying) < s.k.desired.Place.Replicas {
		return // addMissing reported why it has no replacement
	}
	if reason := s.removeDeparting(l, "enough replicas remain"); reason != "" {
		s.p.reportWait(n.subjectOf(pl), "%s cannot leave %s yet: %s", pl.Name, n.title(), reason)
	}
}

// markMoving marks a replica that has a replacement as moving.
func (s *service) markMoving(r ref) {
	n, pl := s.p.at(r)
	if !pl.Declared() || pl.State == api.PlacementMoving {
		return
	}
	live := s.hasMoveResources(pl)
	pl = n.editPlacement(r.at)
	pl.State = api.PlacementMoving
	at, replacement := s.p.at(s.replacements[pl.ID])
	if was := s.p.parentNode(at.now.ID); was != nil && slices.ContainsFunc(was.Placements, func(o api.BlueprintPlacement) bool { return o.ID == replacement.ID }) {
		s.p.reportDone(n.subjectOf(pl), "%s on %s is moving to %s, where its replacement %s already exists", pl.Name, n.title(), at.title(), replacement.Name) // addReplica reports new replacements
	}
	if live {
		n.bumpGeneration() // declare the source side of the live move; the replica keeps serving
	}
}

// startSuspended starts the replicas that are reserved but not running. Those that ran
// before start first because they have the data, even if only to hand it over.
func (s *service) startSuspended() {
	var suspended []ref
	for _, r := range s.staying {
		if _, pl := s.p.at(r); pl.IsSuspended() {
			suspended = append(suspended, r)
		}
	}
	s.startStaying(suspended, true)
	for _, l := range s.departing {
		_, pl := s.p.at(l.ref)
		if (s.stopped != "" || s.p.needsEvacuation(pl) || s.p.lacksEvidence(s.k, pl)) && pl.IsSuspendedAfterStart() && s.p.startSuspended(s.k, l.ref) {
			if _, has := s.replacements[pl.ID]; has {
				s.markMoving(l.ref)
			}
		}
	}
	s.findStopped()
	s.startStaying(suspended, false)
}

func (s *service) startStaying(suspended []ref, hasRun bool) {
	for _, r := range suspended {
		n, pl := s.p.at(r)
		switch {
		case !pl.IsSuspended() || pl.IsSuspendedAfterStart() != hasRun:
		case !hasRun && s.stopped != "":
			s.p.reportWait(n.subjectOf(pl), "%s is pending on %s: no replica is up to copy from, and one was stopped on %s: uncordon that node first", pl.Name, n.title(), s.stopped)
		default:
			s.p.startSuspended(s.k, r)
		}
	}
}

// isActiveReplacement reports whether pl replaces a replica that still exists.
// Replacing pl too would leave that replica without a replacement.
func (s *service) isActiveReplacement(pl *api.BlueprintPlacement) bool {
	old := s.replacedBy(pl)
	return old != nil && !old.HasEnded()
}

// replacedBy returns the replica that pl replaces, or nil.
func (s *service) replacedBy(pl *api.BlueprintPlacement) *api.BlueprintPlacement {
	if pl.Replaces == "" {
		return nil
	}
	if s.byID == nil {
		s.byID = make(map[string]ref, len(s.k.all))
		for _, r := range s.k.all {
			_, other := s.p.at(r)
			s.byID[other.ID] = r
		}
	}
	r, found := s.byID[pl.Replaces]
	if !found {
		return nil
	}
	_, old := s.p.at(r)
	return old
}

// surgeUpdate creates new-version replacements for the old replicas. They go to the
// nodes with the fewest replicas that are not being replaced.
func (s *service) surgeUpdate(old []ref) {
	p, k := s.p, s.k
	s.updating = true
	replaced := map[ref]bool{}
	for _, r := range old {
		n, pl := p.at(r)
		switch {
		case n.keepsPlacements(): // the plan report already gives the reason
		case n.isFrozen():
			p.reportWait(n.subjectOf(pl), "%s on %s stays at version %d: its node's registration is not approved", pl.Name, n.title(), pl.Version)
		case p.departureReason(n, pl, k.desired) != noDeparture: // the plan report already gives the reason
		case len(s.staying) > k.desired.Place.Replicas:
			p.reportWait(n.subjectOf(pl), "%s on %s stays at version %d until surplus replicas are removed", pl.Name, n.title(), pl.Version)
		case pl.Unverified != nil && (s.isActiveReplacement(pl) || !n.isServing(r.at)): // its version may be at fault, and it may hold the only spare node
			p.updateInPlace(k, r)
		case s.isActiveReplacement(pl) && !n.isServing(r.at): // it failed after verification, so its move cannot finish
			p.updateInPlace(k, r)
		case s.isActiveReplacement(pl):
			p.reportWait(n.subjectOf(pl), "%s on %s stays at version %d until the replica it replaces is removed", pl.Name, n.title(), pl.Version)
		case k.room() <= 0, k.evidence != nil && k.evidence.postponed: // the old replicas still take up capacity
			p.reportWait(n.subjectOf(pl), "%s on %s stays at version %d: %s", pl.Name, n.title(), pl.Version, k.paceReason())
		default:
			k.countChange()
			replaced[r] = true
		}
	}
	s.staying = slices.DeleteFunc(s.staying, func(r ref) bool { return replaced[r] })
	for _, r := range old {
		n, pl := p.at(r)
		if !replaced[r] {
			continue
		}
		if s.addReplica(pl, "it replaces "+pl.Name+" on "+n.title()+", which has an old version") == nil {
			p.reportRefusal(n.subjectOf(pl), "%s on %s stays at version %d: cannot place its replacement; %s", pl.Name, n.title(), pl.Version, s.chooser.explainShortage())
			continue
		}
		s.markMoving(r)
	}
}
