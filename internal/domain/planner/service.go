package planner

import (
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
)

// services sees to replicas: that there are as many as were asked for, away from
// where they must not be, and of the version that is wanted.
func (p *plan) services() {
	for _, k := range p.order {
		if k.want == nil || k.want.Place.Replicas == 0 {
			continue
		}
		s := p.sort(k)
		s.fill()
		s.surplus() // first, since it may end an heir
		s.settle()
		s.comeBack()
	}
}

// A service is one module's replicas while they are planned.
type service struct {
	p       *plan
	k       *kind
	staying []ref
	leaving []leaver
	heirs   map[string]ref // of what leaves, by its id: what replaces it
	unsure  int            // told to be gone, and may still be there
	// stopped is the node where the data is while no replica is up to copy it from: a
	// new one would begin empty, and be taken for its heir.
	stopped string
	choose  *chooser
}

// A leaver is a replica that must not stay where it is, or as it is.
type leaver struct {
	ref
	why string
}

const oldVersion = "it has an old version"

func (p *plan) sort(k *kind) *service {
	s := &service{p: p, k: k, staying: make([]ref, 0, len(k.all)), heirs: map[string]ref{}}
	s.findStopped()
	var perhaps []ref
	for _, r := range k.all {
		n, pl := p.at(r)
		if pl.Declared() || pl.Held {
			if why := p.mustLeave(n, pl, k.want); why != "" {
				s.leaving = append(s.leaving, leaver{r, why})
				continue
			} else if pl.State == api.PlacementMoving {
				perhaps = append(perhaps, r)
				continue
			}
			s.staying = append(s.staying, r)
		} else if !pl.Ready {
			s.unsure++
		}
	}
	if len(s.leaving)+len(perhaps) == 0 {
		return s
	}
	s.disown()
	for _, r := range s.staying {
		if _, pl := p.at(r); pl.Replaces != "" {
			s.heirs[pl.Replaces] = r
		}
	}
	for _, r := range perhaps {
		n, pl := p.at(r)
		_, has := s.heirs[pl.ID]
		if has && pl.Version != k.want.Version && k.want.Surges() {
			s.leaving = append(s.leaving, leaver{r, oldVersion})
			continue
		}
		if has && n.leftAlone() {
			s.leaving = append(s.leaving, leaver{r, "it was told to"})
			continue
		}
		s.stay(r)
		s.staying = append(s.staying, r)
	}
	return s
}

func (s *service) findStopped() {
	if s.stopped = ""; s.k.available > 0 || !s.k.want.HoldsData() {
		return
	}
	for _, r := range s.k.all {
		if n, pl := s.p.at(r); pl.Held && pl.Since > 0 {
			s.stopped = n.title()
		}
	}
}

// disown takes the word back that a replica replaces another, of those that must
// leave themselves before they could.
func (s *service) disown() {
	for _, l := range s.leaving {
		n, pl := s.p.at(l.ref)
		if !s.inherits(pl) {
			continue
		}
		pl = n.edit(l.at)
		pl.Replaces = ""
		s.p.did(n.of(pl), "%s on %s replaces nothing: %s", pl.Name, n.title(), l.why)
		if s.hasHandOver(pl) && pl.State == api.PlacementReserved && !pl.Held {
			pl.Since = n.tell()
		}
	}
}

// stay ends a move before it is made.
func (s *service) stay(r ref) {
	n, pl := s.p.at(r)
	if pl.State != api.PlacementMoving {
		return
	}
	live := s.hasHandOver(pl)
	pl = n.edit(r.at)
	pl.State = api.PlacementPlaced
	s.p.did(n.of(pl), "%s stays on %s after all", pl.Name, n.title())
	if live {
		if n.up[r.at] {
			s.k.available--
		}
		pl.Since, n.up[r.at] = n.tell(), false
	}
}

func (s *service) hasHandOver(pl *api.BlueprintPlacement) bool {
	m := s.p.defs[key{pl.Module, pl.Version}]
	return m != nil && m.HandOver != nil
}

// mustLeave says why a replica must leave its place; empty: it may stay.
func (p *plan) mustLeave(n *node, pl *api.BlueprintPlacement, m *module.Module) string {
	if n.leftAlone() {
		return ""
	}
	switch {
	case n.in.Policy == api.PolicyGracefulRemove:
		return "its node is being removed"
	case n.in.Policy == api.PolicyQuiesce && m.Movable():
		return "its node is quiesced"
	case !module.Selects(m.Place.Where, n.in.Labels):
		return "its node has not the labels that it wants any more"
	}
	if d := n.disk(pl.Disk); d != nil && d.Policy == api.DiskPolicyGracefulRemove {
		return "its disk is being removed"
	}
	if d := n.disk(pl.Transient); d != nil && d.Policy == api.DiskPolicyGracefulRemove && p.findDisk(n, m, m.Asks.TransientMiB, pl.Disk) == "" {
		return "its transient disk is being removed, and its node has no other"
	}
	return ""
}

// fill makes up for what is missing, and finds a place for what leaves. It never
// waits for what was lost.
func (s *service) fill() {
	p, k := s.p, s.k
	missing := k.want.Place.Replicas - len(s.staying)
	if missing <= 0 || p.no.modules[k.name] {
		return
	}
	if p.comesAfter(k.want, line{module: k.name}, fmt.Sprintf("%d of %s of %s", missing, api.Count(k.want.Place.Replicas, "replica"), k.name)) {
		return
	}
	p.report.Done, k.all = slices.Grow(p.report.Done, missing), slices.Grow(k.all, missing)
	for i := range s.leaving {
		l := &s.leaving[i]
		n, pl := p.at(l.ref)
		if _, has := s.heirs[pl.ID]; has || missing == 0 {
			continue
		}
		if s.add(pl, "it replaces "+pl.Name+" on "+n.title()+": "+l.why) == nil {
			p.refuse(n.of(pl), "%s stays on %s, though %s, for no node can take it: %s", pl.Name, n.title(), l.why, s.choose.shortage())
			s.stay(l.ref)
			missing-- // it is there after all
			continue
		}
		missing--
	}
	for ; missing > 0; missing-- {
		if s.add(nil, "") == nil {
			has, below := k.want.Place.Replicas-missing, ""
			if least := k.want.Minimum(); has < least {
				below = fmt.Sprintf(", below its minimum of %d", least)
			}
			p.refuse(line{module: k.name}, "%s has %d of %s%s, and no node can take one more: %s", k.name, has, api.Count(k.want.Place.Replicas, "replica"), below, s.choose.shortage())
			return
		}
	}
}

// add makes one more replica, in the stead of another or of none.
func (s *service) add(old *api.BlueprintPlacement, why string) *api.BlueprintPlacement {
	p, k := s.p, s.k
	if s.choose == nil {
		s.choose = p.newChooser(k, s.staying)
	}
	i, ok := s.choose.next()
	if !ok {
		return nil
	}
	pl := api.BlueprintPlacement{Held: !s.mayRun("") || s.stopped != ""}
	if old != nil {
		pl.Replaces = old.ID
	}
	made := p.create(i, k, pl)
	s.choose.took()
	r := k.all[len(k.all)-1]
	s.staying = append(s.staying, r)
	n := &p.nodes[i]
	if why == "" {
		why = "one of " + api.Count(k.want.Place.Replicas, "replica")
	}
	if made.Held {
		p.did(n.of(made), "%s gets its room on %s: %s", made.Name, n.title(), why)
	} else {
		p.did(n.of(made), "%s begins on %s: %s", made.Name, n.title(), why)
	}
	if old != nil {
		s.heirs[old.ID] = r
	}
	return made
}

// mayRun tells whether a replica, or with no id a new one, may be told to begin: never,
// for what restarts, while as many others as were asked for may be there.
func (s *service) mayRun(id string) bool {
	if s.k.want.Surges() {
		return true
	}
	there := s.unsure
	for _, r := range s.k.all {
		_, pl := s.p.at(r)
		if stopping := pl.Held && pl.AsOf > 0 && !pl.Ready; pl.Declared() || stopping && pl.ID != id {
			there++
		}
	}
	return there < s.k.want.Place.Replicas
}

// settle lets go of what has its replacement up, or, of what restarts, of what
// has room for it.
func (s *service) settle() {
	p := s.p
	for _, l := range s.leaving {
		n, pl := p.at(l.ref)
		r, has := s.heirs[pl.ID]
		if !has {
			s.stay(l.ref)
			s.spare(l)
			continue
		}
		at, heir := p.at(r)
		if n.leftAlone() {
			continue // it was said why
		}
		if s.k.want.Surges() && !at.up[r.at] {
			s.moving(l.ref)
			p.wait(n.of(pl), "%s stays on %s until %s is up on %s: %s", pl.Name, n.title(), heir.Name, at.title(), at.notUp(heir, r.at))
			continue
		}
		if why := s.needed(l.ref); why != "" {
			s.moving(l.ref)
			p.wait(n.of(pl), "%s stays on %s for now: %s", pl.Name, n.title(), why)
			continue
		}
		p.take(s.k, l.ref, api.PlacementRemoved, l.why+", and "+heir.Name+" on "+at.title()+" replaces it")
		if _, pl := p.at(l.ref); !pl.Ready {
			s.unsure++
		}
	}
}

// needed says why a replica cannot leave yet; empty: it can. Whatever the minimum,
// data does not go while no other replica is known to have it.
func (s *service) needed(r ref) string {
	if why := s.p.spared(s.k, r); why != "" {
		return why
	}
	n, pl := s.p.at(r)
	others := s.k.available
	if n.up[r.at] {
		others--
	}
	switch {
	case others > 0 || !s.k.want.HoldsData() || pl.Since == 0:
		return ""
	case s.k.want.Surges():
		return "it holds data, and no other replica is up that has it"
	}
	return "it holds data, and no other replica is up that has it: let the module surge, or give the data up by expunging"
}

// spare lets go of what must leave, and needs no replacement: there are enough
// without it.
func (s *service) spare(l leaver) {
	n, pl := s.p.at(l.ref)
	if len(s.staying) < s.k.want.Place.Replicas {
		return // fill has said why nothing replaces it
	}
	if why := s.needed(l.ref); why != "" {
		s.p.wait(n.of(pl), "%s stays on %s for now: %s", pl.Name, n.title(), why)
		return
	}
	s.p.take(s.k, l.ref, api.PlacementRemoved, l.why+", and there are enough without it")
	if _, pl := s.p.at(l.ref); !pl.Ready {
		s.unsure++
	}
}

// moving says that a replica, which has an heir, has somewhere to go.
func (s *service) moving(r ref) {
	n, pl := s.p.at(r)
	if !pl.Declared() || pl.State == api.PlacementMoving {
		return
	}
	live := s.hasHandOver(pl)
	pl = n.edit(r.at)
	pl.State = api.PlacementMoving
	at, heir := s.p.at(s.heirs[pl.ID])
	if was := s.p.was(at.now.ID); was != nil && slices.ContainsFunc(was.Placements, func(o api.BlueprintPlacement) bool { return o.ID == heir.ID }) {
		s.p.did(n.of(pl), "%s on %s moves to %s, where %s is already", pl.Name, n.title(), at.title(), heir.Name) // a new heir says so itself
	}
	if live {
		n.tell() // it is told its part of the hand-over, and serves meanwhile
	}
}

// comeBack declares what only has its room yet: first what has run before, for it has
// the data, even if it is only to hand that over.
func (s *service) comeBack() {
	s.declare(true)
	for _, l := range s.leaving {
		_, pl := s.p.at(l.ref)
		if s.stopped != "" && pl.Held && pl.Since > 0 && s.mayRun(pl.ID) && s.p.comeBack(s.k, l.ref) {
			if _, has := s.heirs[pl.ID]; has {
				s.moving(l.ref)
			}
		}
	}
	s.findStopped()
	s.declare(false)
}

func (s *service) declare(hasRun bool) {
	for _, r := range s.staying {
		n, pl := s.p.at(r)
		switch {
		case !pl.Held || (pl.Since > 0) != hasRun:
		case pl.Since == 0 && s.stopped != "":
			s.p.wait(n.of(pl), "%s waits to begin on %s: no replica is up to copy from, and one was stopped on %s: resume that node first", pl.Name, n.title(), s.stopped)
		case !s.mayRun(pl.ID):
			s.p.wait(n.of(pl), "%s waits to begin on %s: as many as were asked for may still be elsewhere", pl.Name, n.title())
		default:
			s.p.comeBack(s.k, r)
		}
	}
}

// inherits tells whether a replica is the heir of one that is still there, which
// would be left without one if it were replaced itself.
func (s *service) inherits(pl *api.BlueprintPlacement) bool {
	return pl.Replaces != "" && slices.ContainsFunc(s.k.all, func(r ref) bool {
		_, old := s.p.at(r)
		return old.ID == pl.Replaces && (old.Declared() || old.Held)
	})
}

// update replaces those that have an old version by others with the wanted one,
// which go where the fewest are that are not replaced themselves.
func (s *service) update(old []ref, u *rollout) {
	p, k := s.p, s.k
	replaced := map[ref]bool{}
	for _, r := range old {
		n, pl := p.at(r)
		switch {
		case n.leftAlone(): // it was said why
		case n.held():
			p.wait(n.of(pl), "%s on %s stays at version %d: its node is held", pl.Name, n.title(), pl.Version)
		case p.mustLeave(n, pl, k.want) != "": // it was said why it has not left
		case len(s.staying) > k.want.Place.Replicas:
			p.wait(n.of(pl), "%s on %s stays at version %d while there are too many", pl.Name, n.title(), pl.Version)
		case s.inherits(pl) && !n.up[r.at]: // it serves nobody, and its version may be why
			p.update(k, r, u)
		case s.inherits(pl):
			p.wait(n.of(pl), "%s on %s stays at version %d until what it replaces has left", pl.Name, n.title(), pl.Version)
		case u.full() != "":
			p.wait(n.of(pl), "%s on %s stays at version %d: %s", pl.Name, n.title(), pl.Version, u.full())
		default:
			u.inFlight++
			replaced[r] = true
		}
	}
	s.staying = slices.DeleteFunc(s.staying, func(r ref) bool { return replaced[r] })
	for _, r := range old {
		n, pl := p.at(r)
		if !replaced[r] {
			continue
		}
		if s.add(pl, "it replaces "+pl.Name+" on "+n.title()+", which has an old version") == nil {
			p.refuse(n.of(pl), "%s on %s stays at version %d, for no node can take its replacement: %s", pl.Name, n.title(), pl.Version, s.choose.shortage())
			continue
		}
		s.moving(r)
	}
}
