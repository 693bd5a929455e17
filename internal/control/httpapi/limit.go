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

// Request body limits in bytes. Blobs have no limit; they are verified by digest.
const (
	bodyLimit    = 1 << 20
	sysinfoLimit = 6 << 20
	loginLimit   = 4 << 10
)

// Limit on concurrent anonymous bodies above largeBody bytes, to bound memory. Smaller
// requests are not affected.
const (
	largeBody               = 64 << 10
	maxAnonymousLargeBodies = 16
)

// maxLongPolls limits concurrent long polls. Anonymous machines waiting for approval
// have a separate limit of the same size, so that they cannot crowd out booters and
// operators.
const maxLongPolls = 4096

// maxNodePolls limits the concurrent long polls of agents. Each node has one.
const maxNodePolls = 16384

// bodyTimeout limits the time to read a JSON body.
const bodyTimeout = 30 * time.Second

// Limits on concurrent large bodies from nodes. An agent sends one request at a time,
// but an abandoned one may still be being read. A decoded body takes about six times
// its size, so few bodies above bodyLimit are allowed in total.
const (
	maxLargeBodiesPerNode = 2
	maxHugeNodeBodies     = 6
)

// maxHugeOperatorBodies limits concurrent bodies above sysinfoLimit (declarations) from
// operators and API keys. Further requests are queued.
const maxHugeOperatorBodies = 2

// nodeBodyLimiter counts the large bodies that nodes are sending, so that one
// misbehaving node can neither exhaust memory nor block other nodes' large requests.
type nodeBodyLimiter struct {
	mu    sync.Mutex
	nodes map[string]int
	huge  int
}

// acquire reserves a slot for a large body from a node. size is negative if unknown.
func (b *nodeBodyLimiter) acquire(node string, size int64) (release func(), p *api.Problem) {
	b.mu.Lock()
	defer b.mu.Unlock()
	huge := 0
	if size < 0 || size > bodyLimit {
		huge = 1
	}
	switch {
	case b.nodes[node] >= maxLargeBodiesPerNode:
		return nil, (*api.Problem)(unavailableProblem("this node has too many large requests in progress; retry shortly"))
	case b.huge+huge > maxHugeNodeBodies:
		return nil, (*api.Problem)(unavailableProblem("too many nodes are sending very large requests; retry shortly"))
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

// acquireSlot enforces the concurrency limits on large bodies and long polls.
func (a *API) acquireSlot(ctx huma.Context, caller api.Caller) (release func(), p *api.Problem) {
	anonymous := caller.Operator == "" && caller.KeyID == ""
	size, limit := contentLength(ctx), ctx.Operation().MaxBodyBytes-1
	long, _ := ctx.Operation().Metadata[longKey].(bool)
	var semaphore chan struct{}
	reason := "too many concurrent long polls; retry shortly, or omit wait"
	switch {
	case takesJSON(ctx.Operation()) && size > limit: // reject by Content-Length, without reading
		return nil, api.Problemf(api.CodeTooLarge, "%s", problemDetail(http.StatusRequestEntityTooLarge, ""))
	case takesJSON(ctx.Operation()) && caller.NodeID != "" && limit > largeBody && (size < 0 || size > largeBody):
		return a.nodeBodies.acquire(caller.NodeID, size)
	case takesJSON(ctx.Operation()) && anonymous && limit > largeBody && (size < 0 || size > largeBody):
		semaphore, reason = a.anonymousBodies, "too many concurrent large requests; retry shortly"
	case takesJSON(ctx.Operation()) && limit > sysinfoLimit && (size < 0 || size > sysinfoLimit):
		_ = ctx.SetReadDeadline(time.Time{}) // it is set again when the body is read
		return a.waitForHugeSlot(ctx.Context())
	case ctx.Operation().RequestBody != nil && !takesJSON(ctx.Operation()):
		_ = ctx.SetReadDeadline(time.Time{}) // a blob may take any time
		return func() {}, nil
	case long && caller.NodeID != "":
		semaphore = a.nodePolls
	case !long || !requestsWait(ctx.Query("wait")):
		return func() {}, nil
	case anonymous:
		semaphore = a.anonymousPolls
	default:
		semaphore = a.polls
	}
	select {
	case semaphore <- struct{}{}:
		return func() { <-semaphore }, nil
	default:
		return nil, (*api.Problem)(unavailableProblem(reason))
	}
}

// waitForHugeSlot queues a huge body from an operator instead of rejecting it, so that
// declaring many nodes at once succeeds.
func (a *API) waitForHugeSlot(ctx context.Context) (release func(), p *api.Problem) {
	select {
	case a.hugeBodies <- struct{}{}:
		return func() { <-a.hugeBodies }, nil
	case <-ctx.Done():
		return nil, (*api.Problem)(unavailableProblem("the request was canceled while it was queued"))
	}
}

// requestsWait reports whether the wait parameter of a long poll is non-zero.
func requestsWait(seconds string) bool { return seconds != "" && seconds != "0" }

// takesJSON reports whether o has a JSON body. Blob uploads do not, and have no size
// limit.
func takesJSON(o *huma.Operation) bool {
	return o.RequestBody != nil && o.RequestBody.Content["application/json"] != nil
}

// contentLength returns the request's declared body size, or a negative value if it is
// unknown.
func contentLength(ctx huma.Context) int64 {
	r, _ := humago.Unwrap(ctx)
	return r.ContentLength
}
