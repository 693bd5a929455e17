package planner

import (
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/work"
)

// A remedy is what a person should do about a line of the plan's report. The console shows a button in place of
// the command, so the action must be a whole clause without it. TestAdviceIsWhole checks that.
type remedy struct {
	// action is an imperative, such as "move one replica". It is empty if the command only shows details.
	action  string
	command string // without the leading "muster"
}

// withoutCommand returns the remedy as text to append to a problem, for a place that offers the command separately.
func (r remedy) withoutCommand() string {
	if r.action == "" {
		return ""
	}
	return "; " + r.action
}

// withCommand is like withoutCommand, for a place that has only the text.
func (r remedy) withCommand() string {
	if r.action == "" {
		return ""
	}
	return "; " + r.action + ": muster " + r.command
}

func releaseRemedy(placementID string) remedy {
	return remedy{"if the data may be lost, abandon it", api.ReleaseCommand(placementID)}
}

func retryRemedy(nodeID string) remedy {
	return remedy{"fix the cause, and try again", resource.RetryCommand(nodeID)}
}

func fenceRemedy(nodeID string) remedy {
	return remedy{"if you know that it is off, confirm that", api.FenceCommand(nodeID)}
}

func expungeRemedy(nodeID string) remedy {
	return remedy{"if the machine is off for good, expunge it", "machine expunge " + nodeID + " --confirm-off --reason REASON"}
}

// adviseNodes completes the last refusal, which says that no node can take a placement of version m, with the nodes
// that the module needs. It has the given number of placements, and lacks the number missing. whyNot returns the
// rejection of the node with an index.
func (p *plan) adviseNodes(m *module.Module, placed, missing int, whyNot func(node int) rejection) {
	need := m.Name + " needs " + describeMissingNodes(placed, missing)
	if !m.Place.Where.IsZero() {
		need += " with " + m.Place.Where.String()
	}

	// If nodes have those labels already, the remedy is more likely to repair one than to add one.
	var unfit []int
	for i := range p.nodes {
		n := &p.nodes[i]
		if n.input == nil || n.hasLeftFleet() || !n.input.matches(m.Place.Where) {
			continue
		}
		if reason := whyNot(i); reason != nil && reason != hostsReplica {
			unfit = append(unfit, i)
		}
	}
	line := &p.report.Refused[len(p.report.Refused)-1]
	if len(unfit) == 0 {
		line.Text += "; " + need
	} else { // the text already counts what is wrong with them
		need += fmt.Sprintf(", but %s is %s", p.nodes[unfit[0]].title(), whyNot(unfit[0]))
	}
	if len(unfit) > 1 {
		need += ", and " + api.Count(len(unfit)-1, "other node") + " cannot take it either"
	}
	line.Need = need
}

// describeMissingNodes returns text such as "a third node" or "2 more nodes".
func describeMissingNodes(placed, missing int) string {
	next := []string{"a node", "a second node", "a third node", "a fourth node", "a fifth node"}
	switch {
	case missing > 1 && placed == 0:
		return api.Count(missing, "node")
	case missing > 1:
		return api.Count(missing, "more node")
	case placed < len(next):
		return next[placed]
	}
	return "another node"
}

// adviseSetting completes the last refusal, if its reason is a value or label that the node lacks.
func (p *plan) adviseSetting(reason rejection) {
	detailed, isDetailed := reason.(detailedRejection)
	if !isDetailed {
		return
	}
	switch detailed.kind {
	case valueMissing, labelMissing:
		line := &p.report.Refused[len(p.report.Refused)-1]
		line.Text += "; set it on that node"
		line.Need = line.Text
	}
}

// suspectValues returns the node's own values that may be why its placement does not start, as keys of pl.Inputs.
// Those are the values that have just changed, or all that the placement uses if its version works on another node.
func (p *plan) suspectValues(n *node, pl *api.BlueprintPlacement) (names []string) {
	isProven := slices.ContainsFunc(p.moduleState(pl.Module).placements, func(r placementRef) bool {
		otherNode, other := p.resolve(r)
		return other.Version == pl.Version && other.Declared() && otherNode.up[r.at]
	})
	for _, name := range sortedKeys(pl.Inputs) {
		key, isValue := strings.CutPrefix(name, module.ValuePrefix)
		_, isOwn := n.input.Values[key]
		hasChanged := slices.ContainsFunc(pl.Changes, func(c api.InputChange) bool { return c.Name == name })
		isSuspect := hasChanged || isOwn && isProven
		if isValue && isSuspect {
			names = append(names, name)
		}
	}
	return names
}

// overdueExit returns the way out for the node's placement, whose phase has outlasted its deadline for the given reason.
func (p *plan) overdueExit(n *node, pl *api.BlueprintPlacement, reason api.PlanReason) work.Exit {
	if pl.Progress.Phase == api.PhaseStarting {
		values := p.suspectValues(n, pl)
		switch {
		case reason == reasonNodeDisconnected:
			return work.LostNodeExit(n.planned.ID)
		case reason == api.PlanUnhealthy && len(values) > 0:
			return work.ValueExit(n.planned.ID, values)
		}
	}
	return work.PhaseExit(pl, n.planned.ID, p.moduleState(pl.Module).hasNeverServed())
}

// reportHalt reports the halted rollout r of a module. While the placement that halted it is unhealthy, the
// line's Need leaves out the error, for readers who see it beside that placement.
func (p *plan) reportHalt(mod *moduleState, r *api.Rollout) {
	advice, need := work.HaltAdvice(r), ""
	for _, ref := range mod.placements {
		n, pl := p.resolve(ref)
		if pl.ID != r.FailedPlacement || !pl.Declared() || n.up[ref.at] {
			continue
		}
		if values := p.suspectValues(n, pl); len(values) > 0 && r.Kind == api.RolloutModule {
			advice = "check that node's " + api.DescribeInputs(values) + "; if the cause is elsewhere, " + advice
		}
		if reason, _ := n.unavailability(pl, ref.at); reason == api.PlanUnhealthy {
			need = moduleRolloutHalted.render([]any{describeRollout(r), n.nameOf(pl) + " on " + n.title() + " is unhealthy", advice})
		}
	}
	p.reportRefusal(subject{module: mod.name, rollout: r.ID, reason: api.PlanRolloutHalted},
		moduleRolloutHalted, describeRollout(r), r.Reason, advice)
	p.report.Refused[len(p.report.Refused)-1].Need = need
}

// reportTurn marks the last wait, which keeps a change from node n for the given reason, as the node's wait for its
// turn. It does so only if nothing is wrong with the rollout or the node.
func (p *plan) reportTurn(mr *moduleRollout, n *node, reason string) {
	isProgressing := mr.rollout != nil && mr.rollout.State == api.RolloutProgressing && mr.progress.lost == 0
	isDeferred := !n.isReachable() || n.isConfigPaused() || n.isDrained()
	if isProgressing && !isDeferred {
		p.report.Waits[len(p.report.Waits)-1].Turn = reason
	}
}
