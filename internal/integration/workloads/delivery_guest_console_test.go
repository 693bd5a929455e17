package workloads_test

import (
	"context"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/module"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/testbed"
)

// placeGuest gives the agent's node the placement p1, which runs a guest, and returns its generation.
func placeGuest(p *Server, h *Agent) int64 {
	m, err := module.Parse("test", []byte(`{"module": "web", "version": 1, "place": {"replicas": 1}, "moves": "live",
"resources": [{"vm": {"name": "a", "cpus": 1, "memory_mib": 64, "disks": [{"name": "root", "size_mib": 1}]}}]}`))
	p.OK(err)
	p.OK(ErrorOf(p.Admin.SetPlanning(p.Context(), api.PlanningChange{Reason: "the test sets the target"})))
	_, parent, err := p.Control.Planning.LoadTarget(p.Context())
	p.OK(err)
	b := ChildBlueprint(parent, "b", []string{h.Node}, []string{"p1 placed"})
	b.Modules, b.Guests = []module.Module{m}, []api.Guest{{ID: h.UUID, Module: "web", Name: "web-1", Number: 1, Placement: "p1", Node: h.Node}}
	b.Nodes[0].Generation, b.Nodes[0].Placements[0].Guest = 10, h.UUID
	p.OK(ErrorOf(p.Control.Planning.SetTargetManually(p.Context(), p.Clock(), Ada, b, api.PlanReport{Blueprint: b.ID, Done: []api.PlanLine{{Text: "done"}}}, planning.Override{})))
	for {
		a, err := h.PollLink(p, 0)
		if p.OK(err); a.Declaration != nil && a.Declaration.Generation == 10 {
			return 10
		}
	}
}

// The operator's stream reaches another replica than the input and the agent.
func TestGuestConsole(t *testing.T) {
	ForEachServerWithReplicas(t, func(p *Server) {
		ctx, cancel := context.WithTimeout(p.Context(), testbed.Patience)
		defer cancel()
		const typed, printed = "typed-root-password", "printed-by-the-guest"
		p.AddSecrets(typed, printed)
		h := NewLogAgent(p)
		generation := placeGuest(p, h)
		p.WantProblem(p.Full.OpenGuestConsole(ctx, "p1", api.SerialConsoleRequest{}, nil), api.CodeForbidden)

		other, output := p.OtherReplica().As(AdminCaller), make(chan api.SerialOutput, 10)
		open := func(r api.SerialConsoleRequest) (id string, result chan error) {
			result = make(chan error, 1)
			go func() {
				result <- other.OpenGuestConsole(ctx, "p1", r, func(out api.SerialOutput) error { output <- out; return nil })
			}()
			a, err := h.PollLink(p, generation)
			if err != nil || len(a.Logs) != 1 || a.Logs[0].Console != "a" {
				p.Fatalf("the poll returned %+v, %v", a, err)
			}
			h.MustUpload(p, api.LogUpload{ID: a.Logs[0].ID, Seq: 1, Output: []byte(printed), Typed: new(int64)})
			out := <-output
			if string(out.Data) != printed {
				p.Errorf("the console shows %q", out.Data)
			}
			return out.SessionID, result
		}
		wantEnd := func(result chan error, text string) {
			p.Helper()
			if err := <-result; !strings.Contains(err.Error(), text) {
				p.Errorf("the session ended with %v, want %q", err, text)
			}
		}
		id, first := open(api.SerialConsoleRequest{})
		p.OK(p.Control.As(AdminCaller).SendSerialInput(ctx, id, api.SerialInput{Data: []byte(typed)}))
		_, err := p.NewAgent(2).Client.LinkLogs(ctx, api.LogUpload{ID: id, Seq: 1, Typed: new(int64)})
		p.WantProblem(err, api.CodeGone)
		for _, count := range []int{0, 0, 6, 6, len(typed)} { // a lost response is repeated
			if r, err := h.Client.LinkLogs(ctx, api.LogUpload{ID: id, Seq: 1, Typed: new(int64(count))}); err != nil || string(r.Input) != typed[count:] {
				p.Errorf("after %d bytes: %q, %v", count, r.Input, err)
			}
		}

		p.WantProblem(other.OpenGuestConsole(ctx, "p1", api.SerialConsoleRequest{}, nil), api.CodeConflict)
		next, second := open(api.SerialConsoleRequest{TakeOver: true})
		_, err = h.Client.LinkLogs(ctx, api.LogUpload{ID: id, Seq: 1, Typed: new(int64)})
		p.WantProblem(err, api.CodeGone)
		wantEnd(first, "took it over")
		h.MustUpload(p, api.LogUpload{ID: next, Seq: 2, End: true})
		wantEnd(second, "stopped, restarted or moved")

		page, err := p.Admin.Audit(ctx, api.AuditFilter{Subject: "placement/p1", Search: "serial_console"})
		if err != nil || len(page.Items) != 4 {
			p.Errorf("audit entries: %+v, %v", page.Items, err)
		}
	})
}
