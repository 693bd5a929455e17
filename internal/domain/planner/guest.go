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

// loadGuests copies the virtual machines (guests) of the parent blueprint, so that this pass can change
// them without modifying the parent.
func (p *plan) loadGuests() {
	if p.input.Parent == nil {
		return
	}
	for _, g := range p.input.Parent.Guests {
		mod := p.moduleState(g.Module)
		p.guests = append(p.guests, &g)
		mod.guests = append(mod.guests, &g)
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

// A nodePlacement is a placement together with its node. Its zero value stands for a placement that the
// blueprint no longer has.
type nodePlacement struct {
	n  *node
	at int // index into the node's placements
}

func (s nodePlacement) placement() *api.BlueprintPlacement { return &s.n.planned.Placements[s.at] }
func (s nodePlacement) ref() placementRef                  { return placementRef{s.n.index, s.at} }

// hasEnded reports whether the placement is removed or lost. It may still be running.
func (s nodePlacement) hasEnded() bool {
	return s.n == nil || !s.placement().Declared() && !s.placement().IsSuspended()
}

// isGone reports whether the placement has ended, and is known not to run.
func (s nodePlacement) isGone() bool { return s.n == nil || s.placement().Gone() }

// isRetained reports whether the placement's data was kept when its module was removed, so that the
// placement returns if the module is deployed again.
func (s nodePlacement) isRetained() bool { return s.n != nil && s.placement().Retained }

// seen returns the latest report on the placement, of any age, or nil.
func (s nodePlacement) seen() *SeenPlacement {
	if s.n == nil || s.n.seen() == nil {
		return nil
	}
	return s.n.seen().findPlacement(s.placement().ID, s.at)
}

// guestState returns the state of the placement's virtual machine, as its node reports it. The state is
// unknown if the report predates the placement's current revision, or may predate the end of a migration.
func (s nodePlacement) guestState() resource.GuestState {
	seen := s.n.currentReport(s.at)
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
func (s nodePlacement) lagsBehindMigration() bool {
	seen := s.seen()
	if seen == nil || seen.Guest == nil {
		return false
	}
	step := seen.Guest.Step
	return step == resource.MigrationPrepared || step == resource.MigrationCopying || step == resource.MigrationArrived
}

// findNodePlacement returns the placement with the given IDs, or the zero value if there is none.
func (p *plan) findNodePlacement(nodeID, placementID string) nodePlacement {
	n := p.findNode(nodeID)
	if n == nil {
		return nodePlacement{}
	}
	at := slices.IndexFunc(n.planned.Placements, func(pl api.BlueprintPlacement) bool { return pl.ID == placementID })
	if at < 0 {
		return nodePlacement{}
	}
	return nodePlacement{n, at}
}

// ownerOf returns the placement that may run guest g, or the zero value if there is none.
func (p *plan) ownerOf(g *api.Guest) nodePlacement { return p.findNodePlacement(g.Node, g.Placement) }

// remainingPlacement returns a placement of guest g that is not confirmed gone, or the zero value.
func (p *plan) remainingPlacement(g *api.Guest) nodePlacement {
	for _, r := range p.moduleState(g.Module).placements {
		if n, pl := p.resolve(r); pl.Guest == g.ID && !pl.Gone() {
			return nodePlacement{n, r.at}
		}
	}
	return nodePlacement{}
}

func (p *plan) subjectOfGuest(g *api.Guest) subject {
	if owner := p.ownerOf(g); owner.n != nil {
		return owner.n.subjectOf(owner.placement())
	}
	return subject{module: g.Module}
}

// changeGuest calls the given function, which modifies guest g. For each node whose declaration of the
// guest has changed as a result, it then increments the generation, so that the node gets the change.
func (p *plan) changeGuest(g *api.Guest, change func()) {
	before := *g
	change()
	p.guestsChanged = true
	for _, r := range p.moduleState(g.Module).placements {
		n, pl := p.resolve(r)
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
		if g.Booted || owner.hasEnded() || owner.n.mustKeepPlacements() {
			continue
		}
		if owner.guestState() == resource.GuestRunning {
			p.changeGuest(g, func() { g.Booted = true })
			p.reportDone(p.subjectOfGuest(g), guestRunsOnNode, g.Name, owner.n.title())
		}
	}
}

// retireGuests marks the guests of removed modules as retired, unless their placement is kept with its
// data in case the module returns. It then drops from the blueprint each retired guest whose placements
// are all known to have stopped. Until then the guest stays, so that its name and disks are not reused.
func (p *plan) retireGuests() {
	p.guests = slices.DeleteFunc(p.guests, func(g *api.Guest) bool {
		mod, owner := p.moduleState(g.Module), p.ownerOf(g)
		isUnwanted := mod.desired.Guest() == nil && !g.IsMigrating()
		canReturn := !owner.hasEnded() || owner.isRetained()
		if !g.Retired && isUnwanted && !canReturn {
			p.retireGuest(g, "its module is no longer desired")
		}
		if !g.Retired || p.remainingPlacement(g).n != nil || !p.isOutcomeStored(g) {
			return false
		}
		mod.guests = slices.DeleteFunc(mod.guests, func(other *api.Guest) bool { return other == g })
		p.guestsChanged = true
		p.reportDone(subject{module: g.Module}, guestDropped, g.Name)
		return true
	})
}

func (p *plan) retireGuest(g *api.Guest, reason string) {
	g.Retired, p.guestsChanged = true, true
	p.reportDone(p.subjectOfGuest(g), guestRetired, g.Name, reason)
}

// placeGuests keeps a module with a virtual machine at its desired number of guests. It restarts the
// guests whose placement has ended, and moves those that must leave their node.
func (p *plan) placeGuests(mod *moduleState) {
	for _, g := range mod.guests {
		// After a restore of the database, a node may turn out to have the guest. acceptClaim assigns the
		// guest to that node if an admin is accepting the node, and the guest is then not lost.
		if !g.Retired && !p.acceptClaim(mod, g) && !g.IsMigrating() {
			p.markIfLost(mod, g)
		}
	}
	p.removeSurplusGuests(mod)
	p.retireGuests() // again, so that addGuests can reuse the names of those that have just been retired
	for _, g := range mod.guests {
		switch owner := p.ownerOf(g); {
		case g.Retired || g.IsMigrating(): // retireGuests and followGuests handle these
		case g.Lost != "":
			p.refuseGuest(g, subject{module: mod.name}, guestLostWithDisks, g.Name, g.Lost, mod.name)
		case owner.hasEnded():
			p.restartGuest(mod, g)
		case !owner.n.mustKeepPlacements():
			p.keepOrMove(mod, g, owner)
		}
	}
	p.addGuests(mod)
}

// markIfLost marks guest g as lost if its placement has ended, and its local disks were lost with
// that placement.
func (p *plan) markIfLost(mod *moduleState, g *api.Guest) {
	owner := p.ownerOf(g)
	if g.Lost != "" || g.Placement == "" || !mod.desired.Guest().HasLocalDisks() {
		return
	}
	if !owner.hasEnded() || owner.isRetained() {
		return
	}
	p.guestsChanged = true
	switch {
	case owner.n == nil:
		g.Lost = "with node " + api.ShortID(g.Node)
	case owner.n.hasLeftFleet() || owner.placement().Disk == "":
		g.Lost = "with node " + owner.n.title()
	default:
		g.Lost = "with disk " + owner.n.diskTitle(owner.placement().Disk) + " of " + owner.n.title()
	}
	p.reportDone(p.subjectOfGuest(g), lostGuestNotReplaced, g.Name, g.Lost)
}

// surplusGuests returns the guests beyond the desired count: first the lost guests, then those
// with the highest numbers. It ignores health, because a passing failure must not decide which
// guest's data is abandoned.
func (mod *moduleState) surplusGuests() []*api.Guest {
	all := slices.DeleteFunc(slices.Clone(mod.guests), func(g *api.Guest) bool { return g.Retired })
	lostLast := func(g *api.Guest) int {
		if g.Lost != "" {
			return 1
		}
		return 0
	}
	slices.SortFunc(all, func(a, b *api.Guest) int {
		return cmp.Or(cmp.Compare(lostLast(a), lostLast(b)), cmp.Compare(a.Number, b.Number))
	})
	return all[min(len(all), mod.desired.Place.Replicas):]
}

// removeSurplusGuests retires the guests beyond the desired count.
func (p *plan) removeSurplusGuests(mod *moduleState) {
	for _, g := range mod.surplusGuests() {
		owner, wait := p.ownerOf(g), ""
		reason := "scaling down to " + api.Count(mod.desired.Place.Replicas, "replica")
		switch {
		case g.IsMigrating():
			wait = "it is being migrated"
		case owner.isRetained():
			wait = p.reportReleaseNeeded(owner.n, owner.placement(), "its local disks are retained")
		case owner.hasEnded():
		case owner.n.mustKeepPlacements():
			wait = "its node's declaration cannot be changed"
		default:
			wait = p.stopPlacement(forDeparture, owner.ref(), reason)
		}
		if wait != "" {
			mod.unremoved++
			p.reportWait(p.subjectOfGuest(g), surplusGuestWaits, g.Name, wait)
			continue
		}
		if owner.n != nil && g.Lost == "" && mod.desired.Guest().HasLocalDisks() {
			reason += "; its local disks stay on " + owner.n.title()
		}
		p.retireGuest(g, reason)
	}
}

// addGuests creates and places guests until the module has its desired number of replicas. Each gets the
// lowest unused number. It stops at the first guest that cannot be created yet, and reports why.
func (p *plan) addGuests(mod *moduleState) {
	want := mod.desired.Place.Replicas
	taken := map[int]bool{} // guest numbers
	for _, g := range mod.guests {
		taken[g.Number] = true
		if g.Retired && len(mod.guests) <= want {
			p.reportWait(subject{module: mod.name}, newGuestAwaitsPrevious, g.Name)
		}
	}
	if len(mod.guests) >= want || p.invalid.modules[mod.name] {
		return
	}
	missing := api.Count(want-len(mod.guests), "guest") + " of " + mod.name
	if p.blockedByDependency(mod.desired, subject{module: mod.name}, missing) {
		return
	}
	nodeChooser, users := p.guestChooser(mod, mod.startVersion, nil), p.cephImageUsers()
	for number := 1; len(mod.guests) < want; number++ {
		if taken[number] {
			continue
		}
		g := &api.Guest{Module: mod.name, Name: fmt.Sprintf("%s-%d", mod.name, number), Number: number}
		g.ID = deriveID(p.input.Seed, 0, p.input.ID+"/guest/"+g.Name)
		if w := p.guestStartBlocker(mod, g); w.reason != "" {
			p.reportStartWait(subject{module: mod.name}, w, guestPending, g.Name)
			return
		}
		for _, image := range cephImages(mod.desired, number) {
			if user := users[image]; user != "" {
				p.reportRefusal(subject{module: mod.name}, guestImageInUse, g.Name, user, image)
				return
			}
		}
		i, ok := nodeChooser.next()
		if !ok {
			p.reportRefusal(nodeChooser.withShortageReason(subject{module: mod.name}),
				guestsMissing, mod.name, len(mod.guests), want, nodeChooser.explainShortage())
			return
		}
		p.guests, mod.guests = append(p.guests, g), append(mod.guests, g)
		s := p.assignGuest(mod, g, i, mod.startVersion, false)
		nodeChooser.commitChoice()
		p.reportDone(s.n.subjectOf(s.placement()), guestScheduled,
			g.Name, s.n.title(), api.Count(want, "guest"), s.n.encryptionNote(s.placement()))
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

// addGuestPlacement creates a placement of guest g on node i.
func (p *plan) addGuestPlacement(
	mod *moduleState, g *api.Guest, i int, m *module.Module, template api.BlueprintPlacement,
) nodePlacement {
	template.Guest, template.Name, template.Number = g.ID, g.Name, g.Number
	pl := p.createPlacement(i, mod, m, template)
	// Agents use the placement's ID to identify a migration attempt, so it must never repeat. The ID from
	// createPlacement uses a counter of the node, which goes back when the database is restored. Derive
	// the ID from the blueprint's ID instead, which is always new.
	pl.ID = deriveID(p.input.Seed, 0, p.input.ID+"/"+g.ID)
	return nodePlacement{&p.nodes[i], len(p.nodes[i].planned.Placements) - 1}
}

// assignGuest creates a placement of version m on node i, and makes it the one that may run guest g. If
// isStopped is true, the placement does not start the guest.
func (p *plan) assignGuest(mod *moduleState, g *api.Guest, i int, m *module.Module, isStopped bool) nodePlacement {
	var template api.BlueprintPlacement
	if isStopped {
		template.RunState = api.RunUnstarted
	}
	s := p.addGuestPlacement(mod, g, i, m, template)
	g.Node, g.Placement = s.n.planned.ID, s.placement().ID
	g.FailedOn = nil
	p.guestsChanged = true
	return s
}

// guestChooser returns a chooser of nodes for a guest of module version m. The function reject is nil for
// a new guest. For an existing guest it must not be nil, and the chooser skips disconnected nodes as well
// as the nodes for which reject returns a reason.
func (p *plan) guestChooser(mod *moduleState, m *module.Module, reject func(*node) rejection) *chooser {
	var staying []placementRef
	for _, r := range mod.placements {
		n, pl := p.resolve(r)
		if !pl.HasEnded() && pl.State != api.PlacementMoving && p.departureReason(n, pl, mod.desired) == noDeparture {
			staying = append(staying, r)
		}
	}
	return p.newChooser(mod, m, staying, reject != nil, reject)
}

// guestStartBlocker returns why the virtual machine g may not start, whichever node is chosen for it: a
// copy of g may still be running somewhere. The result is zero if g may start. The planner calls this before
// it chooses a node, so as not to reserve room for a virtual machine that turns out to be running already.
func (p *plan) guestStartBlocker(mod *moduleState, g *api.Guest) startWait {
	pl := api.BlueprintPlacement{Placement: api.Placement{Module: mod.name}, Guest: g.ID, Number: g.Number}
	// startBlocker needs a placement and a node, and g has neither yet, so pass stand-ins for both.
	return p.startBlocker(mod, &node{}, &pl)
}

// restartGuest gives a new placement to a guest whose placement has ended, but whose disks have
// survived.
func (p *plan) restartGuest(mod *moduleState, g *api.Guest) {
	about, owner := subject{module: mod.name}, p.ownerOf(g)
	if owner.isRetained() || p.invalid.modules[mod.name] {
		return // restoreRetained or loadModules has reported why
	}
	if w := p.guestStartBlocker(mod, g); w.reason != "" {
		p.reportStartWait(about, w, guestRestartWaits, g.Name)
		return
	}
	// A function that rejects no node still makes the chooser skip disconnected nodes, unlike nil.
	c := p.guestChooser(mod, mod.startVersion, func(*node) rejection { return nil })
	i, ok := c.next()
	if !ok {
		p.refuseGuest(g, c.withShortageReason(about), guestRestartLacksNode, g.Name, c.explainShortage())
		return
	}
	s := p.assignGuest(mod, g, i, mod.startVersion, g.Stopped)
	if g.Stopped {
		p.reportDone(s.n.subjectOf(s.placement()), guestScheduledStopped, g.Name, s.n.title())
		return
	}
	p.reportDone(s.n.subjectOf(s.placement()), guestRestartedElsewhere, g.Name, s.n.title())
}

// keepOrMove stops or starts guest g as an operator has asked, and moves it if it must leave its
// node. owner is its current placement.
func (p *plan) keepOrMove(mod *moduleState, g *api.Guest, owner nodePlacement) {
	n, pl := owner.n, owner.placement()
	reason, about := p.departureReason(n, pl, mod.desired), n.subjectOf(pl)
	if reason == noDeparture && g.FailedOn != nil {
		g.FailedOn, p.guestsChanged = nil, true
		p.reportDone(about, guestNeedNotLeave, g.Name, n.title())
	}
	if pl.IsSuspended() {
		p.startSuspended(mod, owner.ref())
	} else if g.Stopped {
		p.stopGuest(owner)
	}
	pl = owner.placement() // starting or stopping may have copied the placement
	stopped := pl.IsSuspended() || owner.guestState() == resource.GuestStopped
	switch {
	case reason == noDeparture:
	case stopped && reason == nodeDrained: // a stopped guest can stay on the node during a drain
		n.stoppable = append(n.stoppable, pl.ID)
	case n.isStoppedByOperator(pl) && g.Booted && mod.desired.Guest().HasLocalDisks():
		p.refuseGuest(g, about, stoppedGuestCannotLeave, g.Name, n.title(), reason, stoppedByOperator)
	case stopped && g.Booted && mod.desired.Guest().HasLocalDisks():
		p.refuseGuest(g, about, downGuestCannotLeave, g.Name, n.title(), reason)
	case stopped: // it has nothing on this node, so it simply gets a new placement
		p.stopPlacement(forDiscard, owner.ref(), reason.String()+", and it is not running")
		g.Placement, p.guestsChanged = "", true
		p.restartGuest(mod, g)
	default:
		canMigrate := p.startMigration(mod, g, owner, reason)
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
	for at := range n.planned.Placements {
		if pl := &n.planned.Placements[at]; pl.Guest != "" && pl.Declared() && !slices.Contains(n.stoppable, pl.ID) {
			return pl.Name
		}
	}
	return ""
}

// hypervisorReason returns why node n cannot run the virtual machine of module m, or nil if it can. For
// a migration, sourceHypervisor describes the source node's hypervisor. Otherwise it is nil.
func (n *node) hypervisorReason(m *module.Module, sourceHypervisor *resource.Hypervisor) rejection {
	hypervisor, vm := n.input.Seen.Profile.Hypervisor, m.Guest()
	if hypervisor == nil {
		return libvirtMissing
	}

	// The name of the network bridge may be a template that uses the node's labels or values. Expand it,
	// so that it can be compared with what the hypervisor offers.
	nodeVariable := func(name string) (string, bool) {
		value := n.input.Labels[strings.TrimPrefix(name, module.LabelPrefix)]
		if valueName, isValue := strings.CutPrefix(name, module.ValuePrefix); isValue {
			value = cmp.Or(n.input.Values[valueName], m.Values[valueName])
		}
		return value, value != "" && module.IsNodeVariable(name)
	}
	filled, err := module.Fill([]resource.Resource{{VM: &resource.VM{Bridge: vm.Bridge}}}, nodeVariable)
	needs := &resource.VM{CPUModel: vm.CPUModel}
	if err == nil { // a name with other variables is left for the agent to check
		needs.Bridge = filled[0].VM.Bridge
	}
	if lack := hypervisor.Blocker(needs, sourceHypervisor); lack != "" {
		return hypervisorUnsuitable.with(lack)
	}
	return nil
}
