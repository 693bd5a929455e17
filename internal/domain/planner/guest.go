package planner

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
)

// This file places guests, the replicas of a module with a virtual machine. A guest is not
// interchangeable like other replicas. It belongs to one placement at a time, and gets another
// only through a migration (migration.go), or once all its placements are confirmed gone.

// loadGuests copies the parent blueprint's guests, so that steps can change them.
func (p *plan) loadGuests() {
	for i := 0; p.in.Parent != nil && i < len(p.in.Parent.Guests); i++ {
		g := p.in.Parent.Guests[i]
		k := p.moduleState(g.Module)
		p.guests, k.guests = append(p.guests, &g), append(k.guests, &g)
	}
}

// collectGuests returns the new blueprint's guests.
func (p *plan) collectGuests() (all []api.Guest) {
	for _, g := range p.guests {
		all = append(all, *g)
	}
	slices.SortFunc(all, func(a, b api.Guest) int {
		return cmp.Or(strings.Compare(a.Module, b.Module), cmp.Compare(a.Number, b.Number))
	})
	return all
}

// A site is a placement of a guest. Its zero value is one that the blueprint no longer has.
type site struct {
	n  *node
	at int
}

func (s site) placement() *api.BlueprintPlacement { return &s.n.now.Placements[s.at] }
func (s site) ref() ref                           { return ref{s.n.index, s.at} }

// hasEnded reports whether the placement is removed or lost. It may still be running.
func (s site) hasEnded() bool {
	return s.n == nil || !s.placement().Declared() && !s.placement().IsSuspended()
}

// isGone reports whether the placement is known not to run.
func (s site) isGone() bool { return s.n == nil || s.placement().Gone() }

// isRetained reports whether the placement was removed with its module, and may still return.
func (s site) isRetained() bool { return s.n != nil && s.placement().Retained }

// seen returns the latest report on the placement, of any age, or nil.
func (s site) seen() *SeenPlacement {
	if s.n == nil || s.n.seen() == nil {
		return nil
	}
	return s.n.seen().findPlacement(s.placement().ID, s.at)
}

// guestState returns the state of the guest under the placement's current revision.
func (s site) guestState() resource.GuestState {
	if seen := s.n.currentState(s.at); seen != nil && seen.Guest != nil && !seen.GuestOutdated && !s.lagsBehindMigration() {
		return seen.Guest.State
	}
	return resource.GuestUnknown
}

// lagsBehindMigration reports whether the latest report on the placement is from before a
// hand-over. The other end may have reported the outcome since.
func (s site) lagsBehindMigration() bool {
	seen := s.seen()
	return seen != nil && seen.Guest != nil && slices.Contains([]resource.MigrationStep{resource.MigrationPrepared, resource.MigrationCopying, resource.MigrationArrived}, seen.Guest.Step)
}

func (p *plan) findSite(nodeID, placementID string) site {
	n := p.findNode(nodeID)
	if n == nil {
		return site{}
	}
	at := slices.IndexFunc(n.now.Placements, func(pl api.BlueprintPlacement) bool { return pl.ID == placementID })
	if at < 0 {
		return site{}
	}
	return site{n, at}
}

func (p *plan) ownerOf(g *api.Guest) site { return p.findSite(g.Node, g.Placement) }

// unstopped returns a placement of g that is not confirmed gone, or the zero site.
func (p *plan) unstopped(g *api.Guest) site {
	for _, r := range p.moduleState(g.Module).all {
		if n, pl := p.at(r); pl.Guest == g.ID && !pl.Gone() {
			return site{n, r.at}
		}
	}
	return site{}
}

func (p *plan) subjectOfGuest(g *api.Guest) subject {
	if owner := p.ownerOf(g); owner.n != nil {
		return owner.n.subjectOf(owner.placement())
	}
	return subject{module: g.Module}
}

// changeGuest calls change, and gives a new generation to each node whose declaration that alters.
func (p *plan) changeGuest(g *api.Guest, change func()) {
	before := *g
	change()
	p.guestsChanged = true
	for _, r := range p.moduleState(g.Module).all {
		n, pl := p.at(r)
		if pl.Guest == g.ID && pl.InDeclaration() && (before.Booted != g.Booted || blueprint.Instruction(&before, pl.ID).String() != blueprint.Instruction(g, pl.ID).String()) {
			n.bumpGeneration()
		}
	}
}

// followGuests records what has happened to each guest, and advances the migrations.
func (p *plan) followGuests() {
	for _, g := range p.guests {
		if g.IsMigrating() {
			p.followMigration(g)
		}
		owner := p.ownerOf(g)
		if !owner.hasEnded() && !owner.n.keepsPlacements() && !g.Booted && owner.guestState() == resource.GuestRunning {
			p.changeGuest(g, func() { g.Booted = true })
			p.reportDone(p.subjectOfGuest(g), "%s is running on %s", g.Name, owner.n.title())
		}
	}
}

// retireGuests drops the guests that are no longer desired and have no placement to return to.
// Until it has stopped, a guest keeps its name and its disks from being used again.
func (p *plan) retireGuests() {
	p.guests = slices.DeleteFunc(p.guests, func(g *api.Guest) bool {
		k, owner := p.moduleState(g.Module), p.ownerOf(g)
		if !g.Retired && k.desired.Guest() == nil && !g.IsMigrating() && owner.hasEnded() && !owner.isRetained() {
			p.retireGuest(g, "its module is no longer desired")
		}
		if !g.Retired || p.unstopped(g).n != nil || !p.isOutcomeStored(g) {
			return false
		}
		k.guests, p.guestsChanged = slices.DeleteFunc(k.guests, func(o *api.Guest) bool { return o == g }), true
		p.reportDone(subject{module: g.Module}, "guest %s is dropped from the blueprint", g.Name)
		return true
	})
}

func (p *plan) retireGuest(g *api.Guest, reason string) {
	g.Retired, p.guestsChanged = true, true
	p.reportDone(p.subjectOfGuest(g), "guest %s is retired: %s", g.Name, reason)
}

// placeGuests is placeReplicas for a module with a virtual machine.
func (p *plan) placeGuests(k *moduleState) {
	for _, g := range k.guests {
		if !g.Retired && !p.acceptClaim(k, g) && !g.IsMigrating() {
			p.noteIfLost(k, g)
		}
	}
	p.removeSurplusGuests(k)
	p.retireGuests() // again, so that addGuests can reuse the names of those that have just been retired
	for _, g := range k.guests {
		switch owner := p.ownerOf(g); {
		case g.Retired || g.IsMigrating():
		case g.Lost != "":
			p.refuseGuest(g, subject{module: k.name}, "%s was lost %s, and so were its local disks; to start an empty guest in its place, lower the module's replicas and raise them again, "+
				"or run \"muster module rm %s --wait\" and add the module again", g.Name, g.Lost, k.name)
		case owner.hasEnded():
			p.restartGuest(k, g)
		case !owner.n.keepsPlacements():
			p.keepOrMove(k, g, owner)
		}
	}
	p.addGuests(k)
}

// noteIfLost marks a guest whose local disks went with its placement.
func (p *plan) noteIfLost(k *moduleState, g *api.Guest) {
	owner := p.ownerOf(g)
	if g.Lost != "" || g.Placement == "" || !owner.hasEnded() || !k.desired.Guest().HasLocalDisks() || owner.isRetained() {
		return
	}
	switch g.Lost, p.guestsChanged = "with node "+api.ShortID(g.Node), true; {
	case owner.n == nil:
	case owner.n.isGone() || owner.placement().Disk == "":
		g.Lost = "with node " + owner.n.title()
	default:
		g.Lost = "with disk " + owner.n.diskTitle(owner.placement().Disk) + " of " + owner.n.title()
	}
	p.reportDone(p.subjectOfGuest(g), "guest %s is not replaced: it was lost %s", g.Name, g.Lost)
}

// removeSurplusGuests retires the guests beyond the desired count: lost ones, then those with the
// highest numbers. Health plays no part, because it would choose whose data is abandoned.
func (p *plan) removeSurplusGuests(k *moduleState) {
	all := slices.DeleteFunc(slices.Clone(k.guests), func(g *api.Guest) bool { return g.Retired })
	slices.SortFunc(all, func(a, b *api.Guest) int {
		return cmp.Or(cmp.Compare(min(len(a.Lost), 1), min(len(b.Lost), 1)), cmp.Compare(a.Number, b.Number))
	})
	for _, g := range all[min(len(all), k.desired.Place.Replicas):] {
		owner, wait := p.ownerOf(g), ""
		reason := "scaling down to " + api.Count(k.desired.Place.Replicas, "replica")
		switch {
		case g.IsMigrating():
			wait = "it is being migrated"
		case owner.isRetained():
			wait = p.needRelease(owner.n, owner.placement(), "its local disks are retained")
		case owner.hasEnded():
		case owner.n.keepsPlacements():
			wait = "its node's declaration cannot be changed"
		default:
			wait = p.stopPlacement(forDeparture, owner.ref(), reason)
		}
		if wait != "" {
			k.unremoved++
			p.reportWait(p.subjectOfGuest(g), "%s is surplus but cannot be removed yet: %s", g.Name, wait)
			continue
		}
		if owner.n != nil && g.Lost == "" && k.desired.Guest().HasLocalDisks() {
			reason += "; its local disks stay on " + owner.n.title()
		}
		p.retireGuest(g, reason)
	}
}

// addGuests creates the missing guests.
func (p *plan) addGuests(k *moduleState) {
	taken := map[int]bool{}
	for _, g := range k.guests {
		if taken[g.Number] = true; g.Retired && len(k.guests) <= k.desired.Place.Replicas {
			p.reportWait(subject{module: k.name}, "a new %s is pending: the previous one may still be running", g.Name)
		}
	}
	want := k.desired.Place.Replicas
	if len(k.guests) >= want || p.invalid.modules[k.name] || p.blockedByDependency(k.desired, subject{module: k.name}, api.Count(want-len(k.guests), "guest")+" of "+k.name) {
		return
	}
	c, users := p.guestChooser(k, k.starts, nil), p.cephImageUsers()
	for number := 1; len(k.guests) < want; number++ {
		if taken[number] {
			continue
		}
		g := &api.Guest{Module: k.name, Name: fmt.Sprintf("%s-%d", k.name, number), Number: number}
		g.ID = deriveID(p.in.Seed, 0, p.in.ID+"/guest/"+g.Name)
		if w := p.guestStartBlocker(k, g); w.reason != "" {
			p.reportStartWait(subject{module: k.name}, w, "%s is pending", g.Name)
			return
		}
		for _, image := range cephImages(k.desired, number) {
			if user := users[image]; user != "" {
				p.reportRefusal(subject{module: k.name}, "%s is not created: %s uses its Ceph image %s; include {{ placement.name }} in the image's name", g.Name, user, image)
				return
			}
		}
		i, ok := c.next()
		if !ok {
			p.reportRefusal(subject{module: k.name}, "%s has %d/%d guests; %s", k.name, len(k.guests), want, c.explainShortage())
			return
		}
		p.guests, k.guests = append(p.guests, g), append(k.guests, g)
		s := p.assignGuest(k, g, i, k.starts, false)
		c.commitChoice()
		p.reportDone(s.n.subjectOf(s.placement()), "%s is scheduled on %s: one of %s%s", g.Name, s.n.title(), api.Count(want, "guest"), s.n.encryptionNote(s.placement()))
	}
}

// cephImageUsers returns the name of the guest that uses each Ceph image. Two guests that write
// to one image destroy it.
func (p *plan) cephImageUsers() map[string]string {
	users := map[string]string{}
	for _, g := range p.guests {
		for _, image := range cephImages(p.newestVersion(g.Module), g.Number) {
			users[image] = g.Name
		}
	}
	return users
}

// cephImages returns the images of one guest of m, which may be nil, as POOL/IMAGE.
func cephImages(m *module.Module, number int) (all []string) {
	if v := m.Guest(); v == nil || !slices.ContainsFunc(v.Disks, func(d resource.VMDisk) bool { return d.Ceph != nil }) {
		return nil
	}
	v, err := m.GuestOf(number)
	for i := 0; err == nil && i < len(v.Disks); i++ { // Validate reports the error
		if c := v.Disks[i].Ceph; c != nil {
			all = append(all, c.Pool+"/"+c.Image)
		}
	}
	return all
}

// addSite creates a placement of g on node i. Agents remember its ID as that of an attempt, so it
// comes from the blueprint's ID, which a restored database does not repeat.
func (p *plan) addSite(k *moduleState, g *api.Guest, i int, m *module.Module, template api.BlueprintPlacement) site {
	template.Guest, template.Name, template.Number = g.ID, g.Name, g.Number
	pl := p.createPlacement(i, k, m, template)
	pl.ID = deriveID(p.in.Seed, 0, p.in.ID+"/"+g.ID)
	return site{&p.nodes[i], len(p.nodes[i].now.Placements) - 1}
}

// assignGuest gives g to a new placement on node i, which runs it unless stopped is set.
func (p *plan) assignGuest(k *moduleState, g *api.Guest, i int, m *module.Module, stopped bool) site {
	var template api.BlueprintPlacement
	if stopped {
		template.RunState = api.RunUnstarted
	}
	s := p.addSite(k, g, i, m, template)
	g.Node, g.Placement, g.FailedOn, p.guestsChanged = s.n.now.ID, s.placement().ID, nil, true
	return s
}

// guestChooser returns a chooser for version m. Unless reject is nil, it skips disconnected nodes
// and those for which reject gives a reason.
func (p *plan) guestChooser(k *moduleState, m *module.Module, reject func(*node) rejection) *chooser {
	var staying []ref
	for _, r := range k.all {
		if n, pl := p.at(r); !pl.HasEnded() && pl.State != api.PlacementMoving && p.departureReason(n, pl, k.desired) == noDeparture {
			staying = append(staying, r)
		}
	}
	return p.newChooser(k, m, staying, reject != nil, reject)
}

// guestStartBlocker is startBlocker for a node that has yet to be chosen. A guest that must wait
// reserves none, because it may turn out to be running.
func (p *plan) guestStartBlocker(k *moduleState, g *api.Guest) startWait {
	pl := api.BlueprintPlacement{Placement: api.Placement{Module: k.name}, Guest: g.ID, Number: g.Number}
	return p.startBlocker(k, &node{}, &pl)
}

// restartGuest boots a guest elsewhere whose placement has ended and whose disks have survived.
func (p *plan) restartGuest(k *moduleState, g *api.Guest) {
	about, owner := subject{module: k.name}, p.ownerOf(g)
	if owner.isRetained() || p.invalid.modules[k.name] {
		return // the plan report already gives the reason
	}
	if w := p.guestStartBlocker(k, g); w.reason != "" {
		p.reportStartWait(about, w, "%s cannot restart on another node yet", g.Name)
		return
	}
	c := p.guestChooser(k, k.starts, func(*node) rejection { return nil })
	i, ok := c.next()
	if !ok {
		p.refuseGuest(g, about, "%s cannot restart on another node; %s", g.Name, c.explainShortage())
		return
	}
	s := p.assignGuest(k, g, i, k.starts, g.Stopped)
	if g.Stopped {
		p.reportDone(s.n.subjectOf(s.placement()), "%s is scheduled on %s, and stays stopped", g.Name, s.n.title())
		return
	}
	p.reportDone(s.n.subjectOf(s.placement()), "%s restarts on %s: it has stopped on its previous node, and left no data there", g.Name, s.n.title())
}

// keepOrMove stops or starts a guest, or moves one that must leave its node.
func (p *plan) keepOrMove(k *moduleState, g *api.Guest, owner site) {
	n, pl := owner.n, owner.placement()
	reason, about := p.departureReason(n, pl, k.desired), n.subjectOf(pl)
	if reason == noDeparture && g.FailedOn != nil {
		g.FailedOn, p.guestsChanged = nil, true
		p.reportDone(about, "%s no longer has to leave %s", g.Name, n.title())
	}
	if pl.IsSuspended() {
		p.startSuspended(k, owner.ref())
	} else if g.Stopped {
		p.stopGuest(owner)
	}
	pl = owner.placement()
	stopped := pl.IsSuspended() || owner.guestState() == resource.GuestStopped
	switch {
	case reason == noDeparture:
	case stopped && reason == nodeDrained:
		n.stoppable = append(n.stoppable, pl.ID)
	case n.keepsStopped(pl) && g.Booted && k.desired.Guest().HasLocalDisks():
		p.refuseGuest(g, about, "%s must leave %s (%s) but %s, and only a running guest takes its local disks along; start it with muster module start %[1]s", g.Name, n.title(), reason, stoppedByOperator)
	case stopped && g.Booted && k.desired.Guest().HasLocalDisks():
		p.refuseGuest(g, about, "%s must leave %s (%s) but is not running, and only a running guest takes its local disks along; see why with muster module explain %[1]s, or expunge to discard its data", g.Name, n.title(), reason)
	case stopped:
		p.stopPlacement(forDiscard, owner.ref(), reason.String()+", and it is not running")
		g.Placement, p.guestsChanged = "", true
		p.restartGuest(k, g)
	case !p.startMigration(k, g, owner, reason) && reason == nodeDrained && n.isForced():
		n.stoppable = append(n.stoppable, pl.ID)
	}
}

// hasLocalGuest reports whether pl has a guest with local disks, which leave only while it runs.
func (p *plan) hasLocalGuest(pl *api.BlueprintPlacement) bool {
	return pl.Guest != "" && pl.Since > 0 && p.versionOf(pl).Guest().HasLocalDisks()
}

// leavingGuest returns the name of a guest that must move before the rest of a drained node
// stops, or "". It may need the other placements, such as its storage client.
func (n *node) leavingGuest() string {
	for at := range n.now.Placements {
		if pl := &n.now.Placements[at]; pl.Guest != "" && pl.Declared() && !slices.Contains(n.stoppable, pl.ID) {
			return pl.Name
		}
	}
	return ""
}

// hypervisorReason returns why node n cannot run the guest of m, or nil. from is the
// hypervisor that the guest migrates from, or nil.
func (n *node) hypervisorReason(m *module.Module, from *resource.Hypervisor) rejection {
	h, v := n.in.Seen.Profile.Hypervisor, m.Guest()
	if h == nil {
		return libvirtMissing
	}
	filled, err := module.Fill([]resource.Resource{{VM: &resource.VM{Bridge: v.Bridge}}}, func(name string) (string, bool) {
		value := n.in.Labels[strings.TrimPrefix(name, module.LabelPrefix)]
		if own, isValue := strings.CutPrefix(name, module.ValuePrefix); isValue {
			value = cmp.Or(n.in.Values[own], m.Values[own])
		}
		return value, value != "" && module.IsNodeVariable(name)
	})
	needs := &resource.VM{CPUModel: v.CPUModel}
	if err == nil { // otherwise only the agent checks the bridge
		needs.Bridge = filled[0].VM.Bridge
	}
	if lack := h.Blocker(needs, from); lack != "" {
		return hypervisorUnsuitable.with(lack)
	}
	return nil
}
