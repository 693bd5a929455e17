package cli

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
)

const (
	// booterSilentAfter is how long a running booter can go without reporting.
	booterSilentAfter = 45 * time.Second
	// maxItemsPerKind limits the table, so that one outage does not hide other problems.
	maxItemsPerKind = 10
)

// A fleetStatus is the result of "muster status". The maps count objects by state.
type fleetStatus struct {
	Machines   map[string]int  `json:"machines"`
	Nodes      map[string]int  `json:"nodes"`
	Placements map[string]int  `json:"placements"`
	Booters    map[string]int  `json:"booters"`
	Attention  []attentionItem `json:"attention"`
}

// An attentionItem is a problem or a decision that needs a person.
type attentionItem struct {
	Kind    string `json:"kind"`
	Subject string `json:"subject"`
	Message string `json:"message"`
	Command string `json:"command"` // what to run next
}

func (s *fleetStatus) addItem(kind, subject, message, command string) {
	s.Attention = append(s.Attention, attentionItem{kind, subject, message, "muster " + command})
}

func (a *app) statusCmd() *cobra.Command {
	return &cobra.Command{
		Use:   "status",
		Short: "Summarize the fleet and list what needs attention",
		Long: `Summarize the fleet and list what needs a person, each item with the command to run
next: machines that await approval, failed setups, identity conflicts, disconnected
nodes, failed applies, missing disks, degraded pools, modules that are unhealthy, below
their minimum or unplaceable, halted, stalled or paused rollouts, paused planning, and
booters that are silent or report errors.

The exit code is 0 whenever the status could be read. A read-only key is enough.`,
		Example: `  muster status
  muster status --watch
  muster status -o json | jq -e '.attention == []'`,
		Args: exactArgs(),
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			s := &fleetStatus{Machines: map[string]int{}, Nodes: map[string]int{}, Placements: map[string]int{}, Booters: map[string]int{}, Attention: []attentionItem{}}
			if err := s.collect(c.Context(), f, a.now()); err != nil {
				return err
			}
			return a.printResult(s, func(w io.Writer) { a.printFleetStatus(w, s) })
		}),
	}
}

// collect fills s from the control plane.
func (s *fleetStatus) collect(ctx context.Context, f api.Fleet, now time.Time) error {
	if err := s.checkBooters(ctx, f, now); err != nil {
		return err
	}
	views, err := listMachineViews(ctx, f)
	if err != nil {
		return err
	}
	var nodes []api.Node
	for _, v := range views {
		s.checkMachine(v)
		if v.Node != nil && v.Node.State != api.NodeDecommissioned {
			nodes = append(nodes, *v.Node)
		}
	}
	health, err := f.FleetHealth(ctx)
	if err != nil {
		return err
	}
	s.checkModules(health)
	if err := s.checkNodes(ctx, f, nodes, health); err != nil {
		return err
	}
	if err := s.checkRollouts(ctx, f); err != nil {
		return err
	}
	return s.checkPlan(ctx, f, nodes)
}

func (s *fleetStatus) checkRollouts(ctx context.Context, f api.Fleet) error {
	active, err := f.Rollouts(ctx, api.RolloutFilter{Active: true})
	for _, r := range active {
		if r.State != api.RolloutProgressing {
			s.addItem("rollout_"+string(r.State), r.Title(), string(r.State)+": "+r.Reason, "rollout status "+rolloutRef(r))
		}
	}
	return err
}

func (s *fleetStatus) checkBooters(ctx context.Context, f api.Fleet, now time.Time) error {
	booters, err := f.Booters(ctx)
	if err != nil {
		return err
	}
	for _, b := range booters {
		state := "running"
		switch {
		case b.Stopped:
			state = "stopped"
		case now.Sub(valueOrZero(b.LastSeen)) > booterSilentAfter:
			state = "silent"
		}
		s.Booters[state]++
		if state != "running" {
			s.addItem("booter_down", "booter "+b.Booter, state+"; machines that depend on it cannot boot", "booter ls")
			continue
		}
		for _, e := range b.Errors {
			s.addItem("booter_error", "booter "+b.Booter, e, "booter ls")
		}
		for _, other := range b.ConflictingServers() {
			s.addItem("booter_error", "booter "+b.Booter, "another DHCP server, "+other.Address+", answers on its network", "booter ls")
		}
		for _, loop := range b.Loops {
			s.addItem("boot_loop", "machine "+loop.MAC, "stuck in a boot loop", "boot explain "+loop.MAC)
		}
	}
	policy, err := f.BootPolicy(ctx)
	if err == nil && len(booters) > 0 && policy.EnrollmentImage == nil {
		s.addItem("no_enrollment_image", "boot policy", "no enrollment image is set, so new machines cannot boot", "policy set --enrollment-image IMAGE")
	}
	return err
}

func (s *fleetStatus) checkMachine(v machineView) {
	s.Machines[v.Status]++
	subject, r := "machine "+v.Name, v.registration()
	switch m := v.evidence(); {
	case m.State == api.MachineConflict:
		s.addItem("conflict", subject, "identity conflict: "+firstNonEmpty(m.Reason, m.Case), "machine show "+m.ID)
	case r.State == api.Pending:
		s.addItem("awaiting_approval", subject, "awaiting approval with the claim code on its console", "registration approve CODE")
	case r.State != api.AwaitingSetup:
	case r.LastSetupError != "":
		s.addItem("setup_failed", subject, "setup failed: "+r.LastSetupError, "registration log "+machineRef(r))
	case r.DisconnectReason != "":
		s.addItem("awaiting_approval", subject, "awaiting setup, but disconnected: "+r.DisconnectReason, "explain machine "+machineRef(r))
	default:
		s.addItem("awaiting_approval", subject, "awaiting approval of its setup", "registration approve-setup "+machineRef(r))
	}
}

// commandArgument returns a name for n that is safe to paste into a shell.
func commandArgument(n api.Node) string {
	if n.Hostname != "" && strings.Trim(n.Hostname, "abcdefghijklmnopqrstuvwxyz0123456789-.") == "" && n.Hostname[0] != '-' {
		return n.Hostname
	}
	return n.ID
}

func (s *fleetStatus) checkModules(health api.FleetHealth) {
	for _, name := range sortedKeys(health.Modules) {
		if m := health.Modules[name]; m.Healthy < m.Minimum {
			s.addItem("below_minimum", "module "+name, fmt.Sprintf("below its minimum of %d: %d of %d placements healthy", m.Minimum, m.Healthy, m.Desired), "placement ls --module "+name)
		}
	}
}

// checkNodes checks the nodes that are not decommissioned.
func (s *fleetStatus) checkNodes(ctx context.Context, f api.Fleet, nodes []api.Node, health api.FleetHealth) error {
	placements, err := allPlacements(ctx, f, api.PlacementFilter{})
	if err != nil {
		return err
	}
	placementsOn := map[string][]api.PlacementRecord{}
	for _, p := range placements {
		s.Placements[string(p.State)]++
		placementsOn[p.NodeID] = append(placementsOn[p.NodeID], p)
	}
	disks, err := f.Disks(ctx)
	if err != nil {
		return err
	}
	for _, d := range disks {
		if d.MissingSince != nil && d.State == api.DiskInService && d.Policy == api.DiskPolicyInService {
			s.addItem("disk_missing", "disk "+firstNonEmpty(d.Disk.Serial, d.ID), "no longer visible to its node", "explain disk "+d.ID)
		}
	}

	for _, n := range nodes {
		name := commandArgument(n)
		state := "disconnected"
		switch {
		case n.Policy == api.PolicyExpunged:
			continue
		case n.Held != "":
			s.addItem("node_disconnected", "node "+name, "receives no updates because its registration is "+string(n.Held), "explain machine "+n.ServerUUID)
		case n.Link == nil:
			s.addItem("node_disconnected", "node "+name, "its agent has never connected", "explain node "+name)
		case !n.Link.Linked && n.State == api.NodeQuiesced: // a quiesced node may be disconnected for maintenance
		case !n.Link.Linked:
			s.addItem("node_disconnected", "node "+name, "disconnected since "+n.Link.LastLinked.UTC().Format(time.DateTime)+" UTC", "explain node "+name)
		default:
			state = "connected"
			s.checkConnectedNode(n, placementsOn[n.ID], health)
		}
		s.Nodes[state]++
	}
	return nil
}

func (s *fleetStatus) checkConnectedNode(n api.Node, placements []api.PlacementRecord, health api.FleetHealth) {
	name, status := commandArgument(n), health.Nodes[n.ID]
	switch {
	case status.RevertedGeneration != 0:
		s.addItem("apply_failed", "node "+name, fmt.Sprintf("reverted generation %d because it was not confirmed", status.RevertedGeneration), "node report "+name)
	case status.Outcome != "" && applyFailure(name, status.Outcome) != nil:
		message := "last apply: " + string(status.Outcome)
		if status.Cause != "" {
			message += " (" + string(status.Cause) + ")"
		}
		s.addItem("apply_failed", "node "+name, message, "node report "+name)
	}
	if status.Pool != "" && status.Pool != "healthy" {
		s.addItem("pool_unhealthy", "node "+name, "its pool is "+status.Pool, "node inventory --profile "+name)
	}
	if n.State == api.NodeQuiesced {
		return
	}
	if status.AgentOutdated {
		s.addItem("agent_outdated", "node "+name, "its health reports name no generation, so its placements do not count as available; update muster-host", "node show "+name)
	}
	for _, p := range placements {
		if h := health.Placements[p.ID]; h.Health == api.Unhealthy {
			s.addItem("placement_unhealthy", "module "+p.Module, fmt.Sprintf("unhealthy on %s: %s", name, firstNonEmpty(h.Reason, "no response")), "explain placement "+firstNonEmpty(p.Name, p.ID))
		}
	}
}

func (s *fleetStatus) checkPlan(ctx context.Context, f api.Fleet, nodes []api.Node) error {
	plan, err := f.Plan(ctx, api.WhatIf{})
	if err != nil {
		return err
	}
	if plan.Stopped != "" {
		s.addItem("planning_stopped", "planner", "stopped by "+plan.Stopped, "blueprint enable")
	}
	for _, l := range plan.Report.Refused {
		if slices.ContainsFunc(s.Attention, func(i attentionItem) bool {
			return i.Kind == "rollout_halted" && strings.Contains(l.Text, i.Subject+" is halted")
		}) {
			continue
		}
		subject := "planner"
		if l.Module != "" {
			subject = "module " + l.Module
		}
		s.addItem("plan_refused", subject, l.Text, "plan")
	}
	waits := map[string]string{}
	for _, l := range plan.Report.Waits {
		waits[l.Node] = firstNonEmpty(waits[l.Node], l.Text)
	}
	for _, n := range nodes {
		draining := n.Policy == api.PolicyQuiesce && n.State != api.NodeQuiesced || n.Policy == api.PolicyGracefulRemove
		if name := commandArgument(n); draining && waits[n.ID] != "" {
			s.addItem("drain_waiting", "node "+name, waits[n.ID], "explain node "+name)
		}
	}
	for _, d := range plan.DeliveryFailures {
		s.addItem("delivery_failed", "node "+d.NodeID, "cannot deliver its declaration: "+d.Error, "explain node "+d.NodeID)
	}
	return nil
}

func (a *app) printFleetStatus(w io.Writer, s *fleetStatus) {
	a.printFields(w, "machines", formatStateCounts(s.Machines), "nodes", formatStateCounts(s.Nodes), "placements", formatStateCounts(s.Placements), "booters", formatStateCounts(s.Booters))
	if len(s.Attention) == 0 {
		fmt.Fprintf(w, "\n%s\n", a.colorize(green, "Nothing needs attention."))
		return
	}
	fmt.Fprintf(w, "\n%s\n", a.colorize(yellow, fmt.Sprintf("Needs attention (%d):", len(s.Attention))))
	printed, hidden := map[string]int{}, 0
	for _, item := range s.Attention {
		if printed[item.Kind]++; printed[item.Kind] > maxItemsPerKind && a.output != "wide" {
			hidden++
			continue
		}
		fmt.Fprintf(w, "  %s: %s\n      %s\n", a.colorize(bold, sanitize(item.Subject)), sanitize(item.Message), sanitize(item.Command))
	}
	if hidden > 0 {
		fmt.Fprintf(w, "  and %d more; use -o wide to list them all\n", hidden)
	}
}

// formatStateCounts returns text such as "3 (1 pending, 2 in_service)".
func formatStateCounts(counts map[string]int) string {
	total := 0
	var parts []string
	for _, state := range sortedKeys(counts) {
		total += counts[state]
		parts = append(parts, fmt.Sprintf("%d %s", counts[state], sanitize(state)))
	}
	if total == 0 {
		return "0"
	}
	return fmt.Sprintf("%d (%s)", total, strings.Join(parts, ", "))
}
