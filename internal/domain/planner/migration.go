package planner

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/backoff"
	"muster.internal/internal/domain/lifecycle"
)

// This file runs the live migrations of guests (virtual machines). In the blueprint, a migration has
// two ends: the source, a placement in the state PlacementMoving, and the destination, the placement
// that replaces it. The agents of the two nodes, not the planner, decide which node has the guest.
// The planner starts an attempt, tells each agent what the other has reported, and records the
// outcome. It never infers the outcome from time or silence, only from a report on this attempt or
// from the confirmation that a lost node is off (fencing).

const (
	// maxMigrations is how many migrations a node takes part in at once.
	maxMigrations = 2

	// The pause after a failed attempt doubles from minMigrationRetry to maxMigrationRetry.
	minMigrationRetry = 10 * time.Second
	maxMigrationRetry = 10 * time.Minute
	// maxRememberedFailures bounds api.Guest.FailedOn.
	maxRememberedFailures = 100
)

// isOutcomeStored reports whether the outcome of the guest's last migration attempt is in a stored
// blueprint. Only then may a new attempt replace that record.
func (p *plan) isOutcomeStored(g *api.Guest) bool {
	return g.Migration == nil || p.input.previewSkipsWaits || p.isStored(g.Migration.ProgressAt)
}

// migrationAddress returns the address at which the node receives migrating guests, or "". Simulated
// nodes have only a loopback address.
func (n *node) migrationAddress() string { return cmp.Or(n.planned.Address, n.input.Loopback) }

// countMigrations returns how many migrations the node takes part in.
func (n *node) countMigrations() int {
	return len(n.selectPlacements(func(pl *api.BlueprintPlacement) bool { return pl.Declared() && pl.InMigration() }))
}

// destinationChooser returns a chooser that offers the nodes to which the guest of the given source
// placement could migrate. It skips the nodes whose IDs are in avoidedNodes. If skipBusy is true, it
// also skips the nodes that are unsuitable only for now: those at their limit of migrations, and those
// that still have an earlier placement of the guest.
func (p *plan) destinationChooser(mod *moduleState, source nodePlacement, avoidedNodes []string, skipBusy bool) *chooser {
	pl := source.placement()
	m := p.versionOf(pl)
	// The guest keeps its module version when it migrates. But it may be leaving because the desired
	// version selects nodes by other labels, so choose the destination by those labels.
	if where := mod.desired.Place.Where; !where.Equal(m.Place.Where) {
		m = new(*m)
		m.Place.Where = where
	}
	hasGuest := func(other *api.BlueprintPlacement) bool { return other.Guest == pl.Guest && !other.Gone() }
	sourceHypervisor := source.n.input.Seen.Profile.Hypervisor
	return p.guestChooser(mod, m, func(n *node) rejection {
		switch {
		case n == source.n:
			return hostsGuest
		case n.awaitsRecovery():
			return nodeHeld
		case n.migrationAddress() == "":
			return addressMissing
		case skipBusy && (n.anyPlacement(hasGuest) || n.countMigrations() >= maxMigrations),
			slices.Contains(avoidedNodes, n.planned.ID):
			return busyMigrating
		}
		return n.hypervisorReason(m, sourceHypervisor)
	})
}

// migrationBlocker returns a message about the first running guest on node n that no other node could
// take in a live migration, or "" if there is no such guest.
func (p *plan) migrationBlocker(n *node) string {
	for at := range n.planned.Placements {
		pl, source := &n.planned.Placements[at], nodePlacement{n, at}
		if pl.Guest == "" || !pl.Declared() || pl.InMigration() {
			continue
		}
		mod := p.moduleState(pl.Module)
		if mod.desired.Guest() == nil || source.guestState() != resource.GuestRunning {
			continue
		}
		c := p.destinationChooser(mod, source, nil, false)
		if _, ok := c.next(); !ok {
			return pl.Name + " cannot be migrated; " + c.explainShortage()
		}
	}
	return ""
}

// startMigration begins an attempt to migrate guest g off its node, or reports why it must wait.
// It returns false if waiting may not help: the node is unreachable, the guest is not running, no
// node fits, or an attempt has failed during a forced drain. The caller may then stop the guest
// instead.
func (p *plan) startMigration(mod *moduleState, g *api.Guest, source nodePlacement, reason departure) bool {
	n, pl := source.n, source.placement()
	about := n.subjectOf(pl)
	wait := func(obstacle string) {
		p.reportWait(about, migrationWaits, g.Name, n.title(), reason, obstacle)
	}

	// The guest must be known to be running, and the pause after a failed attempt must be over.
	if n.isReachable() && source.lagsBehindMigration() {
		wait("waiting for its node to report the end of the previous migration")
		return true
	}
	if state := source.guestState(); state != resource.GuestRunning || n.input.Unchecked {
		hasReport := n.currentReport(source.at) != nil
		if hasReport {
			wait(fmt.Sprintf("the state of the guest is %s", state))
		} else {
			wait(n.unavailableReason(pl, source.at))
		}
		return n.isReachable() && !hasReport
	}
	if failures := len(g.FailedOn); failures > 0 && g.Migration != nil {
		pause := backoff.Delay(minMigrationRetry, maxMigrationRetry, failures-1)
		if n.isForced() && reason == nodeDrained {
			return false
		}
		if !p.input.previewSkipsWaits && !p.hasPassed(g.Migration.ProgressAt.Add(pause)) {
			p.refuseGuest(g, about, migrationRetryPaused, g.Name, n.title(), failures, pause, g.Migration.Error)
			return true
		}
	}

	// Prefer a destination on which no attempt has failed. If there is none, avoid only the destination
	// of the last failed attempt. As a last resort, accept that node too.
	c := p.destinationChooser(mod, source, g.FailedOn, true)
	if _, ok := c.next(); !ok && g.FailedOn != nil {
		lastFailed := g.FailedOn[len(g.FailedOn)-1:]
		c = p.destinationChooser(mod, source, lastFailed, true)
		if _, ok := c.next(); !ok {
			c = p.destinationChooser(mod, source, nil, true)
		}
	}
	i, ok := c.next()
	switch {
	case !ok && !p.hasDestinationLater(mod, source):
		advice := ""
		if reason == nodeDrained {
			advice = "; to stop it instead, drain with --force"
		}
		c = p.destinationChooser(mod, source, nil, false)
		p.refuseGuest(g, c.withShortageReason(about), migrationLacksNode, g.Name, n.title(), reason, c.explainShortage(), advice)
		return false
	case !ok || n.countMigrations() >= maxMigrations || !p.isOutcomeStored(g):
		wait("waiting for other migrations to end")
		return true
	}
	if reason := p.stopPlacement(forMigration, source.ref(), ""); reason != "" {
		wait(reason)
		return true
	}

	// Create the destination's placement with the same module version and secrets as the source's, and
	// tell the destination's agent to prepare.
	template := api.BlueprintPlacement{Replaces: pl.ID, RestartRequested: pl.RestartRequested}
	destination := p.addGuestPlacement(mod, g, i, p.versionOf(pl), template)
	incoming := destination.placement()
	incoming.Secrets, incoming.Unverified = pl.Secrets, nil
	incoming.Changes = slices.DeleteFunc(slices.Clone(pl.Changes), func(c api.InputChange) bool { return !api.IsSecretInput(c.Name) })
	n.editPlacement(source.at).State = api.PlacementMoving
	p.changeGuest(g, func() {
		g.Migration = &api.MigrationAttempt{
			State:      api.MigrationPreparing,
			Reason:     reason.String(),
			Attempt:    len(g.FailedOn) + 1,
			ProgressAt: p.input.CreatedAt,
			Source:     api.MigrationEnd{Node: n.planned.ID, Placement: pl.ID},
			Destination: api.MigrationEnd{
				Node:      destination.n.planned.ID,
				Placement: incoming.ID,
				Address:   destination.n.migrationAddress(),
				Action:    resource.MigrationStart,
			},
		}
	})
	p.reportDone(about, migrationStarted, g.Name, n.title(), destination.n.title(), reason)
	p.followMigration(g)
	return true
}

// hasDestinationLater reports whether some node could later take the guest of the given source
// placement: once that node's other migrations have ended, or once it has removed the placement of an
// earlier attempt.
func (p *plan) hasDestinationLater(mod *moduleState, source nodePlacement) bool {
	if _, ok := p.destinationChooser(mod, source, nil, false).next(); ok {
		return true
	}
	return slices.ContainsFunc(mod.placements, func(r placementRef) bool {
		n, pl := p.resolve(r)
		isEarlierAttempt := pl.Guest == source.placement().Guest && isBeingRemoved(pl)
		return isEarlierAttempt && n.isReachable() && !n.hasLeftFleet()
	})
}

const sourceLostError = "the source was lost"

// A migrationAttempt advances the migration of guest g during one planning pass.
type migrationAttempt struct {
	*plan
	g                   *api.Guest
	source, destination nodePlacement
	// What each end has reported about this attempt. A report is zero if there is none yet.
	sourceReport, destinationReport resource.GuestStatus
}

// newAttempt finds the source and the destination placement of guest g's migration, and what their
// agents have reported about the migration.
func (p *plan) newAttempt(g *api.Guest) *migrationAttempt {
	m := g.Migration
	a := &migrationAttempt{
		plan:        p,
		g:           g,
		source:      p.findNodePlacement(m.Source.Node, m.Source.Placement),
		destination: p.findNodePlacement(m.Destination.Node, m.Destination.Placement),
	}
	reportOf := func(end nodePlacement) resource.GuestStatus {
		// The ID of the destination's placement identifies the attempt.
		if seen := end.seen(); seen != nil && seen.Guest != nil && seen.Guest.Attempt == m.Destination.Placement {
			return *seen.Guest
		}
		return resource.GuestStatus{}
	}
	a.sourceReport, a.destinationReport = reportOf(a.source), reportOf(a.destination)
	return a
}

// followMigration advances the migration of guest g as far as the agents' reports allow.
func (p *plan) followMigration(g *api.Guest) {
	a := p.newAttempt(g)
	// After a restore of the database, a node may report that it has the guest although the blueprint
	// does not say so. The migration must not go on until that is resolved.
	if n, _ := p.findClaimant(p.moduleState(g.Module), g); n != nil {
		p.reportWait(p.subjectOfGuest(g), migrationAwaitsRecovery, g.Name, n.title())
		return
	}
	for _, end := range []nodePlacement{a.source, a.destination} {
		if !end.hasEnded() && (end.n.mustKeepPlacements() || end.n.awaitsRecovery()) {
			p.reportWait(p.subjectOfGuest(g), migrationAwaitsDeclaration, g.Name, end.n.title())
			return
		}
	}
	for g.IsMigrating() {
		before := g.Migration
		a.step()
		if g.Migration == before { // no progress: a step that makes any stores a new g.Migration
			break
		}
	}
	if !g.IsMigrating() {
		return
	}
	a.reportProgress()
	if !a.source.hasEnded() && p.isLeavingDNS(a.source.placement()) {
		// Keep the guest out of DNS. Its record was withdrawn by an earlier call of stopPlacement, and
		// comes back unless every planning pass repeats that call. The result is not needed.
		p.stopPlacement(forMigration, a.source.ref(), "")
	}
}

// step takes the attempt one step further, if the agents' reports allow it. The order of the cases
// matters: a known outcome comes first.
func (a *migrationAttempt) step() {
	m := a.g.Migration
	sourceStep, destinationStep := a.sourceReport.Step, a.destinationReport.Step
	// The source has promised never to run the guest again.
	sourceGaveUp := sourceStep == resource.MigrationGivenUp || sourceStep == resource.MigrationReleased
	// The destination will never run the guest.
	destinationIsOut := a.destination.isGone() || destinationStep == resource.MigrationFailed
	// The source reports that the destination has the guest, or the destination reports that and the
	// source does not contradict it.
	hasArrived := sourceStep == resource.MigrationDone || destinationStep == resource.MigrationDone && !a.runsAtSource()

	switch {
	case hasArrived && a.g.Placement != m.Destination.Placement:
		a.settleAtDestination()
	case m.State == api.MigrationCleaningUp:
		a.cleanUp()
	case sourceStep == resource.MigrationFailed:
		a.settleAtSource(lifecycle.SettleMigration, a.failure(), m.SourceLost)
	case a.source.isGone() && destinationIsOut:
		a.settleAtSource(lifecycle.SettleMigration, sourceLostError, true)
	case m.State == api.MigrationRecovering:
	// Wait for the remaining end to report the outcome.
	case m.State == api.MigrationPreparing && !sourceGaveUp:
		// The source has not been told to send, so the attempt can end without asking it.
		if failure, aborts := a.abortReason(); aborts {
			a.settleAtSource(lifecycle.AbortMigration, failure, a.source.hasEnded())
		} else if destinationStep == resource.MigrationPrepared {
			a.applyEvent(lifecycle.SendGuest, func(m *api.MigrationAttempt) { m.Source.Action = resource.MigrationStart })
		}
	case destinationIsOut && (sourceGaveUp || m.State == api.MigrationHandingOver):
		// Neither end runs the guest, so the source has to boot it again.
		a.applyEvent(lifecycle.RecoverGuest, func(m *api.MigrationAttempt) {
			m.Source.Action, m.SourceLost = resource.MigrationRecover, false
			m.Error = cmp.Or(a.destinationReport.Error, "the destination was lost") +
				"; the guest boots again at the source, whose local disks are as they were at the hand-over"
		})
	case m.State == api.MigrationHandingOver:
	// Wait for the destination to resume the guest.
	case sourceStep == resource.MigrationReleased || sourceGaveUp && a.source.isGone():
		// The source's copy is certainly not running, so the destination may resume the guest.
		a.applyEvent(lifecycle.ReleaseGuest, func(m *api.MigrationAttempt) { m.Destination.Action = resource.MigrationFinish })
	case a.source.isGone():
		// Before it was lost, the source may have released the guest directly to the destination. So the
		// destination has to report the outcome.
		a.applyEvent(lifecycle.RecoverGuest, func(m *api.MigrationAttempt) {
			m.Destination.Action = resource.MigrationCancel
			m.Error, m.SourceLost = sourceLostError, true
			if a.versionOf(a.destination.placement()).Guest().HasLocalDisks() {
				// The destination then keeps a complete copy of the disks for a manual rescue, and does not boot it.
				m.Destination.Action = resource.MigrationRecover
			}
		})
	case m.State == api.MigrationCopying && !sourceGaveUp:
		hasAdvanced := m.WithProgress(&a.sourceReport).CopiedMiB != m.CopiedMiB
		if hasAdvanced && a.isOverdue() {
			// Record the progress, which restarts the timeout. Doing so for every report would create too many
			// blueprints.
			a.applyEvent("", func(*api.MigrationAttempt) {})
		} else if failure, aborts := a.abortReason(); aborts {
			a.applyEvent(lifecycle.AbortMigration, func(m *api.MigrationAttempt) {
				m.Source.Action = resource.MigrationCancel
				m.Error, m.SourceLost = failure, a.source.hasEnded()
			})
		}
	}
}

// runsAtSource reports whether the source's latest report shows the guest as running there, which
// contradicts a destination that claims to have it. That report does not count if the source was
// told to send and has since become unreachable, because it may have handed the guest over
// afterwards.
func (a *migrationAttempt) runsAtSource() bool {
	seen := a.source.seen()
	if a.source.hasEnded() || seen == nil || seen.Guest == nil {
		return false
	}
	mayBeStale := !a.source.n.isReachable() && a.g.Migration.Source.Action != ""
	return seen.Guest.State == resource.GuestRunning && !mayBeStale
}

// isOverdue reports whether the attempt has made no progress within the timeout of its state.
func (a *migrationAttempt) isOverdue() bool {
	m := a.g.Migration
	return a.hasMissed(m.ProgressAt, lifecycle.MigrationTimeout(m.State))
}

// failure returns the error of an attempt that has failed at the source. It is empty after a
// cancellation.
func (a *migrationAttempt) failure() string {
	if m := a.g.Migration; m.State == api.MigrationCanceling || m.State == api.MigrationRecovering {
		return m.Error
	}
	return cmp.Or(a.sourceReport.Error, a.destinationReport.Error, "the source gave no reason")
}

// abortReason reports whether the attempt should be aborted, and gives the error to record. That
// error is empty if nothing went wrong, but the migration is no longer wanted.
func (a *migrationAttempt) abortReason() (failure string, aborts bool) {
	m, desired := a.g.Migration, a.moduleState(a.g.Module).desired
	switch {
	case a.source.hasEnded():
		return sourceLostError, true
	case a.destination.hasEnded():
		return "the destination was lost", true
		// The destination is no longer trusted, and the source cannot know that its certificate is revoked.
	case a.destination.n.isUnapproved():
		return "the destination is " + string(a.destination.n.input.Registration), true
	case a.destinationReport.Step == resource.MigrationFailed:
		return cmp.Or(a.destinationReport.Error, "the destination gave no reason"), true
	case desired.Guest() == nil, // the module was removed
		a.departureReason(a.source.n, a.source.placement(), desired) == noDeparture,           // the guest may stay
		a.departureReason(a.destination.n, a.destination.placement(), desired) != noDeparture: // it would have to leave again
		return "", true
	case m.State == api.MigrationPreparing && !a.destination.n.isReachable():
		return "the destination disconnected", true
	case m.State == api.MigrationPreparing && !a.source.n.isReachable():
		return "the source disconnected", true
	}
	seen := a.destination.n.currentReport(a.destination.at)
	if m.State == api.MigrationPreparing && seen != nil && seen.Failed {
		return cmp.Or(seen.Reason, "the destination could not apply its declaration"), true
	}
	if a.isOverdue() {
		return fmt.Sprintf("no progress for %v while %s", lifecycle.MigrationTimeout(m.State), m.State), true
	}
	return "", false
}

// applyEvent applies a lifecycle event to a copy of the guest's migration record, calls the given
// function to modify the copy further, and stores it. An empty event only records progress.
func (a *migrationAttempt) applyEvent(e api.Event, change func(*api.MigrationAttempt)) {
	m := a.g.Migration.WithProgress(&a.sourceReport)
	m.State, _ = lifecycle.ApplyMigration(m.State, e)
	m.ProgressAt = a.input.CreatedAt
	a.changeGuest(a.g, func() {
		change(&m)
		a.g.Migration = &m
	})
	a.reportDone(a.subjectOfGuest(a.g), migrationAdvanced, a.describe(&m), reasonSuffix(m.Error))
}

// describe returns a sentence that gives the state and progress of m, the guest's migration record.
func (a *migrationAttempt) describe(m *api.MigrationAttempt) string {
	title := func(s nodePlacement, end api.MigrationEnd) string {
		if s.n == nil {
			return api.ShortID(end.Node)
		}
		return s.n.title()
	}
	text := fmt.Sprintf("the migration of %s from %s to %s is %s", a.g.Name,
		title(a.source, m.Source), title(a.destination, m.Destination), strings.ReplaceAll(string(m.State), "_", " "))
	if progress := m.Progress(); progress != "" {
		text += " (" + progress + ")"
	}
	return text
}

// settleAtDestination records that the guest has arrived and now belongs to the destination, and tells
// the source to finish the migration.
func (a *migrationAttempt) settleAtDestination() {
	if !a.destination.hasEnded() {
		n, at := a.destination.n, a.destination.at
		pl := n.editPlacement(at)
		pl.State, pl.Replaces = api.PlacementPlaced, ""
		n.up[at] = n.isAvailable(pl, at)
		if n.up[at] {
			a.moduleState(pl.Module).available++
		}
	}
	a.applyEvent(lifecycle.SettleMigration, func(m *api.MigrationAttempt) {
		a.g.Node, a.g.Placement = m.Destination.Node, m.Destination.Placement
		a.g.FailedOn = nil
		m.Source.Action, m.Destination.Action = resource.MigrationFinish, ""
		m.Error, m.SourceLost = "", false
	})
}

// settleAtSource records that the guest stays at the source, and tells the destination to discard its
// copy. The argument failure is the error to record, or "" after a cancellation.
func (a *migrationAttempt) settleAtSource(e api.Event, failure string, sourceLost bool) {
	a.applyEvent(e, func(m *api.MigrationAttempt) {
		m.Source.Action, m.Destination.Action = "", resource.MigrationCancel
		m.Error, m.SourceLost = failure, sourceLost
	})
}

// cleanUp ends the attempt, and removes whichever of the source and destination placements does not
// have the guest. It first waits for that placement's agent to delete its copy of the guest, but only
// briefly, because the guest cannot migrate again until the attempt has ended.
func (a *migrationAttempt) cleanUp() {
	m := a.g.Migration
	unused, unusedStep := a.destination, a.destinationReport.Step
	event, reason := lifecycle.WithdrawMigration, "its migration was canceled"
	switch {
	case a.g.Placement == m.Destination.Placement:
		unused, unusedStep = a.source, a.sourceReport.Step
		event, reason = lifecycle.EndMigration, "it has been migrated"
	case m.Error != "":
		event, reason = lifecycle.FailMigration, "its migration failed"
	}
	if !unused.hasEnded() {
		if !unusedStep.IsFinal() && unused.n.isReachable() && !a.isOverdue() {
			return
		}
		a.stopPlacement(forDiscard, unused.ref(), reason)
	}
	if !a.source.hasEnded() {
		a.source.n.editPlacement(a.source.at).State = api.PlacementPlaced
	}
	a.applyEvent(event, func(m *api.MigrationAttempt) {
		m.Source.Action, m.Destination.Action = "", ""
		if event == lifecycle.FailMigration {
			kept := a.g.FailedOn[:min(len(a.g.FailedOn), maxRememberedFailures-1)]
			a.g.FailedOn = append(slices.Clone(kept), m.Destination.Node)
		}
	})
}

// cancelAfterRestore cancels an attempt that is recorded in a restored database, because the guest
// has since moved to a node that is neither the attempt's source nor its destination.
func (a *migrationAttempt) cancelAfterRestore(reason string) {
	for _, end := range []nodePlacement{a.source, a.destination} {
		if !end.hasEnded() && end.placement().ID != a.g.Placement {
			a.stopPlacement(forDiscard, end.ref(), reason)
		}
	}
	if a.g.Migration.State != api.MigrationCleaningUp {
		a.settleAtSource(lifecycle.SettleMigration, "", false)
	}
	a.applyEvent(lifecycle.WithdrawMigration, func(m *api.MigrationAttempt) { m.Source.Action, m.Destination.Action = "", "" })
}

// reportProgress adds a line to the plan's report that gives the attempt's state, or says that it
// has stalled. The line is attributed to the source node, whose drain or removal waits for the
// migration.
func (a *migrationAttempt) reportProgress() {
	m, about := a.g.Migration.WithProgress(&a.sourceReport), a.subjectOfGuest(a.g)
	if a.source.n != nil {
		about = a.source.n.subjectOf(a.source.placement())
	}
	awaited := a.source // the end that has to report next
	if m.State == api.MigrationHandingOver || m.State == api.MigrationRecovering && m.Source.Action != resource.MigrationRecover {
		awaited = a.destination
	}
	switch {
	case !a.isOverdue() || awaited.n == nil:
		a.reportWait(about, migrationUnderWay, a.describe(&m))
	case awaited.hasEnded():
		a.refuseGuest(a.g, about, migrationCopyStalled, a.describe(&m), a.copyWait(awaited.ref()).String())
	default:
		a.refuseGuest(a.g, about,
			migrationNodeSilent,
			a.describe(&m), awaited.n.title(), lifecycle.MigrationTimeout(m.State))
	}
}

// wasMigrating reports whether an agent's report on a placement was made during a migration. The health
// in such a report says nothing about the guest.
func wasMigrating(seen *SeenPlacement) bool { return seen.Guest != nil && seen.Guest.Attempt != "" }

// previewGuest returns what an agent would report about a placement of g if all went well.
func previewGuest(g *api.Guest, placementID string) *resource.GuestStatus {
	s := &resource.GuestStatus{State: resource.GuestRunning}
	if !g.IsMigrating() {
		return s
	}
	m := g.Migration
	sourceWasTold := m.Source.Action == resource.MigrationStart || m.Source.Action == resource.MigrationFinish
	arrives := sourceWasTold || m.State == api.MigrationHandingOver
	s.Attempt = m.Destination.Placement
	switch {
	case arrives:
		s.Step = resource.MigrationDone
	case m.State == api.MigrationPreparing:
		s.Step = resource.MigrationPrepared
	default: // the attempt is being canceled
		s.Step = resource.MigrationFailed
	}
	// The guest runs at the destination if it arrives, and otherwise at the source.
	if isDestination := placementID == m.Destination.Placement; arrives != isDestination {
		s.State = resource.GuestStopped
	}
	return s
}
