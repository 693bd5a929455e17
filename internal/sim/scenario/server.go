package scenario

import (
	"context"
	"errors"
	"iter"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/httpapi"
)

// This file passes the agents' requests to the real API. It replaces only the two parts of the control plane
// that wait in real time: the waiting of a long poll, and the watch on that poll's credentials.

// An exchange is one copy of a call that has reached the control plane. The API serves it in a coroutine,
// which yields while a long poll waits. It implements httpapi.LongPoll.
type exchange struct {
	p        *controlPlane
	call     *call
	recorder *httptest.ResponseRecorder
	resume   func() (struct{}, bool)
	unwind   func()
	yield    func(struct{}) bool

	// The remaining fields are set only for a long poll.
	by          api.Caller
	request     api.LinkPoll
	poll        *delivery.Poll   // nil until the first Advance, and after End
	latest      api.LinkResponse // the result of the last check
	isRevoked   func() bool      // checks the credentials again, and tells the API if they are no longer valid
	hasTimedOut bool
	isDropped   bool // the connection is gone
}

type exchangeKey struct{}

// serve has the API handle a request.
func (p *controlPlane) serve(recorder *httptest.ResponseRecorder, r *http.Request) {
	if p.handler == nil {
		options := p.c.APIOptions()
		options.Addresses = func() string { return strings.Join(p.addresses, ",") }
		p.handler = httpapi.New(service{p.c, p}, options)
	}
	p.auditPending = true
	p.handler.ServeHTTP(recorder, r)
	if recorder.Code == http.StatusInternalServerError {
		p.w.fail("the control plane failed to handle %s: %s", r.URL.Path, recorder.Body)
	}
	if r.URL.Path != api.OpLinkNext.Path() && recorder.Code < http.StatusBadRequest {
		p.expectWork()
	}
}

// expectWork makes the background loops and the planner look at what an agent has reported.
func (p *controlPlane) expectWork() {
	p.markBusy()
	p.schedulePlan(planLate)
}

// receiveCall handles a request from an agent.
func (p *controlPlane) receiveCall(c *call) {
	if p.c == nil {
		p.w.sendReply(c, nil, errRefused)
		return
	}
	if err := c.transport.connect(p.c, c.request.URL.Host); err != nil {
		p.w.sendReply(c, nil, err)
		return
	}
	p.countCall()
	q := &exchange{p: p, call: c, recorder: httptest.NewRecorder()}
	r := c.m.newServerRequest(context.WithValue(p.w.ctx, exchangeKey{}, q), c.request, c.body, c.transport.trust.Pair)
	q.resume, q.unwind = iter.Pull(func(yield func(struct{}) bool) {
		q.yield = yield
		p.serve(q.recorder, r)
	})
	p.arriving = q
	if p.advance(q) {
		p.park(q)
	}
}

// advance lets the API work on q, and sends the response unless a long poll has to wait.
func (p *controlPlane) advance(q *exchange) (waits bool) {
	p.auditPending = true
	if _, waits := q.resume(); waits {
		return true
	}
	p.unpark(q)
	response := q.recorder.Result()
	response.Request, response.TLS = q.call.request, q.call.transport.tls
	p.w.sendReply(q.call, response, nil)
	return false
}

// A service is the httpapi.Service behind the simulation's API.
type service struct {
	*control.Control
	p *controlPlane
}

func (s service) As(by api.Caller) httpapi.Session { return session{s.Control.As(by), s.p, by} }

// WatchTrust leaves it to checkTrust to check the credentials again.
func (s service) WatchTrust(
	ctx context.Context, credentials httpapi.Credentials, source string, permit func(api.Caller) error, revoke func(error),
) (stop func()) {
	ctx.Value(exchangeKey{}).(*exchange).isRevoked = func() bool {
		caller, err := s.Authenticate(s.p.w.ctx, credentials, source)
		if err == nil {
			err = permit(caller)
		}
		if err != nil {
			revoke(err)
		}
		return err != nil
	}
	return func() {}
}

// A session carries out an agent's requests after the API has authenticated and admitted them.
type session struct {
	httpapi.Session
	p  *controlPlane
	by api.Caller
}

func (s session) LinkHardware(ctx context.Context, h api.Hardware) error {
	if err := s.Session.LinkHardware(ctx, h); err != nil {
		return err
	}
	s.p.w.invariants.disks.onHardwareReport(s.by.NodeID, h)
	return nil
}

func (s session) SetLinkDigests(ctx context.Context, d api.DeclarationDigests) error {
	if s.p.w.nodes[s.by.NodeID].lying {
		return nil // the scenario step "lie" has sent false digests for this agent; keep them in effect
	}
	return s.Session.SetLinkDigests(ctx, d)
}

// A poller is like a session, for an agent's long poll.
type poller struct {
	httpapi.Poller
	p  *controlPlane
	by api.Caller
}

func (s service) AsPoller(by api.Caller) httpapi.Poller {
	return poller{s.Control.AsPoller(by), s.p, by}
}

func (s poller) NewLongPoll(request api.LinkPoll) httpapi.LongPoll {
	q := s.p.arriving
	q.by, q.request = s.by, request
	return q
}

// Advance implements httpapi.LongPoll.
func (q *exchange) Advance(ctx context.Context) (a api.LinkResponse, done bool, err error) {
	p := q.p
	if q.isDropped || ctx.Err() != nil { // ctx ends if the credentials are revoked, and the API then says so
		return a, true, nil
	}
	if q.poll == nil {
		err := q.begin()
		if missing, lacksSome := errors.AsType[delivery.MissingDocuments](err); lacksSome {
			return api.LinkResponse{Missing: missing}, true, nil
		}
		if err != nil {
			p.schedulePlan(planLate) // a poll is also refused if the node's declaration is newer than the database
			return a, true, err
		}
	}
	if q.request.Busy {
		a, err = q.poll.AnswerKeepalive(p.w.ctx)
		return a, true, err
	}
	var hasUpdate bool
	if q.latest, hasUpdate, err = q.poll.Check(p.w.ctx); err != nil {
		return a, true, err
	}
	if !hasUpdate && !q.hasTimedOut {
		return a, false, nil
	}
	a, err = q.respond(q.latest)
	return a, true, err
}

func (q *exchange) begin() (err error) {
	p := q.p
	if q.poll, err = p.c.Delivery.BeginPoll(p.w.ctx, q.by, q.request); err != nil {
		return err
	}
	if q.request.Missed || q.request.Skipped != nil { // the node may be returning, and need not upload anything
		p.expectWork()
	}
	if q.request.Probed || len(q.request.Orders) > 0 {
		p.schedulePlan(planSoon)
	}
	return nil
}

// respond completes the response to a long poll, and checks that the agent may receive its declaration.
func (q *exchange) respond(a api.LinkResponse) (_ api.LinkResponse, err error) {
	w, m := q.p.w, q.call.m
	// A real poll without news may send a checkpoint that is a moment older, but that depends on real time.
	if a.Checkpoint, err = q.p.c.Core.History.Checkpoint(w.ctx); err != nil {
		return a, err
	}
	if a.Declaration != nil {
		w.checkDelivery(m, a.Declaration)
		if m.hasLeftFleet && q.by.NodeID == m.nodeID {
			w.fail("%s was sent generation %d after it was expunged", m.name, a.Generation)
		}
		q.p.markBusy()
	}
	w.sendShared(m, &a)               // checks any updates of the DNS zone or peer list, and may add a duplicate
	a.NextSeconds = 1 + w.rng.IntN(3) // replace the control plane's own jitter with a seeded one
	return a, nil
}

// Wait implements httpapi.LongPoll.
func (q *exchange) Wait(context.Context) { q.isDropped = !q.yield(struct{}{}) }

// End implements httpapi.LongPoll.
func (q *exchange) End() {
	if q.poll != nil {
		q.poll.End()
		q.poll = nil
	}
}

// hasRepeats reports whether the poll's last check found commands that were already sent in reply to
// another poll, which the agent may have abandoned. When this poll times out, the agent receives them again.
func (q *exchange) hasRepeats() bool { return len(q.latest.Commands) > 0 || q.latest.HasOrders() }

// park holds a long poll open until there is an update.
func (p *controlPlane) park(q *exchange) {
	c, m := q.call, q.call.m
	p.parked[q.by.NodeID] = append(p.parked[q.by.NodeID], q)
	c.polls = append(c.polls, q)
	if c.isClosed {
		p.breakPoll(q)
		return
	}
	if !c.isAwaited() || !c.hasRoute() {
		p.abandonPoll(q)
		return
	}
	m.poll = q
	c.suspendTimers()

	// To keep the number of simulation events down, a poll times out only if the agent has a reason to act
	// afterward: it has yet to learn that it is connected, it must retry something, its periodic apply would
	// change something, or its certificate is old.
	switch {
	case q.request.Missed, q.hasRepeats(), q.request.Shared.Error != "":
		p.scheduleExpiry(q)
	case !m.isConverged():
		p.w.scheduleAfter(p.w.randomDuration(10*time.Minute, 12*time.Minute), func() { p.timeOutPoll(q) })
	}
	m.scheduleRenewal()
	m.onPollParked()
}

func (p *controlPlane) isParked(q *exchange) bool { return slices.Contains(p.parked[q.by.NodeID], q) }

// parkedPolls returns the open long polls in a reproducible order.
func (p *controlPlane) parkedPolls() (all []*exchange) {
	for _, id := range slices.Sorted(maps.Keys(p.parked)) {
		all = append(all, p.parked[id]...)
	}
	return all
}

// unpark forgets a long poll that has ended.
func (p *controlPlane) unpark(q *exchange) {
	node := q.by.NodeID
	p.parked[node] = slices.DeleteFunc(p.parked[node], func(o *exchange) bool { return o == q })
	if len(p.parked[node]) == 0 {
		delete(p.parked, node)
	}
	if m := q.call.m; m.poll == q {
		m.poll, m.polledAt = nil, p.w.now
	}
}

// recheckPoll checks for updates when an agent's open long poll is woken or has timed out.
func (p *controlPlane) recheckPoll(q *exchange, timedOut bool) {
	if !p.isParked(q) {
		return
	}
	q.hasTimedOut = timedOut
	if p.advance(q) && q.hasRepeats() {
		p.scheduleExpiry(q)
	}
}

// checkTrust ends an open long poll if its credentials have expired or were revoked.
func (p *controlPlane) checkTrust(q *exchange) {
	if p.isParked(q) && q.isRevoked() {
		p.advance(q)
	}
}

// scheduleExpiry ends an agent's long poll when a real one would time out, because the
// agent may have missed its commands.
func (p *controlPlane) scheduleExpiry(q *exchange) {
	p.w.scheduleAfter(p.w.randomDuration(45*time.Second, 55*time.Second), func() { p.timeOutPoll(q) })
}

func (p *controlPlane) timeOutPoll(q *exchange) { p.recheckPoll(q, true) }

// dropPoll ends an agent's open long poll without answering it.
func (p *controlPlane) dropPoll(q *exchange) {
	p.unpark(q)
	q.unwind()
}

// closeCall tells the control plane that the agent has closed the connection of a call, if the network can.
func (p *controlPlane) closeCall(c *call) {
	if !c.hasRoute() {
		return
	}
	p.w.scheduleAfter(p.w.machineLatency(c.m), func() {
		c.isClosed = true
		for _, q := range c.polls {
			p.breakPoll(q)
		}
	})
}

// breakPoll ends an open long poll whose connection the agent has closed.
func (p *controlPlane) breakPoll(q *exchange) {
	if p.isParked(q) {
		p.w.must(q.poll.MarkBroken(p.w.ctx))
		p.dropPoll(q)
	}
}

// abandonPoll lets an open long poll time out, because its response would reach no agent.
func (p *controlPlane) abandonPoll(q *exchange) {
	if !p.isParked(q) {
		return
	}
	p.w.scheduleAfter(p.w.randomDuration(time.Second, 55*time.Second), func() {
		p.dropPoll(q)
		p.watchSilence()
		// SaveLinks records that the node is disconnected. Call it as soon as the node has been silent for
		// long enough, because the background loops will have slowed down by then.
		p.w.scheduleAfter(delivery.DefaultOutageAfter, func() {
			if p.c != nil {
				p.w.must(p.c.Delivery.SaveLinks(p.w.ctx))
				p.auditPending = true
			}
		})
	})
}
