package planner

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
)

// The clients of a module are the placements whose templates list its placements, as in module.db.addresses.
// A placement that leaves by choice first leaves those lists, as it leaves DNS, and stops only once its
// clients have the new list. From then on it uses the disruption budget as if it had stopped. It returns to
// the lists as soon as no step asks for its stop. Its own peers list it for as long as it runs.

// clientBlocker takes the placements of stop s out of their clients' lists. It returns the first reason why
// one of them may not stop yet, or "".
func (p *plan) clientBlocker(s stop) (first string) {
	if s.cause.dns == "" || s.cause.effect == noEffect || s.n.isForced() {
		return ""
	}
	for _, at := range s.indexes {
		isDesired := p.moduleState(s.n.planned.Placements[at].Module).desired != nil
		if p.stops(s, placementRef{s.n.index, at}) && s.n.needsBudget(at) && isDesired {
			first = cmp.Or(first, p.awaitClients(s, at))
		}
	}
	return first
}

// awaitClients returns the client for which the placement at the given index of stop s waits, as a reason, or "".
func (p *plan) awaitClients(s stop, at int) (first string) {
	pl := &s.n.planned.Placements[at]
	mod := p.moduleState(pl.Module)
	clients := p.findClients(s, mod)
	isPeer := func(r placementRef) bool { _, client := p.resolve(r); return client.Module == mod.name }
	staysListed := s.cause.dns == api.WithdrawForRestart
	if staysListed { // peers would wait for each other, because a restart may be how they get the list
		clients = slices.DeleteFunc(clients, isPeer)
	}
	if len(clients) == 0 {
		return ""
	}
	l := leaver{n: s.n, pl: *pl, live: p.liveMembers(s, mod), staysListed: staysListed}
	if len(l.live) == 0 {
		return "" // the clients have nowhere else to go, so waiting would only lengthen the outage
	}
	hasOthers := slices.ContainsFunc(clients, func(r placementRef) bool { return !isPeer(r) })
	mayUnlist := hasOthers && !staysListed && !p.input.previewSkipsWaits
	// Of two stops of one placement, such as a drain and a scale-down, the first in each pass gives the cause.
	isFirstStop := cmp.Or(p.unlisted[placementRef{s.n.index, at}], s.cause.dns) == s.cause.dns
	if mayUnlist && isFirstStop && pl.Unlisted != s.cause.dns {
		p.unlist(s, at)
	}
	for _, r := range clients {
		reason, needsPerson := p.clientWait(&l, r)
		if needsPerson {
			return reason
		}
		if !p.input.previewSkipsWaits {
			first = cmp.Or(first, reason)
		}
	}
	return first
}

// findClients returns the running placements that list those of the module, except the ones that stop s stops.
func (p *plan) findClients(s stop, mod *moduleState) (all []placementRef) {
	readers := map[string]bool{} // by module name
	for v, m := range p.versions {
		if p.inputsOf(m).listKey(mod.name) != "" {
			readers[v.name] = true
		}
	}
	for _, name := range sortedKeys(readers) {
		for _, r := range p.moduleState(name).placements {
			_, pl := p.resolve(r)
			inputs := p.inputsInUse(pl)
			isClient := pl.Declared() && inputs != nil && inputs.listKey(mod.name) != ""
			if isClient && !p.stops(s, r) {
				all = append(all, r)
			}
		}
	}
	return all
}

// stops reports whether stop s takes placement r down. A drain also covers placements that keep running.
func (p *plan) stops(s stop, r placementRef) bool {
	_, pl := p.resolve(r)
	keepsRunning := s.cause.effect == pause && p.runsWhileDrained(pl)
	return r.node == s.n.index && slices.Contains(s.indexes, r.at) && !keepsRunning
}

// liveMembers returns, by ID, the placements of the module that go on serving after stop s. Those that are
// not yet reliable count only if none is, because one that has just been started may not answer its clients yet.
func (p *plan) liveMembers(s stop, mod *moduleState) map[string]*api.BlueprintPlacement {
	serving, reliable := map[string]*api.BlueprintPlacement{}, map[string]*api.BlueprintPlacement{}
	for _, r := range mod.placements {
		n, pl := p.resolve(r)
		staysListed := pl.Declared() && pl.Unlisted == "" && !p.stops(s, r)
		if staysListed && n.isServing(r.at) {
			serving[pl.ID] = pl
		}
		if staysListed && mod.desired != nil && p.isReliable(mod, n, r.at) {
			reliable[pl.ID] = pl
		}
	}
	if len(reliable) > 0 {
		return reliable
	}
	return serving
}

// unlist takes the placement at the given index of stop s out of its clients' lists.
func (p *plan) unlist(s stop, at int) {
	n, cause := s.n, s.cause.dns
	mod := p.moduleState(n.planned.Placements[at].Module)
	if e := mod.evidence; e != nil {
		p.excludeFromEvidence(e, mod, n, at)
		e.disrupted[n.index] = true
	}
	if cause == api.WithdrawForRemoval {
		mod.countRemoval(n)
	} else {
		p.markUnavailable(n)
	}
	pl := n.editPlacement(at)
	pl.Unlisted = cause
	p.unlisted[placementRef{n.index, at}] = cause
	mod.markChanged(n.index)
	p.reportDone(n.subjectOf(pl), placementUnlisted, pl.Name, n.title())
}

// keepUnlisted notes that the placements of stop s are still to stop, whatever the stop waits for now. That
// does not apply to one whose clients have no other live member left.
func (p *plan) keepUnlisted(s stop) {
	for _, at := range s.indexes {
		pl := &s.n.planned.Placements[at]
		if pl.Unlisted != "" && s.cause.effect != restart && len(p.liveMembers(s, p.moduleState(pl.Module))) > 0 {
			r := placementRef{s.n.index, at}
			p.unlisted[r] = cmp.Or(p.unlisted[r], s.cause.dns, pl.Unlisted)
		}
	}
}

// relist clears Unlisted on each placement that has stopped, or is no longer to stop.
func (p *plan) relist() {
	byPosition := func(a, b placementRef) int { return cmp.Or(cmp.Compare(a.node, b.node), cmp.Compare(a.at, b.at)) }
	for _, r := range slices.SortedFunc(maps.Keys(p.unlisted), byPosition) {
		n, pl := p.resolve(r)
		if pl.Declared() && p.unlisted[r] != "" {
			continue
		}
		if pl.Declared() || len(p.report.Done) == 0 {
			p.reportDone(n.subjectOf(pl), placementRelisted, pl.Name, n.title())
		}
		n.editPlacement(r.at).Unlisted = ""
		p.moduleState(pl.Module).markChanged(r.node)
	}
}

// leavingBackend returns the name of a replica that must leave node n before a drain stops one of its clients
// there, or "". That stop would take the room in the budget which the other clients need to get the new list.
func (p *plan) leavingBackend(n *node) string {
	if n.isForced() || p.input.previewSkipsWaits {
		return ""
	}
	for at := range n.planned.Placements {
		backend := &n.planned.Placements[at]
		isClient := func(pl *api.BlueprintPlacement) bool {
			inputs := p.inputsInUse(pl)
			if inputs == nil || pl.Module == backend.Module || !p.stopsForDrain(pl) {
				return false
			}
			return p.moduleState(pl.Module).minimum > 0 && slices.Contains(inputs.interrupting, backend.Module)
		}
		if backend.State == api.PlacementMoving && n.anyPlacement(isClient) {
			return backend.Name
		}
	}
	return ""
}

// hasWaitingBackend reports whether a placement on node n can stop only after its clients have got a new list.
func (p *plan) hasWaitingBackend(n *node) bool {
	isUnlisted := func(pl *api.BlueprintPlacement) bool { return pl.Declared() && pl.Unlisted != "" }
	return n.anyPlacement(isUnlisted) || p.leavingBackend(n) != ""
}

// A leaver is a placement that waits for its clients before it stops.
type leaver struct {
	n    *node
	pl   api.BlueprintPlacement             // as it was before this pass
	live map[string]*api.BlueprintPlacement // see liveMembers
	// staysListed is set for a restart, which waits only for the clients that know no other live member.
	staysListed bool
}

// clientWait returns why leaver l must wait for client r, or "". A client that is about to get the new list
// holds it until then. One that is not holds it only if it would be left without a live address.
func (p *plan) clientWait(l *leaver, r placementRef) (reason string, needsPerson bool) {
	n, pl := p.resolve(r)
	isDown := n.currentReport(r.at) != nil && !n.needsBudget(r.at)
	if isDown || n.isUnapproved() || n.input.Held {
		return "", false
	}
	key := p.inputsInUse(pl).listKey(l.pl.Module)
	isCurrent, hasLive := p.inspectList(l, r, key)
	isPeer := pl.Module == l.pl.Module
	client := n.nameOf(pl) + " on " + n.title()
	listIsComing := "waiting for " + client + " to get the new list of " + l.pl.Module
	if !isPeer && p.isTakingList(n, r.at, key) {
		return listIsComing, false
	}
	if hasLive && !isPeer && !p.confirmKnownMember(l, pl, key) {
		return "waiting to confirm the health of " + l.pl.Module, false
	}
	isOnlyOther := len(l.live) == 1 && l.live[pl.ID] != nil
	isServedPeer := isPeer && (hasLive || isOnlyOther)
	canDoWithout := isServedPeer || l.staysListed && hasLive
	if isCurrent || canDoWithout {
		return "", false
	}
	obstacle, command := p.listObstacle(n, r.at, key)
	switch {
	case obstacle == "" && !n.input.Disconnected:
		return listIsComing, false
	case hasLive:
		return "", false
	case !n.input.Disconnected:
		resume := remedy{"resume it", command}
		p.reportNeed(l.n.subjectOf(&l.pl), api.AttentionPlanWaiting, resume, clientHoldsStop, l.pl.Name, l.n.title(), client, obstacle)
		return fmt.Sprintf("%s knows no other live address of %s, and %s", client, l.pl.Module, obstacle) + resume.withCommand(), true
	case p.hasPassed(n.input.LastContact.Add(reconnectTimeout)):
		return "", false
	}
	return fmt.Sprintf("%s knows no other live address of %s, and is disconnected; it is left behind after %v of silence",
		client, l.pl.Module, reconnectTimeout), false
}

// isTakingList reports whether the node's placement at the given index has been given a new list with the given key,
// and its agent is about to apply that. Until then, nothing is known about the list that the placement uses.
// An agent that has missed the rollout's deadline is no longer waited for in this way.
func (p *plan) isTakingList(n *node, at int, key string) bool {
	pl := &n.planned.Placements[at]
	if !n.isReachable() || n.isConfigPaused() || n.currentReport(at) != nil {
		return false
	}
	deadline := p.versionOf(pl).Rollout.DeadlineTime()
	wasGiven := func(c api.InputChange) bool {
		return c.Name == key && !c.AppliedAt.IsZero() && !p.hasMissed(c.AppliedAt, deadline)
	}
	return slices.ContainsFunc(pl.Changes, wasGiven) && !n.isStartReverted(pl)
}

// confirmKnownMember reports whether client pl can rely on its list with the given key while leaver l is down. If that
// list is outdated, one of its live members must have just answered a probe, and confirmKnownMember requests that.
// The probes for the module's minimum do not show it, because members that the client does not know can satisfy them.
func (p *plan) confirmKnownMember(l *leaver, pl *api.BlueprintPlacement, key string) bool {
	isPending := func(c api.InputChange) bool { return c.Name == key && !isInEffect(pl, c) }
	if !slices.ContainsFunc(pl.Changes, isPending) {
		return true
	}
	var unconfirmed []*node
	for _, member := range p.membersOf(pl.Inputs[key]) {
		if l.live[member.ID] == nil {
			continue
		}
		n := p.findNode(member.Node)
		if n.hasFreshProbe() {
			return true
		}
		unconfirmed = append(unconfirmed, n)
	}
	for _, n := range unconfirmed[:min(len(unconfirmed), spareProbes)] {
		p.requestProbe(n)
	}
	return false
}

// inspectList looks at the list, with the given key, that client r uses. isCurrent says that the client is known
// to run with a list that lacks leaver l. hasLive says that its list has a live member.
func (p *plan) inspectList(l *leaver, r placementRef, key string) (isCurrent, hasLive bool) {
	n, pl := p.resolve(r)
	isLive := func(id string) bool { return l.live[id] != nil && id != pl.ID }
	if digest, isPinned := pl.Inputs[key]; isPinned {
		if c, hasFailed := p.failedList(n, r.at, key); hasFailed {
			digest = c.From
		}
		members := p.membersOf(digest)
		hasLive = slices.ContainsFunc(members, func(m api.GroupMember) bool { return isLive(m.ID) })
		hasLeaver := slices.ContainsFunc(members, func(m api.GroupMember) bool { return m.ID == l.pl.ID })
		return hasLive && !hasLeaver && n.currentReport(r.at) != nil, hasLive
	}
	// The list is part of each declaration. If the node has not applied the newest, it may lack the replacement.
	s := n.seen()
	isApplied := s != nil && s.Reconciled >= n.planned.Generation && !n.isConfigPaused()
	for id, member := range l.live {
		isKnown := isApplied || member.Replaces != l.pl.ID
		hasLive = hasLive || isLive(id) && isKnown
	}
	return isApplied && l.pl.Unlisted != "", hasLive
}

// failedList returns the change of the list with the given key, if the node's placement at the given index has been
// given that list and could not be applied. After a failed reload, for example, its process still uses the earlier
// list. A forced rollout ignores such a failure.
func (p *plan) failedList(n *node, at int, key string) (c api.InputChange, hasFailed bool) {
	pl, seen := &n.planned.Placements[at], n.currentReport(at)
	if seen == nil || !seen.Failed {
		return c, false
	}
	i := slices.IndexFunc(pl.Changes, func(c api.InputChange) bool { return c.Name == key && isInEffect(pl, c) })
	if i < 0 {
		return c, false
	}
	mr := p.moduleState(pl.Module).findRollout(pl.Changes[i].Rollout)
	return pl.Changes[i], mr != nil && mr.isRollingOut() && !mr.isForced()
}

// listObstacle says what keeps the client at the given index of node n from getting a new list with the given key, and
// which command ends that. Both are "" if the list is on its way.
func (p *plan) listObstacle(n *node, at int, key string) (obstacle, command string) {
	pl := &n.planned.Placements[at]
	if n.isConfigPaused() {
		return configPausedReason, "machine config resume " + n.planned.ID
	}
	i := slices.IndexFunc(pl.Changes, func(c api.InputChange) bool { return c.Name == key })
	if i < 0 {
		return "", ""
	}
	mr := p.moduleState(pl.Module).findRollout(pl.Changes[i].Rollout)
	if mr == nil {
		return "", ""
	}
	_, isUnapplied := p.failedList(n, at, key)
	hasFailed := isUnapplied || mr.isOnHold() && mr.rollout.FailedPlacement == pl.ID
	if isInEffect(pl, pl.Changes[i]) && !hasFailed {
		return "", ""
	}
	command = "rollout resume " + mr.rollout.ID
	switch {
	case pl.Changes[i].Undone:
		return "its new list was rolled back", command
	case mr.isOnHold():
		return describeRollout(mr.rollout) + " is " + string(mr.rollout.State), command
	case mr.rollout.State == api.RolloutStalled, mr.isIdle() && p.hasMissed(mr.rollout.ProgressAt, minStallTime+p.maxDNSWait()):
		return describeRollout(mr.rollout) + " cannot restart it", command + " --force --reason REASON"
	}
	return "", ""
}

// confirmRemaining returns why pl must not yet get a list from which a leaving placement is missing, or "". A member
// that remains must have just answered a probe, because its node may have died unnoticed since the other began to leave.
func (p *plan) confirmRemaining(mr *moduleRollout, pl *api.BlueprintPlacement) string {
	for _, c := range pl.Changes {
		mod := p.moduleStates[c.Name]
		if !mr.owns(c) || mod == nil || isInEffect(pl, c) {
			continue
		}
		if !p.anyPlacement(mod.placements, func(member *api.BlueprintPlacement) bool { return member.Unlisted != "" }) {
			continue
		}
		remaining := slices.DeleteFunc(slices.Clone(mod.placements), func(r placementRef) bool {
			n, member := p.resolve(r)
			return member.Unlisted != "" || !n.isServing(r.at)
		})
		if slices.ContainsFunc(remaining, func(r placementRef) bool { return p.nodes[r.node].hasFreshProbe() }) {
			continue
		}
		for _, r := range remaining[:min(len(remaining), spareProbes)] {
			p.requestProbe(&p.nodes[r.node])
		}
		return "waiting to confirm the health of " + mod.name
	}
	return ""
}

// isCutOff reports whether one of the lists that the rollout changes for pl has no running member left, although
// its module has one that is up. A new member that has taken the address and port of a listed one counts as that one.
func (p *plan) isCutOff(mr *moduleRollout, pl *api.BlueprintPlacement) bool {
	return slices.ContainsFunc(pl.Changes, func(c api.InputChange) bool {
		mod := p.moduleStates[c.Name]
		if !mr.owns(c) || mod == nil || mod.available == 0 {
			return false
		}
		listed := p.membersOf(pl.Inputs[c.Name])
		hasListedAddress := func(member api.GroupMember) bool {
			return slices.ContainsFunc(listed, func(m api.GroupMember) bool {
				return m.Node == member.Node && m.Address == member.Address && m.Port == member.Port
			})
		}
		if slices.ContainsFunc(p.membersOf(c.To), hasListedAddress) {
			return false
		}
		return !p.anyPlacement(mod.placements, func(member *api.BlueprintPlacement) bool {
			return member.Declared() && slices.ContainsFunc(listed, func(m api.GroupMember) bool { return m.ID == member.ID })
		})
	})
}

// listKey returns the key of api.BlueprintPlacement.Inputs under which the version lists the placements of the
// named module, or "" if it does not list them.
func (inputs *moduleInputs) listKey(name string) string {
	switch {
	case slices.Contains(inputs.lists, name):
		return name
	case name == inputs.version.Name && slices.Contains(inputs.lists, module.Peers):
		return module.Peers
	}
	return ""
}
