package registration_test

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// installable returns machine n, ready for a cloud image.
func installable(p *Server, n int) *BareMachine {
	m := p.NewBareMachine(n)
	m.InstallArch = "amd64"
	m.Revisions = &inventory.Revisions{NICs: []api.NIC{{MAC: m.MAC, Driver: "e1000e"}}, Modules: map[string][]string{"/dev/vdc": {"hpsa"}}}
	m.ReadyForApproval()
	return m
}

func approveInstall(m *BareMachine, q api.SetupRequest) (api.SetupGrant, error) {
	p := m.Server
	plan, _ := p.Admin.PlanSetup(p.Context(), m.UUID, q) // the approval must refuse by itself
	return p.Admin.ApproveSetup(p.Context(), m.UUID, api.SetupApproval{SetupRequest: q, Plan: plan.Digest, Confirm: m.Serial})
}

func wantRefusal(p *Server, want string, err error) {
	p.Helper()
	if !strings.Contains(fmt.Sprint(err), want) {
		p.Errorf("got %v, want %q", err, want)
	}
}

func TestImageIsComparedWithTheMachine(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	image := addCloudImage(p, p.AddBootImage(), "noble", "amd64", 1<<30, "uefi")
	m := installable(p, 1)
	approve := func(system api.ImageSystem, q api.SetupRequest) error {
		image.Digest, image.AddedAt, image.Variants[0].System, q.Image = "", nil, &system, "noble"
		_, err := p.Admin.AddImage(t.Context(), image, true)
		if err == nil {
			_, err = approveInstall(m, q)
		}
		return err
	}
	with := func(modules string) api.ImageSystem {
		return api.ImageSystem{Kernel: &api.ImageKernel{Modules: modules}}
	}
	vlan := api.SetupRequest{Network: `{ethernets: {a: {match: {macaddress: "` + m.MAC + `"}}}, vlans: {v: {id: 5, link: a, dhcp4: true}}}`}
	wantRefusal(p, "lacks the driver e1000e, for NIC "+m.MAC, approve(with("virtio_blk"), api.SetupRequest{}))
	wantRefusal(p, "lacks the driver hpsa", approve(with("e1000e virtio_blk"), api.SetupRequest{Disks: []string{"/dev/vdc"}}))
	wantRefusal(p, "lacks the driver 8021q", approve(with("e1000e virtio_blk"), vlan))
	wantRefusal(p, "99.cfg makes cloud-init ignore", approve(api.ImageSystem{NetworkDisabledBy: "99.cfg"}, vlan))
	wantRefusal(p, "would never connect", approve(api.ImageSystem{Obstacles: []string{"it has no cloud-init"}}, api.SetupRequest{}))
	wantRefusal(p, "printable", approve(api.ImageSystem{OS: "\x1b[2J"}, api.SetupRequest{}))
	p.OK(approve(with("e1000e virtio_blk"), api.SetupRequest{}))
}

func TestClearedDisksAndUnknownNICsAreNamed(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	addCloudImage(p, p.AddBootImage(), "noble", "amd64", 1<<30, "uefi")
	m := p.NewBareMachine(1)
	m.InstallArch, m.Disks[1].Contents = "amd64", []api.Content{{Kind: "iso9660", Name: "config-2"}}
	m.Revisions = &inventory.Revisions{NICs: []api.NIC{{Name: "eth0", MAC: m.MAC}}}
	m.ReadyForApproval()
	grant, err := approveInstall(m, api.SetupRequest{Image: "noble", Disks: []string{"D1-0"}, Clear: []string{"D1-1"},
		Network: "ethernets: {eth0: {dhcp4: true}, eth8: {optional: true}, eth9: {dhcp4: true}}"})
	if err != nil {
		t.Fatal(err)
	}
	if got := fmt.Sprint(grant.Registration.DiskLayout.Warnings); !strings.Contains(got, "a NIC named eth9, which") {
		t.Errorf("warnings: %s", got)
	}
	audit, err := p.Admin.Audit(t.Context(), api.AuditFilter{Search: "setup_deadline"})
	p.OK(err)
	if text, _ := json.Marshal(audit); !strings.Contains(string(text), "D1-1") {
		t.Errorf("the audit log does not name the cleared disk: %s", text)
	}
}

func TestInstallationIsComparedWithTheFleet(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		addCloudImage(p, p.AddBootImage(), "noble", "amd64", 1<<30, "uefi")
		first, second := installable(p, 1), installable(p, 2)
		approve := func(m *BareMachine, address, userData string) error {
			_, err := approveInstall(m, api.SetupRequest{Image: "noble", UserData: userData,
				Network: fmt.Sprintf(`ethernets: {a: {match: {macaddress: %q}, addresses: ["%s/24"]}}`, m.MAC, address)})
			return err
		}
		next := netip.MustParseAddr(second.Addr).Next().String() // the next that the booter would give out
		wantRefusal(p, "reserved for NIC "+second.MAC, approve(first, second.Addr, ""))
		wantRefusal(p, "used by a gateway", approve(first, "10.77.0.1", ""))
		p.OK(approve(first, next, ""))
		wantRefusal(p, "static address of machine bare", approve(second, next, ""))
		wantRefusal(p, "sets the hostname bare", approve(second, second.Addr, "#cloud-config\nfqdn: BARE.example.net"))
		_, err := p.Admin.SetBootRecord(p.Context(), second.MAC, api.BootChange{Networking: &api.Networking{Address: next + "/24"}})
		wantRefusal(p, "static address of machine bare", err)
		if third := installable(p, 3); third.Addr == next {
			p.Errorf("the booter gave out %s", next)
		}
		_, err = p.Admin.TransitionRegistration(p.Context(), first.UUID, lifecycle.CancelSetup)
		p.OK(err)
		p.OK(approve(second, next, ""))
	})
}

func TestNodeWaitsForItsFirstBoot(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		SetUpSite(t, s)
		b := MachineNo(1)
		AnnounceAndSurvey(t, s, b, StartTime)
		key := CompleteSetup(t, s, b, StartTime).APIKey
		agent := s.At(StartTime, Must[api.Caller](t)(s.CallerOf(t.Context(), StartTime, key, "")))
		_, m := LoadMachine(t, s, b.UUID)
		plan := *m.Registration.DiskLayout
		plan.Install = &api.ImageInstall{}
		ExecSQL(t, s, fmt.Sprintf("UPDATE registrations SET disk_layout = '%s'", Must[[]byte](t)(json.Marshal(plan))))
		approved, other := plan.Members()[0], api.Disk{Path: plan.Members()[0].Path, Serial: "OLD-DISK"}
		for _, step := range []struct {
			state api.CloudInitState
			root  api.Disk
			wait  string
		}{
			{api.CloudInitRunning, approved, "cloud-init has not finished"},
			{api.CloudInitOverdue, approved, "long after the boot"},
			{api.CloudInitFailed, approved, "cloud-init failed: it gave no reason"},
			{api.CloudInitDone, other, "mounted / from serial OLD-DISK"},
			{api.CloudInitDone, approved, ""},
		} {
			report := &api.FirstBoot{CloudInit: step.state, Mounts: []api.MountedDisks{{Path: "/", Disks: []api.Disk{step.root}}}}
			Must[api.Registration](t)(agent.Refresh(t.Context(), api.RefreshRequest{Attempt: 1, Sysinfo: b.Sysinfo(), FirstBoot: report}))
			Must[int](t)(s.Nodes.AdvanceNodes(t.Context(), StartTime))
			wait := ""
			if err := s.Read(t.Context(), "reading", func(r *db.ReadTx) error {
				return store.EachFirstBootWait(r, func(_, reason string) { wait += reason })
			}); err != nil {
				t.Fatal(err)
			}
			if state := CurrentNode(t, s, b.UUID).State; !strings.Contains(wait, step.wait) || (state == api.NodeInService) != (step.wait == "") {
				t.Errorf("cloud-init is %s: the node is %s and waits for %q, want %q", step.state, state, wait, step.wait)
			}
		}
	})
}
