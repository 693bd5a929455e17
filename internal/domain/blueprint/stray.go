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

// A LostState is what a node may be running after the database went back in time. A node has one
// until it turns out to have lost nothing, has applied a declaration of this database, or is fenced.
type LostState struct {
	// Workloads are those that its agent says it runs, apart from the node's own.
	Workloads []resource.Ref
	// Unknown means that it may run anything else as well.
	Unknown bool
	// Accepted means that an admin has accepted the rollback, and Released that the node may since
	// have received the database's declaration.
	Accepted, Released bool
}

// Has reports whether the node says that it runs the workload, and has not been told to stop it.
func (s LostState) Has(ref resource.Ref) bool {
	return !s.Released && slices.Contains(s.Workloads, ref)
}

// Strays finds copies of exclusive placements that a blueprint does not know of. The nil value has
// none. It is not safe for concurrent use.
type Strays struct {
	r        *Renderer
	lost     map[string]LostState
	nodes    []string                  // sorted; those that may run something unknown to the blueprint
	refs     map[string][]resource.Ref // by node ID: the workloads that no placement accounts for
	patterns map[*module.Module][]*regexp.Regexp
}

// FindStrays compares the lost states of nodes, by ID, with b, which may be nil.
func FindStrays(b *api.Blueprint, lost map[string]LostState) *Strays {
	if len(lost) == 0 {
		return nil
	}
	if b == nil {
		b = &api.Blueprint{}
	}
	s := &Strays{r: NewRenderer(b), lost: lost, refs: map[string][]resource.Ref{}, patterns: map[*module.Module][]*regexp.Regexp{}}
	for _, id := range slices.Sorted(maps.Keys(lost)) {
		refs, n := slices.Clone(lost[id].Workloads), s.r.Node(id)
		for at := 0; n != nil && len(refs) > 0 && at < len(n.Placements); at++ {
			if p := &n.Placements[at]; MayRun(p) {
				now, besides, _ := s.r.Refs(n, p) // a placement that cannot be rendered accounts for nothing
				refs = slices.DeleteFunc(refs, func(ref resource.Ref) bool {
					return slices.Contains(now, ref) || slices.Contains(besides, ref)
				})
			}
		}
		if len(refs) > 0 || lost[id].Unknown {
			s.nodes, s.refs[id] = append(s.nodes, id), refs
		}
	}
	return s
}

// Having returns the nodes that say they run a workload, although no placement puts it there.
func (s *Strays) Having(ref resource.Ref) []string {
	if s == nil {
		return nil
	}
	return slices.DeleteFunc(slices.Clone(s.nodes), func(id string) bool { return !slices.Contains(s.refs[id], ref) })
}

// Blocker returns the ID of another node that may run a stray copy of the exclusive placement p, so
// that node n must not start it, or "". modules adds versions to those of the blueprint.
//
// A service or container that belongs to no known module may be a lost version of any. A node that
// already runs p starts nothing, and nor does the destination of a live migration.
func (s *Strays) Blocker(n *api.BlueprintNode, p *api.BlueprintPlacement, modules ...*module.Module) string {
	if s == nil || len(s.nodes) == 0 || p.IsIncoming() {
		return ""
	}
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
		return s.belongsTo(ref, versions) || ref.Kind() != resource.KindVM && !s.belongsTo(ref, s.r.order)
	}
	for _, id := range s.nodes {
		if id != n.ID && (s.lost[id].Unknown || slices.ContainsFunc(s.refs[id], isCopy)) {
			return id
		}
	}
	return ""
}

// runs reports whether node n says that it runs all the workloads of p in version m.
func (s *Strays) runs(n *api.BlueprintNode, p *api.BlueprintPlacement, m *module.Module) bool {
	if p.Guest != "" {
		return s.lost[n.ID].Has(GuestRef(m, p.Number))
	}
	known := s.r.templateValues(n, p)
	value := func(name string) (string, bool) {
		if s.r.modules[key{p.Module, p.Version}] == nil && !strings.HasPrefix(name, "placement.") {
			return "", false // the renderer needs the module for these
		}
		return known(name)
	}
	return !slices.ContainsFunc(programsOf(m), func(r *resource.Resource) bool {
		ref, err := module.FillRef(r, value)
		return err != nil || !s.lost[n.ID].Has(ref)
	})
}

// GuestRef returns the virtual machine of one guest of m, or "".
func GuestRef(m *module.Module, number int) resource.Ref {
	if m.Guest() == nil {
		return ""
	}
	v, err := m.GuestOf(number)
	if err != nil { // Validate reports it
		return ""
	}
	return resource.NewRef(resource.KindVM, v.Name)
}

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

// patternsOf returns what the names of a module's workloads can expand to.
func (s *Strays) patternsOf(m *module.Module) []*regexp.Regexp {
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
