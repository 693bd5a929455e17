package httpapi

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"slices"
	"strconv"
	"time"

	"github.com/danielgtaylor/huma/v2"
	"github.com/danielgtaylor/huma/v2/adapters/humago"

	"muster.internal/api"
	"muster.internal/internal/control/ratelimit"
)

// isMetered reports whether a JSON body is read through a meteredBody. A smaller one cannot
// decode into much, but it is the meteredBody that joins the route's queue.
func (r *route) isMetered() bool {
	return r.limits.Body > api.SmallBodyLimit || r.limits.Queue != api.NoQueue
}

// admission holds the state of the limits in ratelimit/limits_api.go.
type admission struct {
	largeBodies, hugeBodies, hugeResponses, limitedStreams *ratelimit.Budget

	anonymousDecodes, largeDecodes, hugeDecodes, nodes, expensive *ratelimit.Queue
	documentReads                                                 *ratelimit.Queue
	fleet                                                         *ratelimit.Queue // may be nil

	failureLog *ratelimit.FailureLimiter
}

func newAdmission() admission {
	return admission{
		largeBodies:      ratelimit.NewBudget(ratelimit.LargeBodyBudget, ratelimit.LargeBodyShare),
		hugeBodies:       ratelimit.NewBudget(ratelimit.HugeBodyBudget, ratelimit.HugeBodyShare),
		hugeResponses:    ratelimit.NewBudget(ratelimit.HugeResponses, 1),
		limitedStreams:   ratelimit.NewBudget(ratelimit.LimitedStreams, ratelimit.LimitedStreamShare),
		anonymousDecodes: ratelimit.NewQueue(ratelimit.AnonymousDecodeSlots, 1),
		largeDecodes:     ratelimit.NewQueue(ratelimit.LargeDecodeSlots, 1),
		hugeDecodes:      ratelimit.NewQueue(ratelimit.HugeDecodeSlots, 1),
		nodes:            ratelimit.NewQueue(math.MaxInt, 1),
		expensive:        ratelimit.NewQueue(ratelimit.ExpensiveSlots, ratelimit.ExpensiveSlots-1),
		documentReads:    ratelimit.NewQueue(ratelimit.DocumentReadSlots, 1),
		failureLog:       ratelimit.NewFailureLimiter("log lines", ratelimit.SourceLogRate, ratelimit.TotalLogRate).Strict(),
	}
}

// A queueTicket records the queue slots that a request holds.
type queueTicket struct {
	key      string
	queues   [2]*ratelimit.Queue
	held     int
	bytes    int               // of the document that the slots are held for
	response *ratelimit.Budget // set by reserveResponse
	reading  *ratelimit.Queue  // held until the response has been written; see documentReads
}

func (t *queueTicket) await(ctx context.Context, q *ratelimit.Queue) *api.Problem {
	if q.Acquire(ctx, t.key, ratelimit.TurnTimeout) != nil {
		return busyProblem("too many such requests are in progress (the limit is %s; a request waits up to %s)",
			q.Describe(), ratelimit.TurnTimeout)
	}
	return nil
}

func (t *queueTicket) acquire(ctx context.Context, q *ratelimit.Queue) *api.Problem {
	if p := t.await(ctx, q); p != nil {
		return p
	}
	t.queues[t.held] = q
	t.held++
	return nil
}

// release frees the slots. It is called when the response begins, so that a client that
// reads slowly holds none.
func (t *queueTicket) release() {
	ratelimit.Reclaim(t.bytes) // before the next request adds its copies
	t.bytes = 0
	for ; t.held > 0; t.held-- {
		t.queues[t.held-1].Release(t.key)
	}
}

// reclaimBody frees a huge body after it has been decoded, before its handler makes copies.
func reclaimBody(ctx context.Context) {
	if q, ok := ctx.Value(requestInfoKey{}).(*requestInfo); ok {
		ratelimit.Reclaim(q.ticket.bytes)
	}
}

// finish frees everything, once the response has been written.
func (t *queueTicket) finish(written int) {
	if t.reading != nil {
		ratelimit.Reclaim(written)
		t.reading.Release(t.key)
	}
	if t.release(); t.response != nil {
		t.response.Return(t.key, 1)
	}
}

// reserveResponse reserves memory for a response to a node, until it has been written.
func (a *API) reserveResponse(ctx context.Context, size int) error {
	if size <= ratelimit.HugeBody { // the node's share of connections covers it
		return nil
	}
	t := &ctx.Value(requestInfoKey{}).(*requestInfo).ticket
	if t.bytes = size; !a.admission.hugeResponses.Take(t.key, 1) {
		return busyProblem("too many large responses are in progress (the limit is %s)",
			a.admission.hugeResponses.Describe(fmt.Sprintf("responses above %d bytes", ratelimit.HugeBody)))
	}
	t.response = a.admission.hugeResponses
	return nil
}

func isAnonymous(c api.Caller) bool { return c.Operator == "" && c.KeyID == "" }

// queueKey returns the name under which a caller takes turns.
func queueKey(c api.Caller) string {
	if isAnonymous(c) {
		return ratelimit.SourcePrefix(c.Source)
	}
	return cmp.Or(c.Operator, c.KeyID)
}

// documentReads return what a node has uploaded, so the node decides how large their responses are. A
// caller gets one at a time, and the next only when it has read that one.
var documentReads = []*api.Operation{
	api.OpFleetSoftware,
	api.OpNodeSoftware,
	api.OpNodeReport,
	api.OpNodeOwned,
	api.OpNodeInventory,
}

// enforceLimits applies a route's limits. A request with a body joins its queues only once the body
// has arrived, so that a client that sends slowly holds no slot either.
func (a *API) enforceLimits(ctx huma.Context, caller api.Caller) (release func(), p *api.Problem) {
	route := routeOf(ctx)
	ticket := &ctx.Context().Value(requestInfoKey{}).(*requestInfo).ticket
	ticket.key = queueKey(caller)
	r, w := humago.Unwrap(ctx)
	if q := a.admission.documentReads; slices.Contains(documentReads, route.Operation) {
		if p := ticket.await(r.Context(), q); p != nil {
			return nil, p
		}
		ticket.reading = q
	}
	switch {
	case !takesJSON(ctx.Operation()):
		if p := a.joinQueues(r.Context(), ticket, caller, route.limits.Queue, jsonShape{}); p != nil {
			return nil, p
		}
	case r.ContentLength > route.limits.Body: // reject without reading
		return nil, route.tooLarge()
	case route.isMetered():
		r.Body = &meteredBody{
			ReadCloser: r.Body,
			route:      route,
			length:     r.ContentLength,
			header:     w.Header(),
			complete: func(s jsonShape) *api.Problem {
				return a.joinQueues(r.Context(), ticket, caller, route.limits.Queue, s)
			},
		}
	}
	return a.acquireSlot(ctx, caller, route)
}

// tooLarge refuses a body that exceeds the limit in bytes.
func (r *route) tooLarge() *api.Problem {
	return api.Problemf(api.CodeTooLarge, "the request body exceeds %d bytes, the limit for %s", r.limits.Body, r.Route)
}

// busyProblem refuses a request because of a limit on concurrency, which the message must name.
func busyProblem(format string, args ...any) *api.Problem {
	p := (*api.Problem)(unavailableProblem(fmt.Sprintf(format, args...) + "; retry shortly"))
	p.Type = api.TypeBusy
	return p
}

// LongestWait is ratelimit.Queue.LongestWait for the queue of nodes' large bodies.
func (a *API) LongestWait() time.Duration { return a.admission.largeDecodes.LongestWait() }

// joinQueues waits in the route's queue, and then in the one for bodies of this shape.
func (a *API) joinQueues(ctx context.Context, t *queueTicket, caller api.Caller, kind api.Queue, body jsonShape) *api.Problem {
	var route, decode *ratelimit.Queue
	switch kind {
	case api.NodeQueue:
		route = a.admission.nodes
	case api.LargeReadQueue:
		route = a.admission.hugeDecodes
	case api.ExpensiveQueue:
		route = a.admission.expensive
	}
	switch {
	case body.bytes <= ratelimit.LargeBody && body.values <= ratelimit.LargeValues:
		if kind == api.NodeQueue { // the queues of larger bodies are narrower
			decode = a.admission.fleet
		}
	case isAnonymous(caller):
		decode = a.admission.anonymousDecodes
	case !caller.IsMachine():
	case body.bytes > ratelimit.HugeBody || body.values > ratelimit.MaxValues:
		decode = a.admission.hugeDecodes
	default:
		decode = a.admission.largeDecodes
	}
	for _, q := range [...]*ratelimit.Queue{route, decode} {
		if q == nil {
			continue
		}
		if p := t.acquire(ctx, q); p != nil {
			if kind == api.NodeQueue {
				p.RetryAfter = ratelimit.QueueRetrySeconds
			}
			if caller.NodeID != "" && a.onMissedTurn != nil {
				a.onMissedTurn(caller.NodeID)
			}
			return p
		}
	}
	if decode != nil {
		t.bytes = body.bytes
	}
	return nil
}

// A meteredBody checks the shape of a JSON body as it arrives, before anything decodes it.
// Its errors are problems, which newError passes on.
type meteredBody struct {
	io.ReadCloser
	route    *route
	length   int64                        // as declared; negative if unknown
	header   http.Header                  // of the response
	complete func(jsonShape) *api.Problem // called once, at the end of the body
	scanner  shapeScanner
}

// WriteTo collects a large body in parts, and fills huma's buffer once the body is complete and
// its turn has come. Left to grow by doubling, that buffer would take up to four times what the
// budgets count.
func (b *meteredBody) WriteTo(w io.Writer) (int64, error) {
	buffer, ok := w.(*bytes.Buffer)
	if !ok || 0 <= b.length && b.length <= ratelimit.LargeBody {
		return io.Copy(w, struct{ io.Reader }{b})
	}
	var parts bodyParts
	size, err := io.Copy(&parts, struct{ io.Reader }{b})
	if err != nil {
		return 0, err
	}
	buffer.Grow(int(size))
	for _, part := range parts {
		buffer.Write(part)
	}
	parts = nil
	ratelimit.Reclaim(int(size))
	return size, nil
}

// bodyParts is a buffer that grows without copying.
type bodyParts [][]byte

func (p *bodyParts) Write(data []byte) (int, error) {
	const partSize = 32 << 10
	for rest := data; len(rest) > 0; {
		if len(*p) == 0 || len((*p)[len(*p)-1]) == partSize {
			*p = append(*p, make([]byte, 0, partSize))
		}
		last := &(*p)[len(*p)-1]
		n := min(len(rest), partSize-len(*last))
		*last, rest = append(*last, rest[:n]...), rest[n:]
	}
	return len(data), nil
}

func (b *meteredBody) Read(data []byte) (int, error) {
	n, err := b.ReadCloser.Read(data)
	p := b.scanner.scan(data[:n], b.route.limits.Values)
	if p == nil {
		p = b.checkSize()
	}
	if limit := b.route.limits.Objects; p == nil && limit > 0 && b.scanner.objects > limit {
		p = api.Invalid(b.scanner.field(), "contains more than %d objects", limit)
	}
	if complete := b.complete; p == nil && errors.Is(err, io.EOF) && complete != nil {
		b.complete = nil
		shape := b.scanner.jsonShape
		if shape.bytes > ratelimit.LargeBody { // a smaller one, such as log lines, must not queue behind reports
			shape.bytes += b.scanner.growth
		}
		p = complete(shape)
	}
	if p == nil {
		return n, err
	}
	if p.RetryAfter > 0 { // huma ignores the headers of an error from reading
		b.header.Set("Retry-After", strconv.Itoa(p.RetryAfter))
	}
	return 0, p
}

// checkSize applies the limit in bytes. For anonymous clients, nodes and booters it also applies
// to the body as it would be stored, so that escaping cannot multiply a large one.
func (b *meteredBody) checkSize() *api.Problem {
	limits := &b.route.limits
	size, exposed, storable := int64(b.scanner.bytes), limits.Stores != "", max(limits.Body, ratelimit.HugeBody)
	switch {
	case size > limits.Body:
		return b.route.tooLarge()
	case exposed && size+int64(b.scanner.growth) > storable:
		return api.Problemf(api.CodeTooLarge,
			"once its text is escaped for storage, the request body exceeds %d bytes, the limit for %s", storable, b.route.Route)
	}
	return nil
}

// acquireSlot enforces the concurrency limits on large bodies, long polls and the streams of limited operators.
func (a *API) acquireSlot(ctx huma.Context, caller api.Caller, r *route) (release func(), p *api.Problem) {
	size := contentLength(ctx)
	if size < 0 {
		size = r.limits.Body
	}
	var semaphore chan struct{}
	var callers string
	switch {
	case ctx.Context().Value(requestInfoKey{}).(*requestInfo).isRehearsal:
		return func() {}, nil // the outer request holds the slot for its body, and may hold the last one
	case takesJSON(ctx.Operation()) && caller.IsMachine() && size > ratelimit.LargeBody:
		return a.reserveBody(caller.KeyID, size)
	case takesJSON(ctx.Operation()) && size > api.SysinfoBodyLimit:
		_ = ctx.SetReadDeadline(time.Time{}) // it is set again when the body is read
		return a.waitForHugeSlot(ctx.Context())
	case ctx.Operation().RequestBody != nil && !takesJSON(ctx.Operation()):
		_ = ctx.SetReadDeadline(time.Time{}) // a blob may take any time
		return func() {}, nil
	case caller.Selector != "" && (r.streams || r.LongPoll && requestsWait(ctx.Query("wait"))):
		budget := a.admission.limitedStreams
		if !budget.Take(caller.Operator, 1) {
			return nil, busyProblem("operators with a selector have too many open streams (the limit is %s)", budget.Describe("streams"))
		}
		return func() { budget.Return(caller.Operator, 1) }, nil
	case r.LongPoll && caller.NodeID != "":
		semaphore, callers = a.nodePolls, "nodes"
	case !r.LongPoll || !requestsWait(ctx.Query("wait")):
		return func() {}, nil
	case isAnonymous(caller):
		semaphore, callers = a.anonymousPolls, "anonymous clients"
	default:
		semaphore, callers = a.polls, "operators and API keys"
	}
	select {
	case semaphore <- struct{}{}:
		return func() { <-semaphore }, nil
	default:
		return nil, busyProblem("too many concurrent long polls (the limit is %d for %s, except for requests without wait)",
			cap(semaphore), callers)
	}
}

// reserveBody reserves memory for a large body from a node or booter. It does not wait,
// because an unread body would stall the other requests of an HTTP/2 connection.
func (a *API) reserveBody(key string, size int64) (release func(), p *api.Problem) {
	budget, threshold := a.admission.largeBodies, ratelimit.LargeBody
	if size > ratelimit.HugeBody {
		budget, threshold = a.admission.hugeBodies, ratelimit.HugeBody
	}
	if !budget.Take(key, size) {
		return nil, busyProblem("too many large requests are in progress (the limit for bodies above %d bytes is %s)",
			threshold, budget.Describe("bytes"))
	}
	return func() { budget.Return(key, size) }, nil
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
