package control_test

import (
	"context"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/power"
	"muster.internal/internal/sim/ipmisim"
)

type serialReader struct {
	id     string
	output chan api.SerialOutput
	result chan error
	leave  context.CancelFunc
}

func (p *testServer) openSerial(from api.SerialConsoleService, machine string, request api.SerialConsoleRequest) *serialReader {
	p.Helper()
	ctx, leave := context.WithTimeout(p.Context(), 2*time.Minute)
	p.Cleanup(leave)
	r := &serialReader{output: make(chan api.SerialOutput, 1000), result: make(chan error, 1), leave: leave}
	go func() {
		defer close(r.output)
		r.result <- from.OpenSerialConsole(ctx, machine, request, func(out api.SerialOutput) error {
			r.output <- out
			return nil
		})
	}()
	if r.id = (<-r.output).SessionID; r.id == "" {
		p.Fatal(<-r.result)
	}
	return r
}

func (r *serialReader) expect(p *testServer, want string) {
	p.Helper()
	got := ""
	for out := range r.output {
		if got += string(out.Data); len(got) >= len(want) {
			break
		}
	}
	if got != want {
		p.Fatalf("the console shows %q, want %q", got, want)
	}
}

func (r *serialReader) expectEnd(p *testServer, code api.Code, text string) {
	p.Helper()
	if got := p.wantProblem(<-r.result, code); !strings.Contains(got.Error(), text) {
		p.Errorf("got %q, want %q", got, text)
	}
}

func TestSerialConsole(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx, machine := p.Context(), ipmisim.AddMachine(p, p.admin, "web1")
		const typed = "typed-root-password"
		p.addSecrets(typed, strings.ToUpper(typed))
		for _, c := range []api.SerialConsoleService{p.full, p.newKeyClient(api.ScopeReadOnly)} {
			p.wantProblem(c.OpenSerialConsole(ctx, machine, api.SerialConsoleRequest{}, nil), api.CodeForbidden)
		}

		// Input reaches another replica than the one that holds the session.
		other := p.otherReplica().As(adminCaller)
		first := p.openSerial(other, machine, api.SerialConsoleRequest{})
		send := func(offset int64, data string) error {
			return p.c.As(adminCaller).SendSerialInput(ctx, first.id, api.SerialInput{Offset: offset, Data: []byte(data)})
		}
		p.ok(send(0, "ab"))
		p.ok(send(0, "ab"))
		p.wantProblem(send(3, "x"), api.CodeConflict)
		p.wantProblem(p.admin.SendSerialInput(ctx, first.id, api.SerialInput{Offset: 2, Data: []byte("x")}), api.CodeForbidden)
		p.ok(send(2, typed))
		first.expect(p, "AB"+strings.ToUpper(typed))

		p.wantProblem(p.admin.OpenSerialConsole(ctx, machine, api.SerialConsoleRequest{}, nil), api.CodeConflict)
		second := p.openSerial(p.admin, machine, api.SerialConsoleRequest{TakeOver: true})
		first.expectEnd(p, api.CodeGone, "took it over")
		p.ok(p.admin.SendSerialInput(ctx, second.id, api.SerialInput{Data: []byte("c")}))
		second.expect(p, "C")

		p.ok(p.admin.Logout(ctx))
		second.expectEnd(p, api.CodeUnauthenticated, "")

		idle := p.openSerial(other, machine, api.SerialConsoleRequest{})
		p.advance(api.SerialIdleTimeout)
		idle.expectEnd(p, api.CodeGone, "without input")

		last := p.openSerial(other, machine, api.SerialConsoleRequest{})
		p.ok(p.c.As(adminCaller).RemoveBMC(ctx, machine))
		last.expectEnd(p, api.CodeGone, "was removed")

		p.login()
		page, err := p.admin.Audit(ctx, api.AuditFilter{Subject: "power/" + machine})
		p.ok(err)
		counts := map[string]int{}
		for _, e := range page.Items {
			counts[e.Action]++
		}
		if counts[power.ActionOpenConsole] != 4 || counts[power.ActionCloseConsole] != 4 {
			p.Errorf("audit entries: %v", counts)
		}
	})
}
