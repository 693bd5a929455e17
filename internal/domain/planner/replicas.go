package planner

import (
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
)

// placeReplicas keeps each replicated module at its desired count and moves replicas
// off nodes and disks they must leave.
func (p *plan) services() {
	for _, k := range p.order {
		if k.want == nil || k.want.Place.Replicas == 0 {
			continue
		}
		s := p.sort(k)
		s.fill()
		s.surplus() // before finishing moves, because it may remove a replacement
		s.settle()
		s.comeBack()
	}
}

// A service is the working state of one module's replicas.
type service struct {
	p       *plan
	k       *kind
	staying []ref
	leaving []leaver
	heirs   map[string]ref // replacement of each draining replica, by the draining replica's ID
	unsure  int            // removed replicas not yet confirmed gone
	// stopped names the node that holds the data while no replica is up to copy from. A
	// new replica would start empty and be mistaken for a valid replacement.
	stopped string
	choose  *chooser
}

// A drainingReplica is a replica that must move or be replaced.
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
			s.leaving = append(s.leaving, leaver{r, "its move has already started"})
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

// unlinkDraining clears Replaces on replacements that must themselves leave before
// their move finished.
func (s *service) disown() {
	for _, l := range s.leaving {
		n, pl := s.p.at(l.ref)
		if !s.inherits(pl) {
			continue
		}
		pl = n.edit(l.at)
		pl.Replaces = ""
		s.p.did(n.of(pl), "%s on %s is no longer a replacement: %s", pl.Name, n.title(), l.why)
		if s.hasHandOver(pl) && pl.State == api.PlacementReserved && !pl.Held {
			pl.Since = n.tell()
		}
	}
}

// cancelMove cancels an unfinished move.
func (s *service) stay(r ref) {
	n, pl := s.p.at(r)
	if pl.State != api.PlacementMoving {
		return
	}
	live := s.hasHandOver(pl)
	pl = n.edit(r.at)
	pl.State = api.PlacementPlaced
	s.p.did(n.of(pl), "%s stays on %s: its move is canceled", pl.Name, n.title())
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

// drainReason returns why a replica must leave its node or disk, or "" if it can stay.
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
		return "its node no longer has the required labels"
	}
	if d := n.disk(pl.Disk); d != nil && d.Policy == api.DiskPolicyGracefulRemove {
		return "its disk is being removed"
	}
	if d := n.disk(pl.Transient); d != nil && d.Policy == api.DiskPolicyGracefulRemove && p.findDisk(n, m, m.Asks.TransientMiB, pl.Disk) == "" {
		return "its transient disk is being removed and its node has no other"
	}
	return ""
}

// addMissing creates missing replicas and replacements for draining ones. It never
// waits for lost replicas.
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
			p.refuse(n.of(pl), "%s must leave %s (%s) but cannot be moved; %s", pl.Name, n.title(), l.why, s.choose.shortage())
			s.stay(l.ref)
			missing-- // the old replica still counts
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
			p.refuse(line{module: k.name}, "%s has %d/%d replicas%s; %s", k.name, has, k.want.Place.Replicas, below, s.choose.shortage())
			return
		}
	}
}

// addReplica creates a replica, replacing old if it is not nil. It returns nil if no
// node fits.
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
		p.did(n.of(made), "%s is reserved on %s: %s", made.Name, n.title(), why)
	} else {
		p.did(n.of(made), "%s is scheduled on %s: %s", made.Name, n.title(), why)
	}
	if old != nil {
		s.heirs[old.ID] = r
	}
	return made
}

// mayRun reports whether the replica with the given ID (or a new one, if id is empty)
// may start. A module that moves by restarting must never exceed its replica count,
// including replicas that may still be running.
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

// finishMoves removes each draining replica whose replacement is up or, for modules
// that move by restarting, reserved.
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
			continue // already reported
		}
		if s.k.want.Surges() && !at.up[r.at] {
			s.moving(l.ref)
			p.wait(n.of(pl), "%s stays on %s until %s is up on %s: %s", pl.Name, n.title(), heir.Name, at.title(), at.notUp(heir, r.at))
			continue
		}
		if why := s.needed(l.ref); why != "" {
			s.moving(l.ref)
			p.wait(n.of(pl), "%s cannot leave %s yet: %s", pl.Name, n.title(), why)
			continue
		}
		p.take(s.k, l.ref, api.PlacementRemoved, l.why+", and "+heir.Name+" on "+at.title()+" replaces it")
		if _, pl := p.at(l.ref); !pl.Ready {
			s.unsure++
		}
	}
}

// neededReason returns why a replica cannot be removed yet, or "". Regardless of the
// minimum, a replica with data stays until another one is known to have the data.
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
		return "it holds data and no other replica is up"
	}
	return "it holds data and no other replica is up; set the module's moves to surge, or expunge to discard the data"
}

// removeUnreplaced removes a draining replica that needs no replacement because enough
// others remain.
func (s *service) spare(l leaver) {
	n, pl := s.p.at(l.ref)
	if len(s.staying) < s.k.want.Place.Replicas {
		return // addMissing reported why it has no replacement
	}
	if why := s.needed(l.ref); why != "" {
		s.p.wait(n.of(pl), "%s cannot leave %s yet: %s", pl.Name, n.title(), why)
		return
	}
	s.p.take(s.k, l.ref, api.PlacementRemoved, l.why+", and enough replicas remain")
	if _, pl := s.p.at(l.ref); !pl.Ready {
		s.unsure++
	}
}

// markMoving marks a replica that has a replacement as moving.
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
		s.p.did(n.of(pl), "%s on %s is moving to %s, where its replacement %s already exists", pl.Name, n.title(), at.title(), heir.Name) // addReplica reports new replacements
	}
	if live {
		n.tell() // declare the leaving side of the hand-over; the replica keeps serving
	}
}

// startHeld starts the held replicas. Those that ran before start first because they
// have the data, even if only to hand it over.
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
			s.p.wait(n.of(pl), "%s is pending on %s: no replica is up to copy from, and one was stopped on %s: resume that node first", pl.Name, n.title(), s.stopped)
		case !s.mayRun(pl.ID):
			s.p.wait(n.of(pl), "%s is pending on %s: the replica it replaces may still be running", pl.Name, n.title())
		default:
			s.p.comeBack(s.k, r)
		}
	}
}

// isActiveReplacement reports whether pl replaces a replica that still exists.
// Replacing pl too would leave that replica without a replacement.
func (s *service) inherits(pl *api.BlueprintPlacement) bool {
	return pl.Replaces != "" && slices.ContainsFunc(s.k.all, func(r ref) bool {
		_, old := s.p.at(r)
		return old.ID == pl.Replaces && (old.Declared() || old.Held)
	})
}

// surgeUpdate creates new-version replacements for the old replicas. They go to the
// nodes with the fewest replicas that are not being replaced.
func (s *service) update(old []ref, u *rollout) {
	p, k := s.p, s.k
	replaced := map[ref]bool{}
	for _, r := range old {
		n, pl := p.at(r)
		switch {
		case n.leftAlone(): // already reported
		case n.held():
			p.wait(n.of(pl), "%s on %s stays at version %d: its node's registration is not approved", pl.Name, n.title(), pl.Version)
		case p.mustLeave(n, pl, k.want) != "": // already reported
		case len(s.staying) > k.want.Place.Replicas:
			p.wait(n.of(pl), "%s on %s stays at version %d until surplus replicas are removed", pl.Name, n.title(), pl.Version)
		case s.inherits(pl) && !n.up[r.at]: // not serving, possibly because of its version, so update it in place
			p.update(k, r, u)
		case s.inherits(pl):
			p.wait(n.of(pl), "%s on %s stays at version %d until the replica it replaces is removed", pl.Name, n.title(), pl.Version)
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
			p.refuse(n.of(pl), "%s on %s stays at version %d: cannot place its replacement; %s", pl.Name, n.title(), pl.Version, s.choose.shortage())
			continue
		}
		s.moving(r)
	}
}
