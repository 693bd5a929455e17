package lifecycle

import (
	"fmt"
	"slices"
	"strings"
)

// A search explores the states of one model breadth first, so the first trace to a state is the
// shortest. S is the type of a state, and K is a comparable form of it.
type search[S any, K comparable] struct {
	name   string
	keyOf  func(*S) K
	index  map[K]int
	states []*S
	paths  []path
	edges  [][]int32
}

// A path records how a state was first reached. For an initial state, from is -1.
type path struct {
	from int
	step string
}

func newSearch[S any, K comparable](name string, starts []S, keyOf func(*S) K) *search[S, K] {
	g := &search[S, K]{name: name, keyOf: keyOf, index: map[K]int{}}
	for i := range starts {
		g.add(-1, nil, &starts[i])
	}
	return g
}

// all yields every state with its index, including those that are added during the iteration.
func (g *search[S, K]) all(yield func(int, *S) bool) {
	for i := 0; i < len(g.states); i++ {
		if !yield(i, g.states[i]) {
			return
		}
	}
}

// add records that step leads from the state with index from to next. It keeps a copy of next.
func (g *search[S, K]) add(from int, step fmt.Stringer, next *S) {
	k := g.keyOf(next)
	to, known := g.index[k]
	if !known {
		to = len(g.states)
		g.index[k] = to
		kept, p := *next, path{from: from}
		if from >= 0 {
			p.step = step.String()
		}
		g.states, g.paths, g.edges = append(g.states, &kept), append(g.paths, p), append(g.edges, nil)
	}
	if from >= 0 && !slices.Contains(g.edges[from], int32(to)) {
		g.edges[from] = append(g.edges[from], int32(to))
	}
}

// trace returns the steps that lead to state i, followed by last unless that is "".
func (g *search[S, K]) trace(i int, last string) string {
	var words []string
	if last != "" {
		words = append(words, last)
	}
	for ; g.paths[i].from >= 0; i = g.paths[i].from {
		words = append(words, g.paths[i].step)
	}
	slices.Reverse(words)
	return fmt.Sprintf("with %s: %s", g.name, strings.Join(words, ", "))
}

// unreachable returns the first state that cannot reach a state satisfying is, or -1.
func (g *search[S, K]) unreachable(is, excused func(*S) bool) int {
	back := make([][]int32, len(g.states))
	for i, es := range g.edges {
		for _, j := range es {
			back[j] = append(back[j], int32(i))
		}
	}
	can := make([]bool, len(g.states))
	var todo []int32
	for i, s := range g.states {
		if is(s) {
			can[i] = true
			todo = append(todo, int32(i))
		}
	}
	for len(todo) > 0 {
		j := todo[len(todo)-1]
		todo = todo[:len(todo)-1]
		for _, i := range back[j] {
			if !can[i] {
				can[i] = true
				todo = append(todo, i)
			}
		}
	}
	for i, s := range g.states {
		if !can[i] && (excused == nil || !excused(s)) {
			return i
		}
	}
	return -1
}
