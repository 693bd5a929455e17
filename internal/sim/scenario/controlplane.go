package scenario

import (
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
	"muster.internal/internal/control/fleet"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/sim"
)

// A controlPlane is the real control plane, with its background loops driven by the
// event queue. A second connection keeps its in-memory database alive when it is
// killed.
type plane struct {
	w      *World
	config control.Config
	c      *control.Control // nil while it is down
	ca     []byte
	anchor *fleet.Fleet
	feed   int64 // last audit sequence number processed
	parked map[string][]*parked
	heard  bool // whether the audit log may have new entries

	kill      time.Duration // if nonzero, crash for this long after the next commit that would wake a node
	tick      time.Duration // interval of the background loops; longer when idle
	ticking   int           // identifies the current tick loop; older loops stop
	planAt    time.Time     // time of the next plan; zero if none is due
	plannedAt time.Time
	quietFrom time.Time // time of the last activity that could require a plan
}

// A parkedPoll is a long poll that is waiting for an update.
type parked struct {
	m    *machine
	turn int
	ask  ask
	node string
	poll *control.Poll
}

// Intervals of the background loops. They slow down when the fleet is idle, because
// they would find nothing new.
const (
	tickFast = 2 * time.Second
	tickSlow = 10 * time.Minute
	planSoon = 600 * time.Millisecond // after a new audit entry
	planLate = 10 * time.Second       // after a call from an agent
)

// databaseCount numbers the in-memory databases, whose names are global to the process.
var worlds atomic.Int64

// create starts an empty control plane.
func (p *plane) first(w *World, seed uint64) error {
	var key [32]byte
	for i := range key {
		key[i] = byte(seed >> (i % 8 * 8))
	}
	p.w = w
	p.config = control.Config{Dir: w.dir, Store: fmt.Sprintf("%sscenario-%d", db.Memory, worlds.Add(1)), Now: func() time.Time { return w.now }, Rand: rand.NewChaCha8(key)}
	if err := p.open(); err != nil {
		return err
	}
	text, err := os.ReadFile(filepath.Join(w.dir, "master.key"))
	if err != nil {
		return err
	}
	master, err := hex.DecodeString(strings.TrimSpace(string(text)))
	if err != nil {
		return err
	}
	p.anchor, err = fleet.Open(w.ctx, store.Options{URL: p.config.Store, MasterKey: master})
	return err
}

func (p *plane) open() (err error) {
	if p.c, err = control.Open(p.w.ctx, p.config); err != nil {
		return err
	}
	p.ca = p.c.CA()
	p.parked = map[string][]*parked{}
	p.tick = 0
	p.busy()
	p.planSoon(planSoon)
	return nil
}

func (p *plane) end() {
	if p.c != nil {
		p.c.Kill()
	}
	if p.anchor != nil {
		p.anchor.Close()
	}
}

// crash kills the control plane and restarts it after d. Waiting agents see their
// connections reset.
func (p *plane) die(d time.Duration) {
	if p.c == nil {
		return
	}
	p.w.say("the control plane is killed")
	p.w.must(p.c.Kill())
	p.c, p.kill = nil, 0
	p.ticking++
	var waiting []*parked
	for _, all := range p.parked {
		waiting = append(waiting, all...)
	}
	slices.SortFunc(waiting, func(a, b *parked) int { return strings.Compare(a.m.name, b.m.name) })
	for _, q := range waiting {
		q.m.poll = nil
		p.w.after(p.w.transit(), func() { q.m.answer(q.turn, reply{err: errReset}) })
	}
	p.parked = nil
	p.w.after(d, func() {
		p.w.say("the control plane is restarted")
		p.w.must(p.open())
	})
}

// markBusy returns the background loops to their normal interval.
func (p *plane) busy() {
	p.quietFrom = p.w.now
	if p.tick != tickFast {
		p.tick = tickFast
		p.ticking++
		p.clock(p.ticking)
	}
}

func (p *plane) clock(which int) {
	p.w.after(p.tick, func() {
		if which != p.ticking || p.c == nil {
			return
		}
		p.w.must(p.c.Tick(p.w.ctx))
		p.w.must(p.c.SaveLinks(p.w.ctx))
		p.heard = true
		if p.w.now.Sub(p.plannedAt) >= planLate {
			p.plan()
		}
		if p.w.now.Sub(p.quietFrom) > 5*time.Minute {
			p.tick = min(2*p.tick, tickSlow)
		}
		p.clock(which)
	})
}

// schedulePlan ensures that the planner runs within the given time.
func (p *plane) planSoon(within time.Duration) {
	at := p.w.now.Add(within)
	if !p.planAt.IsZero() && !p.planAt.After(at) {
		return
	}
	p.planAt = at
	p.w.at(at, func() {
		if p.planAt.Equal(at) {
			p.plan()
		}
	})
}

func (p *plane) plan() {
	p.planAt, p.plannedAt = time.Time{}, p.w.now
	if p.c == nil {
		return
	}
	p.w.load.Plans++
	p.heard = true
	p.w.must(p.c.Plan(p.w.ctx))
}

// as returns an API session for the caller.
func (p *plane) as(by api.Caller) httpapi.Session {
	p.heard = true
	p.busy()
	return p.c.As(by)
}

// receive handles a call from an agent.
func (p *plane) hear(m *machine, turn int, a ask) {
	if p.c == nil {
		p.w.after(p.w.transit(), func() { m.answer(turn, reply{err: errRefused}) })
		return
	}
	p.count()
	caller, err := p.c.Authenticate(p.w.ctx, a.proof, m.node.Address)
	if err != nil {
		p.w.reply(m, turn, a, nil, err)
		return
	}
	if a.what == sim.CallNext {
		p.next(m, turn, a, caller)
		return
	}
	p.planSoon(planLate)
	out, err := p.serve(p.as(caller), caller.NodeID, a)
	p.w.reply(m, turn, a, out, err)
}

func (p *plane) count() {
	l := &p.w.load
	l.Calls++
	if s := p.w.now.Unix(); s != l.second {
		l.second, l.inSecond = s, 0
	}
	l.inSecond++
	l.Busiest = max(l.Busiest, l.inSecond)
	if l.second < l.returned {
		l.Return = max(l.Return, l.inSecond)
	}
}

// serve dispatches a call to the matching session method.
func (p *plane) serve(s httpapi.Session, by string, a ask) (out any, err error) {
	ctx := p.w.ctx
	switch a.what {
	case callCertificate:
		return take(a, func(q api.CertificateRequest) (any, error) { return s.LinkCertificate(ctx, q) })
	case sim.CallRefresh:
		return take(a, func(q api.RefreshRequest) (any, error) { return s.Refresh(ctx, q) })
	case sim.CallProfile:
		return take(a, func(q api.Profile) (any, error) { return nil, s.LinkProfile(ctx, q) })
	case sim.CallHardware:
		return take(a, func(q api.Hardware) (any, error) {
			err := s.LinkHardware(ctx, q)
			p.w.books.disks.said(by, q, err)
			return nil, err
		})
	case sim.CallOwned:
		return take(a, func(q []resource.Owned) (any, error) { return nil, s.SetLinkOwned(ctx, q) })
	case sim.CallHealth:
		return take(a, func(q []api.PlacementHealth) (any, error) { return nil, s.SetLinkHealth(ctx, q) })
	case sim.CallReport:
		return take(a, func(q resource.Report) (any, error) { return nil, s.LinkReport(ctx, q) })
	case sim.CallMirror:
		return s.LinkOwned(ctx)
	case callKey:
		return s.LinkKey(ctx)
	}
	return nil, fmt.Errorf("unknown call %q", a.what)
}

func take[T any](a ask, do func(T) (any, error)) (any, error) {
	var q T
	if err := json.Unmarshal(a.text, &q); err != nil {
		return nil, err
	}
	return do(q)
}

// handlePoll answers a poll immediately if there is an update, and parks it otherwise.
func (p *plane) next(m *machine, turn int, a ask, by api.Caller) {
	var said api.LinkPoll
	p.w.must(json.Unmarshal(a.text, &said))
	poll, err := p.c.BeginPoll(by, said)
	if err != nil {
		p.w.reply(m, turn, a, nil, err)
		return
	}
	q := &parked{m, turn, a, by.NodeID, poll}
	answer, tells, err := poll.Check(p.w.ctx)
	p.heard = true
	if tells || err != nil {
		poll.End()
		p.say(q, answer, err)
		return
	}
	p.parked[q.node] = append(p.parked[q.node], q)
	if !m.on || m.turn != turn {
		p.w.after(p.w.between(time.Second, 55*time.Second), func() { p.drop(q) }) // the agent is no longer waiting
		return
	}
	m.poll = q
	switch {
	case len(answer.Commands) > 0:
		p.remind(q)
	case !m.atRest():
		p.w.after(p.w.between(10*time.Minute, 12*time.Minute), func() { p.over(q) })
	}
}

// answerPoll sends the response to a poll.
func (p *plane) say(q *parked, a api.LinkResponse, err error) {
	if err == nil && a.Declaration != nil {
		if q.m.gone && q.node == q.m.nodeID {
			p.w.fail("%s was sent generation %d after it was expunged", q.m.name, a.Generation)
		}
		p.busy()
	}
	a.NextSeconds = 1 + p.w.dice.IntN(3) // replace the control plane's own jitter with a seeded one
	p.w.reply(q.m, q.turn, q.ask, a, err)
}

// recheckPoll checks a parked poll for updates when it is woken or has timed out.
func (p *plane) look(q *parked, over bool) {
	if !slices.Contains(p.parked[q.node], q) {
		return
	}
	a, tells, err := q.poll.Check(p.w.ctx)
	p.heard = true
	if tells || over || err != nil {
		p.drop(q)
		p.say(q, a, err)
	} else if len(a.Commands) > 0 { // the commands went to another poll, which the agent may have abandoned
		p.remind(q)
	}
}

// scheduleExpiry ends a poll when a real one would time out, because the agent may have
// missed its commands.
func (p *plane) remind(q *parked) {
	p.w.after(p.w.between(45*time.Second, 55*time.Second), func() { p.over(q) })
}

func (p *plane) over(q *parked) { p.look(q, true) }

// dropPoll removes a parked poll without answering it.
func (p *plane) drop(q *parked) {
	if !slices.Contains(p.parked[q.node], q) {
		return
	}
	p.parked[q.node] = slices.DeleteFunc(p.parked[q.node], func(o *parked) bool { return o == q })
	if len(p.parked[q.node]) == 0 {
		delete(p.parked, q.node)
	}
	if q.m.poll == q {
		q.m.poll = nil
	}
	q.poll.End()
}

// resetPolls ends a node's polls, as revoking its credentials does.
func (p *plane) cut(node string) {
	for _, q := range slices.Clone(p.parked[node]) {
		p.drop(q)
		p.w.reply(q.m, q.turn, q.ask, nil, errReset)
	}
}

// processAudit checks new audit entries and wakes the polls of the affected nodes.
func (p *plane) follow() {
	for p.c != nil && p.heard {
		p.heard = false
		entries, err := p.anchor.Audit(p.w.ctx, api.AuditFilter{After: p.feed})
		p.w.must(err)
		var woken []string
		for _, e := range entries {
			p.feed = e.Seq
			p.w.books.entry(p.w, e)
			if id, wakes := control.NodeToWake(e); wakes {
				woken = append(woken, id)
			} else if e.Action == string(lifecycle.Expunge) {
				p.cut(id)
			}
		}
		if len(entries) == 0 {
			p.w.books.disks.look(p.w)
			return
		}
		p.heard = true
		p.busy()
		p.planSoon(planSoon)
		if len(woken) > 0 && p.kill > 0 { // crash between the commit and the response
			p.die(p.kill)
			return
		}
		slices.Sort(woken)
		for _, id := range slices.Compact(woken) {
			for _, q := range slices.Clone(p.parked[id]) {
				p.look(q, false)
			}
		}
	}
}
