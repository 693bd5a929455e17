package blueprint

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
)

// Members returns the placements that are declared as running, by module name. The key module.Fleet
// holds those of all modules. Each list is in the order in which templates show it. Use MembersKey to find
// the list that a placement sees.
func Members(nodes []api.BlueprintNode) map[string][]api.GroupMember {
	members := map[string][]api.GroupMember{}
	unlisted := map[string][]api.GroupMember{}
	for i := range nodes {
		n := &nodes[i]
		for at := range n.Placements {
			p := &n.Placements[at]
			if !p.Declared() {
				continue
			}
			m := memberOf(n, p)
			members[module.Fleet] = append(members[module.Fleet], m)
			if p.Unlisted == "" {
				members[p.Module] = append(members[p.Module], m)
			} else {
				unlisted[p.Module] = append(unlisted[p.Module], m)
			}
		}
	}
	for name, leaving := range unlisted {
		members[module.Peers+" "+name] = slices.Concat(members[name], leaving)
	}
	for _, all := range members {
		slices.SortFunc(all, compareMembers)
	}
	return members
}

// MembersKey returns the key, in a result of Members, of the named group as the placements of the module
// reader see it. They alone see those of their peers that are about to stop.
func MembersKey(members map[string][]api.GroupMember, group, reader string) string {
	if group != module.Peers && group != reader {
		return group
	}
	if key := module.Peers + " " + reader; members[key] != nil {
		return key
	}
	return reader
}

func memberOf(n *api.BlueprintNode, p *api.BlueprintPlacement) api.GroupMember {
	return api.GroupMember{ID: p.ID, Name: p.Name, Node: n.ID, Disk: p.Disk, Address: n.Address, Number: p.Number, Port: p.Port}
}

func compareMembers(a, b api.GroupMember) int {
	return cmp.Or(cmp.Compare(a.Number, b.Number), strings.Compare(a.Name, b.Name))
}

// Admitted returns the placements that the named module's templates see in the list module.Admitted:
// the module's own placements, and those of the modules that depend on it. Unlike other such lists, this
// one includes a placement that is still stopping, because that placement may need the module in order
// to shut down cleanly. The function find looks up a module version, and returns nil if it is unknown.
func Admitted(name string, nodes []api.BlueprintNode, find func(name string, version int64) *module.Module) (all []api.GroupMember) {
	for i := range nodes {
		n := &nodes[i]
		for at := range n.Placements {
			if p := &n.Placements[at]; admits(name, n, p, find) {
				all = append(all, memberOf(n, p))
			}
		}
	}
	slices.SortFunc(all, compareMembers)
	return all
}

// IsAdmitted reports whether p, a placement of n in b, is in the group module.Admitted of the named module.
func IsAdmitted(b *api.Blueprint, name string, n *api.BlueprintNode, p *api.BlueprintPlacement) bool {
	return admits(name, n, p, func(name string, version int64) *module.Module { return findVersion(b, name, version) })
}

// admits reports whether p, a placement of node n, still exists and belongs to the named module or to a
// module that depends on it. Admitted lists these placements.
func admits(name string, n *api.BlueprintNode, p *api.BlueprintPlacement, find func(string, int64) *module.Module) bool {
	if n.State == api.NodeDecommissioned || p.State == api.PlacementLost || p.Gone() {
		return false
	}
	m := find(p.Module, p.Version)
	return p.Module == name || m != nil && slices.Contains(m.After, name)
}

// GroupDigest returns the key of a member list in api.Blueprint.Groups.
func GroupDigest(members []api.GroupMember) string {
	h := sha256.New()
	for _, m := range members {
		fmt.Fprintln(h, m.ID, m.Name, m.Address, m.Port)
	}
	return hex.EncodeToString(h.Sum(nil)[:12])
}

// InputKey returns the key under which api.BlueprintPlacement.Inputs stores a template variable. For
// a member list such as peers.addresses that is the group, here "peers". For any other variable it
// is the variable's name.
func InputKey(variable string) string {
	if group, _, isList := module.SplitListName(variable); isList {
		return group
	}
	return variable
}

// UsedGroups returns the lists of placements, such as a module's peers, that the templates of the given
// nodes' placements use. It looks each list up by its digest in the maps in sources, and the result has the
// same keys. It returns nil if no list is used.
func UsedGroups(nodes []api.BlueprintNode, sources ...map[string][]api.GroupMember) (used map[string][]api.GroupMember) {
	for _, source := range sources {
		if len(source) == 0 {
			continue
		}
		keep := func(name, digest string) {
			if members, found := source[digest]; found && api.IsListInput(name) {
				if used == nil {
					used = map[string][]api.GroupMember{}
				}
				used[digest] = members
			}
		}
		for i := range nodes {
			for at := range nodes[i].Placements {
				p := &nodes[i].Placements[at]
				for name, digest := range p.Inputs {
					keep(name, digest)
				}
				for _, c := range p.Changes {
					keep(c.Name, c.From)
					keep(c.Name, c.To)
				}
			}
		}
	}
	return used
}

// UsedModules returns the module versions that b needs, sorted: the versions of its placements, and
// both versions of each rollout that has not completed. It looks them up in the lists in sources.
func UsedModules(b *api.Blueprint, sources ...[]module.Module) []module.Module {
	used := usedVersions(b)
	all := make([]module.Module, 0, len(used))
	for _, m := range slices.Concat(sources...) {
		if k := (key{m.Name, m.Version}); used[k] {
			all = append(all, m)
			delete(used, k)
		}
	}
	slices.SortFunc(all, func(a, b module.Module) int {
		return cmp.Or(strings.Compare(a.Name, b.Name), cmp.Compare(a.Version, b.Version))
	})
	return all
}

// usedVersions returns the keys of the module versions that UsedModules returns.
func usedVersions(b *api.Blueprint) map[key]bool {
	used := map[key]bool{}
	var last key // saves a map write when consecutive placements have the same version
	for i := range b.Nodes {
		for at := range b.Nodes[i].Placements {
			p := &b.Nodes[i].Placements[at]
			if k := (key{p.Module, p.Version}); k != last {
				used[k], last = true, k
			}
		}
	}
	for _, r := range b.Rollouts {
		// A completed rollout may have left out new replicas, until whose start the old replica count matters.
		if r.Kind == api.RolloutModule && (r.State != api.RolloutCompleted || r.Verified < r.Total) {
			used[key{r.Module, r.From.Version}], used[key{r.Module, r.To.Version}] = true, true
		}
	}
	return used
}
