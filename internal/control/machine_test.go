package control_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// A machine can be explained at every stage, from import to deletion.
func TestExplainMachine(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	ctx := p.Context()
	p.addBootImage()
	did := func(_ any, err error) { t.Helper(); p.ok(err) }
	in := func(d time.Duration) string { return p.clock().Add(d).UTC().Format(time.RFC3339) }
	wantContains := func(id string, substrings ...string) {
		t.Helper()
		x, err := p.admin.Explain(ctx, api.SubjectMachine, id)
		p.ok(err)
		for _, w := range substrings {
			if w, not := strings.CutPrefix(w, "!"); strings.Contains(fmt.Sprint(x), w) == not {
				t.Errorf("%q (want present: %v) in %v", w, !not, x)
			}
		}
	}
	m := p.newBareMachine(1)
	_, err := p.admin.Explain(ctx, api.SubjectMachine, m.uuid)
	p.wantProblem(err, api.CodeNotFound)
	did(p.admin.ImportMachines(ctx, api.MachineImport{Rows: []api.ExpectedRow{{Serial: m.serial}}}))
	imported := mustList(p, p.admin.ExpectedMachines)[0].ID
	wantContains(imported, "is expected", "machine rm-expected")
	m.readyForApproval()
	wantContains(imported, "is awaiting setup since", "deleted at "+in(lifecycle.UnapprovedDeadline), "approve-setup "+m.uuid)
	m.boot()
	g := m.startSetup()
	wantContains(m.uuid, "is setting up", "nothing has been sent", in(api.SetupDeadline), "cancel-setup", "!will be deleted")
	p.ok(m.complete(m.openBundle(g.Epoch)))
	node := p.registration(m.uuid).NodeID

	twin := p.newBareMachine(2)
	twin.uuid = m.uuid
	twin.reportSighting()
	_, err = twin.announce()
	p.wantProblem(err, api.CodeConflict)
	waiting, err := api.All(ctx, p.admin.Machines, api.MachineFilter{State: api.MachineConflict})
	p.ok(err)
	wantContains(waiting[0].ID, "in conflict with machine "+m.uuid, in(lifecycle.ConflictDeadline), "machine separate")
	wantContains(m.uuid, "is approved", "explain machine "+waiting[0].ID, "!fetched")

	did(p.admin.TransitionRegistration(ctx, m.uuid, lifecycle.Disable))
	wantContains(m.uuid, "(disable, by operator:", "is held", "token issue --as "+node)
	did(p.admin.ExpungeNode(ctx, node, api.ExpungeRequest{Confirm: m.serial, Reason: "stolen"}))
	wantContains(m.uuid, "stolen", "readmit", "!token issue")
	p.ok(p.admin.DeleteRegistration(ctx, m.uuid))
	wantContains(m.uuid, "is deleted", "stolen", "readmit", "!registration rm")

	r := p.mustRegister()
	wantContains(r.ServerUUID, "is pending", "expires at "+in(time.Hour), "approve CODE", "!"+r.ClaimCode)
	did(p.admin.ApproveCode(ctx, r.ClaimCode))
	wantContains(r.ServerUUID, "has not fetched its key")
}

// A machine's inventory is available before adoption, and another machine's claim code
// cannot approve it.
func TestBeforeAdoption(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	ctx := p.Context()
	p.addBootImage()
	m, r := p.newBareMachine(1), p.mustRegister()
	m.readyForApproval()
	c, err := p.admin.NodeInventory(ctx, m.uuid, 0)
	if p.ok(err); c.Source != api.SourceSurvey || len(c.Hardware.Disks) != len(m.disks) {
		t.Errorf("%+v", c)
	}
	d, err := p.admin.DiffInventory(ctx, m.uuid, 0, 0)
	if p.ok(err); d.From.Source != api.SourceSysinfo {
		t.Errorf("%+v", d)
	}
	for uuid, code := range map[string]string{m.uuid: r.ClaimCode, r.ServerUUID: "AAA-AAA"} {
		_, err = p.admin.ApproveMachine(ctx, uuid, code)
		p.wantProblem(err, api.CodeNotFound)
	}
	in, err := p.admin.ApproveMachine(ctx, r.ServerUUID, r.ClaimCode)
	if p.ok(err); in.State != api.Approved {
		t.Errorf("%+v", in)
	}
}
