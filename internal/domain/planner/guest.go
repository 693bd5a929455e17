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

// This file places guests, which are the replicas of a module with a virtual machine. Unlike other
// replicas, a guest is not interchangeable. It belongs to one placement at a time. It gets another
// placement only through a live migration (migration.go), or once all its placements are confirmed
// gone.

// loadGuests copies the parent blueprint's guests, so that steps can change them.
func (p *plan) loadGuests() {
	if p.in.Parent == nil {
		return
	}
	for _, g := range p.in.Parent.Guests {
		k := p.moduleState(g.Module)
		p.guests = append(p.guests, &g)
		k.guests = append(k.guests, &g)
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

// A site is a placement together with its node. Its zero value stands for a placement that the
// blueprint no longer has.
type site struct {
	n  *node
	at int // index into the node's placements
}

func (s site) placement() *api.BlueprintPlacement { return &s.n.now.Placements[s.at] }
func (s site) ref() ref                           { return ref{s.n.index, s.at} }

// hasEnded reports whether the placement is removed or lost. It may still be running.
func (s site) hasEnded() bool {
	return s.n == nil || !s.placement().Declared() && !s.placement().IsSuspended()
}

// isGone reports whether the placement has ended, and is known not to run.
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

// guestState returns the state of the guest as its node reports it. The state is unknown if the
// report predates the placement's current revision, or the outcome of a migration.
func (s site) guestState() resource.GuestState {
	seen := s.n.currentState(s.at)
	if seen == nil || seen.Guest == nil {
		return resource.GuestUnknown
	}
	if seen.GuestOutdated || s.lagsBehindMigration() {
		return resource.GuestUnknown
	}
	return seen.Guest.State
}

// lagsBehindMigration reports whether the latest report on the placement shows a migration that has
// not been decided yet. That report may be out of date, because the other node may have reported the
// outcome since.
func (s site) lagsBehindMigration() bool {
	seen := s.seen()
	if seen == nil || seen.Guest == nil {
		return false
	}
	step := seen.Guest.Step
	return step == resource.MigrationPrepared || step == resource.MigrationCopying || step == resource.MigrationArrived
}

// findSite returns the placement with the given IDs, or the zero value if there is none.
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

// ownerOf returns the placement that may run guest g, or the zero value if there is none.
func (p *plan) ownerOf(g *api.Guest) site { return p.findSite(g.Node, g.Placement) }

// unstopped returns a placement of guest g that is not confirmed gone, or the zero value.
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

// changeGuest calls change, which modifies g. It then gives a new generation to each node whose
// declaration of the guest has changed as a result.
func (p *plan) changeGuest(g *api.Guest, change func()) {
	before := *g
	change()
	p.guestsChanged = true
	for _, r := range p.moduleState(g.Module).all {
		n, pl := p.at(r)
		if pl.Guest != g.ID || !pl.InDeclaration() {
			continue
		}
		oldInstruction, newInstruction := blueprint.Instruction(&before, pl.ID), blueprint.Instruction(g, pl.ID)
		if before.Booted != g.Booted || oldInstruction.String() != newInstruction.String() {
			n.bumpGeneration()
		}
	}
}

// followGuests advances the migrations, and records which guests have booted for the first time.
func (p *plan) followGuests() {
	for _, g := range p.guests {
		if g.IsMigrating() {
			p.followMigration(g)
		}
		owner := p.ownerOf(g)
		if g.Booted || owner.hasEnded() || owner.n.keepsPlacements() {
			continue
		}
		if owner.guestState() == resource.GuestRunning {
			p.changeGuest(g, func() { g.Booted = true })
			p.reportDone(p.subjectOfGuest(g), "%s is running on %s", g.Name, owner.n.title())
		}
	}
}

// retireGuests retires the guests of removed modules, unless their placement is retained. It then
// drops each retired guest whose placements are all gone. Until then the guest stays in the
// blueprint, so that its name and disks are not reused.
func (p *plan) retireGuests() {
	p.guests = slices.DeleteFunc(p.guests, func(g *api.Guest) bool {
		k, owner := p.moduleState(g.Module), p.ownerOf(g)
		isUnwanted := k.desired.Guest() == nil && !g.IsMigrating()
		canReturn := !owner.hasEnded() || owner.isRetained()
		if !g.Retired && isUnwanted && !canReturn {
			p.retireGuest(g, "its module is no longer desired")
		}
		if !g.Retired || p.unstopped(g).n != nil || !p.isOutcomeStored(g) {
			return false
		}
		k.guests = slices.DeleteFunc(k.guests, func(other *api.Guest) bool { return other == g })
		p.guestsChanged = true
		p.reportDone(subject{module: g.Module}, "guest %s is dropped from the blueprint", g.Name)
		return true
	})
}

func (p *plan) retireGuest(g *api.Guest, reason string) {
	g.Retired, p.guestsChanged = true, true
	p.reportDone(p.subjectOfGuest(g), "guest %s is retired: %s", g.Name, reason)
}

// placeGuests keeps a module with a virtual machine at its desired number of guests. It restarts the
// guests whose placement has ended, and moves those that must leave their node.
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
			p.refuseGuest(g, subject{module: k.name},
				"%s was lost %s, and so were its local disks; "+
					"to start an empty guest in its place, lower the module's replicas and raise them again, "+
					"or run \"muster module rm %s --wait\" and add the module again",
				g.Name, g.Lost, k.name)
		case owner.hasEnded():
			p.restartGuest(k, g)
		case !owner.n.keepsPlacements():
			p.keepOrMove(k, g, owner)
		}
	}
	p.addGuests(k)
}

// noteIfLost marks guest g as lost if its placement has ended, and its local disks were lost with
// that placement.
func (p *plan) noteIfLost(k *moduleState, g *api.Guest) {
	owner := p.ownerOf(g)
	if g.Lost != "" || g.Placement == "" || !k.desired.Guest().HasLocalDisks() {
		return
	}
	if !owner.hasEnded() || owner.isRetained() {
		return
	}
	p.guestsChanged = true
	switch {
	case owner.n == nil:
		g.Lost = "with node " + api.ShortID(g.Node)
	case owner.n.isGone() || owner.placement().Disk == "":
		g.Lost = "with node " + owner.n.title()
	default:
		g.Lost = "with disk " + owner.n.diskTitle(owner.placement().Disk) + " of " + owner.n.title()
	}
	p.reportDone(p.subjectOfGuest(g), "guest %s is not replaced: it was lost %s", g.Name, g.Lost)
}

// removeSurplusGuests retires the guests beyond the desired count: first the lost guests, then those
// with the highest numbers. It ignores health, because a passing failure must not decide which
// guest's data is abandoned.
func (p *plan) removeSurplusGuests(k *moduleState) {
	all := slices.DeleteFunc(slices.Clone(k.guests), func(g *api.Guest) bool { return g.Retired })
	lostLast := func(g *api.Guest) int {
		if g.Lost != "" {
			return 1
		}
		return 0
	}
	slices.SortFunc(all, func(a, b *api.Guest) int {
		return cmp.Or(cmp.Compare(lostLast(a), lostLast(b)), cmp.Compare(a.Number, b.Number))
	})
	kept := min(len(all), k.desired.Place.Replicas)
	for _, g := range all[kept:] {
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
	want := k.desired.Place.Replicas
	taken := map[int]bool{} // guest numbers
	for _, g := range k.guests {
		taken[g.Number] = true
		if g.Retired && len(k.guests) <= want {
			p.reportWait(subject{module: k.name}, "a new %s is pending: the previous one may still be running", g.Name)
		}
	}
	if len(k.guests) >= want || p.invalid.modules[k.name] {
		return
	}
	missing := api.Count(want-len(k.guests), "guest") + " of " + k.name
	if p.blockedByDependency(k.desired, subject{module: k.name}, missing) {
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

// cephImageUsers maps each Ceph image in use to the name of its guest. A new guest must not get one
// of them, because two guests that write to the same image destroy it.
func (p *plan) cephImageUsers() map[string]string {
	users := map[string]string{}
	for _, g := range p.guests {
		for _, image := range cephImages(p.newestVersion(g.Module), g.Number) {
			users[image] = g.Name
		}
	}
	return users
}

// cephImages returns the Ceph images, as POOL/IMAGE, of the guest of m that has the given number. m
// may be nil.
func cephImages(m *module.Module, number int) (all []string) {
	isCeph := func(d resource.VMDisk) bool { return d.Ceph != nil }
	if template := m.Guest(); template == nil || !slices.ContainsFunc(template.Disks, isCeph) {
		return nil
	}
	vm, err := m.GuestOf(number)
	if err != nil {
		return nil // Module.Validate reports the error
	}
	for _, disk := range vm.Disks {
		if c := disk.Ceph; c != nil {
			all = append(all, c.Pool+"/"+c.Image)
		}
	}
	return all
}

// addSite creates a placement of guest g on node i.
func (p *plan) addSite(k *moduleState, g *api.Guest, i int, m *module.Module, template api.BlueprintPlacement) site {
	template.Guest, template.Name, template.Number = g.ID, g.Name, g.Number
	pl := p.createPlacement(i, k, m, template)
	// Agents use this ID to identify a migration attempt, so it must never repeat. The node's ID counter
	// goes back when the database is restored, but the blueprint's ID is always new.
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
	g.Node, g.Placement = s.n.now.ID, s.placement().ID
	g.FailedOn = nil
	p.guestsChanged = true
	return s
}

// guestChooser returns a chooser of nodes for a guest of version m. reject is nil for a new guest.
// For an existing guest, the chooser skips disconnected nodes and the nodes that reject refuses.
func (p *plan) guestChooser(k *moduleState, m *module.Module, reject func(*node) rejection) *chooser {
	var staying []ref
	for _, r := range k.all {
		n, pl := p.at(r)
		if !pl.HasEnded() && pl.State != api.PlacementMoving && p.departureReason(n, pl, k.desired) == noDeparture {
			staying = append(staying, r)
		}
	}
	return p.newChooser(k, m, staying, reject != nil, reject)
}

// guestStartBlocker returns why guest g may not start on any node. It is checked before a node is
// chosen. A guest that must wait reserves no node, because it may turn out to be running somewhere
// already.
func (p *plan) guestStartBlocker(k *moduleState, g *api.Guest) startWait {
	pl := api.BlueprintPlacement{Placement: api.Placement{Module: k.name}, Guest: g.ID, Number: g.Number}
	return p.startBlocker(k, &node{}, &pl)
}

// restartGuest gives a new placement to a guest whose placement has ended, but whose disks have
// survived.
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

// keepOrMove stops or starts guest g as an operator has asked, and moves it if it must leave its
// node. owner is its current placement.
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
	pl = owner.placement() // starting or stopping may have copied the placement
	stopped := pl.IsSuspended() || owner.guestState() == resource.GuestStopped
	switch {
	case reason == noDeparture:
	case stopped && reason == nodeDrained:
		n.stoppable = append(n.stoppable, pl.ID)
	case n.keepsStopped(pl) && g.Booted && k.desired.Guest().HasLocalDisks():
		p.refuseGuest(g, about,
			"%s must leave %s (%s) but %s, and only a running guest takes its local disks along; "+
				"start it with muster module start %[1]s",
			g.Name, n.title(), reason, stoppedByOperator)
	case stopped && g.Booted && k.desired.Guest().HasLocalDisks():
		p.refuseGuest(g, about,
			"%s must leave %s (%s) but is not running, and only a running guest takes its local disks along; "+
				"see why with muster module explain %[1]s, or expunge to discard its data",
			g.Name, n.title(), reason)
	case stopped: // it has nothing on this node, so it simply gets a new placement
		p.stopPlacement(forDiscard, owner.ref(), reason.String()+", and it is not running")
		g.Placement, p.guestsChanged = "", true
		p.restartGuest(k, g)
	default:
		canMigrate := p.startMigration(k, g, owner, reason)
		if !canMigrate && reason == nodeDrained && n.isForced() { // a forced drain stops the guest instead
			n.stoppable = append(n.stoppable, pl.ID)
		}
	}
}

// hasLocalGuest reports whether pl has started a guest with local disks. Those disks can leave the
// node only by a live migration, for which the guest must be running.
func (p *plan) hasLocalGuest(pl *api.BlueprintPlacement) bool {
	return pl.Guest != "" && pl.Since > 0 && p.versionOf(pl).Guest().HasLocalDisks()
}

// leavingGuest returns the name of a guest that must migrate off the draining node before its other
// placements stop, or "". The guest may need those placements, such as its storage client.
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
	hypervisor, vm := n.in.Seen.Profile.Hypervisor, m.Guest()
	if hypervisor == nil {
		return libvirtMissing
	}

	// The name of the bridge may come from the node's labels or values.
	nodeVariable := func(name string) (string, bool) {
		value := n.in.Labels[strings.TrimPrefix(name, module.LabelPrefix)]
		if valueName, isValue := strings.CutPrefix(name, module.ValuePrefix); isValue {
			value = cmp.Or(n.in.Values[valueName], m.Values[valueName])
		}
		return value, value != "" && module.IsNodeVariable(name)
	}
	filled, err := module.Fill([]resource.Resource{{VM: &resource.VM{Bridge: vm.Bridge}}}, nodeVariable)
	needs := &resource.VM{CPUModel: vm.CPUModel}
	if err == nil { // a name with other variables is left for the agent to check
		needs.Bridge = filled[0].VM.Bridge
	}
	if lack := hypervisor.Blocker(needs, from); lack != "" {
		return hypervisorUnsuitable.with(lack)
	}
	return nil
}
