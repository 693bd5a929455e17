package control_test

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/domain/lifecycle"
)

// forgedSysinfo returns a sysinfo with the given identifiers.
func (p *testServer) forgedSysinfo(uuid, serial string, macs ...string) json.RawMessage {
	return json.RawMessage(toJSON(p, map[string]any{"UUID": uuid, "Serial Number": serial, "Muster": map[string]any{"macs": macs, "boot_mac": macs[0]}}))
}

// Labels select modules, and so the secrets that a node receives.
func TestNodeCannotTakeImportedLabels(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx := p.Context()
		p.addBootImage()
		h, m := p.newAgent(1), p.newBareMachine(1)
		row := api.ExpectedRow{Serial: "DB-0001", Hostname: "db1", Labels: map[string]string{"role": "db"}}
		check := func(step string, want string) {
			p.Helper()
			n, err := p.admin.Node(ctx, h.node)
			if p.ok(err); n.Labels["role"] != want || n.Hostname == row.Hostname {
				p.Errorf("after %s, node %s has the labels %v", step, n.Hostname, n.Labels)
			}
		}
		p.ok(errorOf(p.admin.ImportMachines(ctx, api.MachineImport{Rows: []api.ExpectedRow{row}})))
		p.ok(errorOf(p.anonymous.WithToken(h.key).Refresh(ctx, api.RefreshRequest{Hostname: row.Hostname, Sysinfo: p.forgedSysinfo(m.uuid, row.Serial, m.mac)})))
		check("it reported the row's serial number", "")
		row.Rack = "r1"
		p.ok(errorOf(p.admin.ImportMachines(ctx, api.MachineImport{Rows: []api.ExpectedRow{row}})))
		check("the row was edited", "")
		p.ok(errorOf(p.admin.TransitionRegistration(ctx, h.uuid, lifecycle.Disable)))
		check("it was disabled", "")
		p.ok(errorOf(p.admin.TransitionMachine(ctx, mustList(p, p.admin.Machines)[0].ID, lifecycle.Accept)))
		check("an admin accepted only the serial number", "")
		p.ok(errorOf(p.admin.TransitionMachine(ctx, mustList(p, p.admin.Machines)[0].ID, lifecycle.Accept)))
		check("an admin accepted the match", "db")
	})
}

func TestNICOfNodeCannotBeHiddenAmongOthers(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx := p.Context()
		p.addBootImage()
		p.newAgent(1)
		victim, other := p.newBareMachine(1), p.newAgent(2)
		var macs []string
		for i := range 200 {
			macs = append(macs, fmt.Sprintf("24:6e:96:00:00:%02x", i))
		}
		macs = append(macs, victim.mac)
		p.wantProblem(errorOf(p.anonymous.Register(ctx, api.RegisterRequest{ServerUUID: testUUID(1), Sysinfo: p.forgedSysinfo(testUUID(1), "X-1", macs...)})), api.CodeConflict)
		r, err := p.anonymous.WithToken(other.key).Refresh(ctx, api.RefreshRequest{Sysinfo: p.forgedSysinfo(other.uuid, "SN-0002", macs...)})
		if p.ok(err); slices.Contains(r.MACs, victim.mac) || len(r.MACs) != 200 {
			p.Errorf("another node has %d NICs, and the victim's: %t", len(r.MACs), slices.Contains(r.MACs, victim.mac))
		}
	})
}

// Accepting a machine gives its NICs the node's image and root password.
func TestConflictCannotChangeAfterReview(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	ctx := p.Context()
	p.addBootImage()
	h, m := p.newAgent(1), p.newBareMachine(1)
	register := func(macs ...string) string {
		p.wantProblem(errorOf(p.anonymous.Register(ctx, api.RegisterRequest{ServerUUID: h.uuid, Sysinfo: p.forgedSysinfo(h.uuid, "NEW-BOARD", macs...)})), api.CodeConflict)
		page, err := p.admin.Machines(ctx, api.MachineFilter{State: api.MachineConflict})
		if p.ok(err); len(page.Items) != 1 {
			t.Fatalf("%+v", page.Items)
		}
		return page.Items[0].ID
	}
	reviewed := register(m.mac)
	if register(m.mac) != reviewed {
		t.Error("an unchanged machine got a new ID")
	}
	register(m.mac, "24:6e:96:00:00:66")
	p.wantProblem(errorOf(p.admin.TransitionMachine(ctx, reviewed, lifecycle.Accept)), api.CodeNotFound)
}

// A token is not used up by a conflict, so its holder can repeat one.
func TestTokenCannotFillTheAuditLog(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	ctx, m := p.Context(), p.newBareMachine(1)
	p.addBootImage()
	m.readyForApproval()
	q := p.tokenRequest(1, "", nil)
	var err error
	for i := 0; i < 110 && !api.IsCode(err, api.CodeTooMany); i++ { // the kind of conflict depends on the disks, and each change is audited
		q.Sysinfo = json.RawMessage(toJSON(p, map[string]any{"UUID": q.ServerUUID, "Serial Number": "X-1", "Muster": map[string]any{"macs": []string{m.mac}, "disks": m.disks[:i%2]}}))
		_, err = p.anonymous.Enroll(ctx, q)
	}
	if problem := p.wantProblem(err, api.CodeTooMany); !strings.Contains(problem.Detail, "audit entries") {
		t.Error(err)
	}
}

func TestBooterCannotTakeConnectedMachine(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx := p.Context()
		p.addBootImage()
		other := p.newKeyClient(api.ScopeURenroll)
		announce := func(m bareMachine, booter string) error {
			m.session = strings.Repeat("e", 32)
			a := m.announcement()
			a.Booter = booter
			return errorOf(other.Announce(ctx, a))
		}
		waiting, approved, running := p.newBareMachine(1), p.newBareMachine(2), p.newBareMachine(3)
		waiting.readyForApproval()
		epoch := approved.startSetup().Epoch
		bundle := running.openBundle(running.startSetup().Epoch)
		for _, m := range []*bareMachine{waiting, approved, running} {
			p.wantProblem(announce(*m, "b2"), api.CodeForbidden)
			p.wantProblem(announce(*m, ""), api.CodeInvalid) // no key would own the session
		}
		for _, c := range []api.SessionChange{{}, {Session: strings.Repeat("e", 32), Lost: strings.Repeat("f", 32), PublicKey: waiting.public}} {
			for _, m := range []*bareMachine{approved, running} {
				p.wantProblem(other.SessionChanged(ctx, m.uuid, c), api.CodeForbidden)
			}
		}
		p.ok(approved.complete(approved.openBundle(epoch)))
		p.ok(running.complete(bundle))

		// A machine can move to another booter.
		p.ok(p.enroll.SessionChanged(ctx, waiting.uuid, api.SessionChange{Lost: waiting.session}))
		p.ok(announce(*waiting, "b2"))
	})
}

func TestCertificateIsNoBearerToken(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	p.addBootImage()
	h := p.newAgent(1)
	h.keepalive(p, nil) // caches the certificate
	_, err := p.c.Authenticate(p.Context(), httpapi.Credentials{Bearer: "certificate " + string(h.pair.Certificate[0])}, "192.0.2.9")
	p.wantProblem(err, api.CodeUnauthenticated)
}
