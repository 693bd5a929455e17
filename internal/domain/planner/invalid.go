package planner

import (
	"crypto/sha256"
	"encoding/json"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/inventory"
)

// Limits on replanning after invalid declarations. From attempt excludeModuleAfter on,
// an offending module is excluded from all nodes. Otherwise a module that is invalid
// everywhere would be tried on each node in turn.
const (
	maxAttempts        = 10
	excludeModuleAfter = 5
)

// invalidDeclarations records the nodes and modules whose declarations failed
// validation.
type invalidDeclarations struct {
	nodes    map[string]fallback // fallback of each node whose declaration would be invalid
	modules  map[string]bool     // modules excluded from all nodes
	attempts int
}

func newInvalidDeclarations() *invalidDeclarations {
	return &invalidDeclarations{nodes: map[string]fallback{}, modules: map[string]bool{}}
}

// A fallback is how much of its previous declaration a node keeps when the new one
// would be invalid, and why.
type fallback struct {
	level   int
	modules map[string]bool // modules that are neither placed nor updated on the node
	reason  string
}

// Fallback levels for a node with an invalid declaration, tried in order until it is
// valid. At the last level the fault is in what the declaration includes about other
// nodes; the control plane then withholds it and reports the failure.
const (
	fallbackNone       = iota
	fallbackModules    // some modules are excluded from the node
	fallbackPlacements // the node's placements and address stay unchanged
	fallbackWithhold
)

// escalate returns a node's next fallback level after its declaration failed
// validation. It excludes the offending modules if there are any, and otherwise raises
// the level.
func (k fallback) escalate(offending []string, reason error) fallback {
	if k.reason == "" {
		k.reason = reason.Error()
	}
	switch {
	case len(offending) > 0:
		k.level, k.modules = max(k.level, fallbackModules), maps.Clone(k.modules)
		if k.modules == nil {
			k.modules = map[string]bool{}
		}
		for _, name := range offending {
			k.modules[name] = true
		}
	case k.level < fallbackPlacements:
		k.level = fallbackPlacements
	default:
		k.level = fallbackWithhold
	}
	return k
}

// A Planner is like Plan but caches the invalid declarations it found, so that it needs
// only one attempt while the relevant input is unchanged. The zero value is ready to use.
type Planner struct {
	cached *invalidDeclarations
	digest [sha256.Size]byte // digest of the input that the cache is valid for
}

// passUntilValid runs a pass. If the result has invalid declarations, it runs the pass again on the
// same input, without the changes that caused them.
func passUntilValid(in *Input, invalid *invalidDeclarations) (api.Blueprint, api.PlanReport) {
	invalid.attempts = 0
	b, report, found := runPass(in, invalid)
	for found && invalid.attempts < maxAttempts {
		b, report, found = runPass(in, invalid)
	}
	return b, report
}

// firstPass is passUntilValid with the cache. Later passes have another parent, for which that does not hold.
func (k *Planner) firstPass(in Input) (api.Blueprint, api.PlanReport) {
	invalid, cacheHit := newInvalidDeclarations(), k.cached != nil && k.digest == validityDigest(&in)
	if cacheHit {
		invalid = k.cached
	}
	b, report := passUntilValid(&in, invalid)
	if k.cached = nil; len(invalid.nodes) > 0 {
		k.cached = invalid
		if !cacheHit {
			k.digest = validityDigest(&in)
		}
	}
	return b, report
}

// validityDigest hashes the input that determines whether declarations are valid. It
// omits agent progress and health, which affect how much is planned but cannot make an
// invalid declaration valid.
func validityDigest(in *Input) (sum [sha256.Size]byte) {
	type node struct {
		Node    Node
		Profile inventory.Profile
		Room    module.Capacity
		Disks   []SeenDisk
	}
	h := sha256.New()
	to := json.NewEncoder(h)
	parent := ""
	if in.Parent != nil {
		parent = in.Parent.ID
	}
	_ = to.Encode([]any{parent, in.Seed, in.Modules}) // writing to a hash cannot fail
	for _, n := range in.Nodes {
		is := node{Node: n}
		if s := n.Seen; s != nil {
			is.Profile, is.Room, is.Disks = s.Profile, s.Capacity, s.Disks
		}
		is.Node.Seen, is.Node.Disconnected, is.Node.Floor, is.Node.Planned = nil, false, 0, 0
		_ = to.Encode(is)
	}
	h.Sum(sum[:0])
	return sum
}

// reportFallback adds a line to the plan report if a node keeps part of its previous
// declaration because the new one is invalid.
func (p *plan) reportFallback(n *node) {
	switch n.fallback.level {
	case fallbackModules:
		p.reportRefusal(subject{node: n.now.ID}, "node %s does not get %s: its declaration would be invalid: %s", n.title(), strings.Join(slices.Sorted(maps.Keys(n.fallback.modules)), ", "), n.fallback.reason)
	case fallbackPlacements, fallbackWithhold:
		p.reportRefusal(subject{node: n.now.ID, reason: api.PlanDeclarationInvalid},
			"node %s keeps its previous declaration: the new one is invalid: %s", n.title(), n.fallback.reason)
	}
}

// findInvalid validates the changed declarations in b. Each node with an invalid one
// keeps more of its previous declaration on the next attempt. It reports whether it
// found any.
func (p *plan) findInvalid(b *api.Blueprint) (found bool) {
	var r *blueprint.Renderer
	p.invalid.attempts++
	for i := range p.nodes {
		n := &p.nodes[i]
		if n.newGeneration == 0 || n.now.State == api.NodeDecommissioned {
			continue
		}
		k := p.invalid.nodes[n.now.ID]
		if k.level == fallbackWithhold {
			continue
		}
		if r == nil {
			r = blueprint.NewRenderer(b)
		}
		var offending []string
		reason := r.Validate(n.now.ID, nil)
		if reason != nil {
			offending = p.offendingModules(r, n)
		} else if c := p.ownConflict(r, n); c != nil && !k.modules[c.Module] {
			reason, offending = c, []string{c.Module}
		} else {
			continue
		}
		p.invalid.nodes[n.now.ID], found = k.escalate(offending, reason), true
		for _, name := range offending {
			p.invalid.modules[name] = p.invalid.modules[name] || p.invalid.attempts >= excludeModuleAfter
		}
	}
	return found
}

// ownConflict returns a conflict between the node's own resources and one of its new or
// updated placements, or nil.
func (p *plan) ownConflict(r *blueprint.Renderer, n *node) *blueprint.Conflict {
	if n.in == nil || len(n.in.Own) == 0 {
		return nil
	}
	var begun []api.BlueprintPlacement
	for _, pl := range p.newPlacements(n) {
		begun = append(begun, *pl)
	}
	return r.OwnConflict(n.now.ID, n.in.Own, begun)
}

// offendingModules returns the new or updated modules that make a node's declaration
// invalid, adding them one by one in dependency order. It returns nil if the
// declaration is invalid even without them.
func (p *plan) offendingModules(r *blueprint.Renderer, n *node) (modules []string) {
	without := map[string]bool{}
	begun := map[string][]string{}
	for _, pl := range p.newPlacements(n) {
		begun[pl.Module], without[pl.ID] = append(begun[pl.Module], pl.ID), true
	}
	if r.Validate(n.now.ID, without) != nil {
		return nil
	}
	for _, k := range p.order {
		ids := begun[k.name]
		for _, id := range ids {
			delete(without, id)
		}
		if len(ids) > 0 && r.Validate(n.now.ID, without) != nil {
			for _, id := range ids {
				without[id] = true
			}
			modules = append(modules, k.name)
		}
	}
	return modules
}

// newPlacements returns the node's declared placements that are new or have a new
// version.
func (p *plan) newPlacements(n *node) (all []*api.BlueprintPlacement) {
	was := p.parentNode(n.now.ID)
	for at := range n.now.Placements {
		pl := &n.now.Placements[at]
		if pl.InDeclaration() && (was == nil || !slices.ContainsFunc(was.Placements, func(o api.BlueprintPlacement) bool {
			return o.ID == pl.ID && o.InDeclaration() && o.Version == pl.Version
		})) {
			all = append(all, pl)
		}
	}
	return all
}
