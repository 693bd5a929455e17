package planner

import (
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
)

// This file takes a rollout through its groups of nodes, one after the other; see module.Rollout.Order. Whatever
// gives a placement a rollout's change asks groupWait first, and startNodes does the like for reboots.

// parseOrder returns the selectors of a valid order.
func parseOrder(order []string) (all []module.Selector) {
	for _, text := range order {
		all = append(all, module.NewSelector(text))
	}
	return all
}

// groupIn returns the index of the first selector that matches the node, or len(order).
func (n *Node) groupIn(order []module.Selector) int {
	if i := slices.IndexFunc(order, n.matches); i >= 0 {
		return i
	}
	return len(order)
}

// groupOf returns the index of the rollout's group to which node n belongs. n.input must not be nil.
func (mr *moduleRollout) groupOf(n *node) int {
	if mr.order == nil {
		mr.order = parseOrder(mr.rollout.Groups)
	}
	return n.input.groupIn(mr.order)
}

// holdsBackGroups reports whether some group has yet to get its turn. A revocation waits for no group.
func (mr *moduleRollout) holdsBackGroups() bool {
	r := mr.rollout
	if !mr.isRollingOut() || r.Forced || r.Revokes {
		return false
	}
	return r.Group < len(r.Groups)
}

// isEarly reports whether node n belongs to a group whose turn has not come.
func (mr *moduleRollout) isEarly(n *node) bool {
	return mr.holdsBackGroups() && n.input != nil && mr.groupOf(n) > mr.rollout.Group
}

// groupWait returns why node n must not get the rollout's change before other nodes, or "".
func (p *plan) groupWait(mr *moduleRollout, n *node) string {
	if !mr.isEarly(n) {
		return ""
	}
	if mr.isOnHold() {
		return mr.holdReason()
	}
	if mr.groupReason == "" {
		mr.groupReason = mr.rollout.Groups[mr.rollout.Group] + " goes first"
		if obstacle := p.inspectGroup(mr).obstacle; obstacle != "" {
			mr.groupReason += ", and " + obstacle
		}
	}
	return mr.groupReason
}

// advanceGroups gives the next group its turn once the current one is verified. It must run after trackInputs, because
// a placement looks updated until the inputs that change with its version are recorded.
func (p *plan) advanceGroups(mr *moduleRollout) {
	r := mr.rollout
	about := subject{module: r.Module, rollout: r.ID}
	if order := mr.mod.desired.Rollout.Order; !mr.changesVersion() && mr.isRollingOut() && !slices.Equal(order, r.Groups) {
		r.Groups, r.Group = order, 0
		mr.order, p.rolloutsChanged = nil, true
		p.reportDone(about, orderChanged, describeRollout(r))
	}
	for mr.holdsBackGroups() && r.State.Running() {
		group := p.inspectGroup(mr)
		if group.obstacle != "" {
			return
		}
		if group.isEmpty {
			p.reportDone(about, groupEmpty, describeRollout(r), r.Groups[r.Group])
		} else {
			p.reportDone(about, groupVerified, describeRollout(r), r.Groups[r.Group])
		}
		r.Group++
		p.rolloutsChanged = true
	}
}

// A groupState says how far a rollout has come with one group.
type groupState struct {
	obstacle string // what keeps the group from being verified, or ""
	isEmpty  bool   // the rollout changes nothing in the group
}

// inspectGroup returns the state of the group whose turn it is. It prefers an obstacle that may need an operator.
func (p *plan) inspectGroup(mr *moduleRollout) groupState {
	mod, obstacle, isEmpty := mr.mod, "", true
	isMember := func(n *node) bool {
		isLeaving := n.input == nil || n.hasLeftFleet() || n.input.Policy == api.PolicyGracefulRemove
		return !isLeaving && mr.groupOf(n) == mr.rollout.Group
	}
	hasPlacement := map[int]bool{} // by the index of the node
	for _, r := range mod.placements {
		n, pl := p.resolve(r)
		if pl.HasEnded() || !isMember(n) {
			continue
		}
		hasPlacement[r.node] = true
		if !mr.covers(pl) || n.isStoppedByOperator(pl) {
			continue
		}
		isEmpty = false
		if !p.holdsUpGroup(mr, n, pl) {
			continue
		}
		if reason := p.deferReason(mr, n, pl); reason != "" {
			return lacking(n, reason)
		}
		if obstacle == "" {
			obstacle = fmt.Sprintf("%s on %s has yet to be verified", pl.Name, n.title())
		}
	}
	if mod.desired.Place.Replicas > 0 && isEmpty {
		return p.inspectHosts(mr, isMember)
	}
	// Replicas can run anywhere, but any other module has to be tried on each node that it selects.
	if !mr.changesVersion() || mod.desired.Place.Replicas > 0 || !p.changesWorkload(mr) {
		return groupState{obstacle: obstacle, isEmpty: isEmpty}
	}
	for i := range p.nodes {
		n := &p.nodes[i]
		if hasPlacement[i] || !isMember(n) || !p.expectsPlacement(n, mod.desired) {
			continue
		}
		if reason := n.ineligibleReason(mod.desired); reason != nil {
			return lacking(n, fmt.Sprint("its node is ", reason))
		}
		if !n.isReachable() {
			return lacking(n, "its node is disconnected")
		}
		obstacle, isEmpty = fmt.Sprintf("%s has yet to be placed on %s", mod.name, n.title()), false
	}
	return groupState{obstacle: obstacle, isEmpty: isEmpty}
}

// inspectHosts returns the state of a group without replicas. It waits for a node that is away, because it may be empty
// only because its replica has left that node. Labels and values belong to other nodes, so they do not wait for it.
func (p *plan) inspectHosts(mr *moduleRollout, isMember func(*node) bool) groupState {
	isForAll := mr.changesVersion() || mr.changesSecret()
	if !isForAll || mr.rollout.RollbackOf != "" || !p.changesWorkload(mr) {
		return groupState{isEmpty: true}
	}
	for i := range p.nodes {
		switch n := &p.nodes[i]; {
		case !isMember(n) || !selectsNode(mr.mod.desired, n.input):
		case n.input.Policy == api.PolicyQuiesce:
			return lacking(n, "its node is "+describePolicy(n.input.Policy))
		case n.input.Disconnected:
			return lacking(n, "its node is disconnected")
		}
	}
	return groupState{isEmpty: true}
}

// lacking returns the state of a group that cannot be verified on node n. It says how an operator gets past that.
func lacking(n *node, reason string) groupState {
	text := fmt.Sprintf("the change cannot be tried on %s: %s; bring the node back, or label it out of the group", n.title(), reason)
	return groupState{obstacle: text}
}

// holdsUpGroup reports whether the later groups have to wait for placement pl, on node n.
func (p *plan) holdsUpGroup(mr *moduleRollout, n *node, pl *api.BlueprintPlacement) bool {
	m := mr.mod.desired
	isUnverified := pl.Unverified != nil && !mr.isVerifyingOther(pl)
	switch {
	case mr.changesVersion() && !n.isSelected(pl, m):
		return m.Copies() == 0 // its removal is the change, whereas a replica or a guest moves on to another node
	case mr.isAutomatic():
		// A list often changes because a node has failed, and the other nodes need it all the more then.
		if !pl.Declared() || p.deferReason(mr, n, pl) != "" {
			return false
		}
		isUntouched := !mr.isUpdated(pl) && !mr.hasChanged(pl)
		return isUntouched || pl.Unverified != nil && p.isJudged(mr, n, pl)
	case !mr.isUpdated(pl):
		return true
	case mr.rollout.RollbackOf != "" || !p.changesWorkload(mr):
		// The workload is known to work, so a placement that already has it has nothing to prove, even if it is stopped.
		return isUnverified
	}
	// A stop ends a placement's verification without a verdict.
	return pl.IsSuspended() || isUnverified
}

// expectsPlacement reports whether module m, which has no replicas, belongs on node n, now or once the node is back.
func (p *plan) expectsPlacement(n *node, m *module.Module) bool {
	ineligible, deferred := n.eligibility(m)
	if ineligible != nil && !deferred {
		return false
	}
	if !selectsNode(m, n.input) || p.unmetRequirement(n, m) != nil {
		return false
	}
	return !m.Place.EachDisk || p.misfitReason(n, m) == nil
}

// emptyGroups returns the selectors of the order of m that match none of the nodes on which m runs. staying holds the
// placements that m keeps. The result is nil if m has nowhere to run, which is reported in another way. It includes
// those of missingExclusions.
func (p *plan) emptyGroups(m *module.Module, staying []placementRef) (empty []string) {
	if m == nil || len(m.Rollout.Order) == 0 {
		return nil
	}
	order, isUsed := parseOrder(m.Rollout.Order), map[int]bool{}
	if m.Place.Replicas > 0 && len(staying) > 0 {
		for _, r := range staying {
			isUsed[p.nodes[r.node].input.groupIn(order)] = true
		}
	} else {
		for i := range p.nodes {
			n := &p.nodes[i]
			if n.input != nil && !n.hasLeftFleet() && selectsNode(m, n.input) {
				isUsed[n.input.groupIn(order)] = true
			}
		}
	}
	for i, text := range m.Rollout.Order {
		switch {
		case len(isUsed) == 0:
		case !isUsed[i]:
			empty = append(empty, text)
		default:
			empty = append(empty, p.missingExclusions(m, order[i])...)
		}
	}
	return empty
}

// missingExclusions returns selectors for what a group of m's order excludes in vain, such as "evn=prod" for the group
// "evn!=prod". A negated term is probably mistyped if no node has its label, or if the group takes all nodes of m.
func (p *plan) missingExclusions(m *module.Module, group module.Selector) (missing []string) {
	for _, term := range group.Terms() {
		if !term.Negated {
			continue
		}
		isKnown, takesAll := term.Key == "host" || term.Key == "serial", true
		for i := range p.nodes {
			n := &p.nodes[i]
			if n.input == nil || n.hasLeftFleet() {
				continue
			}
			isKnown = isKnown || n.input.Labels[term.Key] != ""
			if selectsNode(m, n.input) && !n.input.matches(group) {
				takesAll = false
			}
		}
		switch {
		case isKnown && !takesAll:
		case len(term.Values) == 0:
			missing = append(missing, term.Key)
		default:
			for _, value := range term.Values {
				missing = append(missing, term.Key+"="+value)
			}
		}
	}
	return missing
}

// advanceGroups gives the next group its turn once the rollout has finished with the current one. It returns what the
// later groups are waiting for, or "" if no group has to wait.
func (rr *rebootRollout) advanceGroups() string {
	r := rr.rollout
	for r.Group < len(r.Groups) && r.State.Running() && !r.Forced {
		if obstacle := rr.groupObstacle(); obstacle != "" {
			return r.Groups[r.Group] + " goes first, and " + obstacle
		}
		rr.reportDone(subject{}, groupVerified, describeRollout(r), r.Groups[r.Group])
		r.Group++
		rr.rolloutsChanged = true
	}
	return ""
}

// groupObstacle returns what keeps the group whose turn it is from being verified, or "". A skipped
// node is not waited for, but proves nothing either.
func (rr *rebootRollout) groupObstacle() (obstacle string) {
	r := rr.rollout
	var skipped *api.RolloutNode
	isProven := r.RollbackOf != "" // the earlier image is known to work
	for i := range r.Nodes {
		switch entry := &r.Nodes[i]; {
		case entry.Group != r.Group:
		case entry.Step == api.RebootSkipped:
			skipped = entry
		case entry.Step.Finished():
			isProven = true
		case entry.Step == api.RebootPending && rr.deferral(rr.findNode(entry.ID)) != "":
			return "node " + entry.Title + " cannot take its turn: " + rr.deferral(rr.findNode(entry.ID)).Describe() +
				"; bring it back, or end this rollout with muster rollout undo " + r.ID
		case obstacle == "":
			obstacle = "node " + entry.Title + " has yet to be verified"
		}
	}
	if obstacle == "" && skipped != nil && !isProven {
		return "none of its nodes was verified: node " + skipped.Title + " was skipped, because " + skipped.Reason +
			"; end this rollout with muster rollout undo " + r.ID
	}
	return obstacle
}
