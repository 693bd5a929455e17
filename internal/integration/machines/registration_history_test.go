package machines_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/db"
)

// Moves and state history can be found by the UUID of a deleted machine.
func TestHistoryOutlivesTheRegistration(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, nodes := t.Context(), TwoNodes(t, s)
		n := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, nodes[0]))
		a := s.MustSetTarget(t, ChildBlueprint(nil, "a", nodes, []string{"p1 placed", "p3 placed"}))
		b := s.MustSetTarget(t, ChildBlueprint(a, "b", nodes, []string{"p1 moving", "p3 moving"}, []string{"p2 reserved p1", "p4 reserved p3"}))
		s.MustSetTarget(t, ChildBlueprint(b, "c", nodes, []string{"p1 removed", "p3 placed"}, []string{"p2 placed", "p4 removed"}))
		Must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, StartTime.Add(time.Hour), Ada, n.ID, api.ExpungeRequest{Confirm: n.Serial, Reason: "burnt"}))
		if err := s.At(StartTime.Add(3*time.Hour), Ada).DeleteRegistration(ctx, n.ServerUUID, n.ServerUUID); err != nil {
			t.Fatal(err)
		}
		const first, second = "web-p1 done;", "web-p3 cancelled;"
		for _, c := range []struct {
			f    api.MoveFilter
			want string
		}{
			{api.MoveFilter{}, first + second},
			{api.MoveFilter{Node: nodes[0]}, first + second},
			{api.MoveFilter{Node: nodes[1], Paging: api.Paging{After: db.EncodeCursor("moves/list", "p2")}}, second},
			{api.MoveFilter{ServerUUID: n.ServerUUID, Paging: api.Paging{Limit: 1}}, first},
			{api.MoveFilter{ServerUUID: api.SwapUUID(n.ServerUUID), Node: nodes[1]}, first + second},
			{api.MoveFilter{ServerUUID: n.ServerUUID, Node: "another"}, ""},
			{api.MoveFilter{ServerUUID: MachineNo(9).UUID}, ""},
		} {
			got := ""
			for _, v := range Must[api.Page[api.MoveRecord]](t)(s.Registration.ListMoves(ctx, c.f)).Items {
				got += fmt.Sprintf("%s %s;", v.Name, v.Outcome)
			}
			if got != c.want {
				t.Errorf("%+v: %q, want %q", c.f, got, c.want)
			}
		}
		var lines []string
		for _, p := range Must[[]api.Period](t)(s.Registration.StateHistory(ctx, api.SwapUUID(n.ServerUUID))) {
			line := fmt.Sprintf("%s>%s", p.Event, p.State)
			if p.Reason != "" {
				line += fmt.Sprintf("(%s,%s)", p.Reason, p.Until.Sub(p.Since))
			}
			lines = append(lines, line)
		}
		if got := strings.Join(lines, " "); got != "announce>awaiting_setup approve_setup>setting_up setup_complete>approved expunge>disabled(burnt,2h0m0s) delete>" {
			t.Error(got)
		}
		_, err := s.Registration.StateHistory(ctx, MachineNo(9).UUID)
		WantCode(t, err, api.CodeNotFound)
	})
}
