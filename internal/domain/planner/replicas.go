package planner

import (
	"cmp"
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
)

// placeReplicas keeps each replicated module at its desired count and moves replicas
// off nodes and disks they must leave.
func (p *plan) placeReplicas() {
	for _, mod := range p.order {
		if mod.desired == nil || mod.desired.Place.Replicas == 0 {
			continue
		}
		if mod.desired.Guest() != nil {
			p.placeGuests(mod)
			continue
		}
		if !mod.settled {
			p.cancelObsoleteReplacements(mod)
		}
		p.discardStranded(mod)
		s := p.classifyReplicas(mod)
		s.markSurplusDeparting()
		s.addMissing()
		s.removeSurplus() // must precede finishMoves, because a surplus replica may be a replacement
		s.unlinkCanceled()
		s.finishMoves()
		s.startSuspended()
	}
}

// cancelObsoleteReplacements removes the replacement replicas that are stuck, and would otherwise occupy
// their nodes forever. A replacement is stuck if it never came up, cannot be updated in place, and has
// neither the desired revision nor the revision from which the module's latest rollout started.
func (p *plan) cancelObsoleteReplacements(mod *moduleState) {
	s := &replicaSet{p: p, mod: mod}
	for _, r := range mod.placements {
		n, pl := p.resolve(r)
		isObsolete := pl.Declared() && !mod.isUpdated(pl) && !mod.isStable(pl)
		if !isObsolete || n.mustKeepPlacements() || !s.isArriving(r) {
			continue
		}
		if reason := p.updateBlocker(n, pl, mod.desired); reason != nil {
			why := fmt.Sprintf("it never came up, and cannot be updated to version %d: node is %s",
				mod.desired.Version, reason)
			p.stopPlacement(forDiscard, r, why)
		}
	}
}

// A replicaSet is the working state of one module's replicas.
type replicaSet struct {
	p            *plan
	mod          *moduleState
	staying      []placementRef // replicas that keep their nodes, including replacements
	departing    []departingReplica
	replacements map[string]placementRef // replacement of each departing replica, by the departing replica's ID
	byID         map[string]placementRef // the module's placements by ID; built on first use
	surging      *moduleRollout          // the rollout for which new replicas are created, or nil
	// stoppedDataNode is the name of a node with a stopped replica. It is set only if the module holds data,
	// and has no available replica from which to copy the data. A new replica must not start then: it would
	// start empty, and be mistaken for a valid replacement.
	stoppedDataNode string
	chooser         *chooser
	updating        bool // new replicas replace outdated ones, so they get the desired version and go only to connected nodes
}

// A departingReplica is a replica that must move or be replaced.
type departingReplica struct {
	placementRef
	reason    departure
	isSurplus bool // the module has enough replicas without it, so it gets no replacement
}

// classifyReplicas divides a module's replicas into those that stay and those that must leave their
// node. It cancels the move of a replica that no longer has to leave.
func (p *plan) classifyReplicas(mod *moduleState) *replicaSet {
	s := &replicaSet{p: p, mod: mod, staying: make([]placementRef, 0, len(mod.placements)), replacements: map[string]placementRef{}}
	s.findStoppedData()
	var moving []placementRef // replicas that have begun to move, although nothing forces them off their node
	for _, r := range mod.placements {
		n, pl := p.resolve(r)
		if pl.HasEnded() {
			continue
		}
		switch reason := p.departureReason(n, pl, mod.desired); {
		case reason != noDeparture:
			s.departing = append(s.departing, departingReplica{placementRef: r, reason: reason})
		case pl.State == api.PlacementMoving:
			moving = append(moving, r)
		default:
			s.staying = append(s.staying, r)
		}
	}
	if len(s.departing)+len(moving) == 0 {
		return s
	}
	s.unlinkDeparting()
	for _, r := range s.staying {
		if _, pl := p.resolve(r); pl.Replaces != "" {
			s.replacements[pl.Replaces] = r
		}
	}
	for _, r := range moving {
		n, pl := p.resolve(r)
		_, hasReplacement := s.replacements[pl.ID]
		if hasReplacement && p.surgingRollout(mod, pl) != nil {
			s.departing = append(s.departing, departingReplica{placementRef: r, reason: oldVersion})
			continue
		}
		if hasReplacement && n.mustKeepPlacements() {
			s.departing = append(s.departing, departingReplica{placementRef: r, reason: moveStarted})
			continue
		}
		s.cancelMove(r)
		s.staying = append(s.staying, r)
	}
	return s
}

// findStoppedData sets s.stoppedDataNode to the name of a node with a stopped replica, if the module holds
// data and none of its replicas is available. Otherwise it clears the field.
func (s *replicaSet) findStoppedData() {
	s.stoppedDataNode = ""
	if s.mod.available > 0 || !s.mod.desired.HoldsData() {
		return
	}
	for _, r := range s.mod.placements {
		if n, pl := s.p.resolve(r); pl.IsSuspendedAfterStart() {
			s.stoppedDataNode = n.title()
		}
	}
}

// unlinkDeparting clears Replaces on each replacement replica that must itself leave its
// node before the move has finished.
func (s *replicaSet) unlinkDeparting() {
	for _, d := range s.departing {
		if _, pl := s.p.resolve(d.placementRef); s.isActiveReplacement(pl) {
			s.unlink(d.placementRef, d.reason.String())
		}
	}
}

// unlinkCanceled clears Replaces on each replacement whose original replica stays after all, because
// a reduction of the replica count has removed some other replica instead of the original.
func (s *replicaSet) unlinkCanceled() {
	if len(s.staying) > s.mod.desired.Place.Replicas {
		return
	}
	var replacements map[string]placementRef
	for _, r := range s.staying {
		if n, pl := s.p.resolve(r); pl.Replaces != "" && !n.mustKeepPlacements() {
			if replacements == nil {
				replacements = map[string]placementRef{}
			}
			replacements[pl.Replaces] = r
		}
	}
	if replacements == nil {
		return
	}
	for _, r := range s.staying {
		_, pl := s.p.resolve(r)
		if replacement, has := replacements[pl.ID]; has {
			s.unlink(replacement, pl.Name+" stays")
		}
	}
}

// unlink makes replica r an ordinary replica instead of a replacement. reason is for the report.
func (s *replicaSet) unlink(r placementRef, reason string) {
	n := &s.p.nodes[r.node]
	pl := n.editPlacement(r.at)
	pl.Replaces = ""
	s.p.reportDone(n.subjectOf(pl), noLongerReplacement, pl.Name, n.title(), reason)
	if s.hasMoveResources(pl) && pl.State == api.PlacementReserved && !pl.IsSuspended() {
		// As a replacement it ran the module's special resources for a live move. Issue a new declaration,
		// which has the ordinary resources.
		pl.Since = n.bumpGeneration()
	}
}

// cancelMove cancels an unfinished move.
func (s *replicaSet) cancelMove(r placementRef) {
	n, pl := s.p.resolve(r)
	if pl.State != api.PlacementMoving {
		return
	}
	isLiveMove := s.hasMoveResources(pl)
	pl = n.editPlacement(r.at)
	pl.State, pl.Unlisted = api.PlacementPlaced, ""
	s.p.reportDone(n.subjectOf(pl), moveCanceled, pl.Name, n.title())
	if isLiveMove {
		// The replica switches from the module's special resources for a live move back to the ordinary ones,
		// and counts as down until its health is probed again.
		s.p.markDown(n, r.at)
		pl.Since = n.bumpGeneration()
	}
}

// hasMoveResources reports whether the replica's module version declares special resources for the time
// in which a running replica hands over to its replacement (a live move).
func (s *replicaSet) hasMoveResources(pl *api.BlueprintPlacement) bool {
	return s.p.versionOf(pl).HasMoveResources()
}

// movesOnDrain reports whether a drain moves a placement instead of stopping it.
func movesOnDrain(pl *api.BlueprintPlacement, m *module.Module) bool {
	return m.Movable() || pl.Guest != ""
}

// departureReason returns why a replica must leave its node or disk, or noDeparture if it can stay.
func (p *plan) departureReason(n *node, pl *api.BlueprintPlacement, m *module.Module) departure {
	if n.mustKeepPlacements() {
		return noDeparture
	}
	switch {
	case n.input.Policy == api.PolicyGracefulRemove:
		return nodeRemoved
	case n.input.Policy == api.PolicyQuiesce && movesOnDrain(pl, m):
		return nodeDrained
	case !n.input.matches(m.Place.Where):
		return labelsLost
	case m.Place.ControlPlane && !n.input.KeyHolder:
		return masterKeyLost
	case pl.MoveRequested:
		return moveRequested
	}
	if d := n.disk(pl.Disk); d != nil && d.Policy == api.DiskPolicyGracefulRemove {
		return diskRemoved
	}
	if d := n.disk(pl.Transient); d != nil && d.Policy == api.DiskPolicyGracefulRemove {
		if p.findDisk(n, m, module.TransientDisk, pl.Disk) == "" {
			return transientDiskRemoved
		}
	}
	return noDeparture
}

// addMissing creates replacements for departing replicas, and then the replicas that are still
// missing. If a new replica must wait until a lost replica is known to have stopped, it gets its place on a
// node, but is not started.
func (s *replicaSet) addMissing() {
	p, mod := s.p, s.mod
	missing := mod.desired.Place.Replicas - len(s.staying)
	if missing <= 0 || p.invalid.modules[mod.name] {
		return
	}
	what := fmt.Sprintf("%d of %s of %s", missing, api.Count(mod.desired.Place.Replicas, "replica"), mod.name)
	if p.blockedByDependency(mod.desired, subject{module: mod.name}, what) {
		return
	}
	p.report.Done = slices.Grow(p.report.Done, missing)
	mod.placements = slices.Grow(mod.placements, missing)
	for i := range s.departing {
		d := &s.departing[i]
		n, pl := p.resolve(d.placementRef)
		if _, hasReplacement := s.replacements[pl.ID]; hasReplacement || d.isSurplus {
			continue
		}
		switch {
		case p.lacksEvidence(mod, pl):
			// The replica has protected data, and the module cannot show that another replica has a copy. A
			// replacement would start empty, and must not serve beside the replica that has the data.
			p.reportReleaseNeeded(n, pl, d.reason.String()+", but "+noEvidence)
			s.cancelMove(d.placementRef)
		case s.stopsInPlaceForReboot(d):
			p.reportNote(n.subjectOf(pl), staysForSpread, pl.Name, n.title(), mod.desired.Place.Spread)
			forecast(p.report.Notes, willStopForSpread, pl.Name, p.drainPurpose(n), mod.desired.Place.Spread)
			s.cancelMove(d.placementRef)
		default:
			s.replaceDeparting(d)
		}
		missing-- // the departing replica now has a replacement, or else stays and counts as a replica itself
	}
	for ; missing > 0; missing-- {
		if s.addReplica(nil, "") == nil {
			count, below := mod.desired.Place.Replicas-missing, ""
			if minimum := mod.pace().Minimum; count < minimum {
				below = fmt.Sprintf(", below its minimum of %d", minimum)
			}
			p.reportRefusal(s.chooser.withShortageReason(subject{module: mod.name}), replicasMissing,
				mod.name, count, mod.desired.Place.Replicas, below, s.chooser.explainShortage())
			p.adviseNodes(s.chooser.m, count, missing, s.chooser.rejections())
			return
		}
	}
}

// nodeChooser returns the chooser for new replicas, creating it on first use. A move needs a connected node.
func (s *replicaSet) nodeChooser() *chooser {
	if s.chooser == nil && s.updating {
		s.chooser = s.p.newChooser(s.mod, s.mod.desired, s.staying, true, s.replacementRejection)
	} else if s.chooser == nil && s.surging != nil {
		s.chooser = s.p.newChooser(s.mod, s.mod.startVersion, s.staying, len(s.departing) > 0, s.replacementRejection)
	} else if s.chooser == nil {
		s.chooser = s.p.newChooser(s.mod, s.mod.startVersion, s.staying, len(s.departing) > 0, nil)
	}
	return s.chooser
}

// addReplica creates a replica and returns it, or returns nil if no node fits. If the argument old is not
// nil, the new replica is its replacement. The given reason goes into the plan's report, and may be "".
func (s *replicaSet) addReplica(old *api.BlueprintPlacement, reason string) *api.BlueprintPlacement {
	p, mod := s.p, s.mod
	i, ok := s.nodeChooser().next()
	if !ok {
		return nil
	}
	var template api.BlueprintPlacement
	if s.stoppedDataNode != "" {
		template.RunState = api.RunUnstarted
	}
	if old != nil {
		template.Replaces = old.ID
	}
	created := p.createPlacement(i, mod, s.chooser.m, template)
	s.chooser.commitChoice()
	r := mod.placements[len(mod.placements)-1]
	s.staying = append(s.staying, r)
	n := &p.nodes[i]
	if reason == "" {
		reason = "one of " + api.Count(mod.desired.Place.Replicas, "replica")
	}
	reason += n.encryptionNote(created)
	if created.IsSuspended() {
		p.reportDone(n.subjectOf(created), replicaReserved, created.Name, n.title(), reason)
	} else {
		p.reportDone(n.subjectOf(created), replicaScheduled, created.Name, n.title(), reason)
	}
	if old != nil {
		s.replacements[old.ID] = r
	}
	return created
}

// finishMoves removes each departing replica whose replacement is verified, or that need not wait for
// that (see leavesFirst). For a module that must not run twice and has no live move, the replacement cannot
// start first, so it is enough that the replacement has been assigned a node that responds.
func (s *replicaSet) finishMoves() {
	p := s.p
	s.mod.replaced = s.countReplaced()
	for _, d := range s.departing {
		n, pl := p.resolve(d.placementRef)
		r, hasReplacement := s.replacements[pl.ID]
		if !hasReplacement {
			s.cancelMove(d.placementRef)
			s.removeUnreplaced(d)
			continue
		}
		destination, replacement := p.resolve(r)
		if n.mustKeepPlacements() {
			continue // the node is missing or its declaration is invalid, which is already reported
		}
		if n.isToDrain() && destination.isToDrain() && replacement.IsSuspended() {
			s.yieldToDrain(d, r)
			continue
		}
		if reason := s.replacementWait(d, r); reason != "" && !s.leavesFirst(d) {
			if n.isToDrain() && n.isForced() && pl.Declared() {
				// It keeps its place, so that an uncordon brings it back if the replacement never comes up.
				s.yieldToDrain(d, r)
				continue
			}
			s.markMoving(d.placementRef)
			p.reportWait(n.subjectOf(pl), staysUntilReplacementUp,
				pl.Name, n.title(), replacement.Name, destination.title(), reason)
			continue
		}
		// An evacuate command may have moved the only copy of the data to a replacement that is not up yet.
		isEmpty := s.isArriving(r) && !p.needsEvacuation(pl)
		awaitsHandOver := s.hasMoveResources(replacement) && replacement.Declared() && isEmpty
		if reason := s.removeDeparting(d, replacement.Name+" on "+destination.title()+" replaces it"); reason != "" {
			s.markMoving(d.placementRef)
			p.reportWait(n.subjectOf(pl), departureWaits, pl.Name, n.title(), reason)
		} else if awaitsHandOver {
			// A new replica takes its place. That one starts with the ordinary resources, after a confirmed stop.
			p.stopPlacement(forDiscard, r, pl.Name+" has left before it could hand over")
		}
	}
}

// yieldToDrain cancels the move of a replica on a draining node, because a drain does not stop a moving
// replica. It is for a drain that must not wait for replacement r: the drain is forced, or r cannot run until
// another drain has ended, so that the two could wait for each other.
func (s *replicaSet) yieldToDrain(d departingReplica, r placementRef) {
	n, pl := s.p.resolve(d.placementRef)
	_, replacement := s.p.resolve(r)
	// The replacement of an outdated replica is now surplus, and would be discarded with its data. If the
	// original is down, that may be the only good copy, so give it the protection of an ordinary replica.
	mayHaveOnlyCopy := replacement.IsSuspendedAfterStart() && !n.isServing(d.at)
	if d.reason == oldVersion && mayHaveOnlyCopy {
		s.unlink(r, pl.Name+" stops for the drain")
	}
	s.cancelMove(d.placementRef)
}

// countReplaced returns how many replicas of an old version have a verified replacement, and have
// not begun to leave.
func (s *replicaSet) countReplaced() (count int) {
	for _, d := range s.departing {
		_, pl := s.p.resolve(d.placementRef)
		r, hasReplacement := s.replacements[pl.ID]
		if !hasReplacement || d.reason != oldVersion {
			continue
		}
		if !s.p.isLeavingDNS(pl) && s.replacementWait(d, r) == "" {
			count++
		}
	}
	return count
}

// replacementWait returns why replacement r cannot take over from a departing replica
// yet, or "".
func (s *replicaSet) replacementWait(d departingReplica, r placementRef) string {
	n, pl := s.p.resolve(r)
	switch {
	case !s.mod.desired.StartsFirst():
		return s.p.destinationWait(n)
	case !n.up[r.at]:
		return n.unavailableReason(pl, r.at)
	case !n.isVerified(r.at):
		return "it is not verified yet"
	case d.reason == oldVersion:
		_, old := s.p.resolve(d.placementRef)
		return cmp.Or(s.p.surgingRollout(s.mod, old), &s.mod.moduleRollout).holdReason()
	}
	return ""
}

// removeDeparting removes a departing replica, or returns what its removal waits for. The argument
// detail says why the replica is no longer needed, for the plan's report.
func (s *replicaSet) removeDeparting(d departingReplica, detail string) string {
	cause := forRedundancy
	if d.reason == oldVersion {
		cause = forSurge
	}
	if d.reason == labelsLost && s.mod.isForced() {
		cause = forUnselect
	}
	return s.p.stopPlacement(cause, d.placementRef, d.reason.String()+", and "+detail)
}

// removeUnreplaced removes a departing replica that has no replacement, if enough others remain or it
// need not wait for one.
func (s *replicaSet) removeUnreplaced(d departingReplica) {
	n, pl := s.p.resolve(d.placementRef)
	needsReplacement := !d.isSurplus && len(s.staying) < s.mod.desired.Place.Replicas
	if needsReplacement && !s.leavesWithoutSpare(d) {
		return // addMissing reported why it has no replacement
	}
	detail := "enough replicas remain"
	if needsReplacement {
		detail = "it does not wait for a replacement"
	}
	if reason := s.removeDeparting(d, detail); reason != "" {
		s.p.reportWait(n.subjectOf(pl), departureWaits, pl.Name, n.title(), reason)
	}
}

// markMoving marks a replica that has a replacement as moving.
func (s *replicaSet) markMoving(r placementRef) {
	n, pl := s.p.resolve(r)
	if !pl.Declared() || pl.State == api.PlacementMoving {
		return
	}
	isLiveMove := s.hasMoveResources(pl)
	pl = n.editPlacement(r.at)
	pl.State = api.PlacementMoving
	destination, replacement := s.p.resolve(s.replacements[pl.ID])
	// Report the move only if the replacement was in the parent blueprint. If this pass created it,
	// addReplica has reported it already.
	isReplacement := func(other api.BlueprintPlacement) bool { return other.ID == replacement.ID }
	if parent := s.p.parentNode(destination.planned.ID); parent != nil && slices.ContainsFunc(parent.Placements, isReplacement) {
		s.p.reportDone(n.subjectOf(pl), movesToExistingReplacement,
			pl.Name, n.title(), destination.title(), replacement.Name)
	}
	if isLiveMove {
		n.bumpGeneration() // declare the source side of the live move; the replica keeps serving
	}
}

// startSuspended starts the replicas that have a node but are not running. It begins with the replicas
// that ran earlier and were stopped, because they have the module's data, and ends with those that have
// never run. A replica that is due to be removed is started too, if it has to run to hand its data over.
func (s *replicaSet) startSuspended() {
	var suspended []placementRef
	for _, r := range s.staying {
		if _, pl := s.p.resolve(r); pl.IsSuspended() {
			suspended = append(suspended, r)
		}
	}
	s.startStaying(suspended, true)
	for _, d := range s.departing {
		_, pl := s.p.resolve(d.placementRef)
		if !pl.IsSuspendedAfterStart() {
			continue
		}
		dataIsNeeded := s.stoppedDataNode != "" || s.p.needsEvacuation(pl) || s.p.lacksEvidence(s.mod, pl)
		if dataIsNeeded && s.p.startSuspended(s.mod, d.placementRef) {
			if _, hasReplacement := s.replacements[pl.ID]; hasReplacement {
				s.markMoving(d.placementRef)
			}
		}
	}
	s.findStoppedData()
	s.startStaying(suspended, false)
}

// startStaying starts those of the suspended replicas that have run before if hasRun is true, and
// otherwise those that never have.
func (s *replicaSet) startStaying(suspended []placementRef, hasRun bool) {
	for _, r := range suspended {
		n, pl := s.p.resolve(r)
		switch {
		case !pl.IsSuspended() || pl.IsSuspendedAfterStart() != hasRun:
		case !hasRun && s.stoppedDataNode != "":
			s.p.reportWait(n.subjectOf(pl), copySourceCordoned, pl.Name, n.title(), s.stoppedDataNode)
		default:
			s.p.startSuspended(s.mod, r)
		}
	}
}

// isActiveReplacement reports whether pl replaces a replica that has not ended yet.
func (s *replicaSet) isActiveReplacement(pl *api.BlueprintPlacement) bool {
	old := s.replacedBy(pl)
	return old != nil && !old.HasEnded()
}

// replacedBy returns the replica that pl replaces, or nil.
func (s *replicaSet) replacedBy(pl *api.BlueprintPlacement) *api.BlueprintPlacement {
	if pl.Replaces == "" {
		return nil
	}
	if s.byID == nil {
		s.byID = make(map[string]placementRef, len(s.mod.placements))
		for _, r := range s.mod.placements {
			_, other := s.p.resolve(r)
			s.byID[other.ID] = r
		}
	}
	r, found := s.byID[pl.Replaces]
	if !found {
		return nil
	}
	_, old := s.p.resolve(r)
	return old
}
