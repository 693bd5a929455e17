package scenario

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/host/agent"
)

// checkConverged compares the final state of the fleet with what operators requested.
func (w *simulation) checkConverged() {
	if w.plane.c == nil {
		w.fail("the control plane is still down at the end of the scenario")
		return
	}
	w.plane.checkClockTrusted()
	w.plane.checkPowerRequestsEnded()
	w.plane.runPlanner()
	report, _ := w.plane.c.Planning.LastPlan()

	// What the planner has refused, for example for lack of capacity, needs an operator and so cannot
	// converge. If the planner stops a replica instead of moving it, no other node had room, so count
	// that as a refusal too.
	report.Refused = slices.Clone(report.Refused)
	for _, l := range report.Notes {
		if l.Reason == api.PlanStopsInPlace {
			report.Refused = append(report.Refused, l)
		}
	}
	refusedNode := func(id string) bool {
		return slices.ContainsFunc(report.Refused, func(l api.PlanLine) bool { return l.Node == id })
	}
	refusedModule := func(name string) bool {
		return slices.ContainsFunc(report.Refused, func(l api.PlanLine) bool { return l.Module == name })
	}
	for _, l := range report.Waits {
		// A pinned module stays on its old node for as long as its placement on the new node is refused.
		m := w.invariants.desired[l.Module]
		staysPinned := m != nil && len(m.Place.Pinned) > 0 && refusedModule(l.Module)
		if !refusedNode(l.Node) && !staysPinned && !w.isKeptOffByCordon(l) {
			w.fail("the fleet has not converged: %s", l.Text)
		}
	}
	for _, l := range report.Refused {
		w.logf("rejected: %s", w.replaceIDs(l.Text))
	}

	nodes, err := api.All(w.ctx, w.plane.as(operator).Nodes, api.NodeFilter{})
	w.must(err)
	_, target, err := w.plane.observer.Planning.LoadTarget(w.ctx)
	w.must(err)
	slices.SortFunc(nodes, func(a, b api.Node) int { return strings.Compare(a.Hostname, b.Hostname) })
	w.finalCounts = map[string]int{}
	for _, n := range nodes {
		w.checkNodeConverged(n, target, refusedNode(n.ID))
	}
	w.checkDisksConverged(nodes, target, report)
	if target == nil {
		return
	}
	w.checkRolloutsConverged(target, report)
	for name, m := range w.invariants.desired {
		running := len(w.invariants.runs[name]) + len(w.guests.Running(name+"-1"))
		if m.Place.Replicas > 0 && running != m.Place.Replicas && !refusedModule(name) {
			w.fail("%d replicas of %s are running, want %d, and the plan gives no reason", running, name, m.Place.Replicas)
		}
	}
}

// isKeptOffByCordon reports whether l, a line in which the planner says that it is waiting, is
// explained by a node that an operator has left cordoned. An each_node module with on_drain: stop
// cannot be placed on such a node.
func (w *simulation) isKeptOffByCordon(l api.PlanLine) bool {
	m := w.invariants.desired[l.Module]
	if m == nil || l.Node == "" {
		return false
	}
	n, err := w.plane.as(operator).Node(w.ctx, l.Node)
	w.must(err)
	return n.Policy == api.PolicyNoProvision && m.Place.EachNode && !m.RunsWhileDrained()
}

// finalStates maps each node policy to the state that it must lead to.
var finalStates = map[api.NodePolicy]api.NodeState{
	api.PolicyInService:      api.NodeInService,
	api.PolicyNoProvision:    api.NodeInService,
	api.PolicyQuiesce:        api.NodeQuiesced,
	api.PolicyGracefulRemove: api.NodeDecommissioned,
	api.PolicyExpunged:       api.NodeDecommissioned,
}

// checkNodeConverged fails unless the node's state matches its policy, and its machine runs exactly
// the placements of the target blueprint, which may be nil. The last argument says whether the planner
// has refused a change to this node, in which case the node's state need not match its policy.
func (w *simulation) checkNodeConverged(n api.Node, target *api.Blueprint, refused bool) {
	if want := finalStates[n.Policy]; n.State != want && !refused {
		w.fail("%s is %s, but its policy is %s", n.Hostname, n.State, n.Policy)
	}
	w.finalCounts["nodes "+string(n.State)]++
	m := w.nodes[n.ID]
	if m == nil || m.nodeID != n.ID {
		return // the machine has since been enrolled as another node
	}
	// An expunged machine must stop its workloads if it can reach the control plane, and its agent
	// still has the record that it created them.
	canStop := m.on && !m.isIsolated() && m.ownsRunning()
	if n.Policy == api.PolicyExpunged && canStop && len(m.runningContainers()) > 0 {
		w.fail("%s was expunged but still runs %s", m.name, m.runningContainers())
	}
	if n.State == api.NodeDecommissioned {
		return
	}

	var want []string
	if target != nil {
		if i := slices.IndexFunc(target.Nodes, func(b api.BlueprintNode) bool { return b.ID == n.ID }); i >= 0 {
			want = declaredPlacements(target, &target.Nodes[i])
			saved, err := m.node.Load()
			w.must(err)
			w.checkGeneration(m, saved, target.Nodes[i].Generation)
			// The agent must no longer manage resources that its declaration has dropped.
			m.checkOwnFileReleased(saved.Declaration)
			m.checkMissingReleased(saved.Declaration)
			w.checkSharedConverged(m, target, &target.Nodes[i])
		}
	}
	m.checkConfigsConverged()
	w.checkCommandsDone(m)
	m.checkConnected()
	if n.Policy == api.PolicyNoProvision {
		w.checkConfigured(m)
	}
	for _, image := range m.runningImages() {
		w.finalCounts[image]++
	}
	running := append(m.runningContainers(), m.runningGuests(target)...)
	slices.Sort(running)
	w.logf("%s is %s: %s", m.name, n.State, cmp.Or(strings.Join(running, ", "), "nothing"))
	if !slices.Equal(running, want) {
		w.fail("%s runs %s, want %s", m.name, running, want)
	}
}

// checkConfigured fails if a cordoned machine lacks a module that is host configuration, that is, a
// module that runs on every node and keeps running during a drain.
func (w *simulation) checkConfigured(m *machine) {
	for _, name := range slices.Sorted(maps.Keys(w.invariants.desired)) {
		def := w.invariants.desired[name]
		runs := slices.ContainsFunc(m.sortedProcesses(), func(p *process) bool { return p.module == name })
		if def.Place.EachNode && def.RunsWhileDrained() && !runs {
			w.fail("%s is cordoned, and lacks its host configuration %s", m.name, name)
		}
	}
}

// checkGeneration fails unless the newest generation in the agent's saved state is the node's
// generation in the target blueprint, which is the last argument. The agent may be further ahead if
// m.wasHeld is set, for example because restoring a backup has set the blueprint back.
func (w *simulation) checkGeneration(m *machine, saved agent.PersistedState, generation int64) {
	newest, err := w.plane.as(operator).Declaration(w.ctx, m.nodeID)
	if !api.IsCode(err, api.CodeNotFound) {
		w.must(err)
	}
	// Changing the resources declared directly on the node raises its generation without a new blueprint.
	if newest.Own != nil {
		generation = max(generation, newest.Generation, newest.Own.Generation)
	}
	if saved.Newest < generation || saved.Newest > generation && !m.wasHeld {
		w.fail("%s is at generation %d, but the target has %d", m.name, saved.Newest, generation)
	}
}

// declaredPlacements returns "NAME (IMAGE)" for each placement that must run on the node, sorted.
func declaredPlacements(b *api.Blueprint, n *api.BlueprintNode) (all []string) {
	for _, p := range n.Placements {
		if p.Declared() {
			all = append(all, fmt.Sprintf("%s (%s)", p.Name, imageIn(b, p.Module, p.Version)))
		}
	}
	slices.Sort(all)
	return all
}

// checkAuditChain verifies the whole audit chain.
func (w *simulation) checkAuditChain() {
	v, err := w.plane.observer.Core.VerifyAudit(w.ctx)
	w.must(err)
	if !v.OK {
		w.fail("the audit chain is broken at entry %d: %s", v.BrokenAt, v.Reason)
	}
}
