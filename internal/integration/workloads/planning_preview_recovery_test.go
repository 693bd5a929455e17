package workloads_test

import (
	"strings"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/recovery"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
)

// Even the drain of a node without placements needs the planner, which does not run in recovery mode.
func TestPreviewOfADrainNamesRecoveryMode(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		SetUpSite(t, s)
		SetUpNode(t, s, MachineNo(1), StartTime)
		id := Must[planning.FleetState](t)(s.Planning.NewFleetReader().ReadAll(t.Context(), StartTime)).Nodes[0].ID
		namesRecovery := func() bool {
			drain := planner.WhatIf{Event: lifecycle.Quiesce, Nodes: []string{id}}
			d := Must[planner.ChangePreview](t)(s.Planning.Preview(t.Context(), drain))
			return strings.Contains(strings.Join(d.Impact.Blocked, "\n"), "recovery mode")
		}
		if namesRecovery() {
			t.Error("the preview names recovery mode before it has begun")
		}
		if _, err := s.Recovery.EnterRecovery(t.Context(), StartTime, api.SystemCaller, recovery.Evidence{Cause: "the database was restored"}); err != nil {
			t.Fatal(err)
		}
		if !namesRecovery() {
			t.Error("the preview does not say that recovery mode blocks the drain")
		}
	})
}
