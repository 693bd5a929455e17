package status

import (
	"cmp"
	"context"
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/inventory"
)

func (s *Service) FleetHealth(ctx context.Context) (api.FleetHealth, error) {
	snapshot, err := s.cache.Get(ctx)
	if err != nil {
		return api.FleetHealth{}, err
	}
	return snapshot.Health(), nil
}

// addReports returns s with a summary of the node's last apply and storage pool.
func addReports(s api.NodeStatus, n *planning.FleetNode) api.NodeStatus {
	if pool := n.System.Pool; pool != nil {
		status, reasons := pool.Assess()
		s.Pool = pool.Health()
		s.PoolNeedsAttention = status != inventory.PoolHealthy || reasons != ""
		if pool.Scrub != (api.Scrub{}) {
			s.Scrub = &pool.Scrub
		}
	}
	r := n.Report
	if r == nil {
		return s
	}
	s.Outcome, s.AgentRollback = r.OutcomeSoFar(), r.AgentRollback
	s.Reverted = explain.Reverts(r.Reverts)
	if n.OwnReverted && s.Reverted == "" {
		// The agent has reverted a change to the resources that are declared directly on the node. Later
		// declarations no longer contain that change, so the agent has stopped reporting the revert.
		s.Reverted = "reverted the change to its own resources"
	}
	succeeded := s.Outcome == resource.OutcomeOK || s.Outcome == resource.OutcomeChanged
	for _, l := range r.Lines {
		if l.Withheld && s.Withheld == "" {
			s.Withheld = l.Ref
		}
		if l.RecurringDrift && s.RecurringDrift == "" {
			s.RecurringDrift = l.Ref
		}
		if l.CanGiveUp && s.Unreleased == "" {
			s.Unreleased = l.Ref
		}
		if l.Outcome == resource.OutcomeFailed {
			s.FailedResources++
		}
		if l.JobSince != nil && len(s.Jobs) < api.MaxNodeJobs {
			s.Jobs = append(s.Jobs, api.Job{Ref: l.Ref, Text: l.Reason, Since: *l.JobSince})
		}
		isCause := !succeeded && l.Outcome == s.Outcome && !l.IsPending()
		if isCause && s.Cause == "" {
			s.Cause = l.Ref
		}
	}
	return s
}

// ownProblems returns the reason for each unhealthy workload or failing health check that is declared
// directly on the node. It ignores the placements of modules.
func ownProblems(n *planning.FleetNode) (all []string) {
	for _, h := range n.Health {
		if h.Healthy {
			continue
		}
		isOwn := h.ID == resource.OwnPart && len(blueprint.Own(n.Own.Resources).Running()) > 0
		isChecked := slices.ContainsFunc(n.Own.Checks, func(c resource.Check) bool { return c.ID == h.ID })
		if isOwn || isChecked || n.Own.WorkloadOf(h.ID) != nil {
			all = append(all, cmp.Or(h.Reason, "no response"))
		}
	}
	return all
}
