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
	unsaidTries    = 10
	unsaidPatience = 5
)

// invalidDeclarations records the nodes and modules whose declarations failed
// validation.
type unsaid struct {
	nodes   map[string]keeping // fallback of each node whose declaration would be invalid
	modules map[string]bool    // modules excluded from all nodes
	tries   int
}

func newUnsaid() *unsaid { return &unsaid{nodes: map[string]keeping{}, modules: map[string]bool{}} }

// A fallback is how much of its previous declaration a node keeps, and why.
type keeping struct {
	what    int
	modules map[string]bool // modules that are neither placed nor updated on the node
	why     string
}

// Fallback levels, tried in order until the declaration is valid. At the last level the
// fault is in what the declaration includes about other nodes; the executor then
// withholds it and reports the failure.
const (
	keepsNothing = iota
	keepsSome    // some modules are excluded from the node
	keepsAll     // its placements and address stay unchanged
	keepsOthers
)

// escalate returns the next fallback after a validation failure. It excludes the
// offending modules if there are any, and otherwise raises the level.
func (k keeping) more(wrong []string, why error) keeping {
	if k.why == "" {
		k.why = why.Error()
	}
	switch {
	case len(wrong) > 0:
		k.what, k.modules = max(k.what, keepsSome), maps.Clone(k.modules)
		if k.modules == nil {
			k.modules = map[string]bool{}
		}
		for _, name := range wrong {
			k.modules[name] = true
		}
	case k.what < keepsAll:
		k.what = keepsAll
	default:
		k.what = keepsOthers
	}
	return k
}

// A Planner is like Plan but caches the invalid declarations it found, so that it needs
// only one pass while the relevant input is unchanged. The zero value is ready to use.
type Planner struct {
	known *unsaid
	from  [sha256.Size]byte // digest of the input that the cache is valid for
}

// Plan returns the next blueprint and its report.
func (k *Planner) Plan(in Input) (api.Blueprint, api.PlanReport) {
	no, knew := newUnsaid(), k.known != nil && k.from == followsFrom(&in)
	if knew {
		no = k.known
	}
	no.tries = 0
	b, report, found := once(&in, no)
	for found && no.tries < unsaidTries {
		b, report, found = once(&in, no)
	}
	if k.known = nil; len(no.nodes) > 0 {
		k.known = no
		if !knew {
			k.from = followsFrom(&in)
		}
	}
	return b, report
}

// validityDigest hashes the input that determines whether declarations are valid. It
// omits agent progress and health, which affect how much is planned but cannot make an
// invalid declaration valid.
func followsFrom(in *Input) (sum [sha256.Size]byte) {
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
		is.Node.Seen, is.Node.Away, is.Node.Floor = nil, false, 0
		_ = to.Encode(is)
	}
	h.Sum(sum[:0])
	return sum
}

// reportFallback reports a node's fallback, if it has one.
func (p *plan) keep(n *node) {
	switch n.keeps.what {
	case keepsSome:
		p.refuse(line{node: n.now.ID}, "node %s does not get %s: its declaration would be invalid: %s", n.title(), strings.Join(slices.Sorted(maps.Keys(n.keeps.modules)), ", "), n.keeps.why)
	case keepsAll, keepsOthers:
		p.refuse(line{node: n.now.ID}, "node %s keeps its previous declaration: the new one is invalid: %s", n.title(), n.keeps.why)
	}
}

// findInvalid validates the changed declarations in b and escalates the fallback of
// each invalid one. It reports whether it found any.
func (p *plan) findUnsaid(b *api.Blueprint) (found bool) {
	var r *blueprint.Renderer
	p.no.tries++
	for i := range p.nodes {
		n := &p.nodes[i]
		k := p.no.nodes[n.now.ID]
		if n.told == 0 || n.now.State == api.NodeDecommissioned || k.what == keepsOthers {
			continue
		}
		if r == nil {
			r = blueprint.NewRenderer(b)
		}
		why := r.Valid(n.now.ID, nil)
		if why == nil {
			continue
		}
		wrong := p.wrong(r, n)
		p.no.nodes[n.now.ID], found = k.more(wrong, why), true
		for _, name := range wrong {
			p.no.modules[name] = p.no.modules[name] || p.no.tries >= unsaidPatience
		}
	}
	return found
}

// offendingModules returns the new or updated modules that make a node's declaration
// invalid, adding them one by one in dependency order. It returns nil if the
// declaration is invalid even without them.
func (p *plan) wrong(r *blueprint.Renderer, n *node) (modules []string) {
	without := map[string]bool{}
	begun := map[string][]string{}
	for _, pl := range p.begun(n) {
		begun[pl.Module], without[pl.ID] = append(begun[pl.Module], pl.ID), true
	}
	if r.Valid(n.now.ID, without) != nil {
		return nil
	}
	for _, k := range p.order {
		ids := begun[k.name]
		for _, id := range ids {
			delete(without, id)
		}
		if len(ids) > 0 && r.Valid(n.now.ID, without) != nil {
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
func (p *plan) begun(n *node) (all []*api.BlueprintPlacement) {
	was := p.was(n.now.ID)
	for at := range n.now.Placements {
		pl := &n.now.Placements[at]
		if pl.Declared() && (was == nil || !slices.ContainsFunc(was.Placements, func(o api.BlueprintPlacement) bool {
			return o.ID == pl.ID && o.Declared() && o.Version == pl.Version
		})) {
			all = append(all, pl)
		}
	}
	return all
}
