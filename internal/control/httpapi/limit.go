package httpapi

import (
	"context"
	"net/http"
	"sync"
	"time"

	"github.com/danielgtaylor/huma/v2"
	"github.com/danielgtaylor/huma/v2/adapters/humago"

	"muster.internal/api"
)

// Limits of request bodies in bytes; blobs have none, their digest guards them.
const (
	bodyLimit    = 1 << 20
	sysinfoLimit = 6 << 20
	loginLimit   = 4 << 10
)

// What strangers may make this process hold: bodies above largeBody come only
// so many at once. A machine that says less of itself never waits for them.
const (
	largeBody   = 64 << 10
	largeAtOnce = 16
)

// pollsAtOnce is how many requests may wait for something to happen. Strangers,
// who wait for their approval, have as many of their own: they must not keep
// booters and people from waiting.
const pollsAtOnce = 4096

// nodesAtOnce is how many nodes may wait for what is new, each with one request.
const nodesAtOnce = 16384

// bodyTimeout bounds how long a JSON body may take to arrive.
const bodyTimeout = 30 * time.Second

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

// place finds room for a request that is large or waits: of each there are only
// so many at once.
func (a *API) place(ctx huma.Context, caller api.Caller) (leave func(), p *api.Problem) {
	stranger := caller.Operator == "" && caller.KeyID == ""
	size, limit := sizeOf(ctx), ctx.Operation().MaxBodyBytes-1
	long, _ := ctx.Operation().Metadata[longKey].(bool)
	var room chan struct{}
	why := "too many requests wait at once; come again, or ask without wait"
	switch {
	case takesJSON(ctx.Operation()) && size > limit: // said in advance: refused unread
		return nil, api.Problemf(api.CodeTooLarge, "%s", sentence(http.StatusRequestEntityTooLarge, ""))
	case takesJSON(ctx.Operation()) && caller.NodeID != "" && limit > largeBody && (size < 0 || size > largeBody):
		return a.said.enter(caller.NodeID, size)
	case takesJSON(ctx.Operation()) && stranger && limit > largeBody && (size < 0 || size > largeBody):
		room, why = a.large, "too many large requests at once; come again"
	case takesJSON(ctx.Operation()) && limit > sysinfoLimit && (size < 0 || size > sysinfoLimit):
		return a.turn(ctx.Context())
	case long && caller.NodeID != "":
		room = a.nodes
	case !long || !waits(ctx.Query("wait")):
		return func() {}, nil
	case stranger:
		room = a.strange
	default:
		room = a.polls
	}
	select {
	case room <- struct{}{}:
		return func() { <-room }, nil
	default:
		return nil, (*api.Problem)(unavailable(why))
	}
}

// turn waits for one of the places of people's huge bodies. They are not refused:
// somebody who declares many nodes at once has them told one after another.
func (a *API) turn(ctx context.Context) (leave func(), p *api.Problem) {
	select {
	case a.huge <- struct{}{}:
		return func() { <-a.huge }, nil
	case <-ctx.Done():
		return nil, (*api.Problem)(unavailable("the request was given up before it was its turn"))
	}
}

// waits tells whether a long poll is asked to wait at all.
func waits(seconds string) bool { return seconds != "" && seconds != "0" }

// takesJSON is false for what has no body and for blobs, which have no limit.
func takesJSON(o *huma.Operation) bool {
	return o.RequestBody != nil && o.RequestBody.Content["application/json"] != nil
}

// sizeOf is the length that a request gives of its body; below 0 it gives none.
func sizeOf(ctx huma.Context) int64 {
	r, _ := humago.Unwrap(ctx)
	return r.ContentLength
}
