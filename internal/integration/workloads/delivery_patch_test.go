package workloads_test

import (
	"database/sql"
	"errors"
	"fmt"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/store"
)

// The test takes the planner's part, and checks what each step does to the nodes' commands and policies.
func TestPatchOrders(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, nodes := t.Context(), TwoNodes(t, s)
		for _, node := range nodes {
			ExerciseLink(t, s, node)
		}
		_, err := s.Planning.StartPatch(ctx, StartTime, Ada, api.PatchRequest{NodeIDs: nodes, Patch: api.Patch{Packages: []string{"--purge"}}})
		WantCode(t, err, api.CodeInvalid)
		r := Must[api.Rollout](t)(s.Planning.StartPatch(ctx, StartTime, api.SystemCaller, api.PatchRequest{NodeIDs: nodes}))
		move := func(i int, step api.RebootStep, stage api.OrderStage) {
			t.Helper()
			if err := s.Planning.ChangeRollouts(ctx, StartTime, Ada, nil, func(_ *store.Tx, b *api.Blueprint) error {
				next := &b.Rollouts[len(b.Rollouts)-1]
				next.Nodes = append([]api.RolloutNode{}, next.Nodes...)
				n := &next.Nodes[i]
				n.Step, n.Order, n.Patch.Sources = step, api.NodeOrder{ID: n.Order.ID + n.ID[len(n.ID)-4:], Stage: stage}, "debian"
				r, b.Reason = *next, "a step"
				return nil
			}); err != nil {
				t.Fatal(err)
			}
		}
		answer := func(by int, id, version string) {
			t.Helper()
			agent, versions := api.Caller{NodeID: nodes[by]}, map[string]string{"lib": version}
			MustSucceed(t, s.At(StartTime, agent).LinkPatch(ctx, api.PatchVersions{Order: id, Sources: "debian", Versions: versions}))
			report := api.OrderReport{ID: id, Phase: api.OrderFinished, Result: &api.OrderResult{Sources: "debian"}}
			MustSucceed(t, s.Planning.SaveOrderReport(ctx, StartTime, agent, "b", report))
		}
		expect := func(i int, want string) {
			t.Helper()
			d := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, nodes[i]))
			got := string(d.Policy)
			for _, c := range d.Commands {
				got += " " + string(c.Kind)
			}
			if got != want {
				t.Fatalf("node %d: got %q, want %q", i, got, want)
			}
		}

		move(0, api.RebootPreparing, api.OrderPrepare)
		answer(1, r.Nodes[0].Order.ID, "0") // it has no order
		answer(0, r.Nodes[0].Order.ID, "2")
		move(1, api.RebootPreparing, api.OrderPrepare)
		answer(1, r.Nodes[1].Order.ID, "3")
		expect(1, "in_service patch")

		move(1, api.RebootDraining, api.OrderInstall)
		expect(1, "quiesce patch_drained")
		versions := Must[map[string]string](t)(db.Load(ctx, s.Read, "test", func(from *db.ReadTx) (map[string]string, error) {
			return planning.FindVersions(from, r.Order(r.Nodes[1]))
		}))
		if got := fmt.Sprint(versions); got != "map[lib:2]" {
			t.Errorf("the node is to install %s, want the first version that was reported, 2", got)
		}
		move(1, api.RebootDraining, api.OrderInstall) // another attempt
		move(1, api.RebootRebooting, api.OrderReboot)
		expect(1, "quiesce reboot_drained")
		move(1, api.RebootFailed, "")
		expect(1, "in_service")

		// An installation that has begun keeps its node drained, although its rollout has ended.
		move(0, api.RebootInstalling, api.OrderInstall)
		ExecSQL(t, s, `UPDATE node_commands SET delivered_at = 1`)
		Must[api.Rollout](t)(s.Planning.SaveUndo(ctx, StartTime, Ada, r.ID, api.RolloutRequest{}))
		expect(0, "quiesce patch_drained")
		answer(0, r.Nodes[0].Order.ID, "2")
		expect(0, "in_service")
	})
}

// All other writers wait for this transaction.
func TestStartOfRolloutReadsNodesTogether(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		nodes := TwoNodes(t, s)
		for _, node := range nodes {
			ExerciseLink(t, s, node)
		}
		count := func(nodes []string) (statements int) {
			s.InjectFault(func(*sql.Conn, string) error { statements++; return nil })
			defer s.InjectFault(nil)
			if _, err := s.Planning.StartPatch(api.WithDryRun(t.Context()), StartTime, Ada, api.PatchRequest{NodeIDs: nodes}); !errors.Is(err, api.ErrDryRun) {
				t.Fatal(err)
			}
			return statements
		}
		if one, two := count(nodes[:1]), count(nodes); two > one+1 { // no batch has exactly two keys
			t.Errorf("%d statements for one node, and %d for two", one, two)
		}
	})
}
