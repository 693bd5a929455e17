package planner

import (
	"cmp"
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
)

// observeStops checks the placements in stops, which should be stopped or removed on node n. It
// returns those for which the agent's reports do not confirm that, each with the reason. The argument
// own holds the resources declared directly on the node, not by a module.
func (o *observer) observeStops(
	r *blueprint.Renderer, n *api.BlueprintNode, stops []*api.BlueprintPlacement, own []resource.Resource,
) (all []SeenPlacement) {
	// running maps each resource that must keep running to its module, or to "" if no module declares it.
	running := make(map[resource.Ref]string, len(own))
	paused := map[resource.Ref]bool{} // the resources of placements that are declared as stopped
	for i := range n.Placements {
		if p := &n.Placements[i]; p.InDeclaration() {
			refs, _, _ := r.Refs(n, p) // a paused placement's error is reported below
			for _, ref := range refs {
				if p.DeclaredStopped() {
					paused[ref] = true
				} else {
					running[ref] = p.Module
				}
			}
		}
	}
	for i := range own {
		running[own[i].Ref()] = ""
	}
	for _, p := range stops {
		current, anyPhase, err := r.Refs(n, p)
		seen := SeenPlacement{ID: p.ID}
		seen.Reason, seen.CanGiveUp = o.findLeftover(slices.Concat(current, anyPhase), running, paused)
		if err != nil { // without its list of resources, nothing can be confirmed
			seen.Reason = err.Error()
		} else if seen.Reason == "" && r.IsExclusive(p) {
			seen.Reason = sharedWorkload(p, current, running)
			seen.Shared = seen.Reason != ""
		}
		for _, ref := range current {
			if line := o.lines[ref]; line != nil && line.IsPending() {
				seen.noteProgress(line)
			}
		}
		if seen.Reason != "" {
			all = append(all, seen)
		}
	}
	return all
}

// findLeftover describes one of the resources in refs that the agent has not yet stopped or removed, or
// returns "". A resource in the map running is ignored, because something else still declares it. A
// resource in the set paused only has to be stopped, and any other has to be removed. The result canGiveUp
// is the described resource if an operator can tell the agent to stop trying, and otherwise "".
func (o *observer) findLeftover(
	refs []resource.Ref, running map[resource.Ref]string, paused map[resource.Ref]bool,
) (first string, canGiveUp resource.Ref) {
	for _, ref := range refs {
		remains := o.mayExist(ref)
		if paused[ref] {
			remains = ref.RunsProgram() && o.mayRun(ref)
		}
		if _, stays := running[ref]; stays || !remains {
			continue
		}
		text, line := string(ref), o.lines[ref]
		if line != nil && line.Reason != "" {
			text += ": " + line.Reason
		}
		if line != nil && line.CanGiveUp {
			return text, ref
		}
		if line != nil && line.Outcome == resource.OutcomeFailed { // name it first: the others may only be waiting for it
			return text, ""
		}
		first = cmp.Or(first, text)
	}
	return first, ""
}

// mayRun reports whether a workload that is declared as stopped has not been confirmed as stopped.
// If the agent's report has no line for it, the agent's list of owned resources decides.
func (o *observer) mayRun(ref resource.Ref) bool {
	if line := o.lines[ref]; line != nil {
		return line.Outcome != resource.OutcomeOK && line.Outcome != resource.OutcomeChanged
	}
	owned := o.owned[keyOf(ref)]
	return owned != nil && !owned.Stopped
}

// sharedWorkload returns why placement p does not count as stopped, if all the workloads among its
// resources (refs) keep running because another module, or the node itself, also declares them.
// Otherwise it returns "". Sharing only some workloads, such as a container runtime, is harmless.
// mustRun maps each resource that must keep running to its module, or to "" if it is declared directly
// on the node.
func sharedWorkload(p *api.BlueprintPlacement, refs []resource.Ref, mustRun map[resource.Ref]string) (reason string) {
	for _, ref := range refs {
		switch owner, stays := mustRun[ref]; {
		case !ref.RunsProgram():
		case !stays || owner == p.Module:
			return ""
		case owner == "":
			reason = fmt.Sprintf("%s must not run twice, but the node's own declaration keeps it running; remove it there",
				ref)
		default:
			reason = fmt.Sprintf("%s must not run twice, but module %s keeps it running; remove it there", ref, owner)
		}
	}
	return reason
}
