package machines_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/domain/lifecycle"
)

// A machine can be explained at every stage, from import to deletion.
func TestExplainMachine(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	ctx := p.Context()
	p.AddBootImage()
	did := func(_ any, err error) { t.Helper(); p.OK(err) }
	in := func(d time.Duration) string { return p.Clock().Add(d).UTC().Format(time.RFC3339) }
	wantContains := func(id string, substrings ...string) {
		t.Helper()
		x, err := p.Admin.Explain(ctx, api.SubjectMachine, id)
		p.OK(err)
		for _, w := range substrings {
			if w, not := strings.CutPrefix(w, "!"); strings.Contains(fmt.Sprint(x), w) == not {
				t.Errorf("%q (want present: %v) in %v", w, !not, x)
			}
		}
	}
	m := p.NewBareMachine(1)
	_, err := p.Admin.Explain(ctx, api.SubjectMachine, m.UUID)
	p.WantProblem(err, api.CodeNotFound)
	did(p.Admin.ImportMachines(ctx, api.MachineImport{Rows: []api.ExpectedRow{{Serial: m.Serial}}}))
	imported := MustList(p, p.Admin.ExpectedMachines)[0].ID
	wantContains(imported, "is expected", "machine forget --imported")
	m.ReadyForApproval()
	wantContains(imported, "is awaiting setup since", "deleted at "+in(lifecycle.UnapprovedDeadline), "machine approve "+m.UUID)
	m.Boot()
	g := m.StartSetup()
	wantContains(m.UUID, "is setting up", "nothing has been sent", in(api.SetupDeadline), "cancel-setup", "!will be deleted")
	p.OK(m.Complete(m.OpenBundle(g.Attempt)))
	node := p.Registration(m.UUID).NodeID

	twin := p.NewBareMachine(2)
	twin.UUID = m.UUID
	twin.ReportSighting()
	_, err = twin.Announce()
	p.WantProblem(err, api.CodeConflict)
	waiting, err := api.All(ctx, p.Admin.Machines, api.MachineFilter{State: api.MachineConflict})
	p.OK(err)
	wantContains(waiting[0].ID, "in conflict with machine "+m.UUID, in(lifecycle.ConflictDeadline), "machine identity separate")
	wantContains(m.UUID, "is approved", "machine explain "+waiting[0].ID, "!fetched")

	did(p.Admin.TransitionRegistration(ctx, m.UUID, lifecycle.Disable))
	wantContains(m.UUID, "(disable, by operator:", "is held", "auth token issue --as "+node)
	did(p.Admin.ExpungeNode(ctx, node, api.ExpungeRequest{Confirm: m.Serial, Reason: "stolen"}))
	wantContains(m.UUID, "stolen", "readmit", "!token issue")
	p.OK(p.Admin.DeleteRegistration(ctx, m.UUID, m.UUID))
	wantContains(m.UUID, "is deleted", "stolen", "readmit", "!machine forget")

	r := p.MustRegister()
	wantContains(r.ServerUUID, "is pending", "expires at "+in(time.Hour), "approve --code CODE", "!"+r.ApprovalCode)
	did(p.Admin.ApproveCode(ctx, api.CodeApproval{Code: r.ApprovalCode}))
	wantContains(r.ServerUUID, "has not fetched its key")
}

// A machine's inventory is available before adoption, and another machine's approval code
// cannot approve it.
func TestBeforeAdoption(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	ctx := p.Context()
	p.AddBootImage()
	m, r := p.NewBareMachine(1), p.MustRegister()
	m.ReadyForApproval()
	c, err := p.Admin.NodeInventory(ctx, m.UUID, 0)
	if p.OK(err); c.Source != api.SourceSurvey || len(c.Hardware.Disks) != len(m.Disks) {
		t.Errorf("%+v", c)
	}
	d, err := p.Admin.DiffInventory(ctx, m.UUID, 0, 0)
	if p.OK(err); d.From.Source != api.SourceSysinfo {
		t.Errorf("%+v", d)
	}
	for uuid, code := range map[string]string{m.UUID: r.ApprovalCode, r.ServerUUID: "AAA-AAA"} {
		_, err = p.Admin.ApproveCode(ctx, api.CodeApproval{ServerUUID: uuid, Code: code})
		p.WantProblem(err, api.CodeNotFound)
	}
	in, err := p.Admin.ApproveCode(ctx, api.CodeApproval{ServerUUID: r.ServerUUID, Code: r.ApprovalCode})
	if p.OK(err); in.State != api.Approved {
		t.Errorf("%+v", in)
	}
}
