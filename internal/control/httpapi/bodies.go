package httpapi

import (
	"sync"

	"muster.internal/api"
)

// What nodes may make this process hold. A host says one thing at a time; another
// may still be read that it broke off. Decoded, a body takes some six times its
// length, so that of those longer than bodyLimit there are few in all.
const (
	largeOfNode = 2
	hugeAtOnce  = 6
)

// hugeOfPeople is how many bodies above sysinfoLimit, which are declarations, are
// taken at once from operators and their programs; others wait for their turn.
const hugeOfPeople = 2

// bodies counts the large bodies of nodes that are under way. One node whose
// host lies cannot fill the memory, and does not keep the others from saying more
// than little.
type bodies struct {
	mu    sync.Mutex
	nodes map[string]int
	huge  int
}

// enter finds room for a large body of a node; size is below 0 when it is not said.
func (b *bodies) enter(node string, size int64) (leave func(), p *api.Problem) {
	b.mu.Lock()
	defer b.mu.Unlock()
	huge := 0
	if size < 0 || size > bodyLimit {
		huge = 1
	}
	switch {
	case b.nodes[node] >= largeOfNode:
		return nil, (*api.Problem)(unavailable("this node says too much at once; come again"))
	case b.huge+huge > hugeAtOnce:
		return nil, (*api.Problem)(unavailable("too many nodes say very much at once; come again"))
	}
	b.nodes[node]++
	b.huge += huge
	return func() {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.huge -= huge
		if b.nodes[node]--; b.nodes[node] == 0 {
			delete(b.nodes, node)
		}
	}, nil
}
