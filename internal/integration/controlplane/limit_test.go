package controlplane_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
)

// Whatever a caller repeats, the audit log grows by one burst and then slowly.
func TestRepeatedChangesDoNotFillTheAuditLog(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	ctx, h, waiting := p.Context(), p.NewAgent(1), p.NewBareMachine(2)
	waiting.ReadyForApproval()
	p.Declare(h.Node, "generation 1")
	count := func(kind string) (n int, last api.AuditEntry) {
		all, err := api.All(ctx, p.Admin.Audit, api.AuditFilter{Kind: kind})
		p.OK(err)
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
			waiting.Boot()
			_, err := waiting.Announce()
			return err
		}},
		{"node.apply_failed", false, func(i int) error {
			return h.Client.LinkReport(ctx, resource.Report{Generation: 1, Finished: p.Clock(), Outcome: resource.OutcomeFailed, Lines: []resource.Line{{Ref: resource.Ref(fmt.Sprint("file:/", i%2)), Outcome: resource.OutcomeFailed}}})
		}},
		{"node.agent_rolled_back", false, func(int) error {
			return h.Client.LinkReport(ctx, resource.Report{Generation: 1, Finished: p.Clock(), Outcome: resource.OutcomeOK, AgentRollback: &resource.AgentRollback{Reason: "again", At: p.Clock()}})
		}},
		{"booter.second_dhcp_server", false, func(i int) error {
			return p.Booter.ReportBooter(ctx, api.BooterStatus{Booter: "b1", OtherServers: []api.OtherDHCPServer{{Address: fmt.Sprint("10.77.0.", 8+i%2), Differs: 1}}})
		}},
		{"node.sign_certificate", true, func(int) error {
			_, err := h.Client.LinkCertificate(ctx, api.CertificateRequest{CSR: h.CSR(p)})
			return err
		}},
		{"registration.register", true, func(int) error {
			_, err := p.Anonymous.Register(ctx, api.RegisterRequest{ServerUUID: SampleUUID(9), Sysinfo: SampleSysinfo(9)})
			return err
		}},
	} {
		before, _ := count(c.kind)
		var err error
		for i := range 115 {
			p.Advance(time.Second / 2) // within the limit on reports
			err = c.repeat(i)
		}
		if after, _ := count(c.kind); after-before < 90 || after-before > 101 || api.IsCode(err, api.CodeTooMany) != c.refused || !c.refused && err != nil {
			t.Errorf("%s: %d entries, and finally %v", c.kind, after-before, err)
		}
		p.Advance(time.Minute)
		p.OK(c.repeat(115))
		if _, last := count(c.kind); !c.refused && !strings.Contains(string(last.Detail), `"omitted":1`) {
			t.Errorf("%s: the next entry does not count those left out: %s", c.kind, last.Detail)
		}
	}
}

func TestKnownDeviceLogsInBesideGuesser(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	ctx, right := p.Context(), api.Login{Name: "ada", Password: "correct horse battery"}
	_, err := p.Admin.CreateOperator(ctx, api.CreateOperatorRequest{Name: right.Name, Role: api.Viewer, Password: right.Password})
	p.OK(err)
	token, err := p.Anonymous.Login(ctx, right)
	p.OK(err)
	login := func(password, device string) error {
		_, err := p.Anonymous.Login(ctx, api.Login{Name: right.Name, Password: password, Device: device})
		return err
	}
	for range 10 {
		p.WantProblem(login("wrong password", ""), api.CodeUnauthenticated)
	}
	p.WantProblem(login(right.Password, "0"+token.Device), api.CodeTooMany)
	p.OK(login(right.Password, token.Device))

	// The device token is no password, and its guesses are limited too.
	for range 10 {
		p.WantProblem(login("wrong password", token.Device), api.CodeUnauthenticated)
	}
	p.WantProblem(login("wrong password", token.Device), api.CodeTooMany)

	p.Advance(time.Minute)
	_, err = p.Admin.ChangeOperator(ctx, right.Name, api.OperatorChange{Password: "another long password"})
	p.OK(err)
	for range 10 {
		p.WantProblem(login("wrong password", ""), api.CodeUnauthenticated)
	}
	p.WantProblem(login("wrong password", token.Device), api.CodeTooMany) // it ended with the password
}
