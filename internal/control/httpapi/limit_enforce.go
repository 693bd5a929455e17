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

// isMetered reports whether the route's JSON body is read through a meteredBody. A route that accepts only
// small bodies needs no metering, because they cannot take much memory when decoded. But a route with a
// queue always needs a meteredBody, which makes the request wait in that queue once the body has arrived.
func (r *route) isMetered() bool {
	return r.limits.Body > api.SmallBodyLimit || r.limits.Queue != api.NoQueue
}

// admission holds the budgets, queues and rate limiter that bound the API's use of resources. Their
// sizes are defined in ratelimit/limits_api.go.
type admission struct {
	largeBodies, hugeBodies, hugeResponses, limitedStreams *ratelimit.Budget

	streams, polls, nodePolls *ratelimit.Budget // by classOf

	anonymousDecodes, largeDecodes, hugeDecodes     *ratelimit.Queue
	nodes, expensive, documentReads, operatorBodies *ratelimit.Queue

	fleet *ratelimit.Queue // for small requests from nodes; from Options.FleetQueue; may be nil

	failureLog *ratelimit.FailureLimiter
}

func newAdmission() admission {
	return admission{
		largeBodies:      ratelimit.NewBudget(ratelimit.LargeBodyBudget, ratelimit.LargeBodyShare),
		hugeBodies:       ratelimit.NewBudget(ratelimit.HugeBodyBudget, ratelimit.HugeBodyShare),
		hugeResponses:    ratelimit.NewBudget(ratelimit.HugeResponses, 1),
		limitedStreams:   ratelimit.NewBudget(ratelimit.LimitedStreams, ratelimit.LimitedStreamShare),
		streams:          ratelimit.NewBudget(math.MaxInt, ratelimit.MaxEventStreams),
		polls:            ratelimit.NewBudget(math.MaxInt, ratelimit.MaxLongPolls),
		nodePolls:        ratelimit.NewBudget(math.MaxInt, ratelimit.MaxNodePolls),
		anonymousDecodes: ratelimit.NewQueue(ratelimit.AnonymousDecodeSlots, 1),
		largeDecodes:     ratelimit.NewQueue(ratelimit.LargeDecodeSlots, 1),
		hugeDecodes:      ratelimit.NewQueue(ratelimit.HugeDecodeSlots, 1),
		nodes:            ratelimit.NewQueue(math.MaxInt, 1),
		expensive:        ratelimit.NewQueue(ratelimit.ExpensiveSlots, ratelimit.ExpensiveSlots-1).KeepSlotForAdmins(),
		documentReads:    ratelimit.NewQueue(ratelimit.DocumentReadSlots, 1).KeepSlotForAdmins(),
		operatorBodies:   ratelimit.NewQueue(ratelimit.MaxHugeOperatorBodies, ratelimit.MaxHugeOperatorBodies).KeepSlotForAdmins(),
		failureLog:       ratelimit.NewFailureLimiter("log lines", ratelimit.SourceLogRate, ratelimit.TotalLogRate).Strict(),
	}
}

// A queueTicket records the queue slots that a request holds.
type queueTicket struct {
	key      string // identifies the caller in the queues; see queueKey
	isAdmin  bool
	queues   [2]*ratelimit.Queue
	held     int               // the number of queues in which the request holds a slot
	bytes    int               // size of the body or response that the slots are held for
	response *ratelimit.Budget // set by reserveResponse
	reading  *ratelimit.Queue  // held until the response has been written; see documentReads

	releaseSlot func() // the result of acquireSlot, or nil
}

// await waits for a slot in q, but does not record it in the ticket. The caller must arrange its release.
func (t *queueTicket) await(ctx context.Context, q *ratelimit.Queue) *api.Problem {
	if q.AcquireAs(ctx, t.key, t.isAdmin, ratelimit.TurnTimeout) != nil {
		return busyProblem("too many such requests are in progress (the limit is %s; a request waits up to %s)",
			q.Describe(), ratelimit.TurnTimeout)
	}
	return nil
}

// acquire waits for a slot in q, and records it in the ticket so that t.release frees it.
func (t *queueTicket) acquire(ctx context.Context, q *ratelimit.Queue) *api.Problem {
	if p := t.await(ctx, q); p != nil {
		return p
	}
	t.queues[t.held] = q
	t.held++
	return nil
}

// release frees the slots that acquire took. It is called when the response begins, so that a client
// that reads slowly holds no slot.
func (t *queueTicket) release() {
	// Free this request's memory first, because releasing a slot lets the next large request allocate.
	ratelimit.Reclaim(t.bytes)
	t.bytes = 0
	for ; t.held > 0; t.held-- {
		t.queues[t.held-1].ReleaseAs(t.key, t.isAdmin)
	}
}

// reclaimBody frees the memory of a huge request body that has been decoded, before the handler allocates
// more. It does nothing for a smaller body.
func reclaimBody(ctx context.Context) {
	if q, ok := ctx.Value(requestInfoKey{}).(*requestInfo); ok {
		ratelimit.Reclaim(q.ticket.bytes)
	}
}

// finish frees everything that the ticket still holds. It is called once the response has been written,
// with the response's size in bytes.
func (t *queueTicket) finish(written int) {
	if t.releaseSlot != nil {
		t.releaseSlot()
	}
	if t.reading != nil {
		ratelimit.Reclaim(written)
		t.reading.ReleaseAs(t.key, t.isAdmin)
	}
	t.release()
	if t.response != nil {
		t.response.Return(t.key, 1)
	}
}

// reserveResponse reserves memory for a response of size bytes to a node. The reservation lasts until the
// response has been written. It fails if too many huge responses are in progress.
func (a *API) reserveResponse(ctx context.Context, size int) error {
	if size <= ratelimit.HugeBody {
		// The limit on each node's connections already bounds the memory of smaller responses.
		return nil
	}
	t := &requestInfoOf(ctx).ticket
	t.bytes = size
	if !a.admission.hugeResponses.Take(t.key, 1) {
		return busyProblem("too many large responses are in progress (the limit is %s)",
			a.admission.hugeResponses.Describe(fmt.Sprintf("responses above %d bytes", ratelimit.HugeBody)))
	}
	t.response = a.admission.hugeResponses
	return nil
}

func isAnonymous(c api.Caller) bool { return c.Operator == "" && c.KeyID == "" }

// queueKey returns the name by which the queues tell callers apart: the operator, the API key, or for an
// anonymous caller the network prefix of its address.
func queueKey(c api.Caller) string {
	if isAnonymous(c) {
		return ratelimit.SourcePrefix(c.Source)
	}
	return cmp.Or(c.Operator, c.KeyID)
}

// classOf names the callers who share one limit on long polls or streams with c, so that no class can use up another's.
func classOf(c api.Caller) string {
	switch {
	case c.Role == api.Admin:
		return "admins"
	case c.NodeID != "":
		return "nodes"
	case c.IsMachine():
		return "booters"
	case isAnonymous(c):
		return "anonymous clients"
	}
	return "API keys and operators who are not admins"
}

// documentReads are the operations that return what a node has uploaded, which means that a node can make
// their responses large. A caller is served one such request at a time, and its next request waits until
// the previous response has been written.
var documentReads = []*api.Operation{
	api.OpFleetSoftware,
	api.OpNodeSoftware,
	api.OpNodeReport,
	api.OpNodeOwned,
	api.OpNodeInventory,
}

// enforceLimits applies a route's limits to a request, and returns a function to call when the request has
// ended. A request with a JSON body joins its queues only once the whole body has arrived, so that a
// client that sends slowly holds no slot in them.
func (a *API) enforceLimits(ctx huma.Context, caller api.Caller) (release func(), p *api.Problem) {
	route := routeOf(ctx).limitedFor(caller)
	ticket := &requestInfoOf(ctx.Context()).ticket
	ticket.key, ticket.isAdmin = queueKey(caller), caller.Role == api.Admin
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
	case r.ContentLength > route.limits.Body: // the body is refused without being read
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

// limitedFor returns r with the limits that apply to a caller. Anyone who reads plans may ask for a dry run, whose
// requests can be authorized only once they have been read. Only those that declare something can be huge, so a
// caller who may not declare gets no slot for a huge body.
func (r *route) limitedFor(caller api.Caller) *route {
	isPreview := r.Operation == api.OpDryRun || r.Operation == api.OpPreviewApply
	if !isPreview || caller.May(api.ActDeclare) {
		return r
	}
	limited := *r
	limited.limits.Body = api.SysinfoBodyLimit
	return &limited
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

// LongestWait returns ratelimit.Queue.LongestWait of the queue in which large bodies from nodes wait to be
// decoded.
func (a *API) LongestWait() time.Duration { return a.admission.largeDecodes.LongestWait() }

// joinQueues waits for a slot in the route's queue of the given kind, and then in the queue for decoding
// a body of this size. A request may need either, both or neither. The slots are recorded in t.
func (a *API) joinQueues(
	ctx context.Context,
	t *queueTicket,
	caller api.Caller,
	kind api.Queue,
	body jsonShape,
) *api.Problem {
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
		// A node's small report waits in the queue that all nodes share. A larger report skips that
		// queue, because the decoding queue that it gets below admits fewer requests at once anyway.
		if kind == api.NodeQueue {
			decode = a.admission.fleet
		}
	case isAnonymous(caller):
		decode = a.admission.anonymousDecodes
	case !caller.IsMachine():
		// Operators and their API keys do not wait to decode. acquireSlot limits their huge bodies.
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

// A meteredBody checks the size of a JSON body and its numbers of values and objects as it arrives,
// before anything decodes it. It refuses a body with an *api.Problem, which newError passes on to the
// client.
type meteredBody struct {
	io.ReadCloser
	route    *route
	length   int64                        // the request's Content-Length; negative if unknown
	header   http.Header                  // of the response
	complete func(jsonShape) *api.Problem // called once, at the end of the body
	scanner  shapeScanner
}

// WriteTo copies the body into huma's buffer. It first collects a large body in parts, and fills the
// buffer only once the body is complete and the request has its slots in the queues. If the buffer grew
// by doubling instead, it would take up to four times the memory that the budgets allow for.
func (b *meteredBody) WriteTo(w io.Writer) (int64, error) {
	buffer, ok := w.(*bytes.Buffer)
	isSmall := 0 <= b.length && b.length <= ratelimit.LargeBody
	if !ok || isSmall {
		// The struct hides this method from io.Copy, which would otherwise call it again.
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
	parts = nil // lets Reclaim free the parts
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
		*last = append(*last, rest[:n]...)
		rest = rest[n:]
	}
	return len(data), nil
}

func (b *meteredBody) Read(data []byte) (int, error) {
	n, err := b.ReadCloser.Read(data)
	p := b.checkPart(data[:n], errors.Is(err, io.EOF))
	if p == nil {
		return n, err
	}
	// huma ignores the headers of an error that comes from reading the body, so Retry-After is set here.
	if p.RetryAfter > 0 {
		b.header.Set("Retry-After", strconv.Itoa(p.RetryAfter))
	}
	return 0, p
}

// checkPart applies the route's limits to the next part of the body. After the last part, it calls
// b.complete.
func (b *meteredBody) checkPart(part []byte, isLast bool) *api.Problem {
	if p := b.scanner.scan(part, b.route.limits.Values); p != nil {
		return p
	}
	if p := b.checkSize(); p != nil {
		return p
	}
	if limit := b.route.limits.Objects; limit > 0 && b.scanner.objects > limit {
		return api.Invalid(b.scanner.field(), "contains more than %d objects", limit)
	}
	complete := b.complete
	if !isLast || complete == nil {
		return nil
	}
	b.complete = nil
	// The size passed to complete selects the decoding queue. For a large body, it includes the bytes
	// that escaping its text for storage can add. For a small body, such as a few log lines, it does
	// not, so that those bytes cannot make the body queue behind large reports.
	shape := b.scanner.jsonShape
	if shape.bytes > ratelimit.LargeBody {
		shape.bytes += b.scanner.growth
	}
	return complete(shape)
}

// checkSize applies the route's limit in bytes. On the routes of anonymous clients, nodes and booters, it
// also limits the size that the body would have when stored, because escaping can multiply that size.
func (b *meteredBody) checkSize() *api.Problem {
	limits := &b.route.limits
	size := int64(b.scanner.bytes)
	isUntrusted := limits.Stores != "" // every route for anonymous clients, nodes or booters sets Stores
	maxStored := max(limits.Body, ratelimit.HugeBody)
	switch {
	case size > limits.Body:
		return b.route.tooLarge()
	case isUntrusted && size+int64(b.scanner.growth) > maxStored:
		return api.Problemf(api.CodeTooLarge,
			"once its text is escaped for storage, the request body exceeds %d bytes, the limit for %s",
			maxStored, b.route.Route)
	}
	return nil
}

// acquireSlot enforces the limits on concurrent large bodies, long polls, and the streams of operators
// who are limited to some nodes. It returns a function that frees whatever the request has taken.
func (a *API) acquireSlot(ctx huma.Context, caller api.Caller, r *route) (release func(), p *api.Problem) {
	size := contentLength(ctx)
	if size < 0 {
		size = r.limits.Body
	}
	waits := func() bool { return r.LongPoll && requestsWait(ctx.Query("wait")) }
	polls, limit := a.admission.polls, ratelimit.MaxLongPolls
	switch {
	case requestInfoOf(ctx.Context()).isRehearsal:
		// This is a dry run that came in the body of another request, which already holds a slot for
		// that body. If that is the last slot, waiting for another would never end.
		return func() {}, nil
	case takesJSON(ctx.Operation()) && caller.IsMachine() && size > ratelimit.LargeBody:
		return a.reserveBody(caller.KeyID, size)
	case takesJSON(ctx.Operation()) && size > api.SysinfoBodyLimit:
		_ = ctx.SetReadDeadline(time.Time{}) // waiting may take long; reading the body sets a new deadline
		return a.waitForHugeSlot(ctx.Context())
	case ctx.Operation().RequestBody != nil && !takesJSON(ctx.Operation()):
		_ = ctx.SetReadDeadline(time.Time{}) // the upload of a blob has no time limit
		return func() {}, nil
	case caller.Selector != "" && (r.streams || waits()):
		budget := a.admission.limitedStreams
		if !budget.Take(caller.Operator, 1) {
			return nil, busyProblem("operators with a selector have too many open streams (the limit is %s)",
				budget.Describe("streams"))
		}
		return func() { budget.Return(caller.Operator, 1) }, nil
	case r.LongPoll && caller.NodeID != "":
		polls, limit = a.admission.nodePolls, ratelimit.MaxNodePolls
	case !waits():
		return func() {}, nil
	}
	class := classOf(caller)
	if !polls.Take(class, 1) {
		return nil, busyProblem("too many concurrent long polls (the limit is %d for %s, except for requests without wait)", limit, class)
	}
	return func() { polls.Return(class, 1) }, nil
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

// waitForHugeSlot waits until an operator's huge body may be read. Such a request waits instead of being
// refused, so that sending the declarations of many nodes at once succeeds.
func (a *API) waitForHugeSlot(ctx context.Context) (release func(), p *api.Problem) {
	trusted, stop := a.whileTrusted(ctx)
	defer stop()
	t, queue := &requestInfoOf(ctx).ticket, a.admission.operatorBodies
	if queue.AcquireAs(trusted, t.key, t.isAdmin, math.MaxInt64) == nil {
		return func() { queue.ReleaseAs(t.key, t.isAdmin) }, nil
	}
	if revoked := revocationCause(trusted); revoked != nil {
		return nil, (*api.Problem)(a.toProblem(ctx, revoked))
	}
	return nil, (*api.Problem)(unavailableProblem("the request was canceled while it was queued"))
}

// requestsWait reports whether the wait parameter of a long poll is non-zero.
func requestsWait(seconds string) bool { return seconds != "" && seconds != "0" }

// takesJSON reports whether o has a JSON request body. Blob uploads do not, and the limits on body
// size do not apply to them.
func takesJSON(o *huma.Operation) bool {
	return o.RequestBody != nil && o.RequestBody.Content["application/json"] != nil
}

// contentLength returns the request's declared body size, or a negative value if it is
// unknown.
func contentLength(ctx huma.Context) int64 {
	r, _ := humago.Unwrap(ctx)
	return r.ContentLength
}
