package planner

import (
	"cmp"
	"container/heap"
	"fmt"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
)

// A chooser picks the node for a module's next replica. It prefers connected nodes. Among those, it
// picks the value of the module's spread label (such as a rack) that has the fewest staying
// replicas, which are those that do not have to leave their node. Within that group,
// candidate.compare decides. A chooser scans the nodes once and keeps heaps, so placing many
// replicas costs little more than placing one.
type chooser struct {
	p               *plan
	mod             *moduleState
	m               *module.Module // the version to place
	connectedOnly   bool
	reject          func(*node) rejection // if not nil, rules out nodes in place of node.staleDataReason
	allowColocation bool                  // a node may have several replicas
	groups          groups
	byLabel         map[string]*group
}

// A group is the set of nodes with the same value of the label that a module's replicas
// are spread over.
type group struct {
	label   string
	staying int // replicas on these nodes that do not have to leave
	nodes   candidates
}

// A candidate is a node that can take another replica. Lower values are better in every field.
type candidate struct {
	node    int // index of the node
	staying int // its replicas of the module that do not have to leave
	count   int // all its replicas of the module
	total   int // its placements of all modules
	offline int // 1 if the node is disconnected
	faulty  int // 1 if it has a critical condition; avoidFaulty rules out only a limited number of such nodes
	failing int // 1 if other placements are failing on it, and the module's rollout has yet to verify its canary
}

// compare returns a negative number if c is the better node for a new replica.
func (c candidate) compare(o candidate) int {
	return cmp.Or(
		cmp.Compare(c.offline, o.offline),
		cmp.Compare(c.staying, o.staying),
		cmp.Compare(c.count, o.count),
		cmp.Compare(c.faulty, o.faulty),
		cmp.Compare(c.failing, o.failing),
		cmp.Compare(c.total, o.total),
		cmp.Compare(c.node, o.node),
	)
}

// newChooser returns a chooser for replicas of version m. The argument staying lists the module's
// replicas that keep their nodes. If connectedOnly is set, disconnected nodes are ruled out. They always
// are for an exclusive module, whose replica could start nowhere else until such a node is fenced. The
// function reject may be nil; otherwise it rules out nodes in place of node.staleDataReason.
func (p *plan) newChooser(
	mod *moduleState, m *module.Module, staying []placementRef, connectedOnly bool, reject func(*node) rejection,
) *chooser {
	p.computeCapacity()
	c := &chooser{
		p:               p,
		mod:             mod,
		m:               m,
		connectedOnly:   connectedOnly || mod.desired.IsExclusive(),
		reject:          reject,
		allowColocation: m.AllowsTwoPerNode() && mod.desired.AllowsTwoPerNode(),
		byLabel:         map[string]*group{},
	}
	stayingOnNode := make([]int, len(p.nodes))
	for _, r := range staying {
		c.groupOf(&p.nodes[r.node]).staying++
		stayingOnNode[r.node]++
	}
	count := c.replicaCounts()
	for i := range p.nodes {
		n := &p.nodes[i]
		if c.rejectReason(n, count[i]) != nil {
			continue
		}
		entry := candidate{node: i, staying: stayingOnNode[i], count: count[i], total: n.placementCount}
		if n.input.Disconnected {
			entry.offline = 1
		}
		if !n.input.FaultySince.IsZero() {
			entry.faulty = 1
		}
		if !mod.canaryPassed() && n.isFailing(mod.name) {
			entry.failing = 1
		}
		g := c.groupOf(n)
		g.nodes = append(g.nodes, entry)
	}
	for _, g := range c.byLabel {
		if len(g.nodes) > 0 {
			heap.Init(&g.nodes)
			c.groups = append(c.groups, g)
		}
	}
	heap.Init(&c.groups)
	return c
}

// replicaCounts returns the number of replicas on each node, including removed ones not
// yet confirmed gone.
func (c *chooser) replicaCounts() []int {
	count := make([]int, len(c.p.nodes))
	for _, r := range c.mod.placements {
		if _, pl := c.p.resolve(r); !pl.Gone() {
			count[r.node]++
		}
	}
	return count
}

// groupOf returns the group for the node's value of the spread label, creating it if needed.
func (c *chooser) groupOf(n *node) *group {
	label := ""
	if s := c.mod.desired.Place.Spread; s != "" && n.input != nil {
		label = n.spreadGroup(s)
	}
	g := c.byLabel[label]
	if g == nil {
		g = &group{label: label}
		c.byLabel[label] = g
	}
	return g
}

// rejectReason returns why a node with count replicas cannot take another, or nil if it
// can.
func (c *chooser) rejectReason(n *node, count int) rejection {
	if reason := n.ineligibleReason(c.m); reason != nil {
		return reason
	}
	if c.connectedOnly && n.input.Disconnected {
		return nodeDisconnected
	}
	if reason := c.p.unmetRequirement(n, c.m); reason != nil {
		return reason
	}
	// c.reject takes the place of the check for stale data. A virtual machine that moves brings its own
	// disks, so data that an earlier placement of the module left on the node is no risk to it.
	if c.reject != nil {
		if reason := c.reject(n); reason != nil {
			return reason
		}
	} else if reason := n.staleDataReason(c.mod.name); reason != nil {
		return reason
	}
	if count > 0 && !c.allowColocation {
		return hostsReplica
	}
	return c.p.capacityShortfall(n, c.m)
}

// next returns the index of the best node, or false if there is none.
func (c *chooser) next() (int, bool) {
	if len(c.groups) == 0 {
		return 0, false
	}
	return c.groups[0].nodes[0].node, true
}

// crowdsGroup reports whether the best node is in a group with more replicas than that of
// node n.
func (c *chooser) crowdsGroup(n *node) bool {
	return len(c.groups) > 0 && c.groups[0].staying > c.groupOf(n).staying
}

// commitChoice records that the node which c.next returned has received a replica, and restores the
// order of the heaps.
func (c *chooser) commitChoice() {
	g := c.groups[0]
	best := &g.nodes[0]
	g.staying++
	best.staying++
	best.count++
	best.total++
	if c.rejectReason(&c.p.nodes[best.node], best.count) == nil {
		heap.Fix(&g.nodes, 0)
	} else {
		heap.Pop(&g.nodes)
	}
	if len(g.nodes) == 0 {
		heap.Pop(&c.groups)
	} else {
		heap.Fix(&c.groups, 0)
	}
}

// explainShortage summarizes why no node can take another replica.
func (c *chooser) explainShortage() string { return c.p.summarizeRejections(c.rejections()) }

// rejections returns a function that says why the node with an index cannot take another replica.
func (c *chooser) rejections() func(node int) rejection {
	count := c.replicaCounts()
	return func(i int) rejection { return c.rejectReason(&c.p.nodes[i], count[i]) }
}

// withShortageReason completes the subject of a refusal which says that no node can take another replica.
// The reason tells a waiting command if a node may be able to soon.
func (c *chooser) withShortageReason(about subject) subject {
	count := c.replicaCounts()
	for i := range c.p.nodes {
		n := &c.p.nodes[i]
		isInitializing := n.input != nil && n.input.State == api.NodeInitializing
		if isInitializing || isEndingConflict(c.rejectReason(n, count[i])) {
			return about.because(api.PlanNodeNotReady)
		}
	}
	for _, r := range c.mod.placements {
		if _, pl := c.p.resolve(r); pl.State == api.PlacementRemoved && !pl.Gone() {
			return about.because(api.PlanNodeNotReady)
		}
	}
	return about
}

// summarizeRejections counts the nodes by rejection reason, as in "0/3 nodes available:
// 2 cordoned, 1 short of memory".
func (p *plan) summarizeRejections(reason func(node int) rejection) string {
	if len(p.nodes) == 0 {
		return "the fleet has no nodes"
	}
	counts := map[rejection]int{}
	for i := range p.nodes {
		counts[reason(i)]++
	}
	delete(counts, nil)
	byCountThenAlphabet := func(a, b rejection) int {
		return cmp.Or(counts[b]-counts[a], strings.Compare(a.String(), b.String()))
	}
	var fields []string
	for _, r := range slices.SortedFunc(maps.Keys(counts), byCountThenAlphabet) {
		fields = append(fields, fmt.Sprintf("%d %s", counts[r], r))
	}
	return fmt.Sprintf("0/%d nodes available: %s", len(p.nodes), strings.Join(fields, ", "))
}

// candidates is a heap with the best node first.
type candidates []candidate

func (h candidates) Len() int           { return len(h) }
func (h candidates) Less(i, j int) bool { return h[i].compare(h[j]) < 0 }
func (h candidates) Swap(i, j int)      { h[i], h[j] = h[j], h[i] }
func (h *candidates) Push(x any)        { *h = append(*h, x.(candidate)) }
func (h *candidates) Pop() any {
	x := (*h)[len(*h)-1]
	*h = (*h)[:len(*h)-1]
	return x
}

// groups is a heap with the best group first. None of the groups is empty.
type groups []*group

func (h groups) Len() int { return len(h) }
func (h groups) Less(i, j int) bool {
	a, b := h[i], h[j]
	return cmp.Or(
		cmp.Compare(a.nodes[0].offline, b.nodes[0].offline),
		cmp.Compare(a.staying, b.staying),
		a.nodes[0].compare(b.nodes[0]),
	) < 0
}
func (h groups) Swap(i, j int) { h[i], h[j] = h[j], h[i] }
func (h *groups) Push(x any)   { *h = append(*h, x.(*group)) }
func (h *groups) Pop() any {
	x := (*h)[len(*h)-1]
	*h = (*h)[:len(*h)-1]
	return x
}
