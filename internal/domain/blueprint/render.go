// Package blueprint renders a blueprint into per-node declarations, and compares,
// validates and restores blueprints. Package planner creates them.
//
// The package is pure: it uses no I/O, clock or randomness.
package blueprint

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
)

// A Renderer renders the declarations of one blueprint.
type Renderer struct {
	b       *api.Blueprint
	modules map[key]*module.Module
	order   []*module.Module             // base modules first, then dependency order
	lists   map[string]string            // cache of the texts that memberList has formatted
	members map[string][]api.GroupMember // by module name; nil until a template needs a list
	nodes   map[string]*api.BlueprintNode
	guests  map[string]*api.Guest
	undone  map[string]*api.UndoneVersion // by module name

	unforgotten map[string][]gonePlacement // placements that await their module's forget command; see indexUnforgotten
}

// A key identifies one version of a module.
type key struct {
	name    string
	version int64
}

// NewRenderer returns a Renderer for b.
func NewRenderer(b *api.Blueprint) *Renderer {
	r := &Renderer{
		b:           b,
		modules:     map[key]*module.Module{},
		order:       SortModules(b.Modules),
		lists:       map[string]string{},
		nodes:       make(map[string]*api.BlueprintNode, len(b.Nodes)),
		guests:      make(map[string]*api.Guest, len(b.Guests)),
		undone:      map[string]*api.UndoneVersion{},
		unforgotten: indexUnforgotten(b.Nodes),
	}
	for i := range b.Modules {
		m := &b.Modules[i]
		r.modules[key{m.Name, m.Version}] = m
	}
	for i := range b.Guests {
		r.guests[b.Guests[i].ID] = &b.Guests[i]
	}
	for i := range b.Rollouts {
		if b.Rollouts[i].Kind != api.RolloutInputs {
			r.undone[b.Rollouts[i].Module] = b.Rollouts[i].Undone
		}
	}
	for i := range b.Nodes {
		r.nodes[b.Nodes[i].ID] = &b.Nodes[i]
	}
	return r
}

// SortModules returns the modules in dependency order. Base modules come first, and
// ties are broken by name.
func SortModules(all []module.Module) (order []*module.Module) {
	sorted := make([]*module.Module, len(all))
	for i := range all {
		sorted[i] = &all[i]
	}
	slices.SortStableFunc(sorted, func(a, b *module.Module) int {
		switch {
		case a.Base == b.Base:
			return compareModules(a, b)
		case a.Base:
			return -1
		}
		return 1
	})
	done := map[string]bool{}
	// visit appends all versions of a module to order, after the modules that they depend on.
	var visit func(name string)
	visit = func(name string) {
		if done[name] {
			return
		}
		done[name] = true // also breaks dependency cycles, which the planner rejects
		for _, m := range sorted {
			if m.Name == name {
				for _, dependency := range m.After {
					visit(dependency)
				}
			}
		}
		for _, m := range sorted {
			if m.Name == name {
				order = append(order, m)
			}
		}
	}
	for _, m := range sorted {
		visit(m.Name)
	}
	return order
}

// Declaration returns a node's declaration: the resources of its placements in dependency order, and
// the health checks of the placements that are not paused. A resource that two placements declare
// identically appears once. Declaration returns an error if they declare it differently, or if the
// node is unknown or decommissioned.
func (r *Renderer) Declaration(nodeID string) (resource.Declaration, error) {
	n, err := r.activeNode(nodeID)
	if err != nil {
		return resource.Declaration{}, err
	}
	return r.render(n, nil)
}

// activeNode returns the node, or an error if it is unknown or decommissioned.
func (r *Renderer) activeNode(nodeID string) (*api.BlueprintNode, error) {
	n := r.nodes[nodeID]
	switch {
	case n == nil:
		return nil, fmt.Errorf("blueprint %s has no node %s", r.b.ID, nodeID)
	case n.State == api.NodeDecommissioned:
		return nil, fmt.Errorf("node %s is decommissioned and has no declaration", nodeID)
	}
	return n, nil
}

// Validate returns the error with which the agent would reject the node's declaration, or nil. It
// leaves out the placements whose IDs are in the set omitted, which may be nil.
func (r *Renderer) Validate(nodeID string, omitted map[string]bool) error {
	n, err := r.activeNode(nodeID)
	if err != nil {
		return err
	}
	d, err := r.render(n, omitted)
	if err != nil {
		return err
	}
	return d.ValidateForDelivery()
}

// render returns the declaration of node n, without the placements whose IDs are in the set omitted.
func (r *Renderer) render(n *api.BlueprintNode, omitted map[string]bool) (resource.Declaration, error) {
	placements, size := r.sortedPlacements(n), 0
	for _, p := range placements {
		size += len(currentResources(r.modules[key{p.Module, p.Version}], p))
	}
	d := resource.Declaration{Generation: n.Generation, Resources: make([]resource.Resource, 0, size)}
	positions := make(map[resource.Ref]int, size)
	declaredBy := make([]*api.BlueprintPlacement, 0, size) // for each of d.Resources, its first placement
	for _, p := range placements {
		if omitted[p.ID] {
			continue
		}
		m := r.modules[key{p.Module, p.Version}]
		if m.Health != nil && m.Health.Clock && !p.DeclaredStopped() {
			d.ClockChecks = append(d.ClockChecks, p.ID)
		}
		if h := m.Health; h.ProbesPort() && !p.DeclaredStopped() {
			d.Checks = append(d.Checks, resource.Check{ID: p.ID, Port: cmp.Or(h.Port, p.Port), Path: h.Path, CaughtUp: h.CaughtUp})
		}
		if single := (resource.Declaration{Confirm: m.Confirm}); single.ConfirmTimeout() > d.ConfirmTimeout() {
			d.Confirm = m.Confirm // the declaration gets the longest confirmation timeout of all its modules
		}
		filled, err := module.Fill(currentResources(m, p), r.templateValues(n, p))
		if err != nil {
			return d, placementError(n, p, err)
		}
		if !p.DeclaredStopped() {
			if err := r.appendCommands(&d, n, p, m); err != nil {
				return d, placementError(n, p, err)
			}
		}
		r.fillGuest(p, filled)
		markWorkloads(filled, p.DeclaredStopped(), m)
		d.Parts = append(d.Parts, r.part(p, m, filled))
		if m.HoldsData() && p.Guest == "" { // a guest's resource says whether its disks are on the node
			d.Stateful = append(d.Stateful, p.ID)
		}
		if len(m.After) > 0 {
			if d.DependsOn == nil {
				d.DependsOn = map[string][]string{}
			}
			d.DependsOn[m.Name] = m.After
		}
		// If a newer version of the module removed accounts, SSH keys or group memberships and was then
		// rolled back, the rollback must not grant that access again.
		if undone := r.undone[p.Module]; undone != nil {
			for i := range filled {
				d.Revocations = append(d.Revocations, undone.Revocations(p.Version, filled[i].Access(p.Module))...)
			}
		}
		if running := runningRefs(filled); len(running) > 0 {
			d.Workloads = append(d.Workloads, resource.Workload{ID: p.ID, Resources: running, Restart: p.RestartedIn})
			// A pinned module with Confirm may provide the node's connection, so it starts even before the agent.
			startsByItself := m.StartsUnasked() && m.Confirm != ""
			if m.IsExclusive() && !startsByItself {
				d.Exclusive = append(d.Exclusive, p.ID)
				if p.Unasked && m.StartsUnasked() {
					d.Unasked = append(d.Unasked, p.ID)
				}
			}
		}
		// Add the placement's resources. Several placements may declare the same resource, but only identically.
		for i := range filled {
			ref := filled[i].Ref()
			k, isShared := positions[ref]
			switch {
			case !isShared:
				positions[ref] = len(d.Resources)
				declaredBy = append(declaredBy, p)
				d.Resources = append(d.Resources, filled[i])
				pinSecrets(&d, &filled[i], p.Secrets)
			case module.SameResource(&d.Resources[k], &filled[i]), r.agreesWith(n, declaredBy[k], &d.Resources[k], p, i):
				shareWorkload(&d.Resources[k], &filled[i])
			default:
				return d, fmt.Errorf("node %s: %s and %s have conflicting declarations of %s",
					n.ID, declaredBy[k].Name, p.Name, ref)
			}
		}
	}
	d.Resources = resource.SortForDelivery(d.Resources)
	return *r.limitAccess(&d, n, placements), nil
}

// agreesWith reports whether placement p would declare its resource at the given index exactly as placement first
// does, if it had the same inputs. Their rollouts reach the two at different times, and the resource follows that of first.
func (r *Renderer) agreesWith(n *api.BlueprintNode, first *api.BlueprintPlacement, declared *resource.Resource, p *api.BlueprintPlacement, at int) bool {
	unfilled := currentResources(r.modules[key{p.Module, p.Version}], p)[at : at+1]
	filled, err := module.Fill(unfilled, func(name string) (string, bool) {
		group, _, isList := module.SplitListName(name)
		isRelative := group == module.Peers || group == module.Admitted // to the module that reads it
		isOfNode := strings.HasPrefix(name, "node.") || module.IsNodeVariable(name)
		if isOfNode || isList && !isRelative {
			return r.templateValues(n, first)(name)
		}
		return r.templateValues(n, p)(name)
	})
	return err == nil && module.SameResource(declared, &filled[0])
}

// FollowsInputs reports whether r, one of api.BlueprintPlacement.Revocations, only anticipates a new label or
// value. The agent is not told of it, because another value may grant the access again.
func FollowsInputs(r resource.Revocation) bool { return r.Placement == "" }

func placementError(n *api.BlueprintNode, p *api.BlueprintPlacement, err error) error {
	return fmt.Errorf("node %s, placement %s of module %s: %w", n.ID, p.Name, p.Module, err)
}

// IsExclusive reports whether p must never run at the same time as its replacement. That is so if either
// the module version that p runs or the version that is being rolled out is exclusive.
func (r *Renderer) IsExclusive(p *api.BlueprintPlacement) bool { return isExclusiveIn(r.b, p) }

// markWorkloads sets Stopped and Exclusive on the services, containers and virtual machines among a
// placement's resources. isStopped says whether the placement is declared as stopped. m is the module
// version that the placement runs, which during a rollout may not be the desired version.
func markWorkloads(all []resource.Resource, isStopped bool, m *module.Module) {
	hasFixedCount := m.Copies() > 0 // the module asks for a number of replicas, or names its nodes
	if !isStopped && !hasFixedCount {
		return
	}
	for i := range all {
		if r := &all[i]; !r.Absent && r.Ref().RunsProgram() {
			r.Stopped = isStopped
			// An adopted service, which existed before muster managed it, is normally left running when its
			// placement leaves the node. Exclusive makes the agent stop it. Otherwise the fleet would run one
			// copy more than the module asks for.
			isAdopted := r.Service != nil && r.Adopt && r.Resolve != resource.ResolveKeep
			r.Exclusive = m.IsExclusive() || hasFixedCount && isAdopted
		}
	}
}

// shareWorkload merges a second declaration of the same resource into r. The resource is
// stopped or exclusive only if both declarations say so.
func shareWorkload(r, other *resource.Resource) {
	r.Stopped = r.Stopped && other.Stopped
	r.Exclusive = r.Exclusive && other.Exclusive
}

// pinSecrets records in d which version of each secret is to be filled into a file. It does nothing if
// the resource has no secrets.
func pinSecrets(d *resource.Declaration, file *resource.Resource, versions map[string]int64) {
	if len(versions) == 0 || !file.IsSecret() {
		return
	}
	if d.SecretVersions == nil {
		d.SecretVersions = map[resource.Ref]map[string]int64{}
	}
	d.SecretVersions[file.Ref()] = versions
}

// runningRefs returns the services and containers that must keep running.
func runningRefs(all []resource.Resource) (refs []resource.Ref) {
	for i := range all {
		if all[i].KeepsRunning() {
			refs = append(refs, all[i].Ref())
		}
	}
	return refs
}

// sortedPlacements returns the node's running and paused placements in declaration order.
func (r *Renderer) sortedPlacements(n *api.BlueprintNode) (all []*api.BlueprintPlacement) {
	rank := map[key]int{}
	for i, m := range r.order {
		rank[key{m.Name, m.Version}] = i
	}
	for i := range n.Placements {
		p := &n.Placements[i]
		if _, known := rank[key{p.Module, p.Version}]; p.InDeclaration() && known {
			all = append(all, p)
		}
	}
	slices.SortStableFunc(all, func(a, b *api.BlueprintPlacement) int {
		return cmp.Or(
			cmp.Compare(rank[key{a.Module, a.Version}], rank[key{b.Module, b.Version}]),
			cmp.Compare(a.Number, b.Number),
			strings.Compare(a.Name, b.Name),
		)
	})
	return all
}

// Refs returns the resources that a placement may have on its node. The result current lists those
// that the placement declares now. Some modules declare different resources during a live move. For
// those, the result anyPhase lists the resources of all phases of the move; otherwise it is nil.
func (r *Renderer) Refs(n *api.BlueprintNode, p *api.BlueprintPlacement) (current, anyPhase []resource.Ref, err error) {
	m := r.modules[key{p.Module, p.Version}]
	if m == nil {
		return nil, nil, fmt.Errorf("node %s, placement %s: its module %s version %d is not in the blueprint",
			n.ID, p.Name, p.Module, p.Version)
	}
	value := r.templateValues(n, p)
	if current, err = fillRefs(currentResources(m, p), value); err != nil {
		return nil, nil, err
	}
	if !m.HasMoveResources() {
		return current, nil, nil
	}
	anyPhase, err = fillRefs(slices.Concat(m.Resources, m.HandOver.Leaving, m.HandOver.Arriving), value)
	return current, anyPhase, err
}

func fillRefs(all []resource.Resource, value module.Value) ([]resource.Ref, error) {
	out := make([]resource.Ref, len(all))
	for i := range all {
		var err error
		if out[i], err = module.FillRef(&all[i], value); err != nil {
			return nil, err
		}
	}
	return out, nil
}

// HasHealthCheck reports whether the placement's module has a health check.
func (r *Renderer) HasHealthCheck(p *api.BlueprintPlacement) bool {
	m := r.modules[key{p.Module, p.Version}]
	return m != nil && m.Health.HasCheck()
}

// Node returns the node with the given ID, or nil.
func (r *Renderer) Node(id string) *api.BlueprintNode { return r.nodes[id] }

// currentResources returns the resources that a placement declares now. The source and
// the destination of a live move declare different lists.
func currentResources(m *module.Module, p *api.BlueprintPlacement) []resource.Resource {
	switch {
	case p.Guest != "": // a migrating guest keeps its resources, and fillGuest adds the instruction to migrate
	case m.Moves == module.Live && p.State == api.PlacementMoving:
		return m.HandOver.Leaving
	case m.Moves == module.Live && p.State == api.PlacementReserved && p.Replaces != "":
		return m.HandOver.Arriving
	}
	return m.Resources
}

// templateValues returns the template variable lookup for a placement.
func (r *Renderer) templateValues(n *api.BlueprintNode, p *api.BlueprintPlacement) module.Value {
	return func(name string) (string, bool) {
		if group, field, isList := module.SplitListName(name); isList {
			return r.memberList(p, group, field), true
		}
		// p.Inputs holds the value to use for the variables that only a rollout changes.
		value, pinned := p.Inputs[name]
		if module.IsNodeVariable(name) {
			if !pinned {
				value = n.Variables[name]
			}
			// A value that the node does not override comes from the module's defaults.
			if valueName, isValue := strings.CutPrefix(name, module.ValuePrefix); value == "" && isValue {
				value, found := r.modules[key{p.Module, p.Version}].Values[valueName]
				return value, found
			}
			return value, value != ""
		}
		if pinned {
			return value, true
		}
		switch name {
		case "placement.id":
			return p.ID, true
		case "placement.name":
			return p.Name, true
		case "placement.number":
			return strconv.Itoa(p.Number), true
		case "placement.port":
			return strconv.Itoa(p.Port), true
		case "placement.first":
			return cmp.Or(formatFlag(p.First), "no"), true
		case "placement.module":
			return p.Module, true
		case "placement.version":
			return strconv.FormatInt(p.Version, 10), true
		case module.DNSDomainVariable, module.DNSZoneVariable:
			return r.dnsVariable(p, name)
		case module.OverlayAddressVariable, module.OverlayNetworkVariable, module.OverlayPortVariable, module.OverlayPeersVariable:
			return r.overlayVariable(n, p, name)
		case "node.id":
			return n.ID, true
		case "node.hostname":
			return n.Hostname, true
		case "node.address":
			return n.Address, true
		case "disk.id":
			return p.Disk, true
		case "disk.identity":
			return p.DiskIdentity, true
		case "transient.id":
			return p.Transient, true
		case "transient.identity":
			return p.TransientIdentity, true
		}
		return "", false
	}
}

// memberList returns the value of a list variable for placement p. In peers.addresses, for example, the
// group is "peers" and the field is "addresses". If a change of the group would restart p, p.Inputs
// refers to a saved list of its members, which is used instead of the current members.
func (r *Renderer) memberList(p *api.BlueprintPlacement, group, field string) string {
	if r.members == nil {
		r.members = Members(r.b.Nodes)
	}
	cacheKey := MembersKey(r.members, group, p.Module)
	members := r.members[cacheKey]
	if group == module.Admitted { // the placements of p's module and of the modules that depend on it
		cacheKey = group + " " + p.Module
		if _, known := r.members[cacheKey]; !known {
			find := func(name string, version int64) *module.Module { return r.modules[key{name, version}] }
			r.members[cacheKey] = Admitted(p.Module, r.b.Nodes, find)
		}
		members = r.members[cacheKey]
	}
	if digest, pinned := p.Inputs[group]; pinned {
		cacheKey, members = "@"+digest, r.b.Groups[digest]
	}
	if group == module.Peers {
		return formatMembers(field, members, p.ID) // not cached, because each placement leaves itself out
	}
	text, cached := r.lists[cacheKey+"."+field]
	if !cached {
		text = formatMembers(field, members, "")
		r.lists[cacheKey+"."+field] = text
	}
	return text
}

func endpoint(address string, port int) string {
	if strings.Contains(address, ":") {
		address = "[" + address + "]"
	}
	return address + ":" + strconv.Itoa(port)
}

// formatMembers formats one field of each member for a template, and omits the member whose ID equals
// excludedID. field is "names", "endpoints", "addresses", "placements" or "hosts".
func formatMembers(field string, all []api.GroupMember, excludedID string) string {
	var words []string
	for _, m := range all {
		switch {
		case m.ID == excludedID:
		case field == "names":
			words = append(words, m.Name)
		case m.Address == "": // the remaining fields need an address, and the member has none yet
		case field == "endpoints":
			if m.Port != 0 {
				words = append(words, endpoint(m.Address, m.Port))
			}
		case field == "addresses":
			words = append(words, m.Address)
		case field == "placements":
			words = append(words, strings.TrimSpace(strings.Join([]string{m.Name, m.ID, m.Node, m.Address, m.Disk}, " ")))
		default:
			words = append(words, m.Address+" "+m.Name)
		}
	}
	if field == "hosts" || field == "placements" {
		return strings.Join(words, "\n")
	}
	return strings.Join(words, ",")
}
