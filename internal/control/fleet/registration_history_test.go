package fleet

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/lifecycle"
)

// Moves and state history can be found by the UUID of a deleted machine.
func TestHistoryOutlivesTheRegistration(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, nodes := t.Context(), twoNodes(t, s)
		n := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, nodes[0]))
		a := s.mustSetTarget(t, childBlueprint(nil, "a", nodes, []string{"p1 placed", "p3 placed"}))
		b := s.mustSetTarget(t, childBlueprint(a, "b", nodes, []string{"p1 moving", "p3 moving"}, []string{"p2 reserved p1", "p4 reserved p3"}))
		s.mustSetTarget(t, childBlueprint(b, "c", nodes, []string{"p1 removed", "p3 placed"}, []string{"p2 placed", "p4 removed"}))
		must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, startTime.Add(time.Hour), ada, n.ID, api.ExpungeRequest{Confirm: n.Serial, Reason: "burnt"}))
		if err := s.At(startTime.Add(3*time.Hour), ada).DeleteRegistration(ctx, n.ServerUUID); err != nil {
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
			{api.MoveFilter{ServerUUID: machineNo(9).uuid}, ""},
		} {
			got := ""
			for _, v := range must[api.Page[api.MoveRecord]](t)(s.Registration.ListMoves(ctx, c.f)).Items {
				got += fmt.Sprintf("%s %s;", v.Name, v.Outcome)
			}
			if got != c.want {
				t.Errorf("%+v: %q, want %q", c.f, got, c.want)
			}
		}
		var lines []string
		for _, p := range must[[]api.Period](t)(s.Registration.RegistrationHistory(ctx, api.SwapUUID(n.ServerUUID))) {
			line := fmt.Sprintf("%s>%s", p.Event, p.State)
			if p.Reason != "" {
				line += fmt.Sprintf("(%s,%s)", p.Reason, p.Until.Sub(p.Since))
			}
			lines = append(lines, line)
		}
		if got := strings.Join(lines, " "); got != "announce>awaiting_setup approve_setup>setting_up setup_complete>approved expunge>disabled(burnt,2h0m0s) delete>" {
			t.Error(got)
		}
		_, err := s.Registration.RegistrationHistory(ctx, machineNo(9).uuid)
		wantCode(t, err, api.CodeNotFound)
	})
}

// checkHistories checks that each machine's audited history ends in its current state,
// so that no state change is missing from the audit log.
func checkHistories(t testing.TB, s *Fleet) {
	t.Helper()
	rows, err := s.ReadPool().Query(`SELECT a.subject, a.action, a.detail, COALESCE(r.state, '') FROM audit a
LEFT JOIN registrations r ON r.server_uuid = substr(a.subject, 14) WHERE a.subject LIKE 'registration/%' ORDER BY a.seq`)
	if err != nil {
		t.Fatal(err)
	}
	defer rows.Close()
	histories, states := map[string][]api.Period{}, map[string]api.RegistrationState{}
	for rows.Next() {
		var of, action, text string
		var state api.RegistrationState
		if err := rows.Scan(&of, &action, &text, &state); err != nil {
			t.Fatal(err)
		}
		states[of] = state
		histories[of] = must[[]api.Period](t)(lifecycle.Extend(histories[of], api.AuditEntry{Action: action, Detail: []byte(text)}))
	}
	if err := rows.Err(); err != nil {
		t.Fatal(err)
	}
	for of, h := range histories {
		if len(h) == 0 || h[len(h)-1].State != states[of] {
			t.Fatalf("%s is %q, but its history is %+v", of, states[of], h)
		}
	}
}
