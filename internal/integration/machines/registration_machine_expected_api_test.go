package machines_test

import (
	"context"
	"slices"
	"strings"
	"sync"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/sim/redfish"
)

// Imported values are the defaults of a machine's setup plan. Its hostname is reserved,
// and the plan warns about firmware below the minimum.
func TestSetupUsesImportedDefaults(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	ctx := p.Context()
	p.AddBootImage()
	m, other := p.NewBareMachine(1), p.NewBareMachine(2)
	got := MustCall(p, func(ctx context.Context) (api.ImportedMachines, error) {
		return p.Admin.ImportMachines(ctx, api.MachineImport{Rows: []api.ExpectedRow{{Serial: m.Serial, Hostname: "web1", Pool: api.Btrfs, Layout: "single", Rack: "r1"}}})
	})
	if len(got.Lines) != 1 || got.Lines[0].Outcome != api.ImportAdds {
		t.Fatalf("%+v", got)
	}
	m.Disks[0].Model = "Disk 9"
	_, err := p.Admin.SetFirmwareMinimum(ctx, api.FirmwareMinimum{Vendor: m.Disks[0].Vendor, Part: "Disk 9", Version: "2"})
	p.OK(err)
	plan := m.ReadyForApproval()
	if plan.Hostname != "web1" || plan.Pool != api.Btrfs || plan.Layout != "single" {
		t.Errorf("proposed: %+v", plan)
	}
	if len(plan.Warnings) != 2 || !strings.Contains(plan.Warnings[1], "2 is the minimum") {
		t.Errorf("warnings: %q", plan.Warnings)
	}
	for _, c := range []struct{ q, want api.SetupRequest }{
		{api.SetupRequest{Hostname: "db1"}, api.SetupRequest{Hostname: "db1", Pool: api.Btrfs, Layout: "single"}},
		{api.SetupRequest{Layout: "mirror"}, api.SetupRequest{Hostname: "web1", Pool: api.Btrfs, Layout: "mirror"}},
		{api.SetupRequest{Pool: api.ZFS}, api.SetupRequest{Hostname: "web1", Pool: api.ZFS, Layout: "mirror"}}, // default layout
	} {
		plan, err := p.Admin.PlanSetup(ctx, m.UUID, c.q)
		p.OK(err)
		if plan.Hostname != c.want.Hostname || plan.Pool != c.want.Pool || plan.Layout != c.want.Layout {
			t.Errorf("%+v: %+v", c.q, plan)
		}
	}
	other.ReadyForApproval()
	_, err = p.Admin.PlanSetup(ctx, other.UUID, api.SetupRequest{Hostname: "web1"})
	p.WantProblem(err, api.CodeConflict)

	_, err = p.Admin.ApproveSetup(ctx, m.UUID, api.SetupApproval{Plan: plan.Digest, Confirm: m.Serial})
	p.OK(err)
	xs, err := api.All(ctx, p.Admin.ExpectedMachines, api.ExpectedMachineFilter{})
	p.OK(err)
	if len(xs) != 1 || xs[0].State != api.SettingUp || xs[0].ServerUUID != m.UUID {
		t.Errorf("%+v", xs)
	}
	if r := p.Registration(m.UUID); r.Hostname != "web1" {
		t.Errorf("registration: %+v", r)
	}
}

// A bootingMachine calls boot when its BMC first reads its power state.
type bootingMachine struct {
	PowerSwitch
	boot func()
}

func (m *bootingMachine) PoweredOn() bool { m.boot(); return true }

// An imported machine may boot while its BMC is being confirmed. The BMC must then prove its UUID too.
func TestBMCIsConfirmedWhileMachineBoots(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	p.AddBootImage()
	for n, ownUUID := range []bool{true, false} {
		m := p.NewBareMachine(n + 1)
		_, err := p.Admin.ImportMachines(p.Context(), api.MachineImport{Rows: []api.ExpectedRow{{Serial: m.Serial}}})
		p.OK(err)
		rows := MustList(p, p.Admin.ExpectedMachines)
		id := rows[slices.IndexFunc(rows, func(x api.ExpectedMachine) bool { return x.Serial == m.Serial })].ID
		config := redfish.Config{UUID: m.UUID, Serial: m.Serial, Username: "root", Password: "secret",
			Machine: &bootingMachine{boot: sync.OnceFunc(func() { m.ReadyForApproval() })}}
		if !ownUUID {
			config.UUID = "4c4c4544-0042-3510-8054-b4c04f4e3232"
		}
		address, fingerprint, stop := redfish.New(config).Listen()
		defer stop()
		_, err = p.Admin.ConfirmBMC(p.Context(), id, api.ConfirmBMCRequest{Protocol: api.BMCRedfish, Address: address,
			Username: "root", Password: "secret", Fingerprint: fingerprint})
		if ownUUID != (err == nil) {
			t.Errorf("with the machine's own UUID %v: %v", ownUUID, err)
		}
	}
}
