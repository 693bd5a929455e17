package blueprint

import (
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
)

// Lint returns the blueprint's internal inconsistencies, sorted. The planner's tests
// run it on every plan.
func Lint(b *api.Blueprint) []string { return lint(b, true) }

// LintPlanned is like Lint, but does not validate the modules or render the nodes' declarations. That is most
// of the cost, and the planner has already validated each module that it added and each declaration that it changed.
func LintPlanned(b *api.Blueprint) []string { return lint(b, false) }

// lint returns the inconsistencies of b, sorted. If render is true, it also validates each module and
// renders each node's declaration.
func lint(b *api.Blueprint, render bool) []string {
	placements := 0
	for i := range b.Nodes {
		placements += len(b.Nodes[i].Placements)
	}
	l := &linter{
		b:          b,
		r:          NewRenderer(b),
		ids:        make(map[string]*api.BlueprintPlacement, placements),
		names:      make(map[string]string, placements),
		firsts:     map[string]string{},
		used:       usedVersions(b),
		twoPerNode: map[key]bool{},
	}
	l.checkModules(render)
	addresses := make(map[string]string, len(b.Nodes))
	for i := range b.Nodes {
		n := &b.Nodes[i]
		if i > 0 && b.Nodes[i-1].ID >= n.ID {
			l.addFinding("node %s is out of order or duplicated", n.ID)
		}
		if n.State != api.NodeDecommissioned {
			if other, taken := addresses[n.Address]; taken && n.Address != "" {
				l.addFinding("nodes %s and %s have the same address %s", other, n.ID, n.Address)
			} else {
				addresses[n.Address] = n.ID
			}
		}
		l.checkNode(n)
		if render && n.State != api.NodeDecommissioned {
			if _, err := l.r.render(n, nil); err != nil {
				l.addFinding("%v", err)
			}
		}
	}
	l.checkMoves()
	for k := range l.r.modules {
		if !l.used[k] {
			l.addFinding("module %s version %d has no placement", k.name, k.version)
		}
	}
	slices.Sort(l.found)
	return l.found
}

// A linter collects the inconsistencies of one blueprint.
type linter struct {
	b          *api.Blueprint
	r          *Renderer
	ids        map[string]*api.BlueprintPlacement // the placements checked so far, by ID
	names      map[string]string                  // the IDs of those placements, by placement name
	firsts     map[string]string                  // name of each module's first replica
	used       map[key]bool                       // the module versions that the blueprint needs
	twoPerNode map[key]bool                       // caches allowsTwoPerNode
	found      []string
}

func (l *linter) addFinding(format string, args ...any) {
	l.found = append(l.found, fmt.Sprintf(format, args...))
}

func (l *linter) checkModules(validate bool) {
	for i := range l.b.Modules {
		m := &l.b.Modules[i]
		if i > 0 && compareModules(&l.b.Modules[i-1], m) >= 0 {
			l.addFinding("module %s version %d is out of order or duplicated", m.Name, m.Version)
		}
		if !validate {
			continue
		}
		for _, err := range m.Validate() {
			l.addFinding("module %s: %v", m.Name, err)
		}
	}
}

// allowsTwoPerNode reports whether a node may have several replicas of m. Finding out
// renders the module twice, so it is done only when needed.
func (l *linter) allowsTwoPerNode(m *module.Module) bool {
	k := key{m.Name, m.Version}
	if _, known := l.twoPerNode[k]; !known {
		l.twoPerNode[k] = m.Place.Replicas > 0 && m.AllowsTwoPerNode()
	}
	return l.twoPerNode[k]
}

// checkNode checks a node's counters, its placements, and the disks that are being removed from it.
func (l *linter) checkNode(n *api.BlueprintNode) {
	add := func(format string, args ...any) { l.addFinding("node "+n.ID+": "+format, args...) }
	isDeclared := func(p api.BlueprintPlacement) bool { return p.Declared() }
	if n.Generation < 0 || n.Generation == 0 && slices.ContainsFunc(n.Placements, isDeclared) {
		add("invalid generation %d", n.Generation)
	}
	if n.IDCounter < int64(len(n.Placements)) {
		add("has %d placements but its ID counter is %d", len(n.Placements), n.IDCounter)
	}
	ports := map[int]string{}
	slots := map[string]string{} // placement name by module and disk
	for i := range n.Placements {
		p := &n.Placements[i]
		l.checkPlacement(n, p, func(format string, args ...any) { add(p.Name+": "+format, args...) })
		if other, taken := ports[p.Port]; taken && p.Port != 0 && !p.HasEnded() {
			add("%s and %s both have port %d", other, p.Name, p.Port)
		} else if !p.HasEnded() {
			ports[p.Port] = p.Name
		}
		m := l.r.modules[key{p.Module, p.Version}]
		if m == nil || p.Gone() {
			continue
		}
		slot := p.Module
		if m.Place.EachDisk {
			slot += " on disk " + p.Disk
		}
		if other, taken := slots[slot]; taken && !l.allowsTwoPerNode(m) {
			add("%s and %s are both placements of %s", other, p.Name, slot)
		}
		slots[slot] = p.Name
	}
	for i, d := range n.Disks {
		if i > 0 && n.Disks[i-1].ID >= d.ID {
			add("disk %s is out of order or duplicated", d.ID)
		}
		if d.AsOf > n.Generation {
			add("disk %s is unused as of future generation %d", d.ID, d.AsOf)
		}
		if !d.Ready || n.State == api.NodeDecommissioned {
			continue
		}
		for _, p := range n.Placements {
			usesDisk := p.Disk == d.ID || p.Transient == d.ID
			if usesDisk && !p.Gone() {
				add("disk %s is ready to be decommissioned but still has %s", d.ID, p.Name)
			}
		}
	}
}

// checkPlacement checks p against the placements checked before it, against its module, and against
// its node n. It calls the function add for each inconsistency.
func (l *linter) checkPlacement(n *api.BlueprintNode, p *api.BlueprintPlacement, add func(string, ...any)) {
	if l.ids[p.ID] != nil {
		add("duplicate ID %s", p.ID)
	}
	l.ids[p.ID] = p
	if p.Guest != "" {
		l.checkGuest(p, add)
	} else if other, taken := l.names[p.Name]; taken {
		add("same name as placement %s", other)
	} else if !p.Gone() {
		l.names[p.Name] = p.ID
	}
	if other, taken := l.firsts[p.Module]; taken && p.First && !p.HasEnded() {
		add("marked as the first replica, but so is %s", other)
	} else if p.First && !p.HasEnded() {
		l.firsts[p.Module] = p.Name
	}
	// An input that lists other placements is stored as a digest, which b.Groups must resolve.
	for name, digest := range p.Inputs {
		if _, found := l.b.Groups[digest]; !found && api.IsListInput(name) {
			add("its list of %s is not in the blueprint", name)
		}
	}
	m := l.r.modules[key{p.Module, p.Version}]
	if m == nil {
		add("its module %s version %d is not in the blueprint", p.Module, p.Version)
		return
	}
	if want := KindOf(m); p.Kind != want {
		add("kind is %s, but its module's is %s", p.Kind, want)
	}
	lacksDurable := (m.Place.EachDisk || m.Requests.DurableMiB > 0) && p.Disk == ""
	lacksTransient := m.Requests.TransientMiB > 0 && p.Transient == ""
	if lacksDurable || lacksTransient {
		add("required disk is not set")
	}
	if r := m.Ports; r != nil && (p.Port < r.From || p.Port > r.To) {
		add("port %d is outside its module's %s", p.Port, r)
	}

	ended := p.HasEnded()
	liveStates := []api.PlacementState{api.PlacementReserved, api.PlacementPlaced, api.PlacementMoving}
	switch {
	case !ended && !slices.Contains(liveStates, p.State):
		add("unknown state %q", p.State)
	case p.Declared() && p.AsOf != 0:
		add("%s and declared, but gone as of generation %d", p.State, p.AsOf)
	case p.Declared() && p.Since < 1, p.Since > n.Generation, p.AsOf > n.Generation:
		add("declared since generation %d and gone as of %d, but its node is at generation %d",
			p.Since, p.AsOf, n.Generation)
	case p.AsOf != 0 && p.AsOf < p.Since:
		add("declared since generation %d and gone as of %d", p.Since, p.AsOf)
	case ended && p.Since > 0 && p.AsOf == 0:
		add("%s without a removal generation", p.State)
	case p.IsSuspended() && p.State != api.PlacementReserved:
		add("%s but suspended", p.State)
	case !fitsRunState(p):
		add("%s, declared since generation %d and gone as of %d, but its run state is %q",
			p.State, p.Since, p.AsOf, p.RunState)
	case n.State == api.NodeDecommissioned && !ended: // an ended placement may stay until the node is fenced
		add("%s on a decommissioned node", p.State)
	case n.State == api.NodeQuiesced && p.Declared() && !m.Place.EachNode:
		add("declared on a quiesced node")
	}
}

// fitsRunState reports whether p.RunState agrees with p.State, and with the generations at which the
// placement was started (Since) and stopped (AsOf).
func fitsRunState(p *api.BlueprintPlacement) bool {
	wasStopped := p.Since > 0 && p.AsOf > 0
	switch p.RunState {
	case api.RunActive:
		return !p.HasEnded()
	case api.RunUnstarted:
		return p.Since == 0 && p.AsOf == 0
	case api.RunRemoving:
		return p.HasEnded() && wasStopped
	case api.RunGone:
		return p.HasEnded()
	}
	return p.IsSuspendedAfterStart() && wasStopped
}

// checkMoves checks that each moving placement has exactly one replacement.
func (l *linter) checkMoves() {
	replacements := map[string]*api.BlueprintPlacement{}
	for _, p := range l.ids {
		if p.Replaces == "" || p.HasEnded() {
			continue
		}
		if other := replacements[p.Replaces]; other != nil {
			l.addFinding("%s and %s both replace %s", min(p.Name, other.Name), max(p.Name, other.Name), p.Replaces)
		}
		replacements[p.Replaces] = p
	}
	for id, p := range l.ids {
		if p.State == api.PlacementMoving && replacements[id] == nil && p.Guest == "" {
			l.addFinding("%s is moving but has no replacement", p.Name)
		}
	}
}

// KindOf returns the kind of a module's placements.
func KindOf(m *module.Module) api.PlacementKind {
	switch {
	case m.Base:
		return api.PlacementBase
	case m.Place.EachNode:
		return api.PlacementPerNode
	case m.Place.EachDisk:
		return api.PlacementPerDisk
	}
	return api.PlacementService
}
