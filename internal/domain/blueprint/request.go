package blueprint

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// A Request is the result of recording in a blueprint that an operator wants something done to one
// placement, such as a restart. It holds the edited blueprint, and identifies the placement and its node.
// The planner does the requested work later.
type Request struct {
	Blueprint *api.Blueprint // a modified copy of the parent blueprint, which still has the parent's ID
	Node      string
	Placement *api.BlueprintPlacement
	Changed   bool // false if the request was already recorded
}

// RecordRequest returns a copy of the parent blueprint that records an operator's request for the
// placement with the given ID. A nil parent has no placements. The error is an *api.Problem.
func RecordRequest(parent *api.Blueprint, id string, what api.PlacementRequest) (Request, error) {
	r := withWritablePlacement(parent, id)
	p := r.Placement
	if p == nil || p.HasEnded() {
		return r, api.Problemf(api.CodeNotFound, "no active placement has the ID %.64q; see muster module placements", id)
	}
	set := func(flag *bool, value bool) {
		r.Changed = r.Changed || *flag != value
		*flag = value
	}
	g, refusal := r.Blueprint.Guest(p.Guest), ""
	switch what {
	case api.RequestMove:
		if !p.MoveRequested {
			refusal = r.moveRefusal()
		}
		set(&p.MoveRequested, true)
	case api.RequestRestart:
		if !p.RestartRequested {
			refusal = r.restartRefusal(NewRenderer(r.Blueprint))
		}
		set(&p.RestartRequested, true)
	case api.RequestCancelMove, api.RequestCancelRestart:
		flag, noun := &p.MoveRequested, api.RequestMove
		if what == api.RequestCancelRestart {
			flag, noun = &p.RestartRequested, api.RequestRestart
		}
		set(flag, false)
		if !r.Changed {
			return r, api.Problemf(api.CodeConflict,
				"cannot cancel the %s of %s: none is waiting; see muster module explain %[2]s", noun, p.Name)
		}
	case api.RequestStop, api.RequestStart:
		if g == nil {
			refusal = "only guests are stopped and started one by one; " +
				"muster module rm " + p.Module + " stops all replicas of a service, and a drain moves one off its node"
			break
		}
		set(&g.Stopped, what == api.RequestStop)
		if g.Stopped {
			p.MoveRequested, p.RestartRequested = false, false
		}
	default:
		return r, api.Invalid("request", "%.64q is not a request for a placement", what)
	}
	if refusal != "" {
		return r, api.Problemf(api.CodeConflict, "cannot %s %s: %s", what, p.Name, refusal)
	}
	return r, nil
}

// moveRefusal returns why the placement cannot be moved, or "".
func (r Request) moveRefusal() string {
	if m := VersionIn(r.Blueprint, r.Placement); m == nil || m.Place.Replicas == 0 {
		return "only replicas move; change the labels or pins that select its node"
	}
	return r.stateRefusal()
}

// restartRefusal returns why the placement cannot be restarted, or "".
func (r Request) restartRefusal(renderer *Renderer) string {
	if refusal := r.stateRefusal(); refusal != "" {
		return refusal
	}
	d, err := renderer.Declaration(r.Node)
	if err != nil {
		return "the declaration of its node is invalid; see muster rollout plan"
	}
	isOwnProgram := func(ref resource.Ref) bool { return ref.RunsProgram() && !d.IsShared(ref) }
	if !slices.ContainsFunc(d.WorkloadOf(r.Placement.ID), isOwnProgram) {
		return "it runs no service, container or guest of its own"
	}
	return ""
}

// stateRefusal returns why the placement's current state allows neither a move nor a restart, or "" if
// it allows them.
func (r Request) stateRefusal() string {
	switch p, g := r.Placement, r.Blueprint.Guest(r.Placement.Guest); {
	case g != nil && g.Stopped:
		return "an operator has stopped it; to start it: muster module start " + p.Name
	case !p.Declared():
		return "it is not running; see muster module explain " + p.ID
	case p.InMigration():
		return "it is being migrated; see muster module moves"
	}
	return ""
}

// withWritablePlacement copies just enough of the parent blueprint that the placement with the given ID,
// and the list of guests (virtual machines), can be modified without affecting the parent. The result is
// zero if the parent is nil or has no such placement.
func withWritablePlacement(parent *api.Blueprint, id string) Request {
	if parent == nil {
		return Request{}
	}
	hasID := func(p api.BlueprintPlacement) bool { return p.ID == id }
	for i := range parent.Nodes {
		if at := slices.IndexFunc(parent.Nodes[i].Placements, hasID); at >= 0 {
			b := new(*parent)
			b.Nodes, b.Guests = slices.Clone(b.Nodes), slices.Clone(b.Guests)
			n := &b.Nodes[i]
			n.Placements = slices.Clone(n.Placements)
			return Request{Blueprint: b, Node: n.ID, Placement: &n.Placements[at]}
		}
	}
	return Request{}
}
