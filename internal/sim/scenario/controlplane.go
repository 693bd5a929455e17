package scenario

import (
	"context"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/db/dbtest"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/control/selfhost"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/sim"
)

// A controlPlane is the real control plane, with its background loops driven by the
// event queue. A second database connection keeps the in-memory database alive while the control
// plane is killed.
type controlPlane struct {
	w            *simulation
	config       control.Config
	c            *control.Control // nil while it is down
	ca           []byte
	observer     *control.Features            // the second connection, through which the invariants read the database
	auditSeq     int64                        // last audit sequence number processed
	parked       map[string][]*parkedPoll     // by node ID
	auditPending bool                         // whether the audit log may have new entries
	shared       map[string]api.SharedVersion // the versions of the DNS zone and the overlay's peer list when polls were last woken

	ahead          time.Duration // how far the control plane's clock is ahead of the true time
	confirmedAhead time.Duration // the largest value of ahead that an operator has confirmed

	killOnCommit time.Duration  // if nonzero, crash for this long after the next commit that would wake a node
	tick         time.Duration  // interval of the background loops; longer when idle
	tickLoop     int            // identifies the current tick loop; older loops stop
	planAt       time.Time      // time of the next plan; zero if none is due
	logged       []api.PlanLine // the previous plan, if plans are logged
	plannedAt    time.Time
	watchUntil   time.Time // until then, the planner runs regularly, because a silent node may change the plan
}

// A parkedPoll is an agent's long poll that the control plane holds open until there is
// an update.
type parkedPoll struct {
	m       *machine
	waitID  int
	request request
	node    string // node ID
	poll    *delivery.Poll
}

// Intervals of the background loops. They slow down when the fleet is idle, because
// they would find nothing new.
const (
	tickFast    = 2 * time.Second
	tickSlow    = time.Hour
	planSoon    = 600 * time.Millisecond // after a new audit entry
	planProbing = 4 * time.Second        // while the planner waits for nodes to answer its probes
	planLate    = 10 * time.Second       // after a call from an agent

	// silenceTime is how long the planner needs to notice that a node has fallen silent.
	silenceTime = api.NodeSilence + planLate
)

// databaseCount numbers the in-memory databases, whose names are global to the process.
var databaseCount atomic.Int64

func newDatabaseName() string { return fmt.Sprintf("scenario-%d", databaseCount.Add(1)) }

// create starts an empty control plane.
func (p *controlPlane) create(w *simulation, seed uint64) error {
	var key [32]byte // the seed in little-endian order, repeated four times
	for i := range key {
		key[i] = byte(seed >> (i % 8 * 8))
	}
	p.w = w
	name := newDatabaseName()
	release, err := dbtest.CreateMemory(w.ctx, name)
	if err != nil {
		return err
	}
	defer release()
	p.config = control.Config{Dir: w.dir, Store: db.Memory + name, Now: p.now, Rand: rand.NewChaCha8(key)}
	if err := p.open(); err != nil {
		return err
	}
	return p.openObserver()
}

// openObserver opens the second connection to the database, which stays open while the control plane
// is down.
func (p *controlPlane) openObserver() error {
	w := p.w
	text, err := os.ReadFile(filepath.Join(w.dir, "master.key"))
	if err != nil {
		return err
	}
	master, err := hex.DecodeString(strings.TrimSpace(string(text)))
	if err != nil {
		return err
	}
	s, err := store.Open(w.ctx, store.Options{URL: p.config.Store, MasterKey: master}, selfhost.Guard{})
	if err != nil {
		return err
	}
	p.observer = control.NewFeatures(s, p.config)
	return nil
}

// open starts the control plane on its existing database, and schedules its background loops.
func (p *controlPlane) open() (err error) {
	if p.c, err = control.Open(p.w.ctx, p.config); err != nil {
		return err
	}
	p.c.Core.Clock.Checked = true // lets the control plane distrust its clock after a jump, as a real one does
	p.ca = p.c.CA()
	p.parked = map[string][]*parkedPoll{}
	p.tick = 0 // makes markBusy start a new tick loop
	p.markBusy()
	p.watchSilence()
	p.schedulePlan(planSoon)
	return nil
}

// watchSilence runs the planner every planLate, as a real control plane does, for as long as it takes a
// silent node to count as disconnected.
func (p *controlPlane) watchSilence() {
	p.watchUntil = p.w.now.Add(silenceTime)
	p.schedulePlan(planLate)
}

func (p *controlPlane) close() {
	if p.c != nil {
		p.c.Kill()
	}
	if p.observer != nil {
		p.observer.Core.Close()
	}
}

// crash kills the control plane and restarts it after d. Waiting agents see their
// connections reset.
func (p *controlPlane) crash(d time.Duration) {
	if p.c == nil {
		return
	}
	p.w.logf("the control plane is killed")
	p.w.must(p.c.Kill())
	p.c = nil
	p.killOnCommit = 0
	p.tickLoop++
	var waiting []*parkedPoll
	for _, all := range p.parked {
		waiting = append(waiting, all...)
	}
	slices.SortFunc(waiting, func(a, b *parkedPoll) int { return strings.Compare(a.m.name, b.m.name) })
	for _, q := range waiting {
		q.m.poll = nil
		p.w.scheduleAfter(p.w.randomLatency(), func() { q.m.deliverReply(q.waitID, reply{err: errReset}) })
	}
	p.parked = nil
	p.w.scheduleAfter(d, func() {
		p.w.logf("the control plane is restarted")
		p.w.must(p.open())
	})
}

// markBusy makes the control plane's background tasks run every tickFast again, if they have slowed
// down while the fleet was idle.
func (p *controlPlane) markBusy() {
	if p.tick != tickFast {
		p.tick = tickFast
		p.tickLoop++
		p.scheduleTick(p.tickLoop)
	}
}

// scheduleTick schedules the next run of the control plane's background tasks. Each run schedules another
// after a longer interval. The argument loop identifies this chain of runs, which ends when a crash or
// markBusy changes p.tickLoop.
func (p *controlPlane) scheduleTick(loop int) {
	p.w.scheduleAfter(p.tick, func() {
		if loop != p.tickLoop || p.c == nil {
			return
		}
		p.expire() // checks the control plane's clock and deletes expired records
		p.w.must(p.c.Core.History.UnlessRecovering(p.w.ctx, p.callBMCs))
		p.w.must(p.c.Delivery.SaveLinks(p.w.ctx))
		if !p.w.recovering {
			p.w.must(p.c.Planning.PatchInWindow(p.w.ctx, p.now()))
		}
		p.auditPending = true
		if p.w.now.Sub(p.plannedAt) >= planLate {
			p.runPlanner()
		}
		p.tick = min(4*p.tick, tickSlow)
		p.scheduleTick(loop)
	})
}

// schedulePlan ensures that the planner runs within the given time.
func (p *controlPlane) schedulePlan(within time.Duration) {
	at := p.w.now.Add(within)
	if !p.planAt.IsZero() && !p.planAt.After(at) {
		return
	}
	p.planAt = at
	p.w.scheduleAt(at, func() {
		if p.planAt.Equal(at) {
			p.runPlanner()
		}
	})
}

// runPlanner runs one planning pass, wakes the polls of the nodes that the planner wants to probe, and
// schedules the next pass if one is needed.
func (p *controlPlane) runPlanner() {
	p.planAt, p.plannedAt = time.Time{}, p.w.now
	if p.c == nil {
		return
	}
	p.w.load.Plans++
	p.auditPending = true
	p.w.must(p.c.Planning.RunPlanner(p.w.ctx))
	report, _ := p.c.Planning.LastPlan()
	if p.w.explain {
		p.logPlan(report)
	}
	for _, l := range report.Refused {
		if l.Reason == api.PlanDiscarded {
			p.w.fail("%s", l.Text)
		}
	}
	for _, id := range report.Probes {
		for _, q := range slices.Clone(p.parked[id]) {
			p.recheckPoll(q, false)
		}
	}
	if !report.RetryAt.IsZero() {
		p.schedulePlan(max(report.RetryAt.Sub(p.now()), planSoon))
	}
	if len(report.Probes) > 0 {
		p.schedulePlan(planProbing)
	}
	if p.w.now.Before(p.watchUntil) {
		p.schedulePlan(planLate)
	}
}

// logPlan adds the plan's lines to the transcript, except those that the previous plan also had.
func (p *controlPlane) logPlan(r api.PlanReport) {
	lines := slices.Concat(r.Done, r.Waits, r.Refused)
	for _, l := range lines {
		if !slices.Contains(p.logged, l) {
			p.w.logf("plan: %s", p.w.replaceIDs(l.Text))
		}
	}
	p.logged = lines
}

// as returns an API session that acts as the given caller. Because the session may be used to change
// something, the method also arranges for the audit log to be checked after the current simulation
// event, and returns the background loops to their normal interval.
func (p *controlPlane) as(by api.Caller) httpapi.Session {
	p.auditPending = true
	p.markBusy()
	return p.c.As(by)
}

// receiveCall handles a call from an agent.
func (p *controlPlane) receiveCall(m *machine, waitID int, req request) {
	if p.c == nil {
		p.w.scheduleAfter(p.w.randomLatency(), func() { m.deliverReply(waitID, reply{err: errRefused}) })
		return
	}
	p.countCall()
	if req.call == callStopped { // an expunged node has no valid credentials, so this call is anonymous
		s := p.as(api.Caller{Source: m.node.Address})
		out, err := decodeAndCall(p.w.ctx, s, req, func(q api.StopConfirmation) (any, error) { return s.ConfirmStopped(p.w.ctx, q) })
		p.w.sendReply(m, waitID, req, out, err)
		return
	}
	caller, err := p.c.Authenticate(p.w.ctx, req.credentials, m.node.Address)
	if err != nil {
		p.w.sendReply(m, waitID, req, nil, err)
		return
	}
	if req.call == sim.CallNext {
		p.handlePoll(m, waitID, req, caller)
		return
	}
	p.schedulePlan(planLate)
	out, err := p.serveCall(p.as(caller), caller.NodeID, req)
	p.w.sendReply(m, waitID, req, out, err)
}

// countCall adds a call to the load statistics, and updates the peak rates per second.
func (p *controlPlane) countCall() {
	l := &p.w.load
	l.Calls++
	if second := p.w.now.Unix(); second != l.second {
		l.second, l.inSecond = second, 0
	}
	l.inSecond++
	l.PeakCalls = max(l.PeakCalls, l.inSecond)
	if l.second < l.recoveryEnd {
		l.RecoveryPeakCalls = max(l.RecoveryPeakCalls, l.inSecond)
	}
}

// serveCall dispatches a call to the matching operation.
func (p *controlPlane) serveCall(s httpapi.Session, nodeID string, req request) (out any, err error) {
	ctx := p.w.ctx
	switch req.call {
	case callCertificate:
		return decodeAndCall(ctx, s, req, func(q api.CertificateRequest) (any, error) { return s.LinkCertificate(ctx, q) })
	case sim.CallStored:
		return decodeAndCall(ctx, s, req, func(q api.StoredQuery) (any, error) { return s.LinkStored(ctx, q) })
	case sim.CallRefresh:
		return decodeAndCall(ctx, s, req, func(q api.RefreshRequest) (any, error) { return s.Refresh(ctx, q) })
	case sim.CallProfile:
		return decodeAndCall(ctx, s, req, func(q api.Profile) (any, error) { return nil, s.LinkProfile(ctx, q) })
	case sim.CallHardware:
		return decodeAndCall(ctx, s, req, func(q api.Hardware) (any, error) {
			if err := s.LinkHardware(ctx, q); err != nil {
				return nil, err
			}
			p.w.invariants.disks.onHardwareReport(nodeID, q)
			return nil, nil
		})
	case sim.CallSoftware:
		return decodeAndCall(ctx, s, req, func(q api.Software) (any, error) { return s.LinkSoftware(ctx, q) })
	case callPatch:
		return decodeAndCall(ctx, s, req, func(q api.PatchResult) (any, error) { return nil, s.LinkPatch(ctx, q) })
	case sim.CallServices:
		return decodeAndCall(ctx, s, req, func(q api.Services) (any, error) { return nil, s.LinkServices(ctx, q) })
	case sim.CallOwned:
		var owned []resource.Owned
		p.w.must(json.Unmarshal(req.body, &owned))
		return nil, s.SetLinkOwned(ctx, owned)
	case sim.CallHealth:
		return decodeAndCall(ctx, s, req, func(q []api.PlacementHealth) (any, error) { return nil, s.SetLinkHealth(ctx, q) })
	case sim.CallReport:
		return decodeAndCall(ctx, s, req, func(q resource.Report) (any, error) { return nil, s.LinkReport(ctx, q) })
	case sim.CallDigests:
		return decodeAndCall(ctx, s, req, func(q api.DeclarationDigests) (any, error) { return nil, s.SetLinkDigests(ctx, q) })
	case sim.CallMirror:
		return s.LinkOwned(ctx)
	case callKey:
		return s.LinkKey(ctx)
	}
	return nil, fmt.Errorf("unknown call %q", req.call)
}

// decodeAndCall decodes the body of a call, passes it through the session's admission check as the HTTP
// routes do, and then passes the decoded body to the given function.
func decodeAndCall[T any](ctx context.Context, s httpapi.Session, req request, do func(T) (any, error)) (any, error) {
	var q T
	if err := json.Unmarshal(req.body, &q); err != nil {
		return nil, err
	}
	if err := s.Admit(ctx, &q); err != nil {
		return nil, err
	}
	return do(q)
}

// handlePoll answers an agent's long poll immediately if there is an update, and holds
// it open otherwise.
func (p *controlPlane) handlePoll(m *machine, waitID int, req request, by api.Caller) {
	var pollRequest api.LinkPoll
	p.w.must(json.Unmarshal(req.body, &pollRequest))
	poll, err := p.c.Delivery.BeginPoll(p.w.ctx, by, pollRequest)
	if err != nil {
		p.auditPending = true // a refused poll can add an audit entry, if the node's declaration is newer than the database
		p.schedulePlan(planLate)
		p.w.sendReply(m, waitID, req, nil, err)
		return
	}
	if pollRequest.Probed {
		p.schedulePlan(planSoon)
	}
	q := &parkedPoll{m, waitID, req, by.NodeID, poll}
	answer, hasUpdate, err := poll.Check(p.w.ctx)
	p.auditPending = true
	if err != nil {
		poll.End()
		p.answerPoll(q, answer, err)
		return
	}
	if hasUpdate {
		poll.End()
		p.answerPoll(q, answer, nil)
		return
	}

	p.parked[q.node] = append(p.parked[q.node], q)
	if !m.on || m.waitID != waitID { // the agent has stopped waiting for this poll
		p.w.scheduleAfter(p.w.randomDuration(time.Second, 55*time.Second), func() { p.dropAbandonedPoll(q) })
		return
	}
	m.poll = q
	defer m.onPollParked()

	// To keep the number of simulation events down, a poll times out only if the agent has a reason to
	// act afterward: it must retry something, or its periodic apply would change something.
	switch {
	case len(answer.Commands) > 0, answer.Patch != nil, pollRequest.Shared.Error != "":
		p.scheduleExpiry(q)
	case !m.isConverged():
		p.w.scheduleAfter(p.w.randomDuration(10*time.Minute, 12*time.Minute), func() { p.timeOutPoll(q) })
	}
}

// answerPoll sends a response or an error to an agent's long poll, after checking that the agent may
// receive the declaration in the response.
func (p *controlPlane) answerPoll(q *parkedPoll, response api.LinkResponse, err error) {
	if err == nil && response.Declaration != nil {
		p.w.checkDelivery(q.m, response.Declaration)
		if q.m.hasLeftFleet && q.node == q.m.nodeID {
			p.w.fail("%s was sent generation %d after it was expunged", q.m.name, response.Generation)
		}
		p.markBusy()
	}
	p.w.sendShared(q.m, &response)             // checks any updates of the DNS zone or peer list, and may add a duplicate
	response.NextSeconds = 1 + p.w.rng.IntN(3) // replace the control plane's own jitter with a seeded one
	p.w.sendReply(q.m, q.waitID, q.request, response, err)
}

// recheckPoll checks for updates when an agent's open long poll is woken or has timed
// out.
func (p *controlPlane) recheckPoll(q *parkedPoll, timedOut bool) {
	if !slices.Contains(p.parked[q.node], q) {
		return
	}
	response, hasUpdate, err := q.poll.Check(p.w.ctx)
	p.auditPending = true
	switch {
	case err != nil:
		p.dropPoll(q)
		p.answerPoll(q, response, err)
	case hasUpdate || timedOut:
		p.dropPoll(q)
		p.answerPoll(q, response, nil)
	case len(response.Commands) > 0 || response.Patch != nil:
		// These commands were already sent in reply to another poll, which the agent may have abandoned.
		// When this poll times out, the agent receives them again.
		p.scheduleExpiry(q)
	}
}

// scheduleExpiry ends an agent's long poll when a real one would time out, because the
// agent may have missed its commands.
func (p *controlPlane) scheduleExpiry(q *parkedPoll) {
	p.w.scheduleAfter(p.w.randomDuration(45*time.Second, 55*time.Second), func() { p.timeOutPoll(q) })
}

func (p *controlPlane) timeOutPoll(q *parkedPoll) { p.recheckPoll(q, true) }

// dropPoll removes an agent's open long poll without answering it.
func (p *controlPlane) dropPoll(q *parkedPoll) {
	if !slices.Contains(p.parked[q.node], q) {
		return
	}
	p.parked[q.node] = slices.DeleteFunc(p.parked[q.node], func(o *parkedPoll) bool { return o == q })
	if len(p.parked[q.node]) == 0 {
		delete(p.parked, q.node)
	}
	if q.m.poll == q {
		q.m.poll, q.m.polledAt = nil, p.w.now
	}
	q.poll.End()
}

// dropAbandonedPoll times out a long poll for which the agent is no longer waiting.
func (p *controlPlane) dropAbandonedPoll(q *parkedPoll) {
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
}

// resetPolls ends a node's long polls, as revoking its credentials does.
func (p *controlPlane) resetPolls(node string) {
	for _, q := range slices.Clone(p.parked[node]) {
		p.dropPoll(q)
		p.w.sendReply(q.m, q.waitID, q.request, nil, errReset)
	}
}

// processAudit reads the audit entries that were added since its last call, and checks each against the
// simulation's invariants. It then answers the waiting long polls of the agents whose nodes the entries
// concern. It repeats this until no new entries appear, or the control plane is down (p.c is nil).
func (p *controlPlane) processAudit() {
	for p.c != nil && p.auditPending {
		p.auditPending = false
		entries, err := p.observer.Core.AuditAfter(p.w.ctx, p.auditSeq, "", 1<<30)
		p.w.must(err)

		var woken []string // node IDs
		for _, e := range entries {
			p.auditSeq = e.Seq
			p.w.invariants.onAuditEntry(p.w, e)
			if id, wakes := delivery.NodeToWake(e); wakes {
				woken = append(woken, id)
			} else if e.Action == string(lifecycle.Expunge) {
				p.resetPolls(id) // id is the expunged node, whose agent loses its connection
			}
		}
		if len(entries) == 0 {
			// All entries have been read, so every change to a disk must by now be explained by one of them.
			p.w.invariants.disks.checkChanges(p.w)
			return
		}

		p.auditPending = true // answering the polls below may add further entries
		p.markBusy()
		p.schedulePlan(planSoon)
		// The scenario may have asked for a crash at this point, when a change is committed but no agent has
		// been told of it. p.killOnCommit is how long the control plane then stays down.
		if len(woken) > 0 && p.killOnCommit > 0 {
			p.crash(p.killOnCommit)
			return
		}
		slices.Sort(woken)
		for _, id := range slices.Compact(woken) {
			for _, q := range slices.Clone(p.parked[id]) {
				p.recheckPoll(q, false)
			}
		}
		p.wakeForShared() // wakes all polls if the DNS zone or the overlay's peer list has changed
	}
}
