package control

import (
	"cmp"
	"context"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
	"muster.internal/internal/sys/ctxtime"
)

// Timing of the planning loop. Large fleets are planned less often: reading and
// planning may use about a tenth of the time, or a quarter while the target is
// changing, so that rollouts keep moving. Time spent saving and delivering a plan does
// not lengthen the pause.
const (
	minPlanPause     = 400 * time.Millisecond // minimum pause, which batches related changes
	planInterval     = 10 * time.Second       // replan this often even without a change
	maxPlanPause     = 30 * time.Second       // upper bound on the pause
	evidenceInterval = time.Second            // replan this often while waiting for probes
	maxProbePause    = 2 * time.Second        // upper bound on the pause after asking for probes

	idlePauseFactor   = 10
	activePauseFactor = 3
)

// pauseAfter returns the pause after a planning pass, given how long reading and
// planning took and whether the target changed.
func pauseAfter(took time.Duration, moved bool) time.Duration {
	share := time.Duration(idlePauseFactor)
	if moved {
		share = activePauseFactor
	}
	return min(max(minPlanPause, share*took), maxPlanPause)
}

// A planLoop runs planning on this replica. All replicas plan from the same database,
// and the first to set the target blueprint wins.
type planLoop struct {
	c *Control

	pass          sync.Mutex // serializes planning passes
	reader        *planning.FleetReader
	planner       planner.Planner
	renderer      *blueprint.Renderer // renderer for rendererFor
	rendererFor   *api.Blueprint
	links         []linkState   // agents' connection states in the last pass
	took          time.Duration // time the last pass spent reading and planning
	targetChanged bool          // whether the last pass changed the target
	readVersion   int64         // fleet state version that the last pass read
	idleVersion   int64         // fleet state version that needs no work while connection states are unchanged; 0 if none

	pause atomic.Int64 // pause after the last pass; read without holding pass

	reports atomic.Uint64 // number of reports so far

	mu     sync.Mutex
	report api.PlanReport
	at     time.Time
	seed   uint64
	waits  waitTimes
}

func newPlanLoop(c *Control) *planLoop { return &planLoop{c: c, reader: c.store.NewFleetReader()} }

// cachedRenderer returns a renderer for b, reusing it while the target is unchanged.
func (p *planLoop) cachedRenderer(b *api.Blueprint) *blueprint.Renderer {
	if b != nil && p.rendererFor != b {
		p.rendererFor, p.renderer = b, blueprint.NewRenderer(b)
	}
	if b == nil {
		return nil
	}
	return p.renderer
}

// RunPlanner runs one planning pass: it reads the fleet, sets a new target blueprint if the
// plan changes anything, and executes the target. Losing the race to another replica is
// not an error; the next pass starts from that replica's target. A pass is skipped if
// the last one had nothing to do and nothing has changed since.
func (c *Control) RunPlanner(ctx context.Context) error {
	p := c.planning
	p.pass.Lock()
	defer p.pass.Unlock()
	began := time.Now()
	probing := false
	defer func() {
		p.took = cmp.Or(p.took, time.Since(began)) // for early returns
		p.pause.Store(int64(pauseAfter(p.took, p.targetChanged)))
		if probing { // the answers expire within seconds
			p.pause.Store(int64(min(pauseAfter(p.took, true), maxProbePause)))
		}
	}()
	p.took, p.targetChanged = 0, false
	state, sameLinks, err := p.readFleet(ctx)
	if err != nil || !state.Planned {
		return err
	}
	if sameLinks && state.Version == p.idleVersion {
		p.touchReport()
		return nil
	}
	p.idleVersion = 0
	p.setSeed(state.Seed)
	previous := state.Blueprint
	if awaited := p.awaitedNode(&state); awaited != "" {
		p.setReport(api.PlanReport{Waits: []api.PlanLine{{Node: awaited, Text: "planning has not started: the control plane has just started and is waiting for agents to reconnect"}}})
		if err := p.revokeOverlayPeers(ctx, &state); err != nil {
			return err
		}
		_, err := p.executeTarget(ctx, state)
		return err
	}
	if err := p.planNext(ctx, &state, began); err != nil {
		return err
	}
	p.targetChanged = previous != state.Blueprint
	busy, err := p.executeTarget(ctx, state)
	probing = c.requestProbes()
	if _, due := c.NextPlan(); err == nil && !busy && !p.targetChanged && !due {
		p.idleVersion = state.Version
	}
	return err
}

// readFleet returns the fleet state with current connection states, and reports whether
// those are unchanged since the last pass.
func (p *planLoop) readFleet(ctx context.Context) (state planning.FleetState, sameLinks bool, err error) {
	if _, due := p.c.NextPlan(); due {
		p.reader.Refresh()
	}
	if state, err = p.reader.Read(ctx, p.c.now()); err != nil || !state.Planned {
		return state, false, err
	}
	cached := state.Version == p.readVersion
	if p.readVersion = state.Version; p.refreshLinks(&state) {
		return state, true, nil
	}
	// A node that seems to have disconnected may have moved to another replica since
	// the state was cached.
	if cached {
		p.reader.Refresh()
		if state, err = p.reader.Read(ctx, p.c.now()); err == nil {
			p.readVersion = state.Version
			p.refreshLinks(&state)
		}
	}
	return state, false, err
}

// requestProbes asks this replica's agents for the probes that the last plan needs, and
// reports whether it asked any. Every replica plans, so each asks its own agents.
func (c *Control) requestProbes() (asked bool) {
	report, _ := c.LastPlan()
	for _, node := range report.Probes {
		if c.presence.requestProbe(c.now(), node) {
			c.watcher.wake(node)
			asked = true
		}
	}
	return asked
}

// NextPlan returns how soon the fleet must be planned again even if nothing changes. due
// is false if the last plan waits neither for probes nor for time to pass.
func (c *Control) NextPlan() (wait time.Duration, due bool) {
	report, _ := c.LastPlan()
	if due = !report.RetryAt.IsZero(); due {
		wait = max(0, report.RetryAt.Sub(c.now()))
	}
	if len(report.Probes) > 0 && (!due || wait > evidenceInterval) {
		return evidenceInterval, true
	}
	return wait, due
}

// A linkState holds the properties of an agent's connection that affect planning.
type linkState struct {
	disconnected bool
	generation   int64
}

// refreshLinks fills in the agents' current connection states and reports whether they
// are unchanged since the last planning pass.
func (p *planLoop) refreshLinks(state *planning.FleetState) (same bool) {
	now, previous := p.c.now(), p.links
	p.links = make([]linkState, len(state.Nodes))
	for i := range state.Nodes {
		n := &state.Nodes[i].Node
		p.c.presence.fillLink(now, n)
		p.links[i] = linkState{disconnected: true}
		if n.Link != nil {
			p.links[i] = linkState{!n.Link.Linked, n.Link.CurrentGeneration}
		}
	}
	return slices.Equal(previous, p.links)
}

// awaitedNode returns a node with placements whose agent may still reconnect after
// startup, or "" if there is none. Planning must wait for it: assuming it is down would
// remove its placements, and assuming it is up could remove others. A node whose
// own connection broke is known to be down.
func (p *planLoop) awaitedNode(state *planning.FleetState) string {
	if state.Blueprint == nil || p.c.now().Sub(p.c.opened) >= linkGrace {
		return ""
	}
	placed := map[string]bool{}
	for i := range state.Blueprint.Nodes {
		n := &state.Blueprint.Nodes[i]
		placed[n.ID] = len(n.Placements) > 0
	}
	for i := range state.Nodes {
		n := &state.Nodes[i].Node
		if placed[n.ID] && n.Link != nil && !n.Link.Linked && !n.Link.Broken && n.State != api.NodeDecommissioned && n.Policy != api.PolicyExpunged {
			return n.ID
		}
	}
	return ""
}

// planningStopped begins the only line of a report while planning is stopped.
const planningStopped = "planning is stopped: "

// planNext plans the next blueprint and, if there is one, makes it the target. It
// records the time spent since began.
func (p *planLoop) planNext(ctx context.Context, state *planning.FleetState, began time.Time) error {
	in := p.buildInput(*state)
	b, report := p.planner.Plan(in)
	p.took = time.Since(began)
	p.c.metrics.planDuration.Observe(p.took.Seconds())
	if !state.Target.Planning {
		report = api.PlanReport{Parent: report.Parent, Refused: []api.PlanLine{{Text: planningStopped + state.Target.SetBy + " stopped it: " + state.Target.Reason}}}
		p.setReport(report)
		return p.revokeOverlayPeers(ctx, state)
	}
	if report.Blueprint == "" {
		p.setReport(report)
		return nil
	}
	if violations := blueprint.LintChild(&b, state.Blueprint); len(violations) > 0 {
		for _, text := range violations {
			report.Refused = append(report.Refused, api.PlanLine{Text: "the plan is invalid and was discarded: " + text})
		}
		p.c.metrics.planFailures.WithLabelValues(planFailedInvalid).Inc()
		p.c.log.Error("discarded a plan that violates an invariant", "rule", violations[0], "rules", len(violations))
		report.Blueprint, report.Done = "", nil
		p.setReport(report)
		return p.revokeOverlayPeers(ctx, state)
	}
	_, err := p.c.store.AdvanceTarget(ctx, p.c.now(), api.SystemCaller, &b, report)
	if api.IsCode(err, api.CodeConflict) {
		p.c.log.Debug("discarded a plan", "reason", err)
		state.Blueprint = nil // the current target is now unknown
		return nil
	}
	if err == nil {
		state.Blueprint = &b
		p.setReport(report)
	}
	return err
}

func (p *planLoop) buildInput(state planning.FleetState) planner.Input {
	return planInput(state, p.cachedRenderer(state.Blueprint), p.c.now())
}

func (p *planLoop) setReport(r api.PlanReport) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.report, p.at = r, p.c.now()
	p.waits = p.waits.stamp(&p.report, p.at)
	p.reports.Add(1)
}

func (p *planLoop) setSeed(seed uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.seed = seed
}

// lastRun returns this replica's most recent planning run, or nil if there is none.
func (p *planLoop) lastRun() *api.PlanRun {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.at.IsZero() {
		return nil
	}
	return &api.PlanRun{At: p.at, Seed: strconv.FormatUint(p.seed, 10), Report: p.report}
}

// touchReport records that the last plan is still current.
func (p *planLoop) touchReport() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.at = p.c.now()
}

// LastPlan returns the report and time of this replica's most recent plan. The report
// lists what was done and what the plan is waiting for. The time is zero before the
// first plan.
func (c *Control) LastPlan() (api.PlanReport, time.Time) {
	c.planning.mu.Lock()
	defer c.planning.mu.Unlock()
	return c.planning.report, c.planning.at
}

// runPlanLoop plans after every change. It also plans periodically, because agent
// reports sent to other replicas do not wake this one.
func (c *Control) runPlanLoop(ctx context.Context) {
	for ctx.Err() == nil {
		changed := c.store.Changed()
		head, err := c.store.ChangeHead(ctx)
		if err == nil {
			err = c.unlessRecovering(c.RunPlanner)(ctx)
		}
		if err != nil && ctx.Err() == nil {
			c.metrics.planFailures.WithLabelValues(planFailedError).Inc()
			c.log.Warn("planning failed; will retry", "error", err)
		}
		pause := max(minPlanPause, time.Duration(c.planning.pause.Load())) // pause is zero before the first pass
		ctxtime.Sleep(ctx, pause+rand.N(pause/2))                          // jitter keeps replicas from planning in lockstep
		c.waitForChange(ctx, changed, head)
	}
}

// waitForChange waits for a local commit, a change feed entry from another replica, the
// time at which the plan is due, or planInterval.
func (c *Control) waitForChange(ctx context.Context, changed <-chan struct{}, head int64) {
	limit := planInterval
	if wait, due := c.NextPlan(); due {
		limit = min(limit, wait)
	}
	late := time.NewTimer(limit)
	defer late.Stop()
	for {
		select {
		case <-c.store.PollTimer():
			if now, err := c.store.ChangeHead(ctx); err != nil || now == head {
				continue
			}
		case <-changed:
		case <-late.C:
		case <-ctx.Done():
		}
		return
	}
}
