package blueprint

import (
	"maps"
	"regexp"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
)

// A LostState describes what a node may be running after the database was restored from an older
// backup. A node has a LostState until its workloads turn out to match the restored database, it has
// applied a declaration from that database, or it is fenced.
type LostState struct {
	// Workloads are the workloads that the agent reports as running, except for those declared directly
	// on the node instead of by a module.
	Workloads []resource.Ref
	// Data is the data that the agent reports and the node's declaration lacks, until an admin accepts the node.
	Data []api.PlacementData
	// Unknown means that the node may be running anything else as well.
	Unknown bool
	// Accepted means that an admin has accepted the restored state for this node. Released means that,
	// after this acceptance, the node may have received a declaration from the restored database.
	Accepted, Released bool
}

// Has reports whether the node is known to run the workload: its agent has reported so, and the node
// cannot yet have received a declaration from the restored database, which might stop the workload.
func (s LostState) Has(ref resource.Ref) bool {
	return !s.Released && slices.Contains(s.Workloads, ref)
}

// Strays finds stray copies of placements that must not run twice. A stray copy is a workload that a
// node may be running although the blueprint, restored from an older backup, does not place it
// there. A nil *Strays finds none. It is not safe for concurrent use.
type Strays struct {
	r        *Renderer
	lost     map[string]LostState
	nodes    []string                            // sorted IDs of the nodes that may run a stray copy
	refs     map[string][]resource.Ref           // by node ID: the workloads that no placement accounts for
	patterns map[*module.Module][]*regexp.Regexp // caches patternsOf
}

// FindStrays finds the workloads that nodes may be running although blueprint b, which may be nil, does
// not place them there. The map lost describes, by node ID, what the nodes may be running after a restore
// of the database. FindStrays returns nil if that map is empty.
func FindStrays(b *api.Blueprint, lost map[string]LostState) *Strays {
	if len(lost) == 0 {
		return nil
	}
	if b == nil {
		b = &api.Blueprint{}
	}
	s := &Strays{
		r:        NewRenderer(b),
		lost:     lost,
		refs:     map[string][]resource.Ref{},
		patterns: map[*module.Module][]*regexp.Regexp{},
	}
	for _, id := range slices.Sorted(maps.Keys(lost)) {
		if refs := s.unplacedWorkloads(id); len(refs) > 0 || lost[id].Unknown {
			s.nodes = append(s.nodes, id)
			s.refs[id] = refs
		}
	}
	return s
}

// unplacedWorkloads returns the workloads that a node reports and that none of its placements
// accounts for.
func (s *Strays) unplacedWorkloads(nodeID string) []resource.Ref {
	refs := slices.Clone(s.lost[nodeID].Workloads)
	n := s.r.Node(nodeID)
	if n == nil {
		return refs
	}
	for at := range n.Placements {
		if p := &n.Placements[at]; len(refs) > 0 && MayRun(p) {
			current, anyPhase, _ := s.r.Refs(n, p) // on an error, the placement matches no workload
			refs = slices.DeleteFunc(refs, func(ref resource.Ref) bool {
				return slices.Contains(current, ref) || slices.Contains(anyPhase, ref)
			})
		}
	}
	return refs
}

// Having returns the IDs of the nodes that report running the workload, although the blueprint does
// not place it on them.
func (s *Strays) Having(ref resource.Ref) []string {
	if s == nil {
		return nil
	}
	return slices.DeleteFunc(slices.Clone(s.nodes), func(id string) bool { return !slices.Contains(s.refs[id], ref) })
}

// Blocker returns the ID of another node that may be running a stray copy of p, so that node n must
// not start p. It returns "" if there is none. Copies are recognized by the workload names of p's
// module, in the versions in the blueprint and in those passed as modules.
//
// Nothing blocks p if n already runs it, or if p is the destination of a live migration, because
// neither starts another copy.
func (s *Strays) Blocker(n *api.BlueprintNode, p *api.BlueprintPlacement, modules ...*module.Module) string {
	if s == nil || len(s.nodes) == 0 || p.IsIncoming() {
		return ""
	}
	// Collect the versions of p's module that have workloads.
	versions := slices.DeleteFunc(slices.Concat(s.r.order, modules), func(m *module.Module) bool {
		return m.Name != p.Module || len(s.patternsOf(m)) == 0
	})
	if len(versions) == 0 || slices.ContainsFunc(versions, func(m *module.Module) bool { return s.runs(n, p, m) }) {
		return ""
	}
	isCopy := func(ref resource.Ref) bool {
		if p.Guest != "" {
			return slices.ContainsFunc(versions, func(m *module.Module) bool { return ref == GuestRef(m, p.Number) })
		}
		// A service or container that belongs to no known module may be from a version of this module that
		// the restore has lost.
		return s.belongsTo(ref, versions) || ref.Kind() != resource.KindVM && !s.belongsTo(ref, s.r.order)
	}
	for _, id := range s.nodes {
		if id != n.ID && (s.lost[id].Unknown || slices.ContainsFunc(s.refs[id], isCopy)) {
			return id
		}
	}
	return ""
}

// runs reports whether node n reports running all the workloads that p has in module version m.
func (s *Strays) runs(n *api.BlueprintNode, p *api.BlueprintPlacement, m *module.Module) bool {
	if p.Guest != "" {
		return s.lost[n.ID].Has(GuestRef(m, p.Number))
	}
	// Workload names can contain template variables, which must be filled in before names are compared.
	known := s.r.templateValues(n, p)
	value := func(name string) (string, bool) {
		if s.r.modules[key{p.Module, p.Version}] == nil && !strings.HasPrefix(name, "placement.") {
			return "", false // the renderer can fill other variables only for a version that the blueprint has
		}
		return known(name)
	}
	return !slices.ContainsFunc(programsOf(m), func(r *resource.Resource) bool {
		ref, err := module.FillRef(r, value)
		if err != nil {
			return true // a workload whose name is unknown counts as not running
		}
		return !s.lost[n.ID].Has(ref)
	})
}

// GuestRef returns the reference to the virtual machine of the guest with the given number in module
// m. It returns "" if m has no valid virtual machine.
func GuestRef(m *module.Module, number int) resource.Ref {
	if m.Guest() == nil {
		return ""
	}
	v, err := m.GuestOf(number)
	if err != nil { // Module.Validate reports the error
		return ""
	}
	return resource.NewRef(resource.KindVM, v.Name)
}

// programsOf returns the services, containers and virtual machines that m keeps running.
func programsOf(m *module.Module) (all []*resource.Resource) {
	for i := range m.Resources {
		if r := &m.Resources[i]; r.KeepsRunning() && r.Ref().RunsProgram() {
			all = append(all, r)
		}
	}
	return all
}

// belongsTo reports whether some placement of one of the modules could have the workload.
func (s *Strays) belongsTo(ref resource.Ref, modules []*module.Module) bool {
	return slices.ContainsFunc(modules, func(m *module.Module) bool {
		return slices.ContainsFunc(s.patternsOf(m), func(p *regexp.Regexp) bool { return p.MatchString(string(ref)) })
	})
}

// patternsOf returns one regular expression for each workload of m. It matches the workload's
// reference in any placement, whatever values the template variables in its name have.
func (s *Strays) patternsOf(m *module.Module) []*regexp.Regexp {
	// These control characters stand in for the template variables while regexp.QuoteMeta escapes the
	// rest of the name. They are then replaced with wildcards.
	const anySuffix, anyText = "\x01", "\x02"
	all, known := s.patterns[m]
	if known {
		return all
	}
	for _, r := range programsOf(m) {
		ref, _ := module.FillRef(r, func(name string) (string, bool) { // Validate reports the error
			if name == "placement.name" {
				return m.Name + "-" + anySuffix, true
			}
			return anyText, true
		})
		text := strings.NewReplacer(anySuffix, "[0-9a-z]+", anyText, ".*").Replace(regexp.QuoteMeta(string(ref)))
		all = append(all, regexp.MustCompile("^"+strings.ToValidUTF8(text, ".")+"$"))
	}
	s.patterns[m] = all
	return all
}
