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

// cancelAbandoned removes each replacement that never came up, has a revision that is neither the
// desired nor the stable one, and cannot be updated in place. It would otherwise occupy its node
// forever.
func (p *plan) cancelAbandoned(k *moduleState) {
	s := &service{p: p, k: k}
	for _, r := range k.all {
		n, pl := p.at(r)
		isObsolete := pl.Declared() && !k.isUpdated(pl) && !k.isStable(pl)
		if !isObsolete || n.keepsPlacements() || !s.isArriving(r) {
			continue
		}
		if reason := p.updateBlocker(n, pl, k.desired); reason != nil {
			why := fmt.Sprintf("it never came up, and cannot be updated to version %d: node is %s", k.desired.Version, reason)
			p.stopPlacement(forDiscard, r, why)
		}
	}
}

// A replicaSet is the working state of one module's replicas.
type service struct {
	p            *plan
	k            *moduleState
	staying      []ref // replicas that keep their nodes, including replacements
	departing    []departingReplica
	replacements map[string]ref // replacement of each departing replica, by the departing replica's ID
	byID         map[string]ref // built on first use
	// stoppedDataNode names a node with a stopped replica, if the module holds data and no replica is up
	// to copy it from. A new replica must not start then: it would start empty, and be mistaken for a
	// valid replacement.
	stoppedDataNode string
	chooser         *chooser
	updating        bool // new replicas are for an update, so they get the desired version and only connected nodes
}

// A departingReplica is a replica that must move or be replaced.
type departingReplica struct {
	ref
	reason departure
}

// classifyReplicas divides a module's replicas into those that stay and those that must leave their
// node. It cancels the moves that have lost their reason.
func (p *plan) classifyReplicas(k *moduleState) *service {
	s := &service{p: p, k: k, staying: make([]ref, 0, len(k.all)), replacements: map[string]ref{}}
	s.findStopped()
	var moving []ref // replicas that have begun to move, although nothing forces them off their node
	for _, r := range k.all {
		n, pl := p.at(r)
		if pl.HasEnded() {
			continue
		}
		switch reason := p.departureReason(n, pl, k.desired); {
		case reason != noDeparture:
			s.departing = append(s.departing, departingReplica{r, reason})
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
		if _, pl := p.at(r); pl.Replaces != "" {
			s.replacements[pl.Replaces] = r
		}
	}
	for _, r := range moving {
		n, pl := p.at(r)
		_, hasReplacement := s.replacements[pl.ID]
		if hasReplacement && p.updatesBySurge(k, pl) {
			s.departing = append(s.departing, departingReplica{r, oldVersion})
			continue
		}
		if hasReplacement && n.keepsPlacements() {
			s.departing = append(s.departing, departingReplica{r, moveStarted})
			continue
		}
		s.cancelMove(r)
		s.staying = append(s.staying, r)
	}
	return s
}

// findStopped sets s.stoppedDataNode.
func (s *service) findStopped() {
	s.stoppedDataNode = ""
	if s.k.available > 0 || !s.k.desired.HoldsData() {
		return
	}
	for _, r := range s.k.all {
		if n, pl := s.p.at(r); pl.IsSuspendedAfterStart() {
			s.stoppedDataNode = n.title()
		}
	}
}

// unlinkDeparting clears Replaces on each replacement replica that must itself leave its
// node before the move has finished.
func (s *service) unlinkDeparting() {
	for _, d := range s.departing {
		if _, pl := s.p.at(d.ref); s.isActiveReplacement(pl) {
			s.unlink(d.ref, d.reason.String())
		}
	}
}

// unlinkCanceled clears Replaces on each replacement whose original replica stays after all, because
// a scale-down has removed a third replica instead.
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

// unlink makes replica r an ordinary replica instead of a replacement. reason is for the report.
func (s *service) unlink(r ref, reason string) {
	n := &s.p.nodes[r.node]
	pl := n.editPlacement(r.at)
	pl.Replaces = ""
	s.p.reportDone(n.subjectOf(pl), "%s on %s is no longer a replacement: %s", pl.Name, n.title(), reason)
	if s.hasMoveResources(pl) && pl.State == api.PlacementReserved && !pl.IsSuspended() {
		pl.Since = n.bumpGeneration() // switch from the resources for a live move to the module's own
	}
}

// cancelMove cancels an unfinished move.
func (s *service) cancelMove(r ref) {
	n, pl := s.p.at(r)
	if pl.State != api.PlacementMoving {
		return
	}
	isLiveMove := s.hasMoveResources(pl)
	pl = n.editPlacement(r.at)
	pl.State = api.PlacementPlaced
	s.p.reportDone(n.subjectOf(pl), "%s stays on %s: its move is canceled", pl.Name, n.title())
	if isLiveMove { // it switches back from the resources for a live move, and must be probed again
		s.p.markDown(n, r.at)
		pl.Since = n.bumpGeneration()
	}
}

// hasMoveResources reports whether the replica's version declares other resources during a live move.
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
	if d := n.disk(pl.Transient); d != nil && d.Policy == api.DiskPolicyGracefulRemove {
		if p.findDisk(n, m, module.TransientDisk, pl.Disk) == "" {
			return transientDiskRemoved
		}
	}
	return noDeparture
}

// addMissing creates replacements for departing replicas, and then the replicas that are still
// missing. A new replica that must wait for a lost one to stop is only reserved.
func (s *service) addMissing() {
	p, k := s.p, s.k
	missing := k.desired.Place.Replicas - len(s.staying)
	if missing <= 0 || p.invalid.modules[k.name] {
		return
	}
	what := fmt.Sprintf("%d of %s of %s", missing, api.Count(k.desired.Place.Replicas, "replica"), k.name)
	if p.blockedByDependency(k.desired, subject{module: k.name}, what) {
		return
	}
	p.report.Done = slices.Grow(p.report.Done, missing)
	k.all = slices.Grow(k.all, missing)
	for i := range s.departing {
		d := &s.departing[i]
		n, pl := p.at(d.ref)
		if _, hasReplacement := s.replacements[pl.ID]; hasReplacement || missing == 0 {
			continue
		}
		switch {
		case p.lacksEvidence(k, pl): // a replacement would start empty, and must not serve beside it
			p.needRelease(n, pl, d.reason.String()+", but "+noEvidence)
			s.cancelMove(d.ref)
		case s.waitsOutReboot(d):
			p.reportNote(n.subjectOf(pl), "%s stays on %s during its reboot: a move would weaken its spread over %s", pl.Name, n.title(), k.desired.Place.Spread)
			forecast(p.report.Notes, "%s stops during the %s, because a move would weaken its spread over %s",
				pl.Name, p.drainPurpose(n), k.desired.Place.Spread)
			s.cancelMove(d.ref)
		default:
			replacement := s.addReplica(pl, "it replaces "+pl.Name+" on "+n.title()+": "+d.reason.String())
			if replacement == nil {
				s.reportUnmoved(d)
				s.cancelMove(d.ref)
			}
		}
		missing-- // either it has a replacement now, or it still counts itself
	}
	for ; missing > 0; missing-- {
		if s.addReplica(nil, "") == nil {
			count, below := k.desired.Place.Replicas-missing, ""
			if minimum := k.pace().Minimum; count < minimum {
				below = fmt.Sprintf(", below its minimum of %d", minimum)
			}
			p.reportRefusal(subject{module: k.name}, "%s has %d/%d replicas%s; %s", k.name, count, k.desired.Place.Replicas, below, s.chooser.explainShortage())
			return
		}
	}
}

// reportUnmoved reports a departing replica for which no other node has room. That is only a note if
// its node is being drained and the replica can stop in place instead. Otherwise it is a refusal.
func (s *service) reportUnmoved(d *departingReplica) {
	n, pl := s.p.at(d.ref)
	shortage := s.chooser.explainShortage()
	stopsInPlace := pl.IsSuspended() || s.k.pace().Minimum < s.k.desired.Place.Replicas
	if d.reason == nodeDrained && stopsInPlace {
		s.p.reportNote(n.subjectOf(pl).because(api.PlanStopsInPlace),
			"%s stays on %s and stops for the drain, because no other node can take it; %s", pl.Name, n.title(), shortage)
		forecast(s.p.report.Notes, "%s stops during the %s, because no other node has room", pl.Name, s.p.drainPurpose(n))
		return
	}
	s.p.reportRefusal(n.subjectOf(pl), "%s must leave %s (%s) but cannot be moved; %s", pl.Name, n.title(), d.reason, shortage)
}

// waitsOutReboot reports whether a replica on a rebooting node should stop in place instead of
// moving. It should if the module's minimum allows that, and the move would go to a more crowded
// group, such as a rack. Only an operator rebalances replicas, so that imbalance would outlast the
// reboot.
func (s *service) waitsOutReboot(d *departingReplica) bool {
	n := &s.p.nodes[d.node]
	if !n.rebooting || d.reason != nodeDrained {
		return false
	}
	canSpareOne := s.k.pace().Minimum < s.k.desired.Place.Replicas
	return canSpareOne && s.nodeChooser().crowdsGroup(n)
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

// addReplica creates a replica, which replaces old unless that is nil. reason is for the report, and
// may be "". It returns nil if no node fits.
func (s *service) addReplica(old *api.BlueprintPlacement, reason string) *api.BlueprintPlacement {
	p, k := s.p, s.k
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
	created := p.createPlacement(i, k, s.chooser.m, template)
	s.chooser.commitChoice()
	r := k.all[len(k.all)-1]
	s.staying = append(s.staying, r)
	n := &p.nodes[i]
	if reason == "" {
		reason = "one of " + api.Count(k.desired.Place.Replicas, "replica")
	}
	reason += n.encryptionNote(created)
	if created.IsSuspended() {
		p.reportDone(n.subjectOf(created), "%s is reserved on %s: %s", created.Name, n.title(), reason)
	} else {
		p.reportDone(n.subjectOf(created), "%s is scheduled on %s: %s", created.Name, n.title(), reason)
	}
	if old != nil {
		s.replacements[old.ID] = r
	}
	return created
}

// finishMoves removes each departing replica whose replacement is verified. For a module that must
// not run twice, it is enough that the replacement is reserved.
func (s *service) finishMoves() {
	p := s.p
	s.k.replaced = s.countReplaced()
	for _, d := range s.departing {
		n, pl := p.at(d.ref)
		r, hasReplacement := s.replacements[pl.ID]
		if !hasReplacement {
			s.cancelMove(d.ref)
			s.removeUnreplaced(d)
			continue
		}
		destination, replacement := p.at(r)
		if n.keepsPlacements() {
			continue // the plan report already gives the reason
		}
		if reason := s.replacementWait(d, r); reason != "" {
			s.markMoving(d.ref)
			p.reportWait(n.subjectOf(pl), "%s stays on %s until %s is up on %s: %s", pl.Name, n.title(), replacement.Name, destination.title(), reason)
			continue
		}
		if reason := s.removeDeparting(d, replacement.Name+" on "+destination.title()+" replaces it"); reason != "" {
			s.markMoving(d.ref)
			p.reportWait(n.subjectOf(pl), "%s cannot leave %s yet: %s", pl.Name, n.title(), reason)
		}
	}
}

// countReplaced returns how many replicas of an old version have a verified replacement, and have
// not begun to leave.
func (s *service) countReplaced() (count int) {
	for _, d := range s.departing {
		_, pl := s.p.at(d.ref)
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
func (s *service) replacementWait(d departingReplica, r ref) string {
	n, pl := s.p.at(r)
	switch {
	case !s.k.desired.StartsFirst():
		return ""
	case !n.up[r.at]:
		return n.unavailableReason(pl, r.at)
	case !n.isVerified(r.at):
		return "it is not verified yet"
	case d.reason == oldVersion:
		return s.k.holdReason()
	}
	return ""
}

// removeDeparting removes a departing replica, or returns what its removal waits for. detail tells
// the report why the replica is no longer needed.
func (s *service) removeDeparting(d departingReplica, detail string) string {
	cause := forDeparture
	if d.reason == oldVersion {
		cause = forSurge
	}
	return s.p.stopPlacement(cause, d.ref, d.reason.String()+", and "+detail)
}

// removeUnreplaced removes a departing replica that needs no replacement because enough
// others remain.
func (s *service) removeUnreplaced(d departingReplica) {
	n, pl := s.p.at(d.ref)
	if len(s.staying) < s.k.desired.Place.Replicas {
		return // addMissing reported why it has no replacement
	}
	if reason := s.removeDeparting(d, "enough replicas remain"); reason != "" {
		s.p.reportWait(n.subjectOf(pl), "%s cannot leave %s yet: %s", pl.Name, n.title(), reason)
	}
}

// markMoving marks a replica that has a replacement as moving.
func (s *service) markMoving(r ref) {
	n, pl := s.p.at(r)
	if !pl.Declared() || pl.State == api.PlacementMoving {
		return
	}
	isLiveMove := s.hasMoveResources(pl)
	pl = n.editPlacement(r.at)
	pl.State = api.PlacementMoving
	destination, replacement := s.p.at(s.replacements[pl.ID])
	// addReplica has already reported a replacement that this pass created.
	isReplacement := func(other api.BlueprintPlacement) bool { return other.ID == replacement.ID }
	if parent := s.p.parentNode(destination.now.ID); parent != nil && slices.ContainsFunc(parent.Placements, isReplacement) {
		s.p.reportDone(n.subjectOf(pl), "%s on %s is moving to %s, where its replacement %s already exists", pl.Name, n.title(), destination.title(), replacement.Name)
	}
	if isLiveMove {
		n.bumpGeneration() // declare the source side of the live move; the replica keeps serving
	}
}

// startSuspended starts the replicas that are reserved but not running. Replicas that have run
// before start first, because they have the data. That includes a departing replica, if it has to
// run to hand its data over.
func (s *service) startSuspended() {
	var suspended []ref
	for _, r := range s.staying {
		if _, pl := s.p.at(r); pl.IsSuspended() {
			suspended = append(suspended, r)
		}
	}
	s.startStaying(suspended, true)
	for _, d := range s.departing {
		_, pl := s.p.at(d.ref)
		if !pl.IsSuspendedAfterStart() {
			continue
		}
		dataIsNeeded := s.stoppedDataNode != "" || s.p.needsEvacuation(pl) || s.p.lacksEvidence(s.k, pl)
		if dataIsNeeded && s.p.startSuspended(s.k, d.ref) {
			if _, hasReplacement := s.replacements[pl.ID]; hasReplacement {
				s.markMoving(d.ref)
			}
		}
	}
	s.findStopped()
	s.startStaying(suspended, false)
}

// startStaying starts those of the suspended replicas that have run before if hasRun is true, and
// otherwise those that never have.
func (s *service) startStaying(suspended []ref, hasRun bool) {
	for _, r := range suspended {
		n, pl := s.p.at(r)
		switch {
		case !pl.IsSuspended() || pl.IsSuspendedAfterStart() != hasRun:
		case !hasRun && s.stoppedDataNode != "":
			s.p.reportWait(n.subjectOf(pl),
				"%s is pending on %s: no replica is up to copy from, and one was stopped on %s: uncordon that node first",
				pl.Name, n.title(), s.stoppedDataNode)
		default:
			s.p.startSuspended(s.k, r)
		}
	}
}

// isActiveReplacement reports whether pl replaces a replica that has not ended yet.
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

// surgeUpdate creates replacements with the desired version for as many of the old replicas as the
// rollout allows. The replacements go to the nodes with the fewest replicas that are not being
// replaced.
func (s *service) surgeUpdate(old []ref) {
	p, k := s.p, s.k
	s.updating = true

	// Choose the replicas first, so that the chooser does not count them as staying.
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
		case pl.Unverified != nil && (s.isActiveReplacement(pl) || !n.isServing(r.at)):
			// Its version may be at fault, and it may occupy the only spare node, so do not wait for a replacement.
			p.updateInPlace(k, r)
		case s.isActiveReplacement(pl) && !n.isServing(r.at):
			// This replacement failed after its verification, so the move that it belongs to cannot finish.
			p.updateInPlace(k, r)
		case s.isActiveReplacement(pl):
			// Replacing it too would leave the replica that it replaces without a replacement.
			p.reportWait(n.subjectOf(pl), "%s on %s stays at version %d until the replica it replaces is removed", pl.Name, n.title(), pl.Version)
		case k.room() <= 0, k.evidence != nil && k.evidence.postponed:
			// The batch is full, or the replaced replicas of the previous batch still take up capacity.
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
