package planner

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/backoff"
	"muster.internal/internal/domain/lifecycle"
)

// This file runs live migrations. An attempt is a move like any other, from a moving placement to
// its replacement, but the two agents decide between them who has the guest. The planner
// starts the attempt, relays what each end has promised, and follows. It never infers the outcome
// from time or silence, only from a report on this attempt or from a fence.

const (
	// maxMigrations is how many migrations a node takes part in at once.
	maxMigrations = 2

	// The pause after a failed attempt doubles from minMigrationRetry to maxMigrationRetry.
	minMigrationRetry = 10 * time.Second
	maxMigrationRetry = 10 * time.Minute
	// maxRememberedFailures bounds api.Guest.FailedOn.
	maxRememberedFailures = 100
)

// isOutcomeStored reports whether the outcome of the guest's last attempt is in a stored blueprint, so
// that its record may be replaced.
func (p *plan) isOutcomeStored(g *api.Guest) bool {
	return g.Migration == nil || p.in.assumeVerified || p.isStored(g.Migration.ProgressAt)
}

// migrationAddress returns where the node receives guests. Simulated nodes have only loopback addresses.
func (n *node) migrationAddress() string { return cmp.Or(n.now.Address, n.in.Loopback) }

// countMigrations returns how many migrations the node takes part in.
func (n *node) countMigrations() int {
	return len(n.selectPlacements(func(pl *api.BlueprintPlacement) bool { return pl.Declared() && pl.InMigration() }))
}

// destinationChooser returns a chooser for the next node of the guest at source. busy also
// excludes the nodes that are unsuitable only for now.
func (p *plan) destinationChooser(k *moduleState, source site, avoid []string, busy bool) *chooser {
	pl := source.placement()
	m, id, from := p.versionOf(pl), pl.Guest, source.n.in.Seen.Profile.Hypervisor
	if where := k.desired.Place.Where; !maps.Equal(where, m.Place.Where) { // the guest may be leaving for the new labels
		m = new(*m)
		m.Place.Where = where
	}
	return p.guestChooser(k, m, func(n *node) rejection {
		at := slices.IndexFunc(n.now.Placements, func(o api.BlueprintPlacement) bool { return o.Guest == id && !o.Gone() })
		switch {
		case n == source.n:
			return hostsGuest
		case n.in.Held || n.in.Unchecked:
			return nodeHeld
		case n.migrationAddress() == "":
			return addressMissing
		case at >= 0 && busy, busy && n.countMigrations() >= maxMigrations, slices.Contains(avoid, n.now.ID):
			return busyMigrating
		}
		return n.hypervisorReason(m, from)
	})
}

// migrationBlocker returns why a running guest on node n has nowhere to go, or "".
func (p *plan) migrationBlocker(n *node) string {
	for at := range n.now.Placements {
		pl, s := &n.now.Placements[at], site{n, at}
		if k := p.moduleState(pl.Module); pl.Guest != "" && pl.Declared() && !pl.InMigration() && k.desired.Guest() != nil && s.guestState() == resource.GuestRunning {
			c := p.destinationChooser(k, s, nil, false)
			if _, ok := c.next(); !ok {
				return pl.Name + " cannot be migrated; " + c.explainShortage()
			}
		}
	}
	return ""
}

// startMigration begins an attempt to move g off its node, or reports why not. It returns false
// if waiting may not help: the node is unreachable, no node fits, or an attempt has failed.
func (p *plan) startMigration(k *moduleState, g *api.Guest, source site, reason departure) bool {
	n, pl := source.n, source.placement()
	about := n.subjectOf(pl)
	wait := func(format string, args ...any) {
		p.reportWait(about, "%s must leave %s (%s) but cannot be migrated yet: %s", g.Name, n.title(), reason, fmt.Sprintf(format, args...))
	}
	if n.isReachable() && source.lagsBehindMigration() {
		wait("waiting for its node to report the end of the previous migration")
		return true
	}
	if state := source.guestState(); state != resource.GuestRunning || n.in.Unchecked {
		if n.isReachable() && n.currentState(source.at) != nil {
			wait("the state of the guest is %s", state)
		} else {
			wait("%s", n.unavailableReason(pl, source.at))
		}
		return n.isReachable() && n.currentState(source.at) == nil
	}
	if failures := len(g.FailedOn); failures > 0 && g.Migration != nil {
		pause := backoff.Delay(minMigrationRetry, maxMigrationRetry, failures-1)
		if n.isForced() && reason == nodeDrained {
			return false
		} else if !p.in.assumeVerified && !p.hasPassed(g.Migration.ProgressAt.Add(pause)) {
			p.refuseGuest(g, about, "%s stays on %s: attempt %d to migrate it failed, and is repeated after %v: %s", g.Name, n.title(), failures, pause, g.Migration.Error)
			return true
		}
	}
	c := p.destinationChooser(k, source, g.FailedOn, true)
	if _, ok := c.next(); !ok && g.FailedOn != nil { // any but the last, and then any
		c = p.destinationChooser(k, source, g.FailedOn[len(g.FailedOn)-1:], true)
		if _, ok := c.next(); !ok {
			c = p.destinationChooser(k, source, nil, true)
		}
	}
	i, ok := c.next()
	switch {
	case !ok && !p.hasRoomLater(k, source):
		advice := ""
		if reason == nodeDrained {
			advice = "; to stop it instead, drain with --force"
		}
		p.refuseGuest(g, about, "%s must leave %s (%s) but cannot be migrated; %s%s", g.Name, n.title(), reason, p.destinationChooser(k, source, nil, false).explainShortage(), advice)
		return false
	case !ok || n.countMigrations() >= maxMigrations || !p.isOutcomeStored(g):
		wait("waiting for other migrations to end")
		return true
	}
	if reason := p.stopPlacement(forMigration, source.ref(), ""); reason != "" {
		wait("%s", reason)
		return true
	}
	to := p.addSite(k, g, i, p.versionOf(pl), api.BlueprintPlacement{Replaces: pl.ID, RestartRequested: pl.RestartRequested})
	made := to.placement()
	made.Secrets, made.Unverified = pl.Secrets, nil
	n.editPlacement(source.at).State = api.PlacementMoving
	p.changeGuest(g, func() {
		g.Migration = &api.MigrationAttempt{State: api.MigrationPreparing, Reason: reason.String(), Attempt: len(g.FailedOn) + 1, ProgressAt: p.in.CreatedAt,
			Source:      api.MigrationEnd{Node: n.now.ID, Placement: pl.ID},
			Destination: api.MigrationEnd{Node: to.n.now.ID, Placement: made.ID, Address: to.n.migrationAddress(), Action: resource.MigrationStart}}
	})
	p.reportDone(about, "%s is migrated live from %s to %s: %s", g.Name, n.title(), to.n.title(), reason)
	p.followMigration(g)
	return true
}

// hasRoomLater reports whether a node could take the guest at source once other migrations, or
// the guest's own earlier attempt, have left it.
func (p *plan) hasRoomLater(k *moduleState, source site) bool {
	_, ok := p.destinationChooser(k, source, nil, false).next()
	return ok || slices.ContainsFunc(k.all, func(r ref) bool {
		n, pl := p.at(r)
		return pl.Guest == source.placement().Guest && pl.State == api.PlacementRemoved && !pl.Gone() && n.isReachable() && !n.isGone()
	})
}

const sourceLostError = "the source was lost"

// An attempt advances one migration during one plan.
type attempt struct {
	*plan
	g                   *api.Guest
	source, destination site
	sent, received      resource.GuestStatus // what each end has reported about this attempt
}

func (p *plan) newAttempt(g *api.Guest) *attempt {
	m := g.Migration
	a := &attempt{plan: p, g: g, source: p.findSite(m.Source.Node, m.Source.Placement), destination: p.findSite(m.Destination.Node, m.Destination.Placement)}
	for s, status := range map[site]*resource.GuestStatus{a.source: &a.sent, a.destination: &a.received} {
		if seen := s.seen(); seen != nil && seen.Guest != nil && seen.Guest.Attempt == m.Destination.Placement {
			*status = *seen.Guest
		}
	}
	return a
}

func (p *plan) followMigration(g *api.Guest) {
	a := p.newAttempt(g)
	if n, _ := p.claimant(p.moduleState(g.Module), g); n != nil {
		p.reportWait(p.subjectOfGuest(g), "the migration of %s cannot go on: %s says that it has the guest; see muster admin recovery show", g.Name, n.title())
		return
	}
	for _, s := range []site{a.source, a.destination} {
		if !s.hasEnded() && (s.n.keepsPlacements() || s.n.in.Held || s.n.in.Unchecked) {
			p.reportWait(p.subjectOfGuest(g), "the migration of %s cannot go on: the declaration of %s cannot be changed", g.Name, s.n.title())
			return
		}
	}
	for was := (*api.MigrationAttempt)(nil); g.IsMigrating() && was != g.Migration; {
		was = g.Migration
		a.step()
	}
	if !g.IsMigrating() {
		return
	}
	a.reportProgress()
	if !a.source.hasEnded() && p.isLeavingDNS(a.source.placement()) {
		p.stopPlacement(forMigration, a.source.ref(), "") // the withdrawal ends unless a step asks for it
	}
}

// step takes the attempt one step further, if it can.
func (a *attempt) step() {
	m := a.g.Migration
	gaveUp := a.sent.Step == resource.MigrationGivenUp || a.sent.Step == resource.MigrationReleased
	switch {
	case (a.received.Step == resource.MigrationDone && !a.runsAtSource() || a.sent.Step == resource.MigrationDone) && a.g.Placement != m.Destination.Placement:
		a.arrive()
	case m.State == api.MigrationCleaningUp:
		a.cleanUp()
	case a.sent.Step == resource.MigrationFailed:
		a.stay(lifecycle.SettleMigration, a.failure(), m.SourceLost)
	case a.source.isGone() && (a.destination.isGone() || a.received.Step == resource.MigrationFailed):
		a.stay(lifecycle.SettleMigration, sourceLostError, true)
	case m.State == api.MigrationRecovering:
	case m.State == api.MigrationPreparing && !gaveUp:
		if failure, aborts := a.abortReason(); aborts {
			a.stay(lifecycle.AbortMigration, failure, a.source.hasEnded())
		} else if a.received.Step == resource.MigrationPrepared {
			a.raise(lifecycle.SendGuest, func(m *api.MigrationAttempt) { m.Source.Action = resource.MigrationStart })
		}
	case (gaveUp || m.State == api.MigrationHandingOver) && (a.destination.isGone() || a.received.Step == resource.MigrationFailed):
		a.raise(lifecycle.RecoverGuest, func(m *api.MigrationAttempt) {
			m.Source.Action, m.SourceLost = resource.MigrationRecover, false
			m.Error = cmp.Or(a.received.Error, "the destination was lost") + "; the guest boots again at the source, whose local disks are as they were at the hand-over"
		})
	case m.State == api.MigrationHandingOver:
	case a.sent.Step == resource.MigrationReleased || gaveUp && a.source.isGone():
		a.raise(lifecycle.ReleaseGuest, func(m *api.MigrationAttempt) { m.Destination.Action = resource.MigrationFinish })
	case a.source.isGone(): // its word may have reached the destination, so ask
		a.raise(lifecycle.RecoverGuest, func(m *api.MigrationAttempt) {
			m.Destination.Action, m.Error, m.SourceLost = resource.MigrationCancel, sourceLostError, true
			if pl := a.destination.placement(); a.versionOf(pl).Guest().HasLocalDisks() {
				m.Destination.Action = resource.MigrationRecover // it then keeps a complete copy for a manual rescue, and does not boot it
			}
		})
	case m.State == api.MigrationCopying && !gaveUp:
		if m.WithProgress(&a.sent).CopiedMiB != m.CopiedMiB && a.isOverdue() {
			a.raise("", func(*api.MigrationAttempt) {})
		} else if failure, aborts := a.abortReason(); aborts {
			a.raise(lifecycle.AbortMigration, func(m *api.MigrationAttempt) {
				m.Source.Action, m.Error, m.SourceLost = resource.MigrationCancel, failure, a.source.hasEnded()
			})
		}
	}
}

// runsAtSource reports whether the source contradicts a destination that claims to have the guest.
// A source that was told to send and then lost its connection may have done so since its report.
func (a *attempt) runsAtSource() bool {
	seen := a.source.seen()
	if a.source.hasEnded() || seen == nil || seen.Guest == nil || seen.Guest.State != resource.GuestRunning {
		return false
	}
	return a.source.n.isReachable() || a.g.Migration.Source.Action == ""
}

func (a *attempt) isOverdue() bool {
	m := a.g.Migration
	return a.hasMissed(m.ProgressAt, lifecycle.MigrationTimeout(m.State))
}

// failure returns the error of an attempt that has failed at the source. It is empty after a
// cancellation.
func (a *attempt) failure() string {
	if m := a.g.Migration; m.State == api.MigrationCanceling || m.State == api.MigrationRecovering {
		return m.Error
	}
	return cmp.Or(a.sent.Error, a.received.Error, "the source gave no reason")
}

// abortReason reports whether the attempt should stop. failure is empty if it is only no longer
// wanted.
func (a *attempt) abortReason() (failure string, aborts bool) {
	m, desired := a.g.Migration, a.moduleState(a.g.Module).desired
	switch {
	case a.source.hasEnded():
		return sourceLostError, true
	case a.destination.hasEnded():
		return "the destination was lost", true
	case a.destination.n.isFrozen(): // the source does not know that its certificate is revoked
		return "the destination is " + string(a.destination.n.in.Registration), true
	case a.received.Step == resource.MigrationFailed:
		return cmp.Or(a.received.Error, "the destination gave no reason"), true
	case desired.Guest() == nil || a.departureReason(a.source.n, a.source.placement(), desired) == noDeparture || a.departureReason(a.destination.n, a.destination.placement(), desired) != noDeparture:
		return "", true
	case m.State == api.MigrationPreparing && !a.destination.n.isReachable():
		return "the destination disconnected", true
	case m.State == api.MigrationPreparing && !a.source.n.isReachable():
		return "the source disconnected", true
	}
	if seen := a.destination.n.currentState(a.destination.at); m.State == api.MigrationPreparing && seen != nil && seen.Failed {
		return cmp.Or(seen.Reason, "the destination could not apply its declaration"), true
	}
	if a.isOverdue() {
		return fmt.Sprintf("no progress for %v while %s", lifecycle.MigrationTimeout(m.State), m.State), true
	}
	return "", false
}

// raise applies an event and a change to the record. An empty event only records progress.
func (a *attempt) raise(e api.Event, change func(*api.MigrationAttempt)) {
	m := a.g.Migration.WithProgress(&a.sent)
	m.State, _ = lifecycle.ApplyMigration(m.State, e)
	m.ProgressAt = a.in.CreatedAt
	a.changeGuest(a.g, func() {
		change(&m)
		a.g.Migration = &m
	})
	a.reportDone(a.subjectOfGuest(a.g), "%s%s", a.describe(&m), reasonSuffix(m.Error))
}

func (a *attempt) describe(m *api.MigrationAttempt) string {
	title := func(s site, end api.MigrationEnd) string {
		if s.n == nil {
			return api.ShortID(end.Node)
		}
		return s.n.title()
	}
	text := fmt.Sprintf("the migration of %s from %s to %s is %s", a.g.Name, title(a.source, m.Source), title(a.destination, m.Destination), strings.ReplaceAll(string(m.State), "_", " "))
	if progress := m.Progress(); progress != "" {
		text += " (" + progress + ")"
	}
	return text
}

// arrive gives the guest to the destination, which has accepted it.
func (a *attempt) arrive() {
	if !a.destination.hasEnded() {
		pl := a.destination.n.editPlacement(a.destination.at)
		pl.State, pl.Replaces = api.PlacementPlaced, ""
		if a.destination.n.up[a.destination.at] = a.destination.n.isAvailable(pl, a.destination.at); a.destination.n.up[a.destination.at] {
			a.moduleState(pl.Module).available++
		}
	}
	a.raise(lifecycle.SettleMigration, func(m *api.MigrationAttempt) {
		a.g.Node, a.g.Placement, a.g.FailedOn = m.Destination.Node, m.Destination.Placement, nil
		m.Source.Action, m.Destination.Action = resource.MigrationFinish, ""
		m.Error, m.SourceLost = "", false
	})
}

// stay leaves the guest with the source, because the destination can no longer get it.
func (a *attempt) stay(e api.Event, failure string, sourceLost bool) {
	a.raise(e, func(m *api.MigrationAttempt) {
		m.Source.Action, m.Destination.Action = "", resource.MigrationCancel
		m.Error, m.SourceLost = failure, sourceLost
	})
}

// cleanUp ends the attempt once the end without the guest has deleted its copy. It does not wait
// long, because the guest cannot move again meanwhile.
func (a *attempt) cleanUp() {
	m := a.g.Migration
	other, step, e, reason := a.destination, a.received.Step, lifecycle.WithdrawMigration, "its migration was canceled"
	switch {
	case a.g.Placement == m.Destination.Placement:
		other, step, e, reason = a.source, a.sent.Step, lifecycle.EndMigration, "it has been migrated"
	case m.Error != "":
		e, reason = lifecycle.FailMigration, "its migration failed"
	}
	if !other.hasEnded() {
		if !step.IsFinal() && other.n.isReachable() && !a.isOverdue() {
			return
		}
		a.stopPlacement(forDiscard, other.ref(), reason)
	}
	if !a.source.hasEnded() {
		a.source.n.editPlacement(a.source.at).State = api.PlacementPlaced
	}
	a.raise(e, func(m *api.MigrationAttempt) {
		if m.Source.Action, m.Destination.Action = "", ""; e == lifecycle.FailMigration {
			a.g.FailedOn = append(slices.Clone(a.g.FailedOn[:min(len(a.g.FailedOn), maxRememberedFailures-1)]), m.Destination.Node)
		}
	})
}

// abandon ends an attempt of a restored database, whose guest has since left both ends.
func (a *attempt) abandon(reason string) {
	for _, s := range []site{a.source, a.destination} {
		if !s.hasEnded() && s.placement().ID != a.g.Placement {
			a.stopPlacement(forDiscard, s.ref(), reason)
		}
	}
	if a.g.Migration.State != api.MigrationCleaningUp {
		a.stay(lifecycle.SettleMigration, "", false)
	}
	a.raise(lifecycle.WithdrawMigration, func(m *api.MigrationAttempt) { m.Source.Action, m.Destination.Action = "", "" })
}

// reportProgress reports what the attempt waits for. It is about the source, whose drain or
// removal waits for it.
func (a *attempt) reportProgress() {
	m, about := a.g.Migration.WithProgress(&a.sent), a.subjectOfGuest(a.g)
	if a.source.n != nil {
		about = a.source.n.subjectOf(a.source.placement())
	}
	silent := a.source
	if m.State == api.MigrationHandingOver || m.State == api.MigrationRecovering && m.Source.Action != resource.MigrationRecover {
		silent = a.destination
	}
	switch {
	case !a.isOverdue() || silent.n == nil:
		a.reportWait(about, "%s", a.describe(&m))
	case silent.hasEnded():
		a.refuseGuest(a.g, about, "%s and has stalled: %s", a.describe(&m), a.copyWait(silent.ref()).String())
	default:
		a.refuseGuest(a.g, about, "%s and has stalled: %s has not answered for %v, and the guest may be paused; repair that node, or expunge and fence it", a.describe(&m), silent.n.title(), lifecycle.MigrationTimeout(m.State))
	}
}

// wasMigrating reports whether a placement was last seen during a migration, when its health says
// nothing about its guest.
func wasMigrating(was *SeenPlacement) bool { return was.Guest != nil && was.Guest.Attempt != "" }

// previewGuest returns what an agent would report about a placement of g if all went well.
func previewGuest(g *api.Guest, placementID string) *resource.GuestStatus {
	s := &resource.GuestStatus{State: resource.GuestRunning}
	if !g.IsMigrating() {
		return s
	}
	m := g.Migration
	arrives := m.Source.Action == resource.MigrationStart || m.Source.Action == resource.MigrationFinish || m.State == api.MigrationHandingOver
	switch s.Attempt, s.Step = m.Destination.Placement, resource.MigrationFailed; {
	case arrives:
		s.Step = resource.MigrationDone
	case m.State == api.MigrationPreparing:
		s.Step = resource.MigrationPrepared
	}
	if arrives != (placementID == m.Destination.Placement) {
		s.State = resource.GuestStopped
	}
	return s
}
