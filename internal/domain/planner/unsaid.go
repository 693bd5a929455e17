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

// How often a plan is made again without what cannot be said. From a few times
// on, what began on a node that could not be told is begun nowhere: else a module
// that is wrong everywhere would be tried on one node after the other.
const (
	unsaidTries    = 10
	unsaidPatience = 5
)

// An unsaid is what no host would take, as far as it was found.
type unsaid struct {
	nodes   map[string]keeping // that would get a declaration that is not valid
	modules map[string]bool    // that are begun nowhere for that
	tries   int
}

func newUnsaid() *unsaid { return &unsaid{nodes: map[string]keeping{}, modules: map[string]bool{}} }

// A keeping is how much a node keeps of what it was told, and why.
type keeping struct {
	what    int
	modules map[string]bool // that are not begun there, nor brought to another version
	why     string
}

// What a node keeps, one after the other until it can be told the rest. The last of
// all is what it is told of others: it is not told that, and the executor says so.
const (
	keepsNothing = iota
	keepsSome    // some modules are not begun on it
	keepsAll     // its placements and its address are as they were
	keepsOthers
)

// more is what a node keeps that could not be told what was planned with this: the
// modules that are wrong there, if it is they.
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

// A Planner plans as Plan does, and knows from one plan to the next what no host
// would take: as long as what that follows from is the same, all is planned once.
// The zero value knows nothing yet.
type Planner struct {
	known *unsaid
	from  [sha256.Size]byte // what it follows from
}

// Plan makes the next blueprint.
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

// followsFrom sums up what decides whether a node can be told what is planned: all
// but how far hosts are and what is up. That may have more be planned, or less, and
// has nothing be valid that was not.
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
	_ = to.Encode([]any{parent, in.Seed, in.Modules}) // a hash takes everything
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

// keep says what a node keeps.
func (p *plan) keep(n *node) {
	switch n.keeps.what {
	case keepsSome:
		p.refuse(line{node: n.now.ID}, "node %s is not told of %s, for that would not be valid: %s", n.title(), strings.Join(slices.Sorted(maps.Keys(n.keeps.modules)), ", "), n.keeps.why)
	case keepsAll, keepsOthers:
		p.refuse(line{node: n.now.ID}, "node %s keeps what it was told, for what it would be told is not valid: %s", n.title(), n.keeps.why)
	}
}

// findUnsaid notes which nodes cannot be told what the blueprint says of them, and
// tells whether there are any that were not known.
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

// wrong are the modules that cannot begin on a node beside what it was told and what
// comes before them; none, if it is not they.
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

// begun are the placements that a node would be told of that it was not told of, or
// not in this version.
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
