package control_test

import (
	"context"
	"testing"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	"muster.internal/api/module"
)

func (p *testServer) fleetStatus() api.FleetStatus {
	p.Helper()
	return must(p, func(ctx context.Context) (api.FleetStatus, error) {
		return p.admin.FleetStatus(ctx, api.StatusFilter{})
	})
}

// onlyView returns the one server that a search finds, after checking that the list and the
// detail agree on it.
func (p *testServer) onlyView(search string) api.MachineDetail {
	p.Helper()
	list := func() api.MachineView {
		page, err := p.admin.MachineViews(p.Context(), api.MachineViewFilter{Search: search})
		if p.ok(err); len(page.Items) != 1 {
			p.Fatalf("search for %s: %+v", search, page)
		}
		return page.Items[0]
	}
	for {
		listed := list()
		d, err := p.admin.MachineView(p.Context(), listed.ID)
		if p.ok(err); !cmp.Equal(listed, list()) {
			continue // a background loop changed the server between the reads
		}
		if diff := cmp.Diff(listed, d.MachineView); diff != "" {
			p.Errorf("-list +detail:\n%s", diff)
		}
		return d
	}
}

func TestMachineViewFollowsSetup(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		p.addBootImage()
		m, ctx := p.newBareMachine(1), p.Context()
		m.reportSighting()
		if v := p.onlyView(m.mac); v.Status != "enrolling" || v.ID != m.mac || v.Address != m.addr {
			p.Errorf("after a boot request: %+v", v)
		}
		_, err := p.admin.ImportMachines(ctx, api.MachineImport{Rows: []api.ExpectedRow{{Serial: m.serial, MACs: []string{m.mac}, Rack: "r1"}}})
		p.ok(err)
		if v := p.onlyView(m.mac); v.Rack != "r1" || v.Expected == nil || v.Expected.Note == "" {
			p.Errorf("after an import: %+v", v)
		}

		grant := m.startSetup()
		bundle := m.openBundle(grant.Epoch)
		p.ok(p.booter.SetupProgress(ctx, m.uuid, api.SetupProgress{Epoch: grant.Epoch, Session: m.session, Steps: []api.SetupStep{{At: p.clock(), Step: "pool", Percent: 40}}}))
		v := p.onlyView(m.serial)
		if want := (api.HardwareSummary{MemoryMiB: 2048, DiskCount: 2, DiskBytes: 16 << 30}); v.Status != "setting_up" || v.HardwareSummary != want || v.Vendor != "ACME" {
			p.Errorf("during the setup: %+v", v.MachineView)
		}
		if all := p.fleetStatus().Installs; len(all) != 1 || all[0].Machine != v.ID || all[0].Step != "pool" || all[0].Percent != 40 {
			p.Errorf("installs: %+v", all)
		}

		p.ok(m.complete(bundle))
		v = p.onlyView(m.uuid)
		if v.Node == nil || v.Rack != "r1" || v.Boots[0].State != api.Enrolled || v.Attention == nil || v.Attention.Kind != api.AttentionNodeDisconnected {
			p.Fatalf("after the setup: %+v", v)
		}
		_, err = p.admin.ExpungeNode(ctx, v.NodeID, api.ExpungeRequest{Confirm: m.serial, Reason: "stolen"})
		p.ok(err)
		p.ok(p.c.Planning.RunPlanner(ctx))
		if s := p.fleetStatus(); p.onlyView(m.uuid).Status != "expunged" || len(s.Nodes) != 0 || len(s.Installs) != 0 {
			p.Errorf("after an expunge: %+v", s)
		}
	})
}

func TestStatusCountsCapacity(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		f := p.newWorkers()
		w := f.add(nil)
		f.add(nil)
		f.addModules(`{"module": "app", "version": 1, "place": {"each_node": true}, "asks": {"memory_mib": 1024}, "resources": [{"file": {"path": "/app/conf", "content": "x"}}]}`)
		f.waitFor("two healthy placements", func() bool { return p.fleetStatus().PlacementHealth["healthy"] == 2 })
		_, err := p.admin.SetReservoir(p.Context(), w.node, module.Capacity{CPUMillis: 2000})
		p.ok(err)
		s := p.fleetStatus()
		if c := s.Capacity; c.Total.CPUMillis != 32_000 || c.Total.MemoryMiB != 128<<10 || c.Allocated.MemoryMiB != 2048 || c.Reserved.CPUMillis != 2000 || s.Modules["app"].Healthy != 2 {
			p.Errorf("%+v", s)
		}
	})
}

func TestStatusShowsWritesToOtherReplicas(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, postgresURL(t))
	q := p.replica()
	for i, serial := range []string{"S-ONE", "S-TWO"} {
		_, err := p.admin.ImportMachines(t.Context(), api.MachineImport{Rows: []api.ExpectedRow{{Serial: serial}}})
		p.ok(err)
		if got := q.fleetStatus().Machines["expected"]; got != i+1 {
			t.Errorf("the other replica counts %d machines, want %d", got, i+1)
		}
	}
}
