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

// Members returns the declared placements of each module, and of all modules under
// module.Fleet, in the order in which templates list them.
func Members(nodes []api.BlueprintNode) map[string][]api.GroupMember {
	members := map[string][]api.GroupMember{}
	for i := range nodes {
		n := &nodes[i]
		for at := range n.Placements {
			if p := &n.Placements[at]; p.Declared() {
				m := memberOf(n, p)
				members[p.Module] = append(members[p.Module], m)
				members[module.Fleet] = append(members[module.Fleet], m)
			}
		}
	}
	for _, all := range members {
		slices.SortFunc(all, compareMembers)
	}
	return members
}

func memberOf(n *api.BlueprintNode, p *api.BlueprintPlacement) api.GroupMember {
	return api.GroupMember{ID: p.ID, Name: p.Name, Node: n.ID, Disk: p.Disk, Address: n.Address, Number: p.Number, Port: p.Port}
}

func compareMembers(a, b api.GroupMember) int {
	return cmp.Or(cmp.Compare(a.Number, b.Number), strings.Compare(a.Name, b.Name))
}

// Admitted returns the group module.Admitted of the named module. Unlike other groups, it keeps
// a placement that is stopping, which may need the module to leave in order. find returns a
// module version, or nil.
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
	return admits(name, n, p, func(name string, version int64) *module.Module {
		if i := slices.IndexFunc(b.Modules, func(m module.Module) bool { return m.Name == name && m.Version == version }); i >= 0 {
			return &b.Modules[i]
		}
		return nil
	})
}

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

// InputKey returns the key of api.BlueprintPlacement.Inputs that pins a template
// variable: the group for a member list, and otherwise the variable itself.
func InputKey(variable string) string {
	if group, _, isList := module.SplitListName(variable); isList {
		return group
	}
	return variable
}

// isGroupKey reports whether an input key names a group. Module names have no dots.
func isGroupKey(key string) bool { return !strings.Contains(key, ".") }

// UsedGroups returns the member lists, taken from sources, that the placements of nodes
// refer to.
func UsedGroups(nodes []api.BlueprintNode, sources ...map[string][]api.GroupMember) (used map[string][]api.GroupMember) {
	for _, source := range sources {
		for i := 0; len(source) > 0 && i < len(nodes); i++ {
			for at := range nodes[i].Placements {
				for key, digest := range nodes[i].Placements[at].Inputs {
					if members, found := source[digest]; found && isGroupKey(key) {
						if used == nil {
							used = map[string][]api.GroupMember{}
						}
						used[digest] = members
					}
				}
			}
		}
	}
	return used
}

// UsedModules returns the module versions, taken from sources, that b needs: those of
// its placements, and both versions of each unfinished rollout.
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

func usedVersions(b *api.Blueprint) map[key]bool {
	used := map[key]bool{}
	var last key
	for i := range b.Nodes {
		for at := range b.Nodes[i].Placements {
			p := &b.Nodes[i].Placements[at]
			if k := (key{p.Module, p.Version}); k != last {
				used[k], last = true, k
			}
		}
	}
	for _, r := range b.Rollouts {
		if r.Kind == api.RolloutModule && r.State != api.RolloutCompleted {
			used[key{r.Module, r.From.Version}], used[key{r.Module, r.To.Version}] = true, true
		}
	}
	return used
}
