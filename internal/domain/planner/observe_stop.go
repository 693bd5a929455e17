package planner

import (
	"cmp"
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
)

// observeStops returns the paused and the ended placements of a node that the agent has not read
// back as stopped or as removed.
func (o *observer) observeStops(r *blueprint.Renderer, n *api.BlueprintNode, stops []*api.BlueprintPlacement, own []resource.Resource) (all []SeenPlacement) {
	// running maps each resource that must keep running to its module, or to "" if it is the node's own.
	running, paused := make(map[resource.Ref]string, len(own)), map[resource.Ref]bool{}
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
		now, besides, err := r.Refs(n, p)
		seen := SeenPlacement{ID: p.ID}
		seen.Reason, seen.CanGiveUp = o.findLeftover(slices.Concat(now, besides), running, paused)
		if err != nil { // without its list of resources, nothing can be confirmed
			seen.Reason = err.Error()
		} else if seen.Reason == "" && r.IsExclusive(p) {
			seen.Reason = sharedWorkload(p, now, running)
			seen.Shared = seen.Reason != ""
		}
		if seen.Reason != "" {
			all = append(all, seen)
		}
	}
	return all
}

// findLeftover describes one of refs that has not been stopped, if a paused placement declares it,
// or else removed. It ignores those that must keep running, and returns "" if there is none. canGiveUp is
// that resource, if an operator can give it up.
func (o *observer) findLeftover(refs []resource.Ref, running map[resource.Ref]string, paused map[resource.Ref]bool) (first string, canGiveUp resource.Ref) {
	for _, ref := range refs {
		left := o.mayExist(ref)
		if paused[ref] {
			left = ref.RunsProgram() && o.mayRun(ref)
		}
		if _, stays := running[ref]; stays || !left {
			continue
		}
		text, l := string(ref), o.lines[ref]
		if l != nil && l.Reason != "" {
			text += ": " + l.Reason
		}
		if l != nil && l.CanGiveUp {
			return text, ref
		}
		if l != nil && l.Outcome == resource.OutcomeFailed { // the others may only be waiting for it
			return text, ""
		}
		first = cmp.Or(first, text)
	}
	return first, ""
}

// mayRun reports whether a workload that is declared as stopped was not read back as stopped. A report
// may omit the lines that are ok.
func (o *observer) mayRun(ref resource.Ref) bool {
	if l := o.lines[ref]; l != nil {
		return l.Outcome != resource.OutcomeOK && l.Outcome != resource.OutcomeChanged
	}
	own := o.owned[keyOf(ref)]
	return own != nil && !own.Stopped
}

// sharedWorkload returns why nothing of placement p has stopped, if others on its node declare all
// of its workloads, or "". Sharing only some, such as a container runtime, is harmless.
func sharedWorkload(p *api.BlueprintPlacement, refs []resource.Ref, running map[resource.Ref]string) (reason string) {
	for _, ref := range refs {
		switch by, stays := running[ref]; {
		case !ref.RunsProgram():
		case !stays || by == p.Module:
			return ""
		case by == "":
			reason = fmt.Sprintf("%s must not run twice, but the node's own declaration keeps it running; remove it there", ref)
		default:
			reason = fmt.Sprintf("%s must not run twice, but module %s keeps it running; remove it there", ref, by)
		}
	}
	return reason
}
