// Package planner is muster's scheduler. From the current target blueprint, the
// inventory, operator policy and a seed, it computes the next blueprint and a report
// that explains every change, wait and refusal.
//
// Planning is pure: it uses no I/O, clock or randomness, and the same input yields the
// same bytes. A plan repeats its steps until they change nothing, so planning again on the
// result changes nothing either. Planning never fails: a problem with one node or module
// goes in the report and does not affect the rest.
//
// pass.go lists the steps in order. What a node has reported may be out of date, so each step
// compares the generation in the node's report with that in the blueprint before it trusts the report.
// Likewise, a placement counts as available only after a health probe that was made since its
// current version was applied.
//
// Three checks guard every dangerous change: stop.go for stopping a placement, start.go for starting
// a placement that must not run twice, and data.go for giving up data. The other main files are:
//
//   - budget.go and probe.go: the disruption budget, and the probes that it needs
//   - verify.go: when a started placement counts as serving
//   - pernode.go and replicas.go: where the placements of a module go
//   - rollout*.go and update*.go: rollouts of versions, and of secrets, labels, values and lists
//   - dependent.go and client.go: what a change must not break on its node, and on other nodes
//   - impact.go and outcome.go: the review of a change before it is stored
//   - reboot.go and own_rollout.go: rollouts of reboots, and of a node's own resources
//   - drain.go: drains, and the removal of nodes and disks
//   - guest.go and migration.go: virtual machines
//   - placement_request.go: operators' requests to stop and restart
//   - phase.go and flap.go: deadlines, and placements that keep failing
//   - dns.go, overlay.go and shared_set.go: DNS records, WireGuard peers, and the versions of both
package planner

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
)

// A plan is the working state of one pass of the planner.
type plan struct {
	input        *Input
	invalid      *invalidDeclarations
	nodes        []node                        // sorted by ID
	moduleStates map[string]*moduleState       // by name
	order        []*moduleState                // the desired modules, dependencies first
	versions     map[versionKey]*module.Module // the module versions of the parent blueprint, and the desired ones
	report       api.PlanReport
	noteKinds    []lineKind // the kind of each line in report.Notes

	droppedNode      bool                                   // a node of the parent blueprint was dropped
	capacityComputed bool                                   // each node's free capacity and placement count are computed
	conflicts        map[versionKey]map[versionKey]conflict // see conflictsOf
	indexed          bool                                   // each moduleState lists its placements

	moduleRollouts  map[string]*api.Rollout // the latest rollout of each module's version
	inputRollouts   []*moduleRollout        // the rollouts of all modules' inputs, oldest first
	rollouts        []api.Rollout           // the rollouts of reboots, and of nodes' own resources
	reboots         []*rebootRollout        // the reboot rollouts that have not ended
	rolloutsChanged bool
	guests          []*api.Guest
	guestsChanged   bool
	stoppedGuests   *stoppedGuests
	fleetSize       int     // nodes that have not left the fleet
	unavailable     []*node // nodes that count against the fleet's disruption budget
	faulty          []*node // nodes in service with a critical hardware condition, oldest fault first

	zone *zone // the DNS zone being planned; nil in a fleet without a DNS module

	strays       *blueprint.Strays  // workloads that nodes may run unknown to a restored database; nil without a restore
	wasExclusive map[string]bool    // modules with a version in the parent blueprint whose placements must not run twice
	awaitedNodes map[fenceWait]bool // the waits for a node's fencing for which the report already asks an operator to act

	lastOverlayAddress string
	unreleased         map[string]bool // IDs of the placements that reportReleaseNeeded has reported

	// unlisted holds the placements that have left their clients' lists. The value says why this pass
	// still wants to stop the placement, and is "" if it does not.
	unlisted map[placementRef]api.WithdrawalCause

	// Caches.
	memory     *passMemory
	inputs     map[*module.Module]*moduleInputs
	workloads  map[[2]*module.Module]bool   // results of sameWorkload
	members    map[string][]api.GroupMember // the members of each group, by the group's name
	digests    map[string]string            // the digest of each group's member list, by the group's name
	groups     map[string][]api.GroupMember // member lists, by their digest
	diskUses   map[diskUseKey]module.DiskUse
	firstStart *api.Verification // shared by all placements created in this pass

	sampleWorkloads map[versionKey][]resource.Resource
	clusterSecrets  map[string]bool // see findClusterSecrets
	neighborEffects map[neighborKey]neighborEffect
	appliedOrder    []string // module names; see isAppliedBefore
}

// A versionKey identifies one version of a module.
type versionKey struct {
	name    string
	version int64
}

// A node is the working state of one node during planning.
type node struct {
	index          int               // its position in plan.nodes
	drained        bool              // this pass has allowed its drain
	input          *Node             // its record and observed state; nil if the node is not in the database
	planned        api.BlueprintNode // its entry in the new blueprint, which starts as that of the parent
	fallback       fallback
	stoppedGuests  *stoppedGuests // of the whole fleet
	newGeneration  int64          // the new generation, or 0 if the declaration is unchanged
	up             []bool         // whether each placement is available, by its index
	stoppable      []string       // IDs of the guests' placements that a drain stops instead of migrating them
	free           module.Capacity
	placementCount int  // number of placements that use capacity
	copied         bool // its placements have been copied from the parent blueprint and may be modified
	changed        bool // the node differs from the parent blueprint
	added          bool // the node is not in the parent blueprint
	probed         bool // this pass has requested a probe
	rebooting      bool // a reboot rollout has reserved room in the disruption budget for the node
	awaitsBackend  bool // when the pass began, the drain for its reboot was waiting for clients; see hasWaitingBackend
	forcedReboot   bool // the rollout that reboots the node is exempt from the disruption budget
	unavailable    bool // the node counts against the fleet's disruption budget
	avoided        bool // it gets no new placements because of a critical hardware condition

	spreadLabel, spreadValue string // the label that spreadGroup has looked up last, and its value
}

// A moduleState is a module and all its placements during planning.
type moduleState struct {
	name        string
	desired     *module.Module // desired version, or nil if the module is no longer desired
	placements  []placementRef // including those that have ended
	guests      []*api.Guest
	available   int          // placements that are up
	changedNode int          // index of the only node on which a placement started or stopped; see markChanged
	numbers     map[int]bool // replica numbers in use
	lowest      int          // where the search for a free replica number starts; all lower numbers are in use
	evidence    *evidence    // which placements can be relied on while others are stopped; nil until needed
	readiness   *readiness   // nil until a dependent module needs it
	tasks       moduleTasks

	hasAbandoned bool // an operator has abandoned data of one of the placements
	hasChanges   bool // a rollout changes or has changed the inputs of one of the placements
	hasRestarts  bool // an operator has asked to restart one of the placements

	minimum    int // see minimumOf
	cachedPace module.Pace
	paceOf     *module.Module // the version that cachedPace belongs to

	byGuest        map[string][]placementRef // see placementsOfGuest
	indexedByGuest int                       // how many of the placements byGuest covers

	moduleRollout                  // of the desired version
	inputRollouts []*moduleRollout // oldest first
	target        int64            // the desired version
	startVersion  *module.Module   // the version of new placements: the desired or the stable one
	settled       bool             // every placement has the desired version, and keeps it throughout this pass
	leavingDNS    bool             // the module is no longer desired, but its removal waits for DNS
	unplaced      int              // placements that are waiting to be created
	refused       bool             // a node that the module selects cannot take it
	unremoved     int              // placements that are waiting to be removed
	removing      int              // placements that are being removed, or -1 until counted
	deferred      []string         // IDs of disconnected, drained, paused or faulty nodes that get the module later
	replaced      int              // old replicas whose replacement is verified, and that have not begun to leave

	withFormerRule *module.Module // the desired version as the parent blueprint has it, if its placement rule has changed

	valueChanges *valueChanges // nil until valueChangesOf is called
}

// Values of moduleState.changedNode that are not the index of a node.
const (
	noNode       = -1
	severalNodes = -2
)

// markChanged records that a placement of the module has started or stopped on the node with the
// given index. Member lists in templates may then have changed.
func (mod *moduleState) markChanged(node int) {
	if mod.changedNode == noNode {
		mod.changedNode = node
	} else if mod.changedNode != node {
		mod.changedNode = severalNodes
	}
}

// A placementRef locates a placement by the index of its node in plan.nodes, and its index among
// that node's placements.
type placementRef struct{ node, at int }

// resolve returns the placement that r locates, and its node. Use editPlacement to modify the placement.
func (p *plan) resolve(r placementRef) (*node, *api.BlueprintPlacement) {
	n := &p.nodes[r.node]
	return n, &n.planned.Placements[r.at]
}

// indexVersions indexes the module versions of b, which may be nil.
func indexVersions(b *api.Blueprint) map[versionKey]*module.Module {
	all := map[versionKey]*module.Module{}
	if b == nil {
		return all
	}
	for i := range b.Modules {
		all[versionKey{b.Modules[i].Name, b.Modules[i].Version}] = &b.Modules[i]
	}
	return all
}

// loadModules sets the desired version of each module from the input, and sorts the modules. If a version
// is invalid, it reports that, and the module stays on its current version.
func (p *plan) loadModules() {
	for _, m := range p.versions {
		if m.IsExclusive() {
			p.wasExclusive[m.Name] = true
		}
	}
	wanted := slices.Clone(p.input.Modules)
	slices.SortStableFunc(wanted, func(a, b module.Module) int { return strings.Compare(a.Name, b.Name) })
	for i := range wanted {
		m := &wanted[i]
		if reason := p.validateModule(m); reason != "" {
			p.reportRefusal(subject{module: m.Name}, versionRefused, m.Name, m.Version, reason)
			if p.moduleStates[m.Name] == nil {
				p.moduleState(m.Name).desired = p.currentVersion(m.Name)
			}
			continue
		}
		v := versionKey{m.Name, m.Version}
		if known := p.versions[v]; known == nil {
			p.versions[v] = m
		} else if !known.Equal(m) { // a rollback has given the version another placement rule
			p.versions[v], p.moduleState(m.Name).withFormerRule = m, known
		}
		p.moduleState(m.Name).desired = p.versions[v]
		if p.invalid.modules[m.Name] {
			p.reportRefusal(subject{module: m.Name}, versionInvalidEverywhere, m.Name, m.Version)
		}
	}
	p.keepDependencies()
	p.sortModules()
}

// currentVersion returns the version of a module that stays in use if the desired version is
// rejected, or the module cannot be removed yet. It returns nil if the module has no known version.
func (p *plan) currentVersion(name string) *module.Module {
	r := p.moduleRollouts[name]
	if r == nil {
		return p.newestVersion(name)
	}
	version := r.To.Version
	if r.State == api.RolloutRolledBack {
		version = r.From.Version
	}
	return cmp.Or(p.versions[versionKey{name, version}], p.newestVersion(name))
}

// newestVersion returns the newest known version of a module, or nil.
func (p *plan) newestVersion(name string) (newest *module.Module) {
	for v, other := range p.versions {
		if v.name == name && (newest == nil || other.Version > newest.Version) {
			newest = other
		}
	}
	return newest
}

// validateModule returns why m cannot become the desired version of its module, or "".
func (p *plan) validateModule(m *module.Module) string {
	if p.moduleStates[m.Name] != nil {
		return "it is listed twice"
	}
	if known := p.versions[versionKey{m.Name, m.Version}]; known != nil {
		if !known.WithRuleOf(m).Equal(m) || describePlacement(known) != describePlacement(m) {
			return "the blueprint has this version with different content; use a new version number"
		}
		return p.overlayConflict(m)
	}
	if errs := m.Validate(); len(errs) > 0 {
		return errs[0].Error()
	}
	switch old := p.newestVersion(m.Name); {
	case old == nil:
	case describePlacement(old) != describePlacement(m):
		return fmt.Sprintf("version %d runs %s, but this one runs %s; use a different module name",
			old.Version, describePlacement(old), describePlacement(m))
	case old.Ports.String() != m.Ports.String():
		return fmt.Sprintf("version %d has %s, but this one has %s; "+
			"existing placements keep their ports, so use a different module name", old.Version, old.Ports, m.Ports)
	case old.Guest() != nil && m.GuestChange(old) != "":
		return fmt.Sprintf("compared with version %d, this one %s; "+
			"existing guests keep their names and disks, so use a different module name", old.Version, m.GuestChange(old))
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

// loadNodes fills p.nodes by merging the parent blueprint's nodes with those of the input. Both
// lists are in the order of their IDs.
func (p *plan) loadNodes() {
	inputs := p.input.Nodes
	// Sort the input only if necessary. This loop avoids slices.IsSortedFunc, which would copy each
	// large Node.
	for i := 1; i < len(inputs); i++ {
		if inputs[i-1].ID > inputs[i].ID {
			inputs = slices.SortedStableFunc(slices.Values(inputs), func(a, b Node) int {
				return strings.Compare(a.ID, b.ID)
			})
			break
		}
	}
	var parents []api.BlueprintNode
	if p.input.Parent != nil {
		parents = p.input.Parent.Nodes
	}
	const spare = 8 // for a few nodes that are in only one of the lists
	clear(p.memory.nodes[:cap(p.memory.nodes)])
	p.memory.nodes = slices.Grow(p.memory.nodes, max(len(parents), len(inputs))+spare)
	p.nodes = p.memory.nodes
	p.report.Done = make([]api.PlanLine, 0, max(0, len(inputs)-len(parents))) // each new node adds a line
	for i, j := 0, 0; i < len(parents) || j < len(inputs); {
		switch {
		case j > 0 && j < len(inputs) && inputs[j].ID == inputs[j-1].ID:
			p.reportRefusal(subject{node: inputs[j].ID}, nodeListedTwice, inputs[j].ID)
			j++
		case j == len(inputs) || i < len(parents) && parents[i].ID < inputs[j].ID:
			p.loadMissingNode(&parents[i])
			i++
		case i == len(parents) || parents[i].ID > inputs[j].ID:
			p.loadNewNode(&inputs[j])
			j++
		default:
			p.loadKnownNode(&parents[i], &inputs[j])
			i++
			j++
		}
	}
}

// loadMissingNode keeps a node that is in the parent blueprint but not in the database.
// Its absence is not a request to remove it.
func (p *plan) loadMissingNode(parent *api.BlueprintNode) {
	if parent.State == api.NodeDecommissioned && !p.needsCleanup(parent) {
		p.droppedNode = true
		p.reportDone(subject{node: parent.ID}, nodeDropped, api.NodeTitle(parent.ID, parent.Hostname, ""))
		return
	}
	p.nodes = append(p.nodes, node{index: len(p.nodes), planned: *parent, stoppedGuests: p.stoppedGuests})
	p.reportNote(subject{node: parent.ID}, nodeOnlyInBlueprint, api.NodeTitle(parent.ID, parent.Hostname, ""))
}

// needsCleanup reports whether the node has a placement that is not cleaned up yet.
func (p *plan) needsCleanup(n *api.BlueprintNode) bool {
	return slices.ContainsFunc(n.Placements, func(pl api.BlueprintPlacement) bool { return !p.isCleaned(&pl) })
}

// addNode appends a node for the given input to p.nodes. It fills the node in place, because a node
// is expensive to copy.
func (p *plan) addNode(in *Node) *node {
	i := len(p.nodes)
	p.nodes = slices.Grow(p.nodes, 1)[:i+1]
	n := &p.nodes[i]
	n.index, n.input = i, in
	n.fallback = p.invalid.nodes[in.ID]
	n.stoppedGuests = p.stoppedGuests
	return n
}

// loadNewNode adds a node that is in the database but not in the parent blueprint.
func (p *plan) loadNewNode(in *Node) {
	if in.State == api.NodeDecommissioned {
		return
	}
	n := p.addNode(in)
	n.planned = api.BlueprintNode{ID: in.ID, Hostname: in.Hostname, State: in.State}
	n.changed, n.added = true, true
	p.reportDone(subject{node: in.ID}, nodeAdded, n.title(), in.State.Describe())
	p.reportFallback(n)
}

// loadKnownNode adds a node that is in both the parent blueprint and the database. It drops the node
// if both have it as decommissioned, and nothing is left to clean up.
func (p *plan) loadKnownNode(parent *api.BlueprintNode, in *Node) {
	if in.State == api.NodeDecommissioned && parent.State == api.NodeDecommissioned && !p.needsCleanup(parent) {
		p.droppedNode = true
		p.reportDone(subject{node: in.ID}, nodeDropped, api.NodeTitle(in.ID, in.Hostname, in.Serial))
		return
	}
	n := p.addNode(in)
	n.planned = *parent
	p.reportFallback(n)
	isLeaving := in.Policy == api.PolicyGracefulRemove || in.Policy == api.PolicyExpunged
	if parent.State == api.NodeDecommissioned && in.State != api.NodeDecommissioned && !isLeaving {
		n.planned.State, n.changed = in.State, true
		p.reportDone(subject{node: in.ID}, nodeRemovalCanceled, n.title(), in.State.Describe())
	}
	if parent.State == api.NodeInitializing && (in.State == api.NodeInService || in.State == api.NodeQuiesced) {
		n.planned.State, n.changed = in.State, true
		p.reportDone(subject{node: in.ID}, nodeStateAdopted, n.title(), in.State.Describe())
	}
}

// indexPlacements adds a node's placements to the lists and counts of their modules.
func (p *plan) indexPlacements(n *node) {
	hasNewAddress := n.changed && p.addressChanged(n)
	for at := range n.planned.Placements {
		pl := &n.planned.Placements[at]
		mod := p.moduleState(pl.Module)
		if len(mod.placements) == cap(mod.placements) { // grow faster than append, which would copy a long list many times
			mod.placements = slices.Grow(mod.placements, 3*len(mod.placements))
		}
		mod.placements = append(mod.placements, placementRef{n.index, at})
		mod.hasAbandoned = mod.hasAbandoned || pl.Abandoned || pl.AbandonedFor != 0
		mod.hasChanges = mod.hasChanges || pl.Changes != nil
		if pl.Unlisted != "" {
			p.unlisted[placementRef{n.index, at}] = ""
		}
		mod.hasRestarts = mod.hasRestarts || pl.RestartRequested
		mod.tasks.active = mod.tasks.active || hasTask(pl)
		if n.up[at] {
			mod.available++
		}
		if hasNewAddress {
			mod.markChanged(n.index)
		}
	}
}

// moduleState returns the state of the named module, creating it if needed.
func (p *plan) moduleState(name string) *moduleState {
	mod := p.moduleStates[name]
	if mod == nil {
		mod = &moduleState{name: name, changedNode: noNode, removing: -1}
		mod.moduleRollout.mod = mod
		p.moduleStates[name] = mod
	}
	return mod
}

// addressChanged reports whether the node's address or hostname differs from the parent
// blueprint.
func (p *plan) addressChanged(n *node) bool {
	parent := p.parentNode(n.planned.ID)
	return parent != nil && (parent.Address != n.planned.Address || parent.Hostname != n.planned.Hostname)
}

// parentNode returns the node in the parent blueprint, or nil.
func (p *plan) parentNode(id string) *api.BlueprintNode {
	return blueprint.FindNode(p.input.Parent, id)
}

func kindOf(m *module.Module) api.PlacementKind { return blueprint.KindOf(m) }
