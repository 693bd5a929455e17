package planning

import (
	"cmp"
	"context"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/api"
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
	EvidenceInterval = time.Second            // replan this often while waiting for probes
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

// A planLoop runs planning on this replica. Any replica may plan at any time, and the first to set
// the target blueprint wins. They usually leave a pass to the one that ran the last; see lastPass.
type planLoop struct {
	service *Service

	Pass sync.Mutex // serializes planning passes
	// reading guards reader, links and idleVersion. A pass holds it too, except while it publishes, so that an
	// operator's preview does not wait for that.
	reading       sync.Mutex
	reader        *FleetReader
	planner       planner.Planner
	renderer      *blueprint.Renderer // renderer for rendererFor
	rendererFor   *api.Blueprint
	links         []linkState   // agents' connection states in the last pass
	took          time.Duration // time the last pass spent reading and planning
	targetChanged bool          // whether the last pass changed the target
	idleVersion   int64         // fleet state version that needs no work while connection states are unchanged; 0 if none

	evidence evidenceTimer

	replan       bool          // the next pass must not be skipped
	readTo       int64         // position of the database's writes that the last pass read
	sharedReport *sharedReport // what this replica last stored in last_pass, or nil if another may have replaced it

	// Only the scheduler's goroutine uses these.
	head  int64 // position of the database's writes before the last pass
	other otherPass

	pause atomic.Int64 // pause after the last pass; read without holding pass

	interrupted atomic.Bool   // another replica has run a pass since this one's last
	replaced    atomic.Bool   // another replica has taken over from the running pass
	reports     atomic.Uint64 // number of reports so far
	progress    atomic.Uint64 // number of attempts to publish so far

	mu     sync.Mutex
	Report api.PlanReport
	at     time.Time
	seed   uint64
	waits  waitTimes
}

func newPlanLoop(s *Service) *planLoop {
	return &planLoop{service: s, reader: s.NewFleetReader()}
}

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
func (s *Service) RunPlanner(ctx context.Context) error {
	p := s.loop
	p.Pass.Lock()
	defer p.Pass.Unlock()
	_, err := p.runAfter(ctx, anyPass)
	return err
}

// runPass runs one planning pass. The caller holds p.Pass.
func (p *planLoop) runPass(ctx context.Context) error {
	s, began := p.service, time.Now()
	p.reading.Lock()
	defer p.reading.Unlock()
	if !s.Clock.Simulated() {
		defer s.Presence.Lag.TimePass(s.Now)()
	}
	defer func() {
		p.took = cmp.Or(p.took, time.Since(began)) // for early returns
		p.pause.Store(int64(pauseAfter(p.took, p.targetChanged)))
		if !p.evidence.askingSince.IsZero() { // the answers expire within seconds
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
		_, err := p.publish(ctx, state)
		return err
	}
	if err := p.planNext(ctx, &state, began); err != nil {
		return err
	}
	p.targetChanged = previous != state.Blueprint
	p.idleVersion = state.Version // before a preview can reset it
	busy, err := p.publish(ctx, state)
	report, _ := s.LastPlan()
	p.evidence.setAsking(len(report.Probes) > 0, s.Now())
	s.RequestProbes()
	if _, due := s.NextPlan(); err != nil || busy || p.targetChanged || due {
		p.idleVersion = 0
	}
	return err
}

// publish executes the target, and lets previews read the fleet meanwhile.
func (p *planLoop) publish(ctx context.Context, state FleetState) (busy bool, err error) {
	p.reading.Unlock()
	defer p.reading.Lock()
	return p.executeTarget(ctx, state)
}

// readFleet returns the fleet state with current connection states, and reports whether
// those are unchanged since the last pass.
func (p *planLoop) readFleet(ctx context.Context) (state FleetState, sameLinks bool, err error) {
	if _, due := p.service.NextPlan(); due || p.replan {
		p.reader.Refresh()
	}
	state, err = p.reader.Read(ctx, p.service.Now())
	if p.replan, p.readTo = false, p.reader.mark.Position; err != nil || !state.Planned {
		return state, false, err
	}
	sameLinks = p.refreshLinks(&state)
	return state, sameLinks, nil
}

// RequestProbes asks this replica's agents for the probes that the last plan needs.
// Every replica has the plan's report, so each asks its own agents.
func (s *Service) RequestProbes() {
	report, _ := s.LastPlan()
	for _, node := range report.Probes {
		s.requestProbe(node)
	}
}

func (s *Service) requestProbe(node string) {
	if s.Presence.RequestProbe(s.Now(), node) {
		s.FleetQueue.Prefer(node)
		s.Watcher.Wake(node)
	}
}

// NextPlan returns how soon the fleet must be planned again even if nothing changes. due
// is false if the last plan waits neither for probes nor for time to pass.
func (s *Service) NextPlan() (wait time.Duration, due bool) {
	report, _ := s.LastPlan()
	if due = !report.RetryAt.IsZero(); due {
		wait = max(0, report.RetryAt.Sub(s.Now()))
	}
	if len(report.Probes) > 0 && (!due || wait > EvidenceInterval) {
		return EvidenceInterval, true
	}
	return wait, due
}

// A linkState holds the properties of an agent's connection that affect planning.
type linkState struct {
	disconnected bool
	unconfirmed  bool
	generation   int64
}

// refreshLinks fills in the agents' current connection states and reports whether they
// are unchanged since the last planning pass.
func (p *planLoop) refreshLinks(state *FleetState) (same bool) {
	now, previous := p.timeOf(state), p.links
	p.links = make([]linkState, len(state.Nodes))
	for i := range state.Nodes {
		n := &state.Nodes[i].Node
		p.service.Presence.FillLink(now, n)
		p.links[i] = linkState{disconnected: true}
		if n.Link != nil {
			p.links[i] = linkState{!n.Link.Linked, n.Link.Unconfirmed, n.Link.CurrentGeneration}
		}
	}
	return slices.Equal(previous, p.links)
}

// awaitedNode returns a node with placements whose agent may still reconnect after
// startup, or "" if there is none. Planning must wait for it: assuming it is down would
// remove its placements, and assuming it is up could remove others. A node whose
// own connection broke, or that has missed the failover from its replica, is known to be down.
func (p *planLoop) awaitedNode(state *FleetState) string {
	if state.Blueprint == nil || p.service.Now().Sub(p.service.History.Opened()) >= api.NodeSilence {
		return ""
	}
	placed := map[string]bool{}
	for i := range state.Blueprint.Nodes {
		n := &state.Blueprint.Nodes[i]
		placed[n.ID] = len(n.Placements) > 0
	}
	for i := range state.Nodes {
		n := &state.Nodes[i].Node
		hasLeft := n.State == api.NodeDecommissioned || n.Policy == api.PolicyExpunged
		isAbsent := n.Link != nil && !n.Link.Linked
		if !placed[n.ID] || hasLeft || !isAbsent {
			continue
		}
		if !n.Link.Broken && !p.service.Presence.MissedFailover(p.service.Now(), n.Link) {
			return n.ID
		}
	}
	return ""
}

// planNext plans the next blueprint and, if there is one, makes it the target. It
// records the time spent since began.
func (p *planLoop) planNext(ctx context.Context, state *FleetState, began time.Time) error {
	in, now := p.buildInput(*state), p.service.Now()
	expires, late := p.evidence.setLeeways(&in, state.Nodes, now)
	b, report := p.planner.Plan(in)
	if len(report.Probes) > 0 { // the plan may ask other nodes now, but only a second answer shows that the delay lasts
		report.Probes = append(report.Probes, late...)
	}
	p.took = time.Since(began)
	p.service.planDuration.Observe(p.took.Seconds())
	if !state.Target.Planning {
		text := "planning is stopped: " + state.Target.SetBy + " stopped it: " + state.Target.Reason
		report = api.PlanReport{Parent: report.Parent, Refused: []api.PlanLine{{Reason: api.PlanStopped, Text: text}}}
		p.setReport(report)
		return p.revokeOverlayPeers(ctx, state)
	}
	if report.Blueprint == "" {
		p.setReport(report)
		return nil
	}
	if violations := blueprint.LintPlanned(&b); len(violations) > 0 {
		for _, text := range violations {
			report.Refused = append(report.Refused, api.PlanLine{Reason: api.PlanDiscarded, Text: "the plan is invalid and was discarded: " + text})
		}
		p.service.planFailures.WithLabelValues(planFailedInvalid).Inc()
		p.service.Log.Error("discarded a plan that violates an invariant", "rule", violations[0], "rules", len(violations))
		report.Blueprint, report.Done = "", nil
		p.setReport(report)
		return p.revokeOverlayPeers(ctx, state)
	}
	_, err := p.service.AdvanceTarget(ctx, p.service.Now(), api.SystemCaller, &b, report, expires)
	p.evidence.commit.record(now, p.service.Now())
	if api.IsCode(err, api.CodeConflict) {
		p.service.Log.Debug("discarded a plan", "reason", err)
		state.Blueprint = nil // the current target is now unknown
		return nil
	}
	if err == nil {
		state.Blueprint = &b
		p.setReport(report)
	}
	return err
}

func (p *planLoop) buildInput(state FleetState) planner.Input {
	return p.buildInputWith(state, p.cachedRenderer(state.Blueprint))
}

func (p *planLoop) buildInputWith(state FleetState, r *blueprint.Renderer) planner.Input {
	in := p.reader.BuildInput(state, r, p.timeOf(&state).Truncate(time.Microsecond)) // as CreatedAt, from which ages count
	in.Behind = p.service.Presence.Lag.Periods(p.service.Now())
	return in
}

func (p *planLoop) setReport(r api.PlanReport) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.Report, p.at = r, p.service.Now()
	p.waits = p.waits.stamp(&p.Report, p.at)
	p.reports.Add(1)
}

func (p *planLoop) setSeed(seed uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.seed = seed
}

// LastRun returns the most recent planning run, or nil if there is none.
func (s *Service) LastRun() *api.PlanRun {
	p := s.loop
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.at.IsZero() {
		return nil
	}
	return &api.PlanRun{At: p.at, Seed: strconv.FormatUint(p.seed, 10), Report: p.Report}
}

// touchReport records that the last plan is still current.
func (p *planLoop) touchReport() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.at = p.service.Now()
}

// LastPlan returns the report and time of the most recent plan. The report
// lists what was done and what the plan is waiting for. The time is zero before the
// first plan.
func (s *Service) LastPlan() (api.PlanReport, time.Time) {
	s.loop.mu.Lock()
	defer s.loop.mu.Unlock()
	return s.loop.Report, s.loop.at
}

// PlanCount returns a number that increases with each plan.
func (s *Service) PlanCount() uint64 { return s.loop.reports.Load() }

// wait returns when the next pass is due: after a pause, and then a change. While another replica
// plans, it returns when it is time to look at that one's pass again.
func (p *planLoop) wait(ctx context.Context) {
	if p.other.followed {
		select {
		case <-p.service.PollTimer():
		case <-ctx.Done():
		}
		return
	}
	ctxtime.Sleep(ctx, max(minPlanPause, time.Duration(p.pause.Load()))) // pause is zero before the first pass
	p.waitForChange(ctx)
}

// dueIn returns how long the next pass may wait for a change.
func (p *planLoop) dueIn() time.Duration {
	if wait, due := p.service.NextPlan(); due {
		return min(planInterval, wait)
	}
	return planInterval
}

// waitForChange waits for a write by any replica, or until the next pass is due without one.
func (p *planLoop) waitForChange(ctx context.Context) {
	late := time.NewTimer(p.dueIn())
	defer late.Stop()
	for {
		changed := p.service.Changed()
		if head, err := p.service.WritePosition(ctx); err == nil && head != p.head {
			return
		}
		select {
		case <-p.service.PollTimer():
		case <-changed:
		case <-late.C:
			return
		case <-ctx.Done():
			return
		}
	}
}

// waitTimes holds when each wait and note of the last plan was first seen. It is lost on a restart,
// which only delays the item in the fleet status.
type waitTimes map[api.PlanLine]time.Time

// stamp sets Since in the lines of r, and returns their times.
func (before waitTimes) stamp(r *api.PlanReport, now time.Time) waitTimes {
	times := make(waitTimes, len(r.Waits)+len(r.Notes))
	eachTimedLine(r, func(l *api.PlanLine, key api.PlanLine) {
		if l.Since = before[key]; l.Since.IsZero() {
			l.Since = now
		}
		times[key] = l.Since
	})
	return times
}

// eachTimedLine calls f for the waits and then the notes of r, with their keys in waitTimes.
func eachTimedLine(r *api.PlanReport, f func(l *api.PlanLine, key api.PlanLine)) {
	visit := func(l *api.PlanLine, reason api.PlanReason) {
		f(l, api.PlanLine{Node: l.Node, Disk: l.Disk, Module: l.Module, Placement: l.Placement, Reason: reason})
	}
	for i := range r.Waits {
		visit(&r.Waits[i], "") // a wait goes on although its reason changes
	}
	for i := range r.Notes {
		visit(&r.Notes[i], "note/"+r.Notes[i].Reason) // the prefix keeps it apart from a wait about the same objects
	}
}
