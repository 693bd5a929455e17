package planner

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
)

// This file shows operators the rollouts and the disruption budget as the planner sees them.

// DescribeRollout returns the progress of rollout r in the target blueprint, and what the next plan
// reports about it. If the blueprint no longer has r, the result has no details. r may also be a
// rollout without an ID, from NextRollout.
func DescribeRollout(in Input, r api.Rollout) api.RolloutDetail {
	if r.ID == "" {
		return describeCurrent(in, r)
	}
	if in.Parent != nil {
		if i := slices.IndexFunc(in.Parent.Rollouts, func(o api.Rollout) bool { return o.ID == r.ID }); i >= 0 {
			return describeCurrent(in, in.Parent.Rollouts[i])
		}
	}
	return api.RolloutDetail{Rollout: r}
}

// DescribeUnrecorded describes a module that was removed and then deployed again, and so has
// returned to its old placements without a rollout. The result looks like a completed rollout
// without an ID. The result found is false if the named module is not in that situation.
func DescribeUnrecorded(in Input, name string) (d api.RolloutDetail, found bool) {
	p := loadPlan(&in, newInvalidDeclarations())
	mod := p.moduleStates[name]
	if mod == nil || mod.desired == nil || p.moduleRollouts[name] != nil {
		return d, false
	}
	mod.target = mod.desired.Version
	if p.needsRollout(mod) {
		return d, false
	}
	d = describeCurrent(in, api.Rollout{Kind: api.RolloutModule, State: api.RolloutCompleted, Module: name, To: api.Revision{Version: mod.target}})
	d.Total, d.Started, d.Verified = len(d.Placements), len(d.Placements), len(d.Placements)
	return d, true
}

// NextRollout returns the rollout that the next plan starts for a module, without an ID,
// and reports whether there is one.
func NextRollout(in Input, name string) (r api.Rollout, found bool) {
	if !slices.ContainsFunc(in.Modules, func(m module.Module) bool { return m.Name == name }) {
		return r, false
	}
	p := loadPlan(&in, newInvalidDeclarations())
	mod := p.moduleState(name)
	if mod.desired == nil {
		return r, false
	}
	mod.rollout, mod.target = p.moduleRollouts[name], mod.desired.Version
	if p.needsRollout(mod) {
		p.startRollout(mod)
		mod.rollout.ID = ""
		return *mod.rollout, true
	}
	p.loadInputRollouts()
	known := len(mod.inputRollouts)
	p.startInputRollbacks(mod)
	p.trackModule(mod)
	for _, mr := range mod.inputRollouts[known:] {
		if !mr.isAutomatic() {
			mr.rollout.ID = ""
			return *mr.rollout, true
		}
	}
	return r, false
}

// ChooseRollout returns the rollout of blueprint b that the name of a module stands for, or nil. That is the
// unfinished rollout of its version, or else one that needs an operator, an unfinished one or the latest. An
// automatic rollout counts only if it is stuck or was undone. b may be nil.
func ChooseRollout(b *api.Blueprint, name string) (chosen *api.Rollout) {
	rank := func(r *api.Rollout) int {
		switch {
		case r.Kind == api.RolloutModule && !r.State.Ended():
			return 4
		case r.State == api.RolloutHalted || r.State == api.RolloutPaused:
			return 3
		case r.Automatic && r.State != api.RolloutStalled && r.RollbackOf == "":
			return 0
		case !r.State.Ended():
			return 2
		}
		return 1
	}
	all := cmp.Or(b, new(api.Blueprint)).Rollouts
	for i := range all {
		r := &all[i]
		if r.Module != name || name == "" || rank(r) == 0 {
			continue
		}
		if chosen == nil || rank(r) > rank(chosen) {
			chosen = r
			continue
		}
		if rank(r) == rank(chosen) && !r.StartedAt.Before(chosen.StartedAt) {
			chosen = r
		}
	}
	return chosen
}

// RolloutsOfInputs returns the rollouts that filter f selects by its Inputs and Nodes.
func RolloutsOfInputs(in Input, f api.RolloutFilter) (all []api.Rollout) {
	names, nodes := strings.Split(f.Inputs, ","), setOf(strings.Split(f.Nodes, ","))
	isSelected := func(input string) bool {
		return slices.ContainsFunc(names, func(name string) bool {
			return input == name || strings.HasSuffix(name, ".") && strings.HasPrefix(input, name)
		})
	}
	next, report := Plan(in)
	ids := map[string]bool{}
	for i := range next.Nodes {
		n := &next.Nodes[i]
		if len(nodes) > 0 && !nodes[n.ID] {
			continue
		}
		for at := range n.Placements {
			for _, c := range n.Placements[at].Changes {
				ids[c.Rollout] = ids[c.Rollout] || !n.Placements[at].HasEnded() && isSelected(c.Name)
			}
		}
	}
	stored := cmp.Or(in.Parent, new(api.Blueprint)).Rollouts
	for _, r := range next.Rollouts {
		if !ids[r.ID] {
			continue
		}
		if i := slices.IndexFunc(stored, func(other api.Rollout) bool { return other.ID == r.ID }); i >= 0 {
			r = stored[i]
		} else {
			r.ID = "" // the planner has yet to start it
		}
		all = append(all, r)
	}
	in.Parent = &next // it has the placements that a label is about to bring
	p := loadPlan(&in, newInvalidDeclarations())
	for i := range p.nodes {
		n := &p.nodes[i]
		isFilteredOut := len(nodes) > 0 && !nodes[n.planned.ID]
		if isFilteredOut || n.input == nil || n.hasLeftFleet() {
			continue
		}
		for at := range n.planned.Placements {
			if r, found := p.unappliedLabel(n, at, isSelected, &report); found {
				all = append(all, r)
			}
		}
	}
	return all
}

// unappliedLabel finds a change of a selected label that no rollout takes to the node's placement at the given index:
// the placement has to start or to leave the node because of it, or keeps the label's last value. The result describes
// that as a rollout without an ID; see api.RolloutFilter.Inputs. report is that of the next plan.
func (p *plan) unappliedLabel(n *node, at int, isSelected func(input string) bool, report *api.PlanReport) (r api.Rollout, found bool) {
	pl := &n.planned.Placements[at]
	desired, inputs := p.moduleState(pl.Module).desired, p.inputsInUse(pl)
	if desired == nil || inputs == nil {
		return r, false
	}
	r = api.Rollout{Kind: api.RolloutInputs, Module: pl.Module}
	mustLeave := !n.input.matches(desired.Place.Where)
	for _, term := range desired.Place.Where.Terms() {
		if mustLeave && isSelected(module.LabelPrefix+term.Key) && !term.Accepts(n.input.Labels[term.Key]) {
			r.Inputs = []string{module.LabelPrefix + term.Key}
			r.State, r.Reason = n.describeLeaving(pl, report)
			return r, true
		}
	}
	for _, label := range inputs.requiredLabels {
		if isSelected(module.LabelPrefix+label) && n.input.Labels[label] == "" && !pl.HasEnded() {
			r.Inputs = []string{module.LabelPrefix + label}
			r.State, r.Reason = api.RolloutHalted, deletedLabelKept.render([]any{n.nameOf(pl), n.title(), label})
			return r, true
		}
	}
	isStarting := pl.Declared() && pl.Unverified != nil && !pl.Unverified.Restarted
	if !isStarting || !n.isReachable() || n.isConfigPaused() {
		return r, false
	}
	for _, term := range desired.Place.Where.Terms() {
		if !isSelected(module.LabelPrefix + term.Key) {
			continue
		}
		r.Inputs = []string{module.LabelPrefix + term.Key}
		r.State, r.Reason = api.RolloutProgressing, n.nameOf(pl)+" has yet to be verified on "+n.title()
		if failure := p.verificationFailure(desired, n, at); failure != "" {
			r.State, r.FailedPlacement = api.RolloutHalted, pl.ID
			r.Reason = fmt.Sprintf("%s on %s failed: %s", n.nameOf(pl), n.title(), failure)
		}
		return r, true
	}
	return r, false
}

// describeLeaving says what placement pl, which has to leave node n, is waiting for according to report. The state
// is RolloutStalled if that may never happen without an operator.
func (n *node) describeLeaving(pl *api.BlueprintPlacement, report *api.PlanReport) (state api.RolloutState, reason string) {
	state, reason = api.RolloutProgressing, n.nameOf(pl)+" has yet to leave "+n.title()
	isRelevant := func(l api.PlanLine) bool {
		isAboutModule := l.Module == pl.Module && l.Placement == "" && l.Node == ""
		return isAboutModule || l.Placement == pl.ID
	}
	if i := slices.IndexFunc(report.Refused, isRelevant); i >= 0 {
		return api.RolloutStalled, reason + ": " + report.Refused[i].Text
	}
	if !n.isReachable() || n.isConfigPaused() {
		state = api.RolloutStalled
	}
	if i := slices.IndexFunc(report.Waits, isRelevant); i >= 0 {
		reason += ": " + report.Waits[i].Text
		if report.Waits[i].Attention != "" {
			state = api.RolloutStalled
		}
	}
	return state, reason
}

// describeCurrent returns the details of rollout r. It runs the planner to learn the next steps and
// waits.
func describeCurrent(in Input, r api.Rollout) api.RolloutDetail {
	d := api.RolloutDetail{Rollout: r}
	if r.Kind == api.RolloutReboot {
		d.Waits = rebootWaits(in, r)
		return d
	}
	if r.Kind == api.RolloutOwn {
		_, report := Plan(in)
		d.Waits = slices.DeleteFunc(report.Waits, func(l api.PlanLine) bool { return l.Rollout != r.ID })
		return d
	}
	p := loadPlan(&in, newInvalidDeclarations())
	p.loadInputRollouts()
	mod := p.moduleState(r.Module)
	mr := &mod.moduleRollout
	mod.rollout, mod.target = p.moduleRollouts[r.Module], r.To.Version
	if r.Kind == api.RolloutInputs {
		mr = &moduleRollout{mod: mod}
	}
	mr.rollout = &r
	_, report := Plan(in)
	ofRollout := func(lines []api.PlanLine) []api.PlanLine {
		return slices.DeleteFunc(lines, func(l api.PlanLine) bool { return !mr.isAbout(l) })
	}
	d.Next, d.Waits, d.Refused = ofRollout(report.Done), ofRollout(report.Waits), ofRollout(report.Refused)
	for _, placement := range mod.placements {
		n, pl := p.resolve(placement)
		if pl.HasEnded() || !mr.covers(pl) {
			continue
		}
		progress, reason := p.placementProgress(mr, placement)
		d.Placements = append(d.Placements, api.RolloutPlacement{
			ID:       pl.ID,
			Name:     pl.Name,
			NodeID:   n.planned.ID,
			Node:     n.title(),
			Version:  pl.Version,
			Progress: progress,
			Reason:   reason,
		})
		if !mr.isUpdated(pl) || progress == api.ProgressDeferred {
			continue
		}
		// Kept means that the agent has deliberately left a resource different from its declaration.
		// Only an operator can resolve that, so it is listed as a refusal.
		if seen := n.currentReport(placement.at); seen != nil && seen.Kept {
			d.Refused = append(d.Refused, n.subjectOf(pl).planLine(resourceKeptByAgent, []any{pl.Name, n.title(), seen.Reason}))
		}
	}
	slices.SortFunc(d.Placements, func(a, b api.RolloutPlacement) int { return strings.Compare(a.Name, b.Name) })
	return d
}

// placementProgress returns how far one placement is in a rollout. The result reason says why the
// placement is unavailable, or why the rollout skips it for now.
func (p *plan) placementProgress(mr *moduleRollout, r placementRef) (progress api.PlacementProgress, reason string) {
	n, pl := p.resolve(r)
	m := p.versionOf(pl)
	updated, up := mr.isUpdated(pl), n.up[r.at]
	if !up {
		reason = n.unavailableReason(pl, r.at)
	}
	if n.isStoppedByOperator(pl) {
		return api.ProgressStopped, stoppedByOperator
	}
	if deferred := p.deferReason(mr, n, pl); deferred != "" && (!updated || !up) {
		return api.ProgressDeferred, deferred
	}
	switch {
	case !updated || pl.IsSuspended() || m == nil:
		return api.ProgressPending, reason
	case mr.isVerifyingOther(pl):
		return api.ProgressVerified, ""
	case mr.isSpoiled(pl):
		return api.ProgressDeferred, "it has a version whose rollout or rollback is halted"
	case pl.Unverified != nil:
		if failure := p.verificationFailure(m, n, r.at); failure != "" {
			return api.ProgressUnhealthy, failure
		}
		if up {
			return api.ProgressVerifying, ""
		}
	case up:
		return api.ProgressVerified, ""
	case n.currentReport(r.at) != nil:
		return api.ProgressUnhealthy, reason
	}
	return api.ProgressStarting, reason
}

// DescribeBudget returns the disruption budget and its current use.
func DescribeBudget(in Input) api.BudgetStatus {
	p := loadPlan(&in, newInvalidDeclarations())
	s := api.BudgetStatus{Budget: in.Budget, Window: in.Window}
	if in.Budget.MaxUnavailable != "" {
		s.Limit = p.maxUnavailable()
	}
	s.FaultyLimit = p.maxFaulty()
	for _, n := range p.faulty {
		s.Faulty = append(s.Faulty,
			api.FaultyNode{ID: n.planned.ID, Node: n.title(), Since: n.input.FaultySince, Avoided: n.avoided})
	}
	for _, n := range p.unavailable {
		reason := describePolicy(n.input.Policy)
		if n.rebooting {
			reason = "rebooting"
		}
		s.Unavailable = append(s.Unavailable,
			api.UnavailableNode{ID: n.planned.ID, Node: n.title(), Domain: n.input.Labels[in.Budget.Domain], Reason: reason})
	}
	for _, name := range sortedKeys(p.moduleStates) {
		if mod := p.moduleStates[name]; mod.desired != nil {
			s.Modules = append(s.Modules,
				api.ModuleAvailability{Module: name, Available: mod.available, Minimum: mod.pace().Minimum})
		}
	}
	return s
}

// DescribeOwnConflicts returns a report line for each node that does not get a resource declared directly
// on it, because a placement conflicts with that resource. Conflicts are normally prevented, but can arise
// if an operator declares resources while a plan is running, or restores a blueprint. Finding them
// means rendering each node's placements, which is too slow to do in every plan. There is also a line
// for each node with an empty value that a module, placed or changed since, ignores.
func DescribeOwnConflicts(in Input) (all []api.PlanLine) {
	if in.Parent == nil {
		return nil
	}
	r := blueprint.NewRenderer(in.Parent)
	for i := range in.Nodes {
		n := &in.Nodes[i]
		planned := r.Node(n.ID)
		if planned == nil || n.State == api.NodeDecommissioned {
			continue
		}
		if err := r.CheckOwnValues(planned, n.Values); err != nil {
			text := fmt.Sprintf("node %s does not get one of its own values: %v", api.NodeTitle(n.ID, n.Hostname, n.Serial), err)
			all = append(all, api.PlanLine{Node: n.ID, Text: text})
		}
		if c := r.OwnConflict(n.ID, n.Own, planned.Placements); c != nil {
			text := fmt.Sprintf("node %s does not get its own %s or what depends on it: %v; "+
				"declare the node without it, or change the module", api.NodeTitle(n.ID, n.Hostname, n.Serial), c.Own, c)
			all = append(all, api.PlanLine{Node: n.ID, Text: text})
		}
	}
	return all
}
