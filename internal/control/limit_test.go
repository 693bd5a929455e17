package control_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// Whatever a caller repeats, the audit log grows by one burst and then slowly.
func TestRepeatedChangesDoNotFillTheAuditLog(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	ctx, h, waiting := p.Context(), p.newAgent(1), p.newBareMachine(2)
	waiting.readyForApproval()
	p.declare(h.node, "generation 1")
	count := func(kind string) (n int, last api.AuditEntry) {
		all, err := api.All(ctx, p.admin.Audit, api.AuditFilter{Kind: kind})
		p.ok(err)
		if len(all) > 0 {
			last = all[len(all)-1]
		}
		return len(all), last
	}
	for _, c := range []struct {
		kind    string
		refused bool // otherwise the state is stored, and only the entry is left out
		repeat  func(i int) error
	}{
		{"registration.announce", true, func(int) error {
			waiting.boot()
			_, err := waiting.announce()
			return err
		}},
		{"node.apply_failed", false, func(i int) error {
			return h.c.LinkReport(ctx, resource.Report{Generation: 1, Finished: p.clock(), Outcome: resource.OutcomeFailed, Lines: []resource.Line{{Ref: resource.Ref(fmt.Sprint("file:/", i%2)), Outcome: resource.OutcomeFailed}}})
		}},
		{"node.agent_rolled_back", false, func(int) error {
			return h.c.LinkReport(ctx, resource.Report{Generation: 1, Finished: p.clock(), Outcome: resource.OutcomeOK, AgentRollback: &resource.AgentRollback{Reason: "again", At: p.clock()}})
		}},
		{"booter.second_dhcp_server", false, func(i int) error {
			return p.booter.ReportBooter(ctx, api.BooterStatus{Booter: "b1", OtherServers: []api.OtherDHCPServer{{Address: fmt.Sprint("10.77.0.", 8+i%2), Differs: 1}}})
		}},
		{"node.sign_certificate", true, func(int) error {
			_, err := h.c.LinkCertificate(ctx, api.CertificateRequest{CSR: h.csr(p)})
			return err
		}},
		{"registration.register", true, func(int) error {
			_, err := p.anonymous.Register(ctx, api.RegisterRequest{ServerUUID: testUUID(9), Sysinfo: testSysinfo(9)})
			return err
		}},
	} {
		before, _ := count(c.kind)
		var err error
		for i := range 115 {
			p.advance(time.Second / 2) // within the limit on reports
			err = c.repeat(i)
		}
		if after, _ := count(c.kind); after-before < 90 || after-before > 101 || api.IsCode(err, api.CodeTooMany) != c.refused || !c.refused && err != nil {
			t.Errorf("%s: %d entries, and finally %v", c.kind, after-before, err)
		}
		p.advance(time.Minute)
		p.ok(c.repeat(115))
		if _, last := count(c.kind); !c.refused && !strings.Contains(string(last.Detail), `"omitted":1`) {
			t.Errorf("%s: the next entry does not count those left out: %s", c.kind, last.Detail)
		}
	}
}

func TestKnownDeviceLogsInBesideGuesser(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	ctx, right := p.Context(), api.Login{Name: "ada", Password: "correct horse battery"}
	_, err := p.admin.CreateOperator(ctx, api.CreateOperatorRequest{Name: right.Name, Role: api.Viewer, Password: right.Password})
	p.ok(err)
	token, err := p.anonymous.Login(ctx, right)
	p.ok(err)
	login := func(password, device string) error {
		_, err := p.anonymous.Login(ctx, api.Login{Name: right.Name, Password: password, Device: device})
		return err
	}
	for range 10 {
		p.wantProblem(login("wrong password", ""), api.CodeUnauthenticated)
	}
	p.wantProblem(login(right.Password, "0"+token.Device), api.CodeTooMany)
	p.ok(login(right.Password, token.Device))

	// The device token is no password, and its guesses are limited too.
	for range 10 {
		p.wantProblem(login("wrong password", token.Device), api.CodeUnauthenticated)
	}
	p.wantProblem(login("wrong password", token.Device), api.CodeTooMany)

	p.advance(time.Minute)
	_, err = p.admin.ChangeOperator(ctx, right.Name, api.OperatorChange{Password: "another long password"})
	p.ok(err)
	for range 10 {
		p.wantProblem(login("wrong password", ""), api.CodeUnauthenticated)
	}
	p.wantProblem(login("wrong password", token.Device), api.CodeTooMany) // it ended with the password
}
