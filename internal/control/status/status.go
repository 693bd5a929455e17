package status

import (
	"context"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
	"muster.internal/internal/domain/status"
)

// FleetStatus returns the fleet's status from the cached snapshot, limited to the nodes that the caller may see.
func (s *Service) FleetStatus(ctx context.Context, f api.StatusFilter) (api.FleetStatus, error) {
	snapshot, err := s.cache.Get(ctx)
	if err != nil {
		return api.FleetStatus{}, err
	}
	return s.cache.Within(snapshot, db.LimitOf(ctx)).Status(f), nil
}

// MachineViews returns one page of machines from the cached snapshot. With f.Current, the result includes
// every audited change, which may require a new snapshot.
func (s *Service) MachineViews(ctx context.Context, f api.MachineViewFilter) (api.MachineViewPage, error) {
	snapshot, err := s.cache.Get(ctx)
	if err != nil {
		return api.MachineViewPage{}, err
	}
	page, err := s.cache.Within(snapshot, db.LimitOf(ctx)).List(f)
	if err != nil {
		return page, err
	}
	if !f.Current {
		return page, nil
	}
	// If a name matches only one machine, reading that machine again costs far less than a new snapshot
	// of a large fleet.
	isOnlyMatch := f.Name != "" && len(page.Items) == 1
	if isOnlyMatch && s.isUnchanged(ctx, snapshot, page.Items[0]) {
		return page, nil
	}
	if snapshot, err = s.cache.getWithAudited(ctx); err != nil {
		return api.MachineViewPage{}, err
	}
	return s.cache.Within(snapshot, db.LimitOf(ctx)).List(f)
}

// isUnchanged reports whether a machine's names and identifiers in the database are still those in v, which
// was taken from the given snapshot. It returns false after an error. It also returns false if v has no
// registration, because only the records that the snapshot knows are read again, so a new one would be missed.
func (s *Service) isUnchanged(ctx context.Context, snapshot *status.Snapshot, v api.MachineView) bool {
	keys, err := snapshot.Find(v.ID)
	if err != nil {
		return false
	}
	if v.ServerUUID == "" {
		return false
	}
	current, err := s.readDetail(ctx, snapshot, keys)
	if err != nil {
		return false
	}
	identifiers := func(v api.MachineView) []string {
		single := []string{v.Name, v.Serial, v.Address, v.ServerUUID, v.NodeID, string(v.NodeState)}
		return slices.Concat(single, v.MACs, v.ConflictActions)
	}
	return slices.Equal(identifiers(current.MachineView), identifiers(v))
}

// MachineView returns the machine that ref names, with its records as they are in the database now.
func (s *Service) MachineView(ctx context.Context, ref string) (d api.MachineDetail, err error) {
	snapshot, err := s.cache.Get(ctx)
	if err != nil {
		return d, err
	}
	keys, err := s.cache.Within(snapshot, db.LimitOf(ctx)).Find(ref)
	if api.IsCode(err, api.CodeNotFound) { // the machine may be newer than the snapshot
		if snapshot, err = s.cache.getWithAudited(ctx); err != nil {
			return d, err
		}
		keys, err = s.cache.Within(snapshot, db.LimitOf(ctx)).Find(ref)
	}
	if err != nil {
		return d, err
	}
	return s.readDetail(ctx, snapshot, keys)
}

// readDetail reads one machine's records from the database, and combines them with what snapshot knows
// about the rest of the fleet.
func (s *Service) readDetail(ctx context.Context, snapshot *status.Snapshot, keys status.Keys) (api.MachineDetail, error) {
	records, err := s.registration.MachineRecords(ctx, keys)
	if err != nil {
		return api.MachineDetail{}, err
	}
	return snapshot.Detail(keys.ID, records)
}

// readSnapshot reads the whole fleet. The caller must hold s.Building.
func (s *statusCache) readSnapshot(ctx context.Context) (*status.Snapshot, error) {
	c := s.service
	f := status.Fleet{AsOf: c.Now().UTC(), BooterSilence: api.BooterSilence, ClockStep: c.Clock.Step()}
	if err := s.readPlannerState(ctx, &f); err != nil {
		return nil, err
	}
	records, err := s.views.Read(ctx, &f)
	if err != nil {
		return nil, err
	}
	for i := range records.Nodes {
		c.MarkConnected(&records.Nodes[i])
	}
	if f.Rollouts, err = api.All(ctx, c.planning.Rollouts, api.RolloutFilter{Active: true}); err != nil {
		return nil, err
	}
	if f.Networks, err = c.netboot.NetworkUsage(ctx); err != nil {
		return nil, err
	}
	if f.Quotas, err = c.netboot.DiscoveryQuotas(ctx); err != nil {
		return nil, err
	}
	history, err := c.History.Current(ctx)
	if err != nil {
		return nil, err
	}
	f.Recovering, f.Behind = history.Active, c.Presence.Lag.Current(c.Now())
	// Check the free space on the control plane's own disks. An error is ignored here, because
	// "muster doctor" reports it.
	if disk, err := c.FullestDisk(); err == nil {
		f.DiskFull, f.DiskLow = c.IsDiskFull(), disk.Spare() < 0
	}
	if f.HeldNodes, _, err = c.delivery.CountHolds(ctx); err != nil {
		return nil, err
	}
	if f.ClockDoubt, err = c.ClockDoubt(ctx); err != nil {
		return nil, err
	}
	if f.Budget.MissedPatch, err = c.planning.MissedPatch(ctx, f.AsOf); err != nil {
		return nil, err
	}
	if f.PatchOrderObstacle, err = c.planning.PatchOrderObstacle(ctx); err != nil {
		return nil, err
	}
	key, err := c.keys.MasterKey(ctx)
	if err != nil {
		return nil, err
	}
	f.KeyExposedTo = key.Exposed()
	if f.ExposedSecrets, err = c.SecretExposures(ctx); err != nil {
		return nil, err
	}
	if f.FailedErasures, err = c.erasure.FailedErasures(ctx, f.AsOf); err != nil {
		return nil, err
	}
	if f.Conditions, err = c.hardware.FleetConditions(ctx); err != nil {
		return nil, err
	}
	if f.BurnIns, err = c.burnin.WaitingStates(ctx); err != nil {
		return nil, err
	}
	if f.Steps, err = db.Load(ctx, c.Snapshot, "reading the runs of steps", store.FindWaitingStepRuns); err != nil {
		return nil, err
	}
	if f.BMCAccounts, err = c.power.StuckAccounts(ctx); err != nil {
		return nil, err
	}
	if f.OverdueCommands, err = c.delivery.OverdueCommands(ctx, f.AsOf); err != nil {
		return nil, err
	}
	if f.UnrequestedReboots, err = c.delivery.UnrequestedReboots(ctx, f.AsOf); err != nil {
		return nil, err
	}
	if f.Drift, err = db.Load(ctx, c.Snapshot, "reading the nodes' drift", func(r *db.ReadTx) (map[string]*api.Drift, error) {
		return store.FindDrift(r)
	}); err != nil {
		return nil, err
	}
	if f.Revocations, err = c.grants.Revocations(ctx); err != nil {
		return nil, err
	}
	if f.Webhooks, err = c.webhooks.Webhooks(ctx); err != nil {
		return nil, err
	}
	if f.HookReceivers, err = c.webhooks.HookReceivers(ctx, f.AsOf); err != nil {
		return nil, err
	}
	compared, err := c.hardware.Comparison(ctx)
	if err != nil {
		return nil, err
	}
	f.Comparisons = compared.Summaries()

	// The package reports of the nodes that run muster's images show which images are outdated.
	var imageNodeReports []*api.SoftwareSummary
	for _, n := range f.Nodes {
		if n.BootSource != "" && n.Software != nil {
			imageNodeReports = append(imageNodeReports, n.Software)
		}
	}
	if f.ImageUpdates, err = c.software.CompareImages(ctx, f.Images, imageNodeReports); err != nil {
		return nil, err
	}
	return status.New(f, records), nil
}

// ImageUpdates returns the outdated packages of the image that ref names.
func (s *Service) ImageUpdates(ctx context.Context, ref string) (api.ImageUpdates, error) {
	image, err := s.images.Image(ctx, ref)
	if err != nil {
		return api.ImageUpdates{}, err
	}
	snapshot, err := s.cache.Get(ctx)
	if err != nil {
		return api.ImageUpdates{}, err
	}
	return snapshot.ImageUpdates(image.Digest), nil
}

// readStorage sets f.Storage to the full disk details of the nodes whose storage has a fault.
func (s *statusCache) readStorage(ctx context.Context, f *status.Fleet, nodes []planning.FleetNode) (err error) {
	var faulty []string
	for i := range nodes {
		n := &nodes[i]
		isDegraded := n.System.Pool != nil && n.System.Pool.Degraded()
		if isDegraded || slices.ContainsFunc(n.Disks, func(d api.NodeDisk) bool { return d.MissingSince != nil }) {
			faulty = append(faulty, n.ID)
		}
	}
	if f.Storage, err = s.service.hardware.FaultyStorage(ctx, faulty); err != nil {
		return err
	}
	for i := range nodes {
		if storage, found := f.Storage[nodes[i].ID]; found {
			storage.Pool = nodes[i].System.Pool
			f.Storage[nodes[i].ID] = storage
		}
	}
	return nil
}

// readPlannerState fills in the parts of f that come from the planner's input and from its last report.
// Health is computed from the planner's input, so that lists and plans cannot disagree about it.
func (s *statusCache) readPlannerState(ctx context.Context, f *status.Fleet) error {
	c := s.service
	s.fleet.Refresh()
	state, err := s.fleet.ReadAll(ctx, c.Now())
	if err != nil {
		return err
	}
	if f.Power, err = c.readPower(ctx); err != nil {
		return err
	}

	// Bring the nodes' connection states up to date, and evaluate health as the planner would.
	now := c.Now()
	reported := map[string][]api.PlacementHealth{} // the health results that are current, by node ID
	for i := range state.Nodes {
		n := &state.Nodes[i]
		c.Presence.FillLink(now, &n.Node)
		n.ApplyPower(f.Power[n.ServerUUID])
		if n.Link != nil && api.WhyHealthIsUnknown(n.Link, n.Health) == "" {
			reported[n.ID] = n.Health
		}
	}
	var renderer *blueprint.Renderer
	if state.Blueprint != nil {
		renderer = blueprint.NewRenderer(state.Blueprint)
	}
	in := s.fleet.BuildInput(state, renderer, now)
	f.Target = state.Blueprint
	f.Health = planner.Health(in)
	status.AddWarnings(&f.Health, f.Target, reported)

	// Collect the facts about each node, and describe each trust quorum once.
	loads, err := c.delivery.NodeLoads(ctx)
	if err != nil {
		return err
	}
	conflicts, err := c.quorums.UnassignedConflicts(ctx)
	if err != nil {
		return err
	}
	f.Nodes = make(map[string]status.NodeFacts, len(state.Nodes))
	described := map[string]bool{}
	for i := range state.Nodes {
		n := &state.Nodes[i]
		if n.State == api.NodeDecommissioned {
			continue
		}
		f.Health.Nodes[n.ID] = addReports(f.Health.Nodes[n.ID], n)
		facts := nodeFacts(n, in.Nodes[i].Disconnected, c.Presence.NewerLoad(n.ID, loads[n.ID]))
		if q := in.Nodes[i].Quorum; q == nil {
			facts.QuorumObstacle, facts.QuorumConflict = in.Nodes[i].QuorumWait, conflicts[n.ID]
		} else {
			facts.QuorumConflict = q.Node(n.ID).Conflict(q.Group)
			if !described[q.Name()] {
				described[q.Name()] = true
				f.Quorums = append(f.Quorums, q.Describe(state.QuorumPolicy, nil))
			}
		}
		f.Nodes[n.ID] = facts
	}
	if err := s.readStorage(ctx, f, state.Nodes); err != nil {
		return err
	}

	f.Budget = planner.DescribeBudget(in)
	if !state.Target.Planning {
		f.Stopped = state.Target.SetBy + ": " + state.Target.Reason
	}
	report, plannedAt := c.planning.LastPlan()
	f.PlannedAt = plannedAt.UTC()
	f.Waits, f.Notes = report.Waits, report.Notes
	// The plan report may say that planning is stopped. That line is dropped, because f.Stopped is more recent.
	refused := slices.Concat(report.Refused, planner.DescribeOwnConflicts(in))
	f.Refused = slices.DeleteFunc(refused, func(l api.PlanLine) bool { return l.Reason == api.PlanStopped })
	return nil
}

// nodeFacts returns the facts about a node, except for those about its trust quorum. load is the node's
// latest load, or nil.
func nodeFacts(n *planning.FleetNode, disconnected bool, load *api.Load) status.NodeFacts {
	facts := status.NodeFacts{
		Unreachable:     disconnected || n.Registration != api.Approved,
		Capacity:        planning.NodeCapacity(n),
		Disks:           n.Disks,
		DiskScrubs:      n.System.DiskScrubs,
		Unresponsive:    n.System.Unresponsive,
		DeliveryFailure: n.DeliveryFailure,
		BootSource:      status.BootSourceOf(n.Link, n.System.LocalBoot),
		LocalBoot:       n.System.LocalBoot,
		OS:              strings.TrimSpace(n.System.OS + " " + n.System.OSVersion),
		Software:        n.Software,
		OwnProblems:     ownProblems(n),
	}
	for _, claim := range n.Claims {
		facts.Claims = append(facts.Claims, claim.Holder)
	}
	if load != nil {
		facts.Load = new(*load)
		facts.Load.Filesystems = nil
	}
	for i := range n.Own.Resources {
		if vm := n.Own.Resources[i].VM; vm != nil {
			facts.OwnGuests = append(facts.OwnGuests, vm.Name)
		}
	}
	return facts
}
