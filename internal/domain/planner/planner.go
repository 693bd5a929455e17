// Package planner is muster's scheduler. From the current target blueprint, the
// inventory, operator policy and a seed, it computes the next blueprint and a report
// that explains every change, wait and refusal.
//
// Planning is pure: it uses no I/O, clock or randomness, and the same input yields the
// same bytes. A plan repeats its steps until they change nothing, so planning again on the
// result changes nothing either. Planning never fails: a problem with one node or module
// goes in the report and does not affect the rest.
//
// pass.go lists the steps in order. The inventory may be stale, so each step compares
// its generation with the blueprint's before trusting it. Health belongs to a revision: a placement
// is available only after a probe made since its current version was applied.
//
// stop.go is the gate for stopping a placement, evidence.go asks for the probes that this needs,
// and verify.go decides when it counts as serving again. rollout.go and reboot.go run the rollouts.
// start.go is the gate for starting a placement that must not run twice, and data.go the one for giving up data.
// phase.go gives every transitional phase of a placement a deadline, and flap.go damps interruptions.
// guest.go and migration.go place and move virtual machines, and request.go stops and restarts on request.
// dns.go keeps the DNS records, and
// overlay.go the WireGuard peers; shared.go gives both their versions.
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

type plan struct {
	in           *Input
	invalid      *invalidDeclarations
	nodes        []node
	moduleStates map[string]*moduleState
	order        []*moduleState // dependencies first
	defs         map[key]*module.Module
	report       api.PlanReport

	dropped          bool                         // a node of the parent blueprint was dropped
	capacityComputed bool                         // each node's free capacity and placement count are computed
	conflicts        map[string]map[string]string // for two modules that cannot share a node, what both use
	indexed          bool                         // placements are grouped by module

	moduleRollouts  map[string]*api.Rollout // the latest rollout of each module
	rollouts        []api.Rollout           // the other rollouts
	reboots         []*reboot               // those of them that have not ended
	rolloutsChanged bool
	guests          []*api.Guest
	guestsChanged   bool
	stopped         *stoppedGuests
	fleetSize       int     // nodes that have not left the fleet
	unavailable     []*node // nodes that use the fleet's disruption budget
	faulty          []*node // nodes in service with a critical condition, oldest first

	zone *zone // nil in a fleet without a DNS module

	strays       *blueprint.Strays  // nil unless the database went back in time
	wasExclusive map[string]bool    // modules with an exclusive version in the parent blueprint
	awaitedNodes map[[2]string]bool // the module and node of each reported need for a fence

	lastOverlayAddress string
	unreleased         map[string]bool // placements that are reported as waiting for an operator to give up their data

	// Caches.
	inputs     map[*module.Module]*moduleInputs
	workloads  map[[2]*module.Module]bool   // results of sameWorkload
	members    map[string][]api.GroupMember // by group name
	digests    map[string]string            // by group name
	groups     map[string][]api.GroupMember // by digest
	diskUses   map[diskUseKey]module.DiskUse
	firstStart *api.Verification // shared by all placements created in this plan
}

type key struct {
	name    string
	version int64
}

// A node is the working state of one node during planning.
type node struct {
	index         int
	drained       bool  // this plan has allowed its drain
	in            *Node // nil if the node is not in the database
	now           api.BlueprintNode
	fallback      fallback
	stopped       *stoppedGuests // of the whole fleet
	newGeneration int64          // the new generation, or 0 if the declaration is unchanged
	up            []bool         // availability of each placement
	stoppable     []string       // placements of guests that a drain stops instead of migrating them
	free          module.Capacity
	total         int  // number of placements that use capacity
	copied        bool // now.Placements has been copied from the parent blueprint and may be modified
	changed       bool // the node differs from the parent blueprint
	added         bool // the node is not in the parent blueprint
	probed        bool // fresh health has been requested
	rebooting     bool // a reboot rollout has reserved the budget for the node
	forcedReboot  bool // that rollout is exempt from the budget
	unavailable   bool // the node uses the fleet's disruption budget
	avoided       bool // it gets no new placements because of a critical condition
}

// A moduleState is a module and all its placements during planning.
type moduleState struct {
	name      string
	desired   *module.Module // desired version, or nil if the module is no longer desired
	all       []ref
	guests    []*api.Guest
	available int
	moved     moved        // the node on which the module's set of placements changed
	numbers   map[int]bool // replica numbers in use
	lowest    int          // all lower replica numbers are in use
	evidence  *evidence    // nil until needed
	readiness *readiness   // nil until a dependent module needs it
	tasks     moduleTasks
	// hasAbandoned means that an operator has given up data of one of the placements.
	hasAbandoned bool
	hasRestarts  bool           // an operator has asked to restart one of the placements
	stopped      *stoppedGuests // of the whole fleet

	cachedPace module.Pace // of paceOf; see pace
	paceOf     *module.Module

	byGuest        map[string][]ref // see placementsOfGuest
	indexedByGuest int              // how much of all it covers

	rollout       *api.Rollout   // the latest rollout, or nil
	target        api.Revision   // the desired version with the newest secrets
	starts        *module.Module // what new placements run: the desired or the stable version
	startRevision api.Revision   // the revision of starts
	progress      progress
	settled       bool     // every placement has the desired revision, and keeps it throughout this plan
	leavingDNS    bool     // it is no longer desired, but its removal waits for DNS and can still be canceled
	unplaced      int      // placements that are waiting to be created
	refused       bool     // a node that the module selects cannot take it
	unremoved     int      // placements that are waiting to be removed
	removing      int      // placements that are being removed, or -1 until counted
	deferred      []string // disconnected, drained or faulty nodes that get the module later
	probes        int      // nodes that were asked to confirm that they are alive
	mostRoom      int      // see probeLimit
	replaced      int      // old replicas whose replacement is verified, and that have not begun to leave
}

// moved is the index of the one node on which a module's set of placements changed, or
// one of the constants nowhere and several.
type moved int

const (
	nowhere moved = -1
	several moved = -2
)

func (k *moduleState) markChanged(node int) {
	if k.moved == nowhere {
		k.moved = moved(node)
	} else if k.moved != moved(node) {
		k.moved = several
	}
}

// A ref locates a placement by node index and placement index.
type ref struct{ node, at int }

func (p *plan) at(r ref) (*node, *api.BlueprintPlacement) {
	n := &p.nodes[r.node]
	return n, &n.now.Placements[r.at]
}

// versionsOf indexes the module versions of b, which may be nil.
func versionsOf(b *api.Blueprint) map[key]*module.Module {
	all := map[key]*module.Module{}
	for i := 0; b != nil && i < len(b.Modules); i++ {
		all[key{b.Modules[i].Name, b.Modules[i].Version}] = &b.Modules[i]
	}
	return all
}

// loadModules loads the desired modules and rejects invalid ones.
func (p *plan) loadModules() {
	for _, m := range p.defs {
		if m.IsExclusive() {
			p.wasExclusive[m.Name] = true
		}
	}
	wanted := slices.Clone(p.in.Modules)
	slices.SortStableFunc(wanted, func(a, b module.Module) int { return strings.Compare(a.Name, b.Name) })
	for i := range wanted {
		m := &wanted[i]
		if reason := p.validateModule(m); reason != "" {
			p.reportRefusal(subject{module: m.Name}, "module %s version %d: %s", m.Name, m.Version, reason)
			if p.moduleStates[m.Name] == nil {
				p.moduleState(m.Name).desired = p.currentVersion(m.Name)
			}
			continue
		}
		k := key{m.Name, m.Version}
		if p.defs[k] == nil {
			p.defs[k] = m
		}
		p.moduleState(m.Name).desired = p.defs[k]
		if p.invalid.modules[m.Name] {
			p.reportRefusal(subject{module: m.Name}, "module %s version %d produced an invalid declaration on every node tried; it is not placed or rolled out", m.Name, m.Version)
		}
	}
	p.keepDependencies()
	p.sortModules()
}

// currentVersion returns the version of a module that stays in use if the desired one is
// rejected.
func (p *plan) currentVersion(name string) *module.Module {
	if r := p.moduleRollouts[name]; r != nil && r.State == api.RolloutRolledBack {
		return cmp.Or(p.defs[key{name, r.From.Version}], p.newestVersion(name))
	} else if r != nil {
		return cmp.Or(p.defs[key{name, r.To.Version}], p.newestVersion(name))
	}
	return p.newestVersion(name)
}

// newestVersion returns the newest known version of a module.
func (p *plan) newestVersion(name string) (m *module.Module) {
	for k, d := range p.defs {
		if k.name == name && (m == nil || d.Version > m.Version) {
			m = d
		}
	}
	return m
}

func (p *plan) validateModule(m *module.Module) string {
	if p.moduleStates[m.Name] != nil {
		return "it is listed twice"
	}
	if d := p.defs[key{m.Name, m.Version}]; d != nil && !d.Equal(m) {
		return "the blueprint has this version with different content; use a new version number"
	} else if d != nil {
		return p.overlayConflict(m)
	}
	if errs := m.Validate(); len(errs) > 0 {
		return errs[0].Error()
	}
	if old := p.newestVersion(m.Name); old != nil && describePlacement(old) != describePlacement(m) {
		return fmt.Sprintf("version %d runs %s, but this one runs %s; use a different module name", old.Version, describePlacement(old), describePlacement(m))
	} else if old != nil && old.Ports.String() != m.Ports.String() {
		return fmt.Sprintf("version %d has %s, but this one has %s; existing placements keep their ports, so use a different module name", old.Version, old.Ports, m.Ports)
	} else if old.Guest() != nil && m.GuestChange(old) != "" {
		return fmt.Sprintf("compared with version %d, this one %s; existing guests keep their names and disks, so use a different module name", old.Version, m.GuestChange(old))
	}
	return p.overlayConflict(m)
}

// describePlacement describes where a module runs.
func describePlacement(m *module.Module) string {
	switch {
	case m.Place.EachNode:
		return "on every node"
	case m.Place.EachDisk:
		return "on every disk"
	case len(m.Place.Pinned) > 0:
		return "on its pinned nodes"
	case m.Guest() != nil:
		return "as virtual machines"
	}
	return "as replicas"
}

// loadNodes merges the parent blueprint's nodes with the input's, by ID.
func (p *plan) loadNodes() {
	in := p.in.Nodes
	for i := 1; i < len(in); i++ { // use indexes: a Node is expensive to copy
		if in[i-1].ID > in[i].ID {
			in = slices.SortedStableFunc(slices.Values(in), func(a, b Node) int { return strings.Compare(a.ID, b.ID) })
			break
		}
	}
	var was []api.BlueprintNode
	if p.in.Parent != nil {
		was = p.in.Parent.Nodes
	}
	p.nodes = make([]node, 0, max(len(was), len(in))+8)
	p.report.Done = make([]api.PlanLine, 0, max(0, len(in)-len(was)))
	for i, k := 0, 0; i < len(was) || k < len(in); {
		switch {
		case k > 0 && k < len(in) && in[k].ID == in[k-1].ID:
			p.reportRefusal(subject{node: in[k].ID}, "node %s appears twice in the database; ignoring the second", in[k].ID)
			k++
		case k == len(in) || i < len(was) && was[i].ID < in[k].ID:
			p.loadMissingNode(&was[i])
			i++
		case i == len(was) || was[i].ID > in[k].ID:
			p.loadNewNode(&in[k])
			k++
		default:
			p.loadKnownNode(&was[i], &in[k])
			i, k = i+1, k+1
		}
	}
}

// loadMissingNode keeps a node that is in the parent blueprint but not in the database.
// Its absence is not a request to remove it.
func (p *plan) loadMissingNode(was *api.BlueprintNode) {
	if was.State == api.NodeDecommissioned && !p.needsCleanup(was) {
		p.dropped = true
		p.reportDone(subject{node: was.ID}, "node %s is decommissioned and dropped from the blueprint", api.NodeTitle(was.ID, was.Hostname, ""))
		return
	}
	p.nodes = append(p.nodes, node{index: len(p.nodes), now: *was, stopped: p.stopped})
	p.reportNote(subject{node: was.ID}, "node %s is in the blueprint but not in the database; leaving it unchanged", api.NodeTitle(was.ID, was.Hostname, ""))
}

// needsCleanup reports whether the node has a placement that is not cleaned up yet.
func (p *plan) needsCleanup(was *api.BlueprintNode) bool {
	return slices.ContainsFunc(was.Placements, func(pl api.BlueprintPlacement) bool { return !p.isCleaned(&pl) })
}

// addNode adds a node that is in the database. It fills the node in place, because a
// node is expensive to copy.
func (p *plan) addNode(in *Node) *node {
	i := len(p.nodes)
	p.nodes = slices.Grow(p.nodes, 1)[:i+1]
	n := &p.nodes[i]
	n.index, n.in, n.fallback, n.stopped = i, in, p.invalid.nodes[in.ID], p.stopped
	return n
}

func (p *plan) loadNewNode(in *Node) {
	if in.State == api.NodeDecommissioned {
		return
	}
	n := p.addNode(in)
	n.now, n.changed, n.added = api.BlueprintNode{ID: in.ID, Hostname: in.Hostname, State: in.State}, true, true
	p.reportDone(subject{node: in.ID}, "node %s is added (%s)", n.title(), in.State.Describe())
	p.reportFallback(n)
}

func (p *plan) loadKnownNode(was *api.BlueprintNode, in *Node) {
	if in.State == api.NodeDecommissioned && was.State == api.NodeDecommissioned && !p.needsCleanup(was) {
		p.dropped = true
		p.reportDone(subject{node: in.ID}, "node %s is decommissioned and dropped from the blueprint", api.NodeTitle(in.ID, in.Hostname, in.Serial))
		return
	}
	n := p.addNode(in)
	n.now = *was
	p.reportFallback(n)
	leaves := in.Policy == api.PolicyGracefulRemove || in.Policy == api.PolicyExpunged
	if was.State == api.NodeDecommissioned && in.State != api.NodeDecommissioned && !leaves {
		n.now.State, n.changed = in.State, true
		p.reportDone(subject{node: in.ID}, "node %s is %s: its removal was canceled", n.title(), in.State.Describe())
	}
	if was.State == api.NodeInitializing && (in.State == api.NodeInService || in.State == api.NodeQuiesced) {
		n.now.State, n.changed = in.State, true
		p.reportDone(subject{node: in.ID}, "node %s is already %s in the database", n.title(), in.State.Describe())
	}
}

// indexPlacements adds a node's placements to those of their modules.
func (p *plan) indexPlacements(n *node) {
	elsewhere := n.changed && p.addressChanged(n)
	for at := range n.now.Placements {
		k := p.moduleState(n.now.Placements[at].Module)
		if len(k.all) == cap(k.all) { // grow faster than append, which would copy a long list many times
			k.all = slices.Grow(k.all, 3*len(k.all))
		}
		k.all = append(k.all, ref{n.index, at})
		k.hasAbandoned = k.hasAbandoned || n.now.Placements[at].Abandoned || n.now.Placements[at].AbandonedFor != 0
		k.hasRestarts = k.hasRestarts || n.now.Placements[at].RestartRequested
		k.tasks.active = k.tasks.active || hasTask(&n.now.Placements[at])
		if n.up[at] {
			k.available++
		}
		if elsewhere {
			k.markChanged(n.index)
		}
	}
}

// moduleState returns the state of the named module, creating it if needed.
func (p *plan) moduleState(name string) *moduleState {
	k := p.moduleStates[name]
	if k == nil {
		k = &moduleState{name: name, moved: nowhere, removing: -1, stopped: p.stopped}
		p.moduleStates[name] = k
	}
	return k
}

// addressChanged reports whether the node's address or hostname differs from the parent
// blueprint.
func (p *plan) addressChanged(n *node) bool {
	was := p.parentNode(n.now.ID)
	return was != nil && (was.Address != n.now.Address || was.Hostname != n.now.Hostname)
}

// parentNode returns the node in the parent blueprint, or nil.
func (p *plan) parentNode(id string) *api.BlueprintNode {
	if p.in.Parent == nil {
		return nil
	}
	all := p.in.Parent.Nodes
	i, found := slices.BinarySearchFunc(all, id, func(n api.BlueprintNode, id string) int { return strings.Compare(n.ID, id) })
	if !found {
		return nil
	}
	return &all[i]
}

func kindOf(m *module.Module) api.PlacementKind { return blueprint.KindOf(m) }
