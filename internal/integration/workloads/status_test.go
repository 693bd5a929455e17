package workloads_test

import (
	"testing"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/testbed"
)

// onlyView returns the one server that a search finds, after checking that the list and the
// detail agree on it.
func onlyView(p *Server, search string) api.MachineDetail {
	p.Helper()
	list := func() api.MachineView {
		page, err := p.Admin.MachineViews(p.Context(), api.MachineViewFilter{Search: search})
		if p.OK(err); len(page.Items) != 1 {
			p.Fatalf("search for %s: %+v", search, page)
		}
		return page.Items[0]
	}
	for {
		listed := list()
		d, err := p.Admin.MachineView(p.Context(), listed.ID)
		if p.OK(err); !cmp.Equal(listed, list()) {
			continue // a background loop changed the server between the reads
		}
		if diff := cmp.Diff(listed, d.MachineView); diff != "" {
			p.Errorf("-list +detail:\n%s", diff)
		}
		return d
	}
}

func TestMachineViewFollowsSetup(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		p.AddBootImage()
		m, ctx := p.NewBareMachine(1), p.Context()
		m.ReportSighting()
		if v := onlyView(p, m.MAC); v.StatusText() != "discovered (enrolling)" || v.ID != m.MAC || v.Address != m.Addr {
			p.Errorf("after a boot request: %+v", v)
		}
		_, err := p.Admin.ImportMachines(ctx, api.MachineImport{Rows: []api.ExpectedRow{{Serial: m.Serial, MACs: []string{m.MAC}, Rack: "r1"}}})
		p.OK(err)
		if v := onlyView(p, m.MAC); v.Rack != "r1" || v.Expected == nil || v.Expected.Note == "" {
			p.Errorf("after an import: %+v", v)
		}

		grant := m.StartSetup()
		bundle := m.OpenBundle(grant.Attempt)
		p.OK(p.Booter.SetupProgress(ctx, m.UUID, api.SetupProgress{Attempt: grant.Attempt, Session: m.Session, Steps: []api.SetupStep{{At: p.Clock(), Step: "pool", Percent: 40}}}))
		v := onlyView(p, m.Serial)
		if want := (api.HardwareSummary{MemoryMiB: 2048, DiskCount: 2, DiskBytes: 16 << 30}); v.Status != "setting_up" || v.HardwareSummary != want || v.Vendor != "ACME" {
			p.Errorf("during the setup: %+v", v.MachineView)
		}
		if all := p.FleetStatus().Installs; len(all) != 1 || all[0].Machine != v.ID || all[0].Step != "pool" || all[0].Percent != 40 {
			p.Errorf("installs: %+v", all)
		}

		p.OK(m.Complete(bundle))
		v = onlyView(p, m.UUID)
		if v.Node == nil || v.Rack != "r1" || v.Boots[0].State != api.Enrolled {
			p.Fatalf("after the setup: %+v", v)
		}
		isDisconnected := func() bool {
			item := onlyView(p, m.UUID).Attention
			return item != nil && item.Kind == api.AttentionNodeDisconnected
		}
		if isDisconnected() {
			p.Error("the node needs attention during its first reboot")
		}
		p.Advance(explain.RestartTimeout)
		testbed.WaitFor(p, "the node to need attention", isDisconnected)
		_, err = p.Admin.ExpungeNode(ctx, v.NodeID, api.ExpungeRequest{Confirm: m.Serial, Reason: "stolen"})
		p.OK(err)
		p.OK(p.Control.Planning.RunPlanner(ctx))
		if s := p.FleetStatus(); onlyView(p, m.UUID).StatusText() != "removed (expunged)" || len(s.Nodes) != 0 || len(s.Installs) != 0 {
			p.Errorf("after an expunge: %+v", s)
		}
	})
}

func TestStatusShowsWritesToOtherReplicas(t *testing.T) {
	t.Parallel()
	p := NewServer(t, NewPostgresURL(t))
	q := p.Replica()
	for i, serial := range []string{"S-ONE", "S-TWO"} {
		_, err := p.Admin.ImportMachines(t.Context(), api.MachineImport{Rows: []api.ExpectedRow{{Serial: serial}}})
		p.OK(err)
		if got := q.FleetStatus().Machines["expected"]; got != i+1 {
			t.Errorf("the other replica counts %d machines, want %d", got, i+1)
		}
	}
}
