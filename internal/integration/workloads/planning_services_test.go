package workloads_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/planner"
)

// The test takes the planner's part, and checks what is stored for it.
func TestServicesBeforeATurn(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, node := t.Context(), TwoNodes(t, s)[0]
		ExerciseLink(t, s, node)
		agent := s.At(StartTime, api.Caller{NodeID: node})
		running := []api.RunningService{{Name: "api.service"}, {Name: "manual.service", Manual: true}}
		MustSucceed(t, agent.LinkServices(ctx, api.Services{Running: running}))
		MustSucceed(t, agent.LinkHardware(ctx, api.Hardware{Foreign: []api.ForeignName{{Kind: "vm", Name: "theirs"}}, ForeignScanned: true}))

		preview := Must[planner.ChangePreview](t)(s.Preview(ctx, StartTime, planner.WhatIf{Event: planner.WhatIfReboot, Nodes: []string{node}}))
		losses := preview.Impact.Losses()
		if !slices.Equal(losses[node], []string{"manual.service", "vm:theirs"}) {
			t.Fatalf("the preview names %v", losses)
		}
		r := Must[api.Rollout](t)(s.Planning.StartReboots(ctx, StartTime, Ada, api.RebootRequest{NodeIDs: []string{node}, GiveUp: losses}))
		move := func(state api.RolloutState, step api.RebootStep, difference ...string) {
			t.Helper()
			MustSucceed(t, s.Planning.ChangeRollouts(ctx, StartTime, Ada, nil, func(_ *store.Tx, b *api.Blueprint) error {
				next := &b.Rollouts[len(b.Rollouts)-1]
				next.State, next.Nodes = state, slices.Clone(next.Nodes)
				next.Nodes[0].Step, next.Nodes[0].BootID, next.Nodes[0].Difference = step, "boot", difference
				if step == api.RebootFailed {
					next.Nodes[0].Repair = true
				}
				r, b.Reason = *next, "a step"
				return nil
			}))
		}
		saved := func() *api.Services {
			t.Helper()
			in, _, err := s.Planning.ReadInput(ctx, true)
			MustSucceed(t, err)
			for _, n := range in.Nodes {
				if n.ID == node {
					return n.Boot.Services.Before
				}
			}
			return nil
		}

		move(api.RolloutProgressing, api.RebootDraining)
		move(api.RolloutProgressing, api.RebootPending)
		running = append(running, api.RunningService{Name: "new.service"})
		MustSucceed(t, agent.LinkServices(ctx, api.Services{Running: running}))
		move(api.RolloutProgressing, api.RebootDraining)
		if before := saved(); before == nil || !slices.Equal(before.Running, running) {
			t.Fatalf("a turn that was withdrawn begins again with the services %+v", before)
		}

		MustSucceed(t, agent.LinkServices(ctx, api.Services{Failed: []string{"api.service"}}))
		move(api.RolloutProgressing, api.RebootFailed)
		move(api.RolloutProgressing, api.RebootPending)
		move(api.RolloutProgressing, api.RebootDraining)
		if before := saved(); before == nil || !slices.Equal(before.Running, running) {
			t.Fatalf("a second attempt has the services %+v", before)
		}

		move(api.RolloutHalted, api.RebootFailed, "srv.mount")
		outdated := r.Nodes[0].DifferenceCode()
		move(api.RolloutHalted, api.RebootFailed, "api.service")
		_, err := s.Planning.SaveResume(ctx, StartTime, Ada, r.ID, api.ResumeRolloutRequest{AcceptDifferences: []string{outdated}})
		WantCode(t, err, api.CodeConflict)
		accept := api.ResumeRolloutRequest{AcceptDifferences: []string{r.Nodes[0].DifferenceCode()}}
		r = Must[api.Rollout](t)(s.Planning.SaveResume(ctx, StartTime, Ada, r.ID, accept))
		if want := []string{"api.service", "manual.service", "vm:theirs"}; r.Forced || !slices.Equal(r.Nodes[0].GivenUp, want) {
			t.Errorf("after accepting: %+v", r)
		}
		if n := CountAuditEntries(t, s, store.NodeSubject(node), "give_up_workloads"); n != 2 {
			t.Errorf("the preview and the acceptance have %d audit entries", n)
		}

		move(api.RolloutProgressing, api.RebootDone)
		if before := saved(); before != nil {
			t.Errorf("a finished turn keeps %+v", before)
		}
	})
}

func TestPreviewNamesNodeWithoutReportedServices(t *testing.T) {
	s := NewFixture(t, SQLiteURL(t))
	node := TwoNodes(t, s)[0]
	ExerciseLink(t, s, node)
	preview := Must[planner.ChangePreview](t)(s.Preview(t.Context(), StartTime, planner.WhatIf{Event: planner.WhatIfReboot, Nodes: []string{node}}))
	if got := strings.Join(preview.Impact.Unchecked, "; "); !strings.Contains(got, "whose services have not been reported") {
		t.Errorf("the preview lists %q as unchecked", got)
	}
}

func TestGiveUpNamesWhatTheNodeWouldLose(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, node := t.Context(), TwoNodes(t, s)[0]
		ExerciseLink(t, s, node)
		var names []string
		var running []api.RunningService
		for i := range 100 {
			names = append(names, fmt.Sprintf("job%d.service", i))
			running = append(running, api.RunningService{Name: names[i], Manual: true})
		}
		reboot := func(names ...string) error {
			request := api.RebootRequest{NodeIDs: []string{node}, GiveUp: map[string][]string{node: names}}
			return ErrorOf(s.Planning.StartReboots(ctx, StartTime, Ada, request))
		}
		for _, invalid := range [][]string{names, {"job\x1b[2J.service"}} {
			if err := reboot(invalid...); !api.IsCode(err, api.CodeInvalid) {
				t.Errorf("giving up %d names such as %q returned %v, want %s", len(invalid), invalid[0], err, api.CodeInvalid)
			}
		}
		MustSucceed(t, s.At(StartTime, api.Caller{NodeID: node}).LinkServices(ctx, api.Services{Running: running}))
		MustSucceed(t, reboot(append(names, "stopped.service")...))
	})
}
