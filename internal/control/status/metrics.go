package status

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strconv"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/condition"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/status"
	"muster.internal/internal/sys/metrics"
)

var (
	machinesGauge = metrics.Gauge("muster_machines",
		"Machines by the status that `muster machine ls` shows.", "status")
	registrationsGauge = metrics.Gauge("muster_registrations", "Registrations by state.", "state")
	bootRecordsGauge   = metrics.Gauge("muster_boot_records", "Boot records by state.", "state")
	nodesGauge         = metrics.Gauge("muster_nodes", "Nodes by state, without decommissioned ones.", "state")
	nodePoliciesGauge  = metrics.Gauge("muster_node_policies", "Nodes by policy, without decommissioned ones.", "policy")
	nodeLinksGauge     = metrics.Gauge("muster_node_links",
		"Nodes by whether their agent is connected to any musterd replica.", "state")
	bootSourcesGauge = metrics.Gauge("muster_node_boot_sources",
		"Nodes that run one of muster's images, by what they can boot from: "+
			"only the network, or also some or all of their pool's disks.", "source")
	clockSkewGauge = metrics.Gauge("muster_node_clock_skew_max_seconds",
		"The largest difference between the clock of a connected node and the control plane's, or 0 if it is under a minute.")
	disksGauge = metrics.Gauge("muster_disks",
		"Adopted disks by policy, without decommissioned ones. "+
			"A disk that should be in service and is absent counts as missing.", "status")
	diskHealthGauge = metrics.Gauge("muster_disk_health",
		"Adopted disks by their health, without decommissioned and expunged ones.", "condition")
	placementsGauge = metrics.Gauge("muster_placements", "Placements that have not ended, by state.", "state")
	placementHealth = metrics.Gauge("muster_placement_health", "Placements that have not ended, by health.", "health")
	overdueGauge    = metrics.Gauge("muster_placements_overdue",
		"Placements that have outlasted the deadline of their phase. At most 200 have their own series.")
	overdueSince = metrics.Gauge("muster_placement_overdue_since_timestamp_seconds",
		"When an overdue placement entered its phase.", "module", "placement", "placement_id", "phase")
	handOversGauge = metrics.Gauge("muster_hand_overs",
		"Placements that are being evacuated or forgotten, by step. Stalled ones are among muster_attention_items.", "step")
	rolloutsGauge = metrics.Gauge("muster_rollouts", "Rollouts that have not ended, by state.", "state")
	bootersGauge  = metrics.Gauge("muster_booters",
		"Booters by whether they report to the control plane. "+
			"An offline booter reports, but has no working interface or address.", "status")
	attentionGauge = metrics.Gauge("muster_attention_items",
		"Items in `muster status` that need a person, by kind.", "kind", "severity")

	conditionsGauge = metrics.Gauge("muster_conditions",
		"Faults in the hardware of machines, without those of machines that have left the fleet.",
		"source", "severity", "acknowledged")
	uncheckedGauge = metrics.Gauge("muster_unchecked_nodes",
		"Nodes that a source of conditions has not checked, or only in part, or too long ago.", "source")
	faultyGauge = metrics.Gauge("muster_faulty_nodes",
		"Nodes in service that have an unacknowledged critical condition.")
	faultyLimit = metrics.Gauge("muster_faulty_limit_nodes",
		"Faulty nodes that the planner may avoid. Any others still get new placements.")

	securityGauge = metrics.Gauge("muster_node_security_updates",
		"Nodes by whether they have pending security updates.", "pending")
	rebootGauge = metrics.Gauge("muster_node_reboot_needed",
		"Nodes by whether installed software waits for a reboot.", "needed")
	staleListsGauge = metrics.Gauge("muster_nodes_with_stale_package_lists",
		"Nodes whose package lists are three days old, or have failed to refresh for six hours.")

	comparisonGauge = metrics.Gauge("muster_machine_comparisons",
		"Nodes and machines that await approval, by how they compare with others of their model.", "verdict")

	cpuCapacity = metrics.Gauge("muster_capacity_cpus",
		"CPUs of the nodes: the total, and the parts reserved by reservoirs and allocated to placements.", "use")
	memoryCapacity = metrics.Gauge("muster_capacity_memory_bytes",
		"Memory of the nodes, divided like muster_capacity_cpus.", "use")
	poolCapacity = metrics.Gauge("muster_capacity_pool_bytes",
		"Pool space of the nodes, divided like muster_capacity_cpus.", "use")

	modulesGauge = metrics.Gauge("muster_modules",
		"Desired modules. At most 200 have their own series; those with a problem come first.")
	moduleDown = metrics.Gauge("muster_module_down",
		"1 if a module should run and has no available placement, whatever its minimum.", "module")
	moduleHealthy = metrics.Gauge("muster_module_healthy_placements", "Healthy placements of a module.", "module")
	moduleDesired = metrics.Gauge("muster_module_desired_placements", "Placements that a module asks for.", "module")
	moduleMinimum = metrics.Gauge("muster_module_minimum_placements",
		"Healthy placements that a module needs (place.minimum).", "module")
	moduleWarnings = metrics.Gauge("muster_module_warnings",
		"Distinct codes that a module's placements report about its application, by level.", "module", "level")

	quorumsGauge = metrics.Gauge("muster_quorums",
		"Trust quorums by whether they could lose another member and still unlock disks.", "status")
	lockedDisks = metrics.Gauge("muster_quorum_locked_disks",
		"Encrypted disks of connected nodes that wait for their quorum.")

	budgetLimit = metrics.Gauge("muster_budget_limit_nodes",
		"Nodes that the disruption budget allows to be unavailable at once, or 0 if there is no limit.")
	windowOpen = metrics.Gauge("muster_budget_window_open",
		"1 if a maintenance window is open, or if there are none.")
	budgetUnavailable = metrics.Gauge("muster_budget_unavailable_nodes", "Nodes that count against the disruption budget.")
	plannerEnabled    = metrics.Gauge("muster_planner_enabled", "0 if an operator has stopped planning, and otherwise 1.")
	fleetReadable     = metrics.Gauge("muster_fleet_status_up",
		"1 if the fleet's status could be read. If it is 0, the gauges that describe the fleet are absent.")
)

// maxModuleSeries limits how many modules or placements get series of their own. Their names are the only
// label values that operators choose, and so the only ones without a natural bound.
const maxModuleSeries = 200

// collectFleet exports the cached status snapshot, so a scrape of a large fleet does not
// read its nodes from the database.
func (s *Service) collectFleet(ctx context.Context, scrape metrics.Scrape) {
	snapshot, err := s.cache.Get(ctx)
	scrape.AddBool(fleetReadable, err == nil)
	if err != nil {
		s.Log.Warn("cannot read the fleet status for metrics", "error", err)
		return
	}
	fleet := snapshot.Status(api.StatusFilter{})
	states := snapshot.CountStates()
	budget := snapshot.Budget()

	// Machines, nodes and disks.
	metrics.AddCounts(scrape, machinesGauge, fleet.Machines, api.MachineStatuses...)
	metrics.AddCounts(scrape, registrationsGauge, states.Registrations, api.RegistrationStates...)
	metrics.AddCounts(scrape, bootRecordsGauge, states.BootRecords, api.BootStates...)
	metrics.AddCounts(scrape, nodesGauge, states.NodeStates, api.NodeInitializing, api.NodeInService, api.NodeQuiesced)
	metrics.AddCounts(scrape, nodePoliciesGauge, states.NodePolicies, api.NodePolicies...)
	metrics.AddCounts(scrape, nodeLinksGauge, fleet.Nodes, "connected", "disconnected")
	metrics.AddCounts(scrape, bootSourcesGauge, states.BootSources, status.BootSources...)
	software := snapshot.CountSoftware()
	metrics.AddCounts(scrape, securityGauge, software.SecurityUpdates, "yes", "no", "unknown")
	metrics.AddCounts(scrape, rebootGauge, software.RebootNeeded, "yes", "no", "unknown")
	scrape.Add(staleListsGauge, float64(software.Stale))
	metrics.AddCounts(scrape, comparisonGauge, snapshot.CountComparisons(),
		api.ComparedSame, api.ComparedDiffers, api.ComparedAccepted, api.ComparedUnchecked)
	scrape.Add(clockSkewGauge, snapshot.MaxClockSkew().Seconds())
	metrics.AddCounts(scrape, disksGauge, fleet.Disks, "in_service", "missing", "graceful_remove", "expunged")
	// This gauge needs a database query, and is left out if the query fails. The gauge muster_database_up
	// shows a failure of the database.
	if health, err := s.hardware.CountDiskHealth(ctx); err == nil {
		metrics.AddCounts(scrape, diskHealthGauge, health,
			api.DiskHealthy, api.DiskWarning, api.DiskFailing, api.DiskUnknown, api.DiskPending)
	}

	// Placements, rollouts, booters, attention items and capacity.
	metrics.AddCounts(scrape, placementsGauge, fleet.Placements, api.PlacementReserved, api.PlacementPlaced, api.PlacementMoving)
	metrics.AddCounts(scrape, placementHealth, fleet.PlacementHealth,
		api.Healthy, api.HealthPending, api.HealthStarting, api.HealthStopped, api.HealthFlapping, api.Unhealthy, api.HealthUnknown)
	overdue := snapshot.OverduePlacements()
	scrape.Add(overdueGauge, float64(len(overdue)))
	for _, p := range overdue[:min(len(overdue), maxModuleSeries)] {
		scrape.Add(overdueSince, float64(p.Progress.BeganAt.Unix()), p.Module, p.Name, p.ID, string(p.Progress.Phase))
	}
	steps := map[string]int{}
	for _, h := range snapshot.Health().HandOvers {
		steps[string(h.Step)]++
	}
	metrics.AddCounts(scrape, handOversGauge, steps, api.HandOverSteps...)
	metrics.AddCounts(scrape, rolloutsGauge, fleet.RolloutTotals,
		api.RolloutProgressing, api.RolloutStalled, api.RolloutPaused, api.RolloutHalted)
	metrics.AddCounts(scrape, bootersGauge, fleet.Booters, "running", "offline", "silent", "stopped")
	for _, kind := range api.AttentionKinds {
		scrape.Add(attentionGauge, float64(fleet.AttentionTotals[string(kind)]), string(kind), string(kind.Severity()))
	}
	capacityByUse := map[string]module.Capacity{
		"total": fleet.Capacity.Total, "reserved": fleet.Capacity.Reserved, "allocated": fleet.Capacity.Allocated,
	}
	for use, amount := range capacityByUse {
		scrape.Add(cpuCapacity, float64(amount.CPUMillis)/1000, use)
		scrape.Add(memoryCapacity, float64(amount.MemoryMiB)*(1<<20), use)
		scrape.Add(poolCapacity, float64(amount.DiskMiB)*(1<<20), use)
	}

	// Modules.
	scrape.Add(modulesGauge, float64(len(fleet.Modules)))
	warnings := map[string]map[api.WarningLevel]int{}
	for _, w := range snapshot.Health().Warnings {
		if warnings[w.Module] == nil {
			warnings[w.Module] = map[api.WarningLevel]int{}
		}
		warnings[w.Module][w.Level]++
	}
	for _, name := range exportedModules(fleet.Modules, warnings) {
		for _, level := range []api.WarningLevel{api.LevelWarning, api.LevelError} {
			scrape.Add(moduleWarnings, float64(warnings[name][level]), name, string(level))
		}
		m := fleet.Modules[name]
		scrape.AddBool(moduleDown, m.Down, name)
		scrape.Add(moduleHealthy, float64(m.Healthy), name)
		scrape.Add(moduleDesired, float64(m.Desired), name)
		scrape.Add(moduleMinimum, float64(m.Minimum), name)
	}

	// Hardware faults, trust quorums and the disruption budget.
	addConditionCounts(scrape, snapshot.Conditions())
	if checked, err := s.hardware.CountCheckedNodes(ctx); err == nil {
		for _, source := range api.ConditionSources {
			if condition.AppliesToAll(source) {
				scrape.Add(uncheckedGauge, float64(max(display.Total(fleet.Nodes)-checked[source], 0)), string(source))
			}
		}
	}
	scrape.Add(faultyGauge, float64(len(budget.Faulty)))
	scrape.Add(faultyLimit, float64(budget.FaultyLimit))
	addQuorumCounts(scrape, snapshot.Quorums())
	scrape.Add(budgetLimit, float64(budget.Limit))
	scrape.Add(budgetUnavailable, float64(len(budget.Unavailable)))
	scrape.AddBool(windowOpen, !budget.Window.Closed)
	scrape.AddBool(plannerEnabled, fleet.AttentionTotals[string(api.AttentionPlanningStopped)] == 0)
}

// addConditionCounts exports the number of hardware faults for every combination of source, severity and
// acknowledgement, including the combinations that have none.
func addConditionCounts(s metrics.Scrape, byMachine map[string][]api.Condition) {
	counts := map[[3]string]int{}
	for _, all := range byMachine {
		for _, c := range all {
			counts[[3]string{string(c.Source), string(c.Severity), strconv.FormatBool(c.Acknowledged != nil)}]++
		}
	}
	for _, source := range api.ConditionSources {
		for _, severity := range api.ConditionSeverities {
			for _, acknowledged := range []string{"false", "true"} {
				labels := [3]string{string(source), string(severity), acknowledged}
				s.Add(conditionsGauge, float64(counts[labels]), labels[:]...)
			}
		}
	}
}

// addQuorumCounts exports the number of trust quorums (groups of nodes that jointly unlock their encrypted
// disks) by status, and the number of disks that are still locked. A quorum's margin is the number of
// members that it could lose and still unlock disks.
func addQuorumCounts(s metrics.Scrape, all []api.Quorum) {
	counts, locked := map[string]int{}, 0
	for i := range all {
		q, status := &all[i], "healthy"
		switch {
		case q.Epoch == 0:
			status = "forming"
		case !q.HasMargin():
			status = "standalone"
		case q.Margin < 0:
			status = "below_threshold"
		case q.Margin == 0:
			status = "no_margin"
		}
		counts[status]++
		locked += q.LockedDisks()
	}
	metrics.AddCounts(s, quorumsGauge, counts, "forming", "standalone", "healthy", "no_margin", "below_threshold")
	s.Add(lockedDisks, float64(locked))
}

// exportedModules returns the names of up to maxModuleSeries modules. Modules that are down, have fewer healthy
// placements than their minimum, or have warnings come first, so that the limit does not drop the series
// on which an alert would fire.
func exportedModules(all map[string]api.ModuleStatus, warnings map[string]map[api.WarningLevel]int) []string {
	rank := func(name string) int {
		switch m := all[name]; {
		case m.Down, m.Healthy < m.Minimum, warnings[name][api.LevelError] > 0:
			return 0
		case warnings[name] != nil:
			return 1
		}
		return 2
	}
	names := slices.SortedFunc(maps.Keys(all), func(a, b string) int { return cmp.Or(rank(a)-rank(b), cmp.Compare(a, b)) })
	return names[:min(len(names), maxModuleSeries)]
}
