package scenario

import (
	"encoding/hex"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/db/dbtest"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/control/selfhost"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/audit"
)

// A controlPlane is the real control plane, with its background loops driven by the
// event queue. A second database connection keeps the in-memory database alive while the control
// plane is killed.
type controlPlane struct {
	w            *simulation
	config       control.Config
	c            *control.Control             // nil while it is down
	handler      http.Handler                 // serves the API of c; nil until the first request
	observer     *control.Features            // the second connection, through which the invariants read the database
	auditSeq     int64                        // last audit sequence number processed
	parked       map[string][]*exchange       // by node ID
	arriving     *exchange                    // the latest request that was passed to the API
	auditPending bool                         // whether the audit log may have new entries
	shared       map[string]api.SharedVersion // the versions of the DNS zone and the overlay's peer list when polls were last woken

	certificateTTL time.Duration // the lifetime of new node certificates
	addresses      []string      // the addresses that the control plane advertises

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
	p.config = control.Config{
		Dir: w.dir, Store: db.Memory + name, Now: p.now, Rand: rand.NewChaCha8(key),
		Advertise: "https://" + hosts[0], Names: hosts,
	}
	p.certificateTTL, p.addresses = api.CertificateTTL, []string{p.config.Advertise}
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
	p.c.Core.Authority.NodeTTL = p.certificateTTL
	p.parked = map[string][]*exchange{}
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
	for _, q := range p.parkedPolls() {
		p.dropPoll(q)
	}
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
	for _, q := range p.parkedPolls() {
		p.dropPoll(q)
		p.w.sendReply(q.call, nil, errReset)
	}
	p.w.must(p.c.Kill())
	p.c, p.handler = nil, nil
	p.killOnCommit = 0
	p.tickLoop++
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
		// The catalog's modules are valid in every combination that the planner may choose.
		if l.Reason == api.PlanDiscarded || l.Reason == api.PlanDeclarationInvalid {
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

// processAudit reads the audit entries that were added since its last call, and checks each against the
// simulation's invariants. It then answers the waiting long polls of the agents whose nodes the entries
// concern. It repeats this until no new entries appear, or the control plane is down (p.c is nil).
func (p *controlPlane) processAudit() {
	for p.c != nil && p.auditPending {
		p.auditPending = false
		entries, err := p.observer.Core.AuditAfter(p.w.ctx, p.auditSeq, "", 1<<30)
		p.w.must(err)

		var woken []string // node IDs
		mayRevoke := false
		for _, e := range entries {
			p.auditSeq = e.Seq
			p.w.invariants.onAuditEntry(p.w, e)
			if id, wakes := delivery.NodeToWake(e); wakes {
				woken = append(woken, id)
			}
			mayRevoke = mayRevoke || audit.EffectOf(e.Action) == audit.RevokesCredential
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
		if mayRevoke {
			for _, q := range p.parkedPolls() {
				p.checkTrust(q)
			}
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
