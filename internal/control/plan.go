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
	"muster.internal/internal/control/fleet/planning"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
)

// Times of planning. A large fleet is planned less often: to look at it and to
// plan it may take a tenth of the time, or a quarter while that changes anything: what
// is done to a few nodes at a time is gone on with then. How long it takes to keep a
// plan and to tell nodes of it is no reason to wait.
const (
	planPause = 400 * time.Millisecond // so that what changes together is planned together
	planEvery = 10 * time.Second       // though nothing was heard to change
	planLate  = 30 * time.Second       // and never less often

	planShare    = 10
	planShareNow = 3
)

// pauseAfter is how long nothing is planned after a pass in which looking and
// planning took so long, and that moved the target or not.
func pauseAfter(took time.Duration, moved bool) time.Duration {
	share := time.Duration(planShare)
	if moved {
		share = planShareNow
	}
	return min(max(planPause, share*took), planLate)
}

// A planLoop is this control plane's part of planning. Others do the same from
// the same store; who sets the target first wins.
type planLoop struct {
	c *Control

	pass     sync.Mutex // one at a time
	reader   *planning.FleetReader
	planner  planner.Planner
	renderer *blueprint.Renderer // of the blueprint that was looked at last
	of       *api.Blueprint
	links    []linked      // as they were in the last pass
	took     time.Duration // to look and to plan, last time
	moved    bool          // the target, that pass
	rest     int64         // the version of the state that, with these, leaves nothing to do; 0: none

	pause atomic.Int64 // after the last pass; the clock reads it while another may plan

	mu     sync.Mutex
	report api.PlanReport
	at     time.Time
	seed   uint64
}

func newPlanning(c *Control) *planLoop { return &planLoop{c: c, reader: c.store.NewFleetReader()} }

// rendererOf is kept for as long as the target stays.
func (p *planLoop) rendererOf(b *api.Blueprint) *blueprint.Renderer {
	if b != nil && p.of != b {
		p.of, p.renderer = b, blueprint.NewRenderer(b)
	}
	if b == nil {
		return nil
	}
	return p.renderer
}

// Plan looks at the fleet, makes a plan the target if it changes anything, and
// carries the target out. That somebody else was faster is no error: whoever is
// next plans from theirs. What was looked at and left as it is is not looked at
// again until something of it has changed.
func (c *Control) Plan(ctx context.Context) error {
	p := c.planning
	p.pass.Lock()
	defer p.pass.Unlock()
	began := time.Now()
	defer func() {
		p.took = cmp.Or(p.took, time.Since(began)) // where it ends early
		p.pause.Store(int64(pauseAfter(p.took, p.moved)))
	}()
	p.took, p.moved = 0, false
	state, err := p.reader.Read(ctx, c.now())
	if err != nil || !state.Planned {
		return err
	}
	if same := p.show(&state); same && state.Version == p.rest {
		p.again()
		return nil
	}
	p.rest = 0
	p.sow(state.Seed)
	was := state.Blueprint
	if back := p.awaited(&state); back != "" {
		p.say(api.PlanReport{Waits: []api.PlanLine{{Node: back, Text: "nothing is planned yet: this control plane has just started, and hosts still have the time to come back to it"}}})
		_, err := p.execute(ctx, state)
		return err
	}
	if err := p.next(ctx, &state, began); err != nil {
		return err
	}
	p.moved = was != state.Blueprint
	told, err := p.execute(ctx, state)
	if err == nil && !told && !p.moved {
		p.rest = state.Version
	}
	return err
}

// A linked is what a plan depends on of a node's link.
type linked struct {
	away       bool
	holds      int64
	capability int
}

// show notes which nodes are linked now, and tells whether that is as it was in
// the last pass.
func (p *planLoop) show(state *planning.FleetState) (same bool) {
	now, was := p.c.now(), p.links
	p.links = make([]linked, len(state.Nodes))
	for i := range state.Nodes {
		n := &state.Nodes[i].Node
		p.c.presence.show(now, n)
		p.links[i] = linked{away: true}
		if n.Link != nil {
			p.links[i] = linked{!n.Link.Linked, n.Link.CurrentGeneration, n.Link.Capability}
		}
	}
	return slices.Equal(was, p.links)
}

// awaited is a node with placements whose host may yet come back after this
// control plane has started; empty: there is none. Until then nobody knows what is
// up: taken as down, it would be let go of, and taken as up, others would.
func (p *planLoop) awaited(state *planning.FleetState) string {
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
		if placed[n.ID] && n.Link != nil && !n.Link.Linked && n.State != api.NodeDecommissioned && n.Policy != api.PolicyExpunged {
			return n.ID
		}
	}
	return ""
}

// next makes the next blueprint the target, if there is one, and notes how long it
// took since then to look and to plan.
func (p *planLoop) next(ctx context.Context, state *planning.FleetState, began time.Time) error {
	in := p.input(*state)
	b, report := p.planner.Plan(in)
	p.took = time.Since(began)
	if !state.Target.Planning {
		report = api.PlanReport{Parent: report.Parent, Refused: []api.PlanLine{{Text: "nothing is planned: " + state.Target.SetBy + " has stopped it: " + state.Target.Reason}}}
		p.say(report)
		return nil
	}
	if report.Blueprint == "" {
		p.say(report)
		return nil
	}
	if wrong := blueprint.Lint(&b); len(wrong) > 0 {
		for _, text := range wrong {
			report.Refused = append(report.Refused, api.PlanLine{Text: "this plan must not be, and was discarded: " + text})
		}
		p.c.log.Error("a plan breaks a rule and was discarded", "rule", wrong[0], "rules", len(wrong))
		report.Blueprint, report.Done = "", nil
		p.say(report)
		return nil
	}
	_, err := p.c.store.SetTarget(ctx, p.c.now(), api.SystemCaller, &b, report)
	if api.IsCode(err, api.CodeConflict) {
		p.c.log.Debug("a plan was discarded", "why", err)
		state.Blueprint = nil // nor is there a target that is known to stand
		return nil
	}
	if err == nil {
		state.Blueprint = &b
		p.say(report)
	}
	return err
}

func (p *planLoop) input(state planning.FleetState) planner.Input {
	return planInput(state, p.rendererOf(state.Blueprint), p.c.now())
}

func (p *planLoop) say(r api.PlanReport) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.report, p.at = r, p.c.now()
}

func (p *planLoop) sow(seed uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.seed = seed
}

// last is the last plan that was made here; nil: there is none.
func (p *planLoop) last() *api.PlanRun {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.at.IsZero() {
		return nil
	}
	return &api.PlanRun{At: p.at, Seed: strconv.FormatUint(p.seed, 10), Report: p.report}
}

// again notes that the last plan would come out the same now.
func (p *planLoop) again() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.at = p.c.now()
}

// LastPlan is what the newest plan that was made here says: what was done, and,
// though nothing was, what it waits for. The time is zero before the first.
func (c *Control) LastPlan() (api.PlanReport, time.Time) {
	c.planning.mu.Lock()
	defer c.planning.mu.Unlock()
	return c.planning.report, c.planning.at
}

// assumed is what is planned from: the fleet as it stands, with a change that is
// made nowhere else. Untold are the nodes that could not be told the target.
func (c *Control) assumed(ctx context.Context, w api.WhatIf) (in planner.Input, untold []api.DeliveryFailure, err error) {
	p := c.planning
	p.pass.Lock()
	defer p.pass.Unlock()
	read := p.reader.ReadAll
	if w == (api.WhatIf{}) {
		read = p.reader.Read // while nothing was ever to be planned, nothing is
	}
	state, err := read(ctx, c.now())
	if err != nil {
		return in, nil, err
	}
	for i := range state.Nodes {
		if u := state.Nodes[i].DeliveryFailure; u != nil && state.Nodes[i].State != api.NodeDecommissioned {
			untold = append(untold, *u)
		}
	}
	if !p.show(&state) {
		p.rest = 0 // of these links no pass knows
	}
	in = p.input(state)
	err = planner.Assume(&in, w)
	return in, untold, err
}

// planClock plans when something has changed, and now and then: of what hosts say
// to other control planes those hear.
func (c *Control) planClock(ctx context.Context) {
	for ctx.Err() == nil {
		changed := c.store.Changed()
		head, err := c.store.Head(ctx)
		if err == nil {
			err = c.Plan(ctx)
		}
		if err != nil && ctx.Err() == nil {
			c.log.Warn("the fleet could not be planned; it is tried again", "error", err)
		}
		pause := max(planPause, time.Duration(c.planning.pause.Load())) // there may be no last one
		pauseFor(ctx, pause+rand.N(pause/2))                            // so that control planes do not all plan at once
		c.untilNews(ctx, changed, head)
	}
}

// untilNews waits until something has changed here, or the feed has moved
// elsewhere, or for long enough.
func (c *Control) untilNews(ctx context.Context, changed <-chan struct{}, head int64) {
	late := time.NewTimer(planEvery)
	defer late.Stop()
	for {
		select {
		case <-c.store.PollTimer():
			if now, err := c.store.Head(ctx); err != nil || now == head {
				continue
			}
		case <-changed:
		case <-late.C:
		case <-ctx.Done():
		}
		return
	}
}
