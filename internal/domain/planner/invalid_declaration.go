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
// a module that makes one node's declaration invalid is excluded from all nodes. Otherwise a module that
// is invalid everywhere would be tried on each node in turn.
const (
	maxAttempts        = 10
	excludeModuleAfter = 5
)

// invalidDeclarations records the nodes and modules whose declarations failed
// validation.
type invalidDeclarations struct {
	nodes    map[string]fallback // fallback of each node whose declaration would be invalid
	modules  map[string]bool     // modules excluded from all nodes
	attempts int                 // how often the current pass has run
}

func newInvalidDeclarations() *invalidDeclarations {
	return &invalidDeclarations{nodes: map[string]fallback{}, modules: map[string]bool{}}
}

// A fallback is how much of its previous declaration a node keeps when the new one
// would be invalid, and why.
type fallback struct {
	level   int             // fallbackNone, fallbackModules, fallbackPlacements or fallbackWithhold
	modules map[string]bool // modules that are neither placed nor updated on the node
	reason  string
}

// Fallback levels for a node with an invalid declaration. They are tried in order until the
// declaration is valid.
const (
	fallbackNone       = iota
	fallbackModules    // some modules are excluded from the node
	fallbackPlacements // the node's placements and address stay unchanged
	// The declaration is invalid even with unchanged placements, so the fault is in what it includes
	// about other nodes. The control plane withholds it and reports the failure.
	fallbackWithhold
)

// escalate returns a node's next fallback level after its declaration failed validation.
// offendingModules names the modules that caused the failure, which are then excluded from the node. If
// it is empty, the level is raised instead.
func (f fallback) escalate(offendingModules []string, reason error) fallback {
	if f.reason == "" {
		f.reason = reason.Error()
	}
	switch {
	case len(offendingModules) > 0:
		f.level = max(f.level, fallbackModules)
		f.modules = maps.Clone(f.modules)
		if f.modules == nil {
			f.modules = map[string]bool{}
		}
		for _, name := range offendingModules {
			f.modules[name] = true
		}
	case f.level < fallbackPlacements:
		f.level = fallbackPlacements
	default:
		f.level = fallbackWithhold
	}
	return f
}

// A Planner plans like the function Plan, but remembers the invalid declarations that it has found.
// While the input that caused them is unchanged, it avoids them from the start instead of finding
// them again by repeated attempts. The zero value is ready to use.
type Planner struct {
	cached *invalidDeclarations
	digest [sha256.Size]byte // digest of the input that the cache is valid for
	memory passMemory
}

// passUntilValid runs a pass. If the result has invalid declarations, it runs the pass again on the
// same input, without the changes that caused them.
func (planner *Planner) passUntilValid(in *Input, invalid *invalidDeclarations) (api.Blueprint, passReport) {
	invalid.attempts = 0
	b, report, found := runPass(&planner.memory, in, invalid)
	for found && invalid.attempts < maxAttempts {
		b, report, found = runPass(&planner.memory, in, invalid)
	}
	return b, report
}

// firstPass runs the first pass of a plan. It starts from the cached invalid declarations, if they
// were found for the same input. Later passes cannot use the cache, because they have another parent
// blueprint.
func (planner *Planner) firstPass(in Input) (api.Blueprint, passReport) {
	invalid := newInvalidDeclarations()
	cacheHit := planner.cached != nil && planner.digest == validityDigest(&in)
	if cacheHit {
		invalid = planner.cached
	}
	b, report := planner.passUntilValid(&in, invalid)
	planner.cached = nil
	if len(invalid.nodes) > 0 {
		planner.cached = invalid
		if !cacheHit {
			planner.digest = validityDigest(&in)
		}
	}
	return b, report
}

// validityDigest hashes the input that determines whether declarations are valid. It
// omits agent progress and health, which affect how much is planned but cannot make an
// invalid declaration valid.
func validityDigest(in *Input) (sum [sha256.Size]byte) {
	type node struct {
		Node     Node
		Profile  inventory.Profile
		Capacity module.Capacity
		Disks    []SeenDisk
	}
	h := sha256.New()
	encoder := json.NewEncoder(h)
	parent := ""
	if in.Parent != nil {
		parent = in.Parent.ID
	}
	_ = encoder.Encode([]any{parent, in.Seed, in.Modules}) // writing to a hash cannot fail
	// Of what each agent reports (Seen), hash only the hardware. Also leave out whether the node is
	// connected, and its generation numbers (Floor and Planned).
	for _, n := range in.Nodes {
		entry := node{Node: n}
		if s := n.Seen; s != nil {
			entry.Profile, entry.Capacity, entry.Disks = s.Profile, s.Capacity, s.Disks
		}
		entry.Node.Seen, entry.Node.OwnChange, entry.Node.Disconnected = nil, nil, false
		entry.Node.Floor, entry.Node.Planned = 0, 0
		_ = encoder.Encode(entry)
	}
	h.Sum(sum[:0])
	return sum
}

// reportFallback adds a line to the plan report if a node keeps part of its previous
// declaration because the new one is invalid.
func (p *plan) reportFallback(n *node) {
	about := subject{node: n.planned.ID, reason: api.PlanDeclarationInvalid}
	switch n.fallback.level {
	case fallbackModules:
		modules := strings.Join(sortedKeys(n.fallback.modules), ", ")
		p.reportRefusal(about, invalidModulesWithheld, n.title(), modules, n.fallback.reason)
	case fallbackPlacements, fallbackWithhold:
		p.reportRefusal(about, previousDeclarationKept, n.title(), n.fallback.reason)
	}
}

// findInvalid validates the changed declarations in b, and reports whether any is invalid. It raises
// the fallback of each such node, so that the node keeps more of its previous declaration in the
// next attempt.
func (p *plan) findInvalid(b *api.Blueprint) (found bool) {
	var r *blueprint.Renderer
	p.invalid.attempts++
	for i := range p.nodes {
		n := &p.nodes[i]
		if n.newGeneration == 0 || n.planned.State == api.NodeDecommissioned {
			continue
		}
		current := p.invalid.nodes[n.planned.ID]
		if current.level == fallbackWithhold {
			continue
		}
		if r == nil {
			r = blueprint.NewRenderer(b)
		}
		var offending []string
		reason := r.Validate(n.planned.ID, nil)
		if reason != nil {
			offending = p.offendingModules(r, n)
		} else if c := p.ownConflict(r, n); c != nil && !current.modules[c.Module] {
			reason, offending = c, []string{c.Module}
		} else {
			continue
		}
		p.invalid.nodes[n.planned.ID] = current.escalate(offending, reason)
		found = true
		for _, name := range offending {
			p.invalid.modules[name] = p.invalid.modules[name] || p.invalid.attempts >= excludeModuleAfter
		}
	}
	return found
}

// ownConflict returns a conflict between one of the node's new or updated placements and the resources
// that are declared directly on the node, not by a module. It returns nil if there is none.
func (p *plan) ownConflict(r *blueprint.Renderer, n *node) *blueprint.Conflict {
	if n.input == nil || len(n.input.Own) == 0 {
		return nil
	}
	var changed []api.BlueprintPlacement
	for _, pl := range p.newPlacements(n) {
		changed = append(changed, *pl)
	}
	return r.OwnConflict(n.planned.ID, n.input.Own, changed)
}

// offendingModules returns the new or updated modules that make a node's declaration invalid. To
// find them, it omits all of them, and adds them back one by one in dependency order. It returns nil
// if the declaration is invalid even without them.
func (p *plan) offendingModules(r *blueprint.Renderer, n *node) (modules []string) {
	omitted := map[string]bool{}
	changed := map[string][]string{} // placement IDs by module name
	for _, pl := range p.newPlacements(n) {
		changed[pl.Module] = append(changed[pl.Module], pl.ID)
		omitted[pl.ID] = true
	}
	if r.Validate(n.planned.ID, omitted) != nil {
		return nil
	}
	for _, mod := range p.order {
		ids := changed[mod.name]
		for _, id := range ids {
			delete(omitted, id)
		}
		if len(ids) > 0 && r.Validate(n.planned.ID, omitted) != nil {
			for _, id := range ids {
				omitted[id] = true
			}
			modules = append(modules, mod.name)
		}
	}
	return modules
}

// newPlacements returns the placements in the node's planned declaration that the parent blueprint
// did not declare, or declared with another version or other inputs.
func (p *plan) newPlacements(n *node) (all []*api.BlueprintPlacement) {
	was := p.parentNode(n.planned.ID)
	for at := range n.planned.Placements {
		pl := &n.planned.Placements[at]
		if !pl.InDeclaration() {
			continue
		}
		isUnchanged := func(old api.BlueprintPlacement) bool {
			sameRevision := old.Version == pl.Version && maps.Equal(old.Inputs, pl.Inputs)
			return old.ID == pl.ID && old.InDeclaration() && sameRevision
		}
		if was == nil || !slices.ContainsFunc(was.Placements, isUnchanged) {
			all = append(all, pl)
		}
	}
	return all
}
