package rolloutcmd

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
)

// maxNodesWithEvidence limits how many failed nodes have their logs shown.
const maxNodesWithEvidence = 3

// replicaClockSkew is how much later than a rollback its cause may seem to have been reported, because
// different replicas of musterd may have recorded the two.
const replicaClockSkew = 2 * time.Second

// printEvidence prints the last log lines of the units that have halted or rolled back a rollout. A rollout
// does not store them, because not everybody who may see it may read logs. Whatever cannot be read is left out:
// the rollout's own error matters more, and names the units.
func printEvidence(ctx context.Context, a *cmdutil.App, f api.Fleet, d api.RolloutDetail) {
	if d.State != api.RolloutHalted {
		printRollbackEvidence(ctx, a, f, d.Rollout)
		return
	}
	var failed []api.RolloutNode
	for _, n := range d.Nodes {
		if n.Step == api.RebootFailed {
			failed = append(failed, n)
		}
	}
	for _, p := range d.Placements {
		isListed := slices.ContainsFunc(failed, func(n api.RolloutNode) bool { return n.ID == p.NodeID })
		if p.Progress == api.ProgressUnhealthy && !isListed {
			failed = append(failed, api.RolloutNode{ID: p.NodeID, Title: p.Node})
		}
	}
	for _, n := range failed[:min(len(failed), maxNodesWithEvidence)] {
		for _, unit := range n.FailedUnits {
			cmdutil.PrintLogExcerpt(a.Stderr, unit+" on "+n.Title, readLastLines(ctx, f, n.ID, unit))
		}
		latest, err := f.NodeReport(ctx, n.ID)
		if err != nil {
			continue
		}
		for _, l := range latest.Report.Lines {
			if !slices.Contains(n.FailedUnits, l.Ref.Key()) {
				cmdutil.PrintLogExcerpt(a.Stderr, string(l.Ref)+" on "+n.Title, l.Log)
			}
		}
	}
}

// printRollbackEvidence prints the log lines of the failure for which the planner has rolled r back, if it has.
// The node runs the old version by now, so these are the last lines that it reported before the rollback.
func printRollbackEvidence(ctx context.Context, a *cmdutil.App, f api.Fleet, r api.Rollout) {
	if r.FailedPlacement == "" {
		return
	}
	p, err := f.Placement(ctx, r.FailedPlacement)
	if err != nil {
		return
	}
	report, err := f.NodeReport(ctx, p.NodeID)
	if err != nil {
		return
	}
	var lines []string
	for _, log := range report.FailureLogs {
		if log.Subject != p.ID && !strings.Contains(r.Reason, log.Subject) {
			continue // it is about neither the placement nor the resource that failed
		}
		limit := r.ProgressAt
		if lines == nil {
			limit = limit.Add(replicaClockSkew)
		}
		if !log.ReportedAt.Before(r.StartedAt) && !log.ReportedAt.After(limit) {
			lines = log.Lines
		}
	}
	cmdutil.PrintLogExcerpt(a.Stderr, p.Name+" on "+cmp.Or(p.Hostname, p.NodeID), lines)
}

// isAboutToHalt reports whether the planner's next blueprint halts the rollout. Only that blueprint names
// the failed units, so a wait goes on until it is stored.
func isAboutToHalt(d api.RolloutDetail) bool {
	return slices.ContainsFunc(d.Refused, func(l api.PlanLine) bool { return l.Reason == api.PlanRolloutHalted && l.Rollout == d.ID })
}

// readLastLines returns the last log lines of a unit on a node, or nil if they cannot be read.
func readLastLines(ctx context.Context, f api.Fleet, nodeID, unit string) (lines []string) {
	ctx, cancel := context.WithTimeout(ctx, api.LogSilence)
	defer cancel()
	err := f.NodeLogs(ctx, nodeID, api.LogQuery{Unit: unit, Tail: api.MaxLogExcerptLines}, func(b api.LogBatch) error {
		for _, l := range b.Lines {
			lines = append(lines, l.Source+": "+l.Message)
		}
		return nil
	})
	if err != nil {
		return nil
	}
	return api.SanitizeLogExcerpt(lines)
}
