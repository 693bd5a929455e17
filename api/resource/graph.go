package resource

import (
	"fmt"
	"slices"
	"strings"
)

// A Graph holds the dependencies among the resources of one declaration: those that an operator has
// written, and those that the resources imply. It decides in which order the agent applies, stops and
// removes them, what a failure blocks, and which workloads a change restarts.
//
// A Graph has no cycles. NewGraph leaves out each edge that would close one; see Declaration.CheckCycles.
type Graph struct {
	all    []Resource
	refs   []Ref // the Ref of each of all
	index  map[Ref]int
	byPath map[string]int
	edges  [][]edge // for each of all, what it depends on
	// partOf has the ID of the first part that lists each resource.
	partOf map[Ref]string
	// unitSources holds the files and links that may be unit files or drop-ins.
	unitSources []int
	// impliedTriggers holds the resources that restart a workload although its restart_on omits them.
	impliedTriggers map[int][]Ref
	// pointsForward is set once a resource depends on a later one. Until then, no cycle is possible.
	pointsForward bool
	cycles        []cycle
}

// An edge leads from a resource to one that it depends on.
type edge struct {
	to   int
	kind edgeKind
	why  string // for the description of a cycle, such as "its owner"
}

// An edgeKind says what a dependency means besides an order.
type edgeKind int

const (
	edgeOrders   edgeKind = iota // nothing
	edgePartDisk                 // the dependent is a workload that may write to this disk of its part
	edgeUses                     // the dependent needs the disks that the dependency needs
	edgeRequires                 // as edgeUses, and the dependent is skipped if the dependency fails
)

// A cycle is a path from a resource back to itself.
type cycle struct {
	from  int
	edges []edge
}

// NewGraph derives the graph of d. It keeps d.Resources, which must not change while the graph is in use.
func NewGraph(d *Declaration) *Graph {
	g := newWrittenGraph(d.Resources)
	g.partOf = map[Ref]string{}
	for _, p := range slices.Backward(d.Parts) {
		for _, ref := range p.Resources {
			g.partOf[ref] = p.ID
		}
	}
	for i, ref := range g.refs {
		if strings.Contains(ref.Key(), "/systemd/system/") && ref.Kind().IsLeaf() {
			g.unitSources = append(g.unitSources, i)
		}
	}
	for i := range g.all {
		g.addImplied(i)
	}
	// The remaining edges are precautions, which give way to all others without an error.
	g.addPartDisks(d)
	for i := range g.all {
		g.addPreferred(i)
	}
	return g
}

// newWrittenGraph returns a graph with only the edges that every version of the agent knows: after,
// restart_on, reload_on and parent directories.
func newWrittenGraph(all []Resource) *Graph {
	g := &Graph{
		all:             all,
		refs:            make([]Ref, len(all)),
		index:           make(map[Ref]int, len(all)),
		byPath:          make(map[string]int, len(all)),
		edges:           make([][]edge, len(all)),
		impliedTriggers: map[int][]Ref{},
	}
	for i := range slices.Backward(all) { // backward, so that the first of two duplicates wins
		g.refs[i] = all[i].Ref()
		g.index[g.refs[i]] = i
		if p := all[i].Path(); p != "" {
			g.byPath[p] = i
		}
	}
	for i := range all {
		g.addWritten(i)
	}
	return g
}

// add makes resource i depend on e.to. If that would close a cycle, it records the cycle instead.
func (g *Graph) add(i int, e edge) {
	if back, added := g.addUnlessCyclic(i, e); !added {
		g.cycles = append(g.cycles, cycle{i, slices.Insert(back, 0, e)})
	}
}

// addUnlessCyclic makes resource i depend on e.to, unless e.to depends on i. It then returns that path.
func (g *Graph) addUnlessCyclic(i int, e edge) (back []edge, added bool) {
	if g.pointsForward || e.to >= i {
		if path, found := g.findPath(e.to, i, map[int]bool{}); found {
			slices.Reverse(path)
			return path, false
		}
		g.pointsForward = true
	}
	g.edges[i] = append(g.edges[i], e)
	return nil, true
}

// findPath returns the edges that lead from one resource to another, last edge first.
func (g *Graph) findPath(from, to int, visited map[int]bool) (path []edge, found bool) {
	if from == to {
		return nil, true
	}
	for _, e := range g.edges[from] {
		if visited[e.to] {
			continue
		}
		visited[e.to] = true
		if path, found := g.findPath(e.to, to, visited); found {
			return append(path, e), true
		}
	}
	return nil, false
}

// cycleErrors describes the first cycle that was left out of g, which is the graph of d. Further cycles
// usually have the same cause.
func (g *Graph) cycleErrors(d *Declaration) []FieldError {
	if len(g.cycles) == 0 {
		return nil
	}
	c := g.cycles[0]
	steps := []string{string(g.refs[c.from])}
	for _, e := range c.edges {
		steps = append(steps, fmt.Sprintf("%s (%s)", g.refs[e.to], e.why))
	}
	message := "dependency cycle: " + strings.Join(steps, " -> ") + "; remove one of these dependencies"
	return []FieldError{d.errorIn(c.from, "", message)}
}

// CheckCycles reports a cycle in the graph of d, which must otherwise be valid. Call it for what an
// operator submits. Validate accepts a cycle that only an implied edge closes, because version 0.1.0
// has stored such declarations, and two modules may form one on a node. The written order then holds.
func (d *Declaration) CheckCycles() []FieldError { return NewGraph(d).cycleErrors(d) }

// SortForDelivery returns the resources with each after its directories and after the resources that it
// names, because an agent of version 0.1.0 rejects any other order. Implied edges move nothing here: that
// agent would restart a container whose mounted files changed places.
func SortForDelivery(all []Resource) []Resource {
	g := newWrittenGraph(all)
	if !g.pointsForward {
		return all
	}
	s := g.newSorter()
	for i := range all {
		s.place(i)
	}
	return s.sorted
}

// Sorted returns the resources in the order in which to apply them. That is the declared order, except
// that each resource comes after those that it depends on.
func (g *Graph) Sorted() []Resource {
	if !g.pointsForward {
		return g.all
	}
	s := g.newSorter()
	for i := range g.all {
		if g.all[i].IsWorkload() && !s.placed[i] {
			s.placePreparations(i)
		}
		s.place(i)
	}
	return s.sorted
}

// A sorter holds the state of a topological sort.
type sorter struct {
	*Graph
	placed []bool
	sorted []Resource
}

func (g *Graph) newSorter() *sorter {
	return &sorter{g, make([]bool, len(g.all)), make([]Resource, 0, len(g.all))}
}

// place appends resource i, after whatever it depends on.
func (s *sorter) place(i int) {
	if s.placed[i] {
		return
	}
	s.placed[i] = true
	for _, e := range s.edges[i] {
		s.place(e.to)
	}
	s.sorted = append(s.sorted, s.all[i])
}

// placePreparations places the resources that are declared between a workload and the last of its
// dependencies, except for other workloads and their dependents. A file or disk would otherwise overtake
// a package that it needs without saying so. The parts that have none of the dependencies keep their order.
func (s *sorter) placePreparations(workload int) {
	involved := append(s.reach(workload, edgeOrders), workload)
	last := slices.Max(involved)
	isWaiting := func(k int) bool { return s.all[k].IsWorkload() && !s.placed[k] }
	for i := workload + 1; i <= last; i++ {
		inSamePart := func(k int) bool { return s.partOf[s.refs[k]] == s.partOf[s.refs[i]] }
		if !slices.ContainsFunc(involved, inSamePart) {
			continue
		}
		if !isWaiting(i) && !slices.ContainsFunc(s.reach(i, edgeOrders), isWaiting) {
			s.place(i)
		}
	}
}

// reach returns, in the declared order, what resource i depends on directly or indirectly, through edges
// of at least the given kind.
func (g *Graph) reach(i int, weakest edgeKind) (found []int) {
	visited := map[int]bool{}
	var visit func(int)
	visit = func(from int) {
		for _, e := range g.edges[from] {
			if e.kind >= weakest && !visited[e.to] {
				visited[e.to] = true
				found = append(found, e.to)
				visit(e.to)
			}
		}
	}
	visit(i)
	slices.Sort(found)
	return found
}

// direct returns what ref depends on through one edge of at least the given kind.
func (g *Graph) direct(ref Ref, weakest edgeKind) (refs []Ref) {
	i, declared := g.index[ref]
	if !declared {
		return nil
	}
	for _, e := range g.edges[i] {
		if e.kind >= weakest {
			refs = append(refs, g.refs[e.to])
		}
	}
	slices.Sort(refs)
	return slices.Compact(refs)
}

// indirect is like direct, but follows any number of edges.
func (g *Graph) indirect(ref Ref, weakest edgeKind) (refs []Ref) {
	i, declared := g.index[ref]
	if !declared {
		return nil
	}
	for _, k := range g.reach(i, weakest) {
		refs = append(refs, g.refs[k])
	}
	return refs
}

// Needs returns the direct dependencies of ref, which are all applied before it.
func (g *Graph) Needs(ref Ref) []Ref { return g.direct(ref, edgeOrders) }

// Upstream returns the direct and indirect dependencies of ref.
func (g *Graph) Upstream(ref Ref) []Ref { return g.indirect(ref, edgeOrders) }

// Requires returns the resources whose failure keeps ref from being applied: those in its after, the
// directory above it, and the disks of a workload. A failed owner does not, so that a broken account
// cannot keep a revoked key in a file.
func (g *Graph) Requires(ref Ref) []Ref {
	required := g.direct(ref, edgeRequires)
	if ref.Kind().IsWorkload() {
		required = append(required, g.Disks(ref)...)
	}
	return required
}

// Disks returns the disks that must be mounted for ref.
func (g *Graph) Disks(ref Ref) []Ref { return onlyDisks(g.indirect(ref, edgePartDisk)) }

// NamedDisks is like Disks, without those that merely belong to the same part as a workload.
func (g *Graph) NamedDisks(ref Ref) []Ref { return onlyDisks(g.indirect(ref, edgeUses)) }

func onlyDisks(refs []Ref) []Ref {
	return slices.DeleteFunc(refs, func(ref Ref) bool { return ref.Kind() != KindDisk })
}

// RestartOn returns the resources whose change restarts ref: those in its restart_on, followed by the
// unit files of a service or the mounted files of a container.
func (g *Graph) RestartOn(ref Ref) []Ref {
	i, declared := g.index[ref]
	if !declared {
		return nil
	}
	return slices.Concat(g.all[i].RestartOn(), g.impliedTriggers[i])
}

// Triggers returns the resources whose change restarts or reloads ref.
func (g *Graph) Triggers(ref Ref) []Ref {
	i, declared := g.index[ref]
	if !declared {
		return nil
	}
	return slices.Concat(g.RestartOn(ref), g.all[i].ReloadOn())
}
