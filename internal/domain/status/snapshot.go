package status

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/domain/clock"
	"muster.internal/internal/domain/comparison"
	"muster.internal/internal/domain/lag"
)

// Fleet holds everything that a Snapshot needs besides the servers' Records.
type Fleet struct {
	AsOf     time.Time
	Hardware map[string]Hardware         // by server UUID
	Power    map[string]api.MachinePower // by MachinePower.ID; only of machines with a confirmed BMC
	Nodes    map[string]NodeFacts        // by node ID
	Storage  map[string]Storage          // by node ID; only of nodes with a faulty disk or pool
	Health   api.FleetHealth
	Budget   api.BudgetStatus
	Quorums  []api.Quorum   // the trust quorums that are not closed
	Target   *api.Blueprint // nil if there is none

	// Conditions holds each machine's current conditions, most urgent first, by server UUID.
	Conditions  map[string][]api.Condition
	Comparisons map[string]comparison.Summary // by server UUID

	// PatchOrderObstacle is why the order of the recurring patch keeps it from starting, or "".
	PatchOrderObstacle string

	// ClockStep is how far the control plane's system clock has been set ahead of AsOf.
	ClockStep time.Duration
	// ClockDoubt is why the clock of a replica is implausible.
	ClockDoubt clock.Doubt
	// DiskFull is set if the database accepts only essential changes, and DiskLow if large files are refused.
	DiskFull, DiskLow bool
	// Behind holds the ongoing periods in which this or another replica of musterd is behind with its work.
	Behind lag.Periods
	// Recovering is set in recovery mode. HeldNodes counts the nodes that have a declaration which a
	// restored database has lost, and that receive nothing until an admin accepts the rollback.
	Recovering bool
	HeldNodes  int
	// KeyExposedTo names the nodes that know the master key, but are no longer trusted with it.
	KeyExposedTo   []string
	ExposedSecrets map[string]api.SecretExposure // by name

	Booters       []api.BooterStatus
	BooterSilence time.Duration // how long a running booter can go without reporting
	Policy        api.BootPolicy
	Networks      []api.NetworkUsage
	Quotas        []api.DiscoveryQuota
	Images        []api.Image
	ImageUpdates  map[string]api.ImageUpdates // by digest
	Installs      []api.InstallLog            // the setups that are running
	Rollouts      []api.Rollout               // the rollouts that have not ended, newest first
	Webhooks      []api.Webhook
	HookReceivers []api.Webhook // the receivers of on_expunge hooks; Name is the module's name
	Revocations   []Revocation  // the nodes' credentials at providers that are still being revoked
	// UnservedNetworks names the networks of Policy that no booter was given.
	UnservedNetworks []string
	// FailedErasures holds the recently failed erasures, except those of disks that have a newer erasure.
	FailedErasures []api.Erasure
	// BurnIns has the states of the burn-ins of the machines that await setup, by UUID.
	BurnIns map[string]api.BurnInState
	// Steps has the latest run of an operator's step on each machine that awaits setup, by UUID.
	Steps map[string]*api.StepRun
	// BMCAccounts has muster's own accounts in BMCs that have failed or wait for their node, by UUID.
	BMCAccounts map[string]api.BMCAccount
	// OverdueCommands holds the commands that have been open for work.LongWait, and the orders that no rollout
	// reports any longer, by node ID.
	OverdueCommands map[string][]api.NodeCommand
	// UnrequestedReboots has the times of the reboots within RebootNotice that muster did not cause, oldest first, by node ID.
	UnrequestedReboots map[string][]time.Time
	// Drift has an entry for each node whose agent has reported, by node ID.
	Drift map[string]*api.Drift

	// Stopped names the operator who stopped planning, and the reason. Refused, Waits and Notes are
	// from the plan made at PlannedAt.
	Stopped               string
	PlannedAt             time.Time
	Refused, Waits, Notes []api.PlanLine
}

// A Revocation is a node's credential at a provider that is being revoked. The node may have left the fleet.
type Revocation struct {
	api.Grant
	NodeTitle string
}

// NodeFacts holds the facts about a node that come from the planner's input, and are not in its api.Node.
type NodeFacts struct {
	// Unreachable is set if its agent is disconnected or refused, or its machine is off.
	Unreachable     bool
	Capacity        module.Capacity
	Disks           []api.NodeDisk
	DiskScrubs      map[string]api.Scrub // see inventory.Profile
	Unresponsive    []string             // see inventory.Profile
	DeliveryFailure *api.DeliveryFailure
	// QuorumObstacle says why the node, which needs a trust quorum, is assigned to none. It is otherwise empty.
	QuorumObstacle string
	// QuorumConflict describes anything that the node reports about its trust quorum without proof, or is empty.
	QuorumConflict string
	// BootSource is one of BootSources, or "" if the node runs an installed system.
	BootSource string
	LocalBoot  *api.LocalBoot
	OS         string
	Software   *api.SoftwareSummary // nil if the agent has sent none
	Load       *api.Load
	// Claims names the holders of the workload claims on the node and its disks.
	Claims []string
	// OwnGuests names the virtual machines that are declared directly on the node, not by a module.
	OwnGuests []string
	// OwnProblems has the reason for each unhealthy workload or check that is declared directly on the
	// node, not by a module.
	OwnProblems []string
}

// BootSources lists what a node that runs one of muster's images can boot from.
var BootSources = []string{"network", "some_disks", "all_disks"}

// BootSourceOf returns which of BootSources describes a node, or "" if the node runs none of muster's images.
// Both arguments may be nil.
func BootSourceOf(link *api.NodeLink, b *api.LocalBoot) string {
	switch {
	case link == nil || link.Image.Digest == "":
		return ""
	case !b.CanBoot():
		return "network"
	case b.Ready < b.Disks:
		return "some_disks"
	}
	return "all_disks"
}

// BootForecast returns a forecast of whether nodes could boot now, given the boot policy, the images and the
// running booters.
func (f *Fleet) BootForecast() *boot.Forecast {
	running := slices.DeleteFunc(slices.Clone(f.Booters), func(b api.BooterStatus) bool { return f.booterStatus(&b) != BooterRunning })
	return boot.NewForecast(f.Policy, f.Images, running, f.AsOf)
}

// fleetFacts is a Fleet together with maps for looking up its data by node.
type fleetFacts struct {
	Fleet
	forecast      *boot.Forecast
	placements    map[string][]api.BlueprintPlacement // by node ID
	addresses     map[string]string                   // by node ID; those that the planner uses
	guestNames    map[string][]string                 // by node ID
	waits         map[string]api.PlanLine             // each node's first wait, except waits for data to be given up
	awaitsRelease map[string]bool                     // the nodes that wait for an operator to give up data
	turns         map[string]api.RebootStep           // the step of each node in an active reboot rollout
	longWaits     map[string][]api.PlanLine           // by node ID; see findLongWaits
	loops         map[string]bool                     // MAC addresses that are in a boot loop
	items         []api.AttentionItem                 // the problems for an operator that concern no single server
	causes        map[api.ObjectRef]api.ObjectRef     // see traceCauses
	names         nameIndex                           // built by New; Replace does not update it
}

// newFleetFacts indexes a Fleet, and finds the attention items that belong to no server.
func newFleetFacts(in Fleet) *fleetFacts {
	outages := in.checkOutages() // this comes first, because it marks the modules that are down
	f := &fleetFacts{
		Fleet:         in,
		forecast:      in.BootForecast(),
		placements:    map[string][]api.BlueprintPlacement{},
		addresses:     map[string]string{},
		guestNames:    map[string][]string{},
		waits:         map[string]api.PlanLine{},
		awaitsRelease: map[string]bool{},
		turns:         in.findTurns(),
		loops:         map[string]bool{},
		items:         append(outages, in.checkFleet()...),
		causes:        in.traceCauses(),
	}
	if in.Target != nil {
		for i := range in.Target.Nodes {
			f.placements[in.Target.Nodes[i].ID] = in.Target.Nodes[i].Placements
			f.addresses[in.Target.Nodes[i].ID] = in.Target.Nodes[i].Address
		}
	}
	for _, g := range in.guests() {
		f.guestNames[g.Node] = append(f.guestNames[g.Node], g.Name)
	}

	// For each node, pick the line of the plan report that says what its drain is waiting for. A line that
	// only says that the node awaits its turn in a rollout does not explain a drain, so any later line about
	// the node replaces it.
	awaitsTurn := map[string]bool{}
	for _, l := range in.Waits {
		if l.Attention == api.AttentionDataWaiting {
			f.awaitsRelease[l.Node] = true
		} else if f.waits[l.Node].Text == "" || awaitsTurn[l.Node] {
			f.waits[l.Node] = l
			awaitsTurn[l.Node] = f.turnOf(l).AwaitsTurn()
		}
	}
	f.longWaits = f.findLongWaits()
	for _, line := range f.longWaits[""] { // the waits that concern no node
		f.addLongWait((*itemList)(&f.items), f.subjectOf(line), line, f.fleetExit(line))
	}
	f.findCauses(f.items)
	for i := range in.Booters {
		if b := &in.Booters[i]; in.booterStatus(b) == BooterRunning {
			for _, loop := range b.Loops {
				f.loops[loop.MAC] = true
			}
		}
	}
	return f
}

// An entry is what a Snapshot keeps of a server. It is immutable.
type entry struct {
	api.MachineView
	items     []api.AttentionItem
	reservoir module.Capacity
	clockSkew time.Duration
	// expectedHostname and expectedNote come from the record that an admin imported to announce the server.
	expectedHostname, expectedNote string
	formerName                     string // the hostname that has passed to another server, if any
	powerCycled                    bool   // its agent has yet to return from a recent power cycle
	searchText                     string
	software                       *api.SoftwareSummary // nil unless the server is a node in the fleet
	imageDigests                   [2]string            // the running and the assigned image of a node in the fleet
}

func (f *fleetFacts) newEntry(r *api.MachineRecords) *entry {
	s := newServer(r)
	return f.complete(f.startEntry(s), s)
}

// startEntry returns the parts of a server's entry that come from its records, and its address.
func (f *fleetFacts) startEntry(s *server) *entry {
	e := &entry{MachineView: s.view(f.AsOf), reservoir: s.node.Reservoir, clockSkew: s.node.Link.ClockSkew(),
		expectedHostname: s.expected.Hostname, expectedNote: s.expected.Note}
	e.Address = f.addressOf(&e.MachineView, s)
	return e
}

// complete fills in the parts of e that depend on more than the server's own records, such as its power state,
// attention items and status. It returns e.
func (f *fleetFacts) complete(e *entry, s *server) *entry {
	f.names.releaseHostname(e, s)
	e.SharedNames = f.names.sharedNames(e)
	e.HardwareSummary = f.Hardware[e.ServerUUID].HardwareSummary
	e.Firmware = f.Hardware[e.ServerUUID].Firmware
	f.applyPower(e, s)
	if inFleet(&e.MachineView) {
		h := f.Health.Nodes[e.NodeID]
		e.Placements = h.Placements
		running := valueOrZero(s.node.Link).Image.Digest
		assigned := valueOrZero(cmp.Or(s.boot.AssignedImage, s.registration.AssignedImage)).Digest
		e.imageDigests = [2]string{running, assigned}
		e.setSoftware(f.Nodes[e.NodeID].Software.InBoot(valueOrZero(s.node.Link).BootID))
		e.OS = f.Nodes[e.NodeID].OS
		e.Drift = f.Drift[e.NodeID]
		if e.Connected {
			e.Load, e.HealthyPlacements = f.Nodes[e.NodeID].Load, h.Healthy
		}
	}
	e.items = f.checkServer(s, &e.MachineView)
	if len(e.items) > 0 {
		e.Attention, e.AttentionCount = &e.items[0], len(e.items)
	}
	f.setStatus(e, s)
	e.searchText = f.searchText(s, &e.MachineView) + " " + strings.ToLower(e.formerName)
	return e
}

// addressOf returns the address that a server has, or that it will get when it boots. The address of a node
// is the one in the target blueprint, which comes from planning.ResolveAddresses.
func (f *fleetFacts) addressOf(v *api.MachineView, s *server) string {
	if inFleet(v) && f.addresses[v.NodeID] != "" {
		return f.addresses[v.NodeID]
	}
	return cmp.Or(s.boot.AssignedAddress(), s.identity.Source)
}

// searchText returns everything by which a search finds a server, in lower case.
func (f *fleetFacts) searchText(s *server, v *api.MachineView) string {
	node := f.Nodes[v.NodeID]
	terms := slices.Concat([]string{
		v.Name, v.Serial, v.UUID, v.ID, v.NodeID, v.Address, v.Vendor, v.Product,
		v.BMC, s.expected.BMC, s.identity.Note, f.Hardware[v.ServerUUID].searchText,
	}, v.MACs, f.guestNames[v.NodeID], node.OwnGuests)
	// The hardware's search text covers the disks that are present, so only the missing disks are added.
	for i := range node.Disks {
		if d := &node.Disks[i]; diskStatus(*d) == diskMissing {
			terms = append(terms, d.Disk.Name())
		}
	}
	return strings.ToLower(strings.Join(terms, " "))
}

// A Snapshot is the fleet at one moment. It is immutable, and the results of its methods share
// memory with it and must not be modified.
type Snapshot struct {
	facts   *fleetFacts
	sorted  map[api.MachineSort][]*entry
	totals  totals
	summary api.FleetStatus // with at most api.MaxStatusItems of each kind
}

// New returns a snapshot of the servers in r.
func New(f Fleet, r Records) *Snapshot {
	s := &Snapshot{facts: newFleetFacts(f), sorted: map[api.MachineSort][]*entry{}, totals: newTotals()}
	var all []*entry
	servers := join(&r)
	for _, records := range servers {
		all = append(all, s.facts.startEntry(newServer(records)))
	}
	// Completing an entry needs the names of all servers, so it takes a second pass.
	s.facts.names = newNameIndex(all)
	for i, e := range all {
		s.totals.add(s.facts, s.facts.complete(e, newServer(servers[i])), 1)
	}
	slices.SortFunc(all, compareBy(api.SortByName))
	for _, by := range api.MachineSorts {
		s.sorted[by] = slices.SortedFunc(slices.Values(all), compareBy(by))
	}
	s.summary = s.summarize(api.MaxStatusItems)
	return s
}

// Replace returns a copy of s in which the server with the given ID is brought up to date. The caller reads
// the current records r by that server's Keys. They may now describe no server or several, which all take
// the old server's place. Replace costs far less than New.
func (s *Snapshot) Replace(id string, r Records) *Snapshot {
	i := slices.IndexFunc(s.entries(), func(e *entry) bool { return e.ID == id })
	if i < 0 {
		return s
	}
	old := s.entries()[i]
	next := &Snapshot{facts: s.facts, sorted: map[api.MachineSort][]*entry{}, totals: s.totals.clone()}
	next.totals.add(s.facts, old, -1)
	var added []*entry
	for _, records := range join(&r) {
		e := s.facts.newEntry(records)
		added = append(added, e)
		next.totals.add(s.facts, e, 1)
	}
	// In each sort order, remove the old entry and insert the new ones. Concat copies the slice, which s still uses.
	for by, order := range s.sorted {
		at, _ := slices.BinarySearchFunc(order, old, compareBy(by))
		order = slices.Concat(order[:at], order[at+1:])
		for _, e := range added {
			at, _ = slices.BinarySearchFunc(order, e, compareBy(by))
			order = slices.Insert(order, at, e)
		}
		next.sorted[by] = order
	}
	next.summary = next.summarize(api.MaxStatusItems)
	return next
}

// entries returns every server, sorted by name.
func (s *Snapshot) entries() []*entry { return s.sorted[api.SortByName] }

// Len returns the number of servers.
func (s *Snapshot) Len() int { return len(s.entries()) }

// AsOf returns when the snapshot's data was read.
func (s *Snapshot) AsOf() time.Time { return s.facts.AsOf }

// Health returns the health of every placement, node and module.
func (s *Snapshot) Health() api.FleetHealth { return s.facts.Health }

// Status returns the summary of the fleet.
func (s *Snapshot) Status(f api.StatusFilter) api.FleetStatus {
	if f.All {
		return s.summarize(math.MaxInt)
	}
	return s.summary
}

// summarize returns the status with at most limit items of each kind.
func (s *Snapshot) summarize(limit int) api.FleetStatus {
	f, t := s.facts, &s.totals
	out := api.FleetStatus{
		AsOf:            f.AsOf,
		PlannedAt:       f.PlannedAt,
		Machines:        t.machines,
		Nodes:           t.nodes,
		Disks:           t.disks,
		Placements:      t.placements,
		PlacementHealth: t.placementHealth,
		Capacity:        t.capacity,
		Booters:         map[string]int{},
		Modules:         f.Health.Modules,
		InstallTotal:    len(f.Installs),
		Rollouts:        []api.Rollout{},
		RolloutTotals:   map[string]int{},
	}
	for i := range f.Booters {
		out.Booters[f.booterStatus(&f.Booters[i])]++
	}
	for _, r := range f.Rollouts {
		if r.Automatic && r.State == api.RolloutProgressing {
			continue // it needs nobody, and one may follow each failure of a node
		}
		out.RolloutTotals[string(r.State)]++
		if len(out.Rollouts) < limit {
			r.Nodes, r.Deferred = nil, nil // these lists are omitted, because they grow with the fleet
			out.Rollouts = append(out.Rollouts, r)
		}
	}
	out.Attention, out.AttentionTotals = s.listAttention(limit)
	out.Installs = s.listInstalls(limit)
	jobs := s.listJobs()
	out.Jobs, out.JobTotal = jobs[:min(limit, len(jobs))], len(jobs)
	return out
}

// listAttention returns the fleet's attention items, most urgent kind first, and the total number of each kind.
// It lists at most limit items of each kind, except that every module that is down is listed.
func (s *Snapshot) listAttention(limit int) (items []api.AttentionItem, totals map[string]int) {
	byKind, totals := map[api.AttentionKind][]api.AttentionItem{}, map[string]int{}
	unlisted := maps.Clone(s.facts.loops) // the NICs in a boot loop that have no item yet
	add := func(items []api.AttentionItem) {
		for i := range items {
			item := &items[i]
			totals[string(item.Kind)]++
			if len(byKind[item.Kind]) < limit || item.Kind == api.AttentionModuleDown {
				byKind[item.Kind] = append(byKind[item.Kind], *item)
			}
			if item.Kind == api.AttentionBootLoop {
				delete(unlisted, item.Object.ID)
			}
		}
	}
	add(s.facts.items)
	for _, e := range s.entries() {
		add(e.items)
	}
	var loops itemList // the remaining NICs belong to no server
	for _, mac := range slices.Sorted(maps.Keys(unlisted)) {
		loops.addBootLoop(mac)
	}
	add(loops)
	add(s.checkSoftware())
	add(s.checkImages())
	items = []api.AttentionItem{}
	for _, kind := range api.AttentionKinds {
		items = append(items, byKind[kind]...)
	}
	return items, totals
}

// listJobs returns the jobs of the connected nodes, oldest first.
func (s *Snapshot) listJobs() (jobs []api.NodeJob) {
	for _, e := range s.entries() {
		if !e.Connected {
			continue
		}
		for _, job := range s.facts.Health.Nodes[e.NodeID].Jobs {
			jobs = append(jobs, api.NodeJob{Machine: e.ID, Name: e.Name, Job: job})
		}
	}
	slices.SortStableFunc(jobs, func(a, b api.NodeJob) int { return a.Since.Compare(b.Since) })
	return jobs
}

// listInstalls returns the progress of up to limit running setups, oldest first.
func (s *Snapshot) listInstalls(limit int) []api.InstallStatus {
	installs := []api.InstallStatus{}
	if len(s.facts.Installs) == 0 {
		return installs
	}
	servers := map[string]*entry{}
	for _, e := range s.entries() {
		if e.Registration == api.SettingUp {
			servers[e.ServerUUID] = e
		}
	}
	for _, l := range s.facts.Installs {
		if e := servers[l.ServerUUID]; e != nil {
			installs = append(installs, api.InstallStatus{
				Machine: e.ID, Name: e.Name, ServerUUID: l.ServerUUID, OperationID: l.OperationID,
				StartedAt: l.StartedAt, Step: l.Step, StepText: l.StepText, Percent: l.Percent,
			})
		}
	}
	slices.SortStableFunc(installs, func(a, b api.InstallStatus) int { return a.StartedAt.Compare(b.StartedAt) })
	return installs[:min(limit, len(installs))]
}

// totals holds the sums over a snapshot's servers.
type totals struct {
	machines, nodes, disks, placements, placementHealth counts
	capacity                                            api.FleetCapacity
}

// counts maps keys to their number. A key whose number is zero is absent.
type counts map[string]int

func (c counts) add(key string, n int) {
	c[key] += n
	if c[key] == 0 {
		delete(c, key)
	}
}

func newTotals() totals {
	return totals{machines: counts{}, nodes: counts{}, disks: counts{}, placements: counts{}, placementHealth: counts{}}
}

func (t totals) clone() totals {
	return totals{
		machines:        maps.Clone(t.machines),
		nodes:           maps.Clone(t.nodes),
		disks:           maps.Clone(t.disks),
		placements:      maps.Clone(t.placements),
		placementHealth: maps.Clone(t.placementHealth),
		capacity:        t.capacity,
	}
}

// add adds a server to the totals if sign is 1, and subtracts it if sign is -1.
func (t *totals) add(f *fleetFacts, e *entry, sign int) {
	t.machines.add(string(e.Status), sign)
	if !inFleet(&e.MachineView) {
		return
	}
	if e.Connected {
		t.nodes.add("connected", sign)
	} else {
		t.nodes.add("disconnected", sign)
	}
	for _, d := range f.Nodes[e.NodeID].Disks {
		if status := diskStatus(d); status != "" {
			t.disks.add(status, sign)
		}
	}
	var allocated module.Capacity
	placements := f.placements[e.NodeID]
	for i := range placements {
		p := &placements[i]
		if !p.Gone() {
			allocated = allocated.Plus(f.requests(p))
		}
		if h, active := f.Health.Placements[p.ID]; active {
			t.placements.add(string(p.State), sign)
			t.placementHealth.add(string(h.Health), sign)
		}
	}
	apply, c := module.Capacity.Plus, &t.capacity
	if sign < 0 {
		apply = module.Capacity.Minus
	}
	c.Total = apply(c.Total, f.Nodes[e.NodeID].Capacity)
	c.Reserved = apply(c.Reserved, e.reservoir)
	c.Allocated = apply(c.Allocated, allocated)
}

// requests returns the capacity that a placement of the target blueprint occupies.
func (f *fleetFacts) requests(p *api.BlueprintPlacement) module.Capacity {
	for i := range f.Target.Modules {
		if m := &f.Target.Modules[i]; m.Name == p.Module && m.Version == p.Version {
			return m.Demand()
		}
	}
	return module.Capacity{}
}
