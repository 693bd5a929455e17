package dev

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/client"
	"muster.internal/internal/domain/shipped"
	"muster.internal/internal/testbed"
)

// TestSmartOSMachineIsSetUp takes a machine without muster-host or a key from power-on to
// approved, and through its reboot.
func TestSmartOSMachineIsSetUp(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	in := start(t, dir, 163, Config{})
	policy, err := in.d.Fleet().BootPolicy(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	policy.EnrollmentImage = &api.ImageRef{Name: smartOSImage}
	if _, err := in.d.Fleet().SetBootPolicy(t.Context(), policy); err != nil {
		t.Fatal(err)
	}
	in.stop()
	// If the control plane were slow, the booter would serve the former image from its cache.
	if err := os.RemoveAll(filepath.Join(dir, "booter", "directory.json")); err != nil {
		t.Fatal(err)
	}

	in = start(t, dir, 163, Config{Machines: 1})
	uuid := in.d.machines[0].hw.UUID
	testbed.WaitFor(in.t, "SmartOS to be surveyed", func() bool {
		r := in.registration(uuid)
		return r.SurveyedAt != nil && len(r.Disks) > 0 && r.Disks[0].Path == "/dev/dsk/c1t0d0"
	})
	in.approve(uuid, api.SetupRequest{})
	testbed.WaitFor(in.t, "the reboot", func() bool { return in.countEvents("", "SmartOS booted from its pool") > 0 })
	testbed.WaitFor(in.t, "the setup to be verified", func() bool { return in.registration(uuid).State == api.Approved })
	if r := in.registration(uuid); r.AssignedImage.Name != smartOSImage || r.DiskLayout.Pool != api.ZFS {
		t.Errorf("registration: %+v", r)
	}
	testbed.WaitFor(in.t, "boot explain to ask for muster-host", func() bool {
		x, _ := in.d.Fleet().ExplainBoot(t.Context(), in.d.machines[0].hw.MACs[0])
		return strings.Contains(x.Summary, "SmartOS has no muster-host")
	})

	// muster-host for illumos only reports its inventory, which must be enough despite a base module.
	chrony, _ := shipped.Find("chrony")
	base, err := module.ParseDraft(chrony.Name, chrony.Text)
	if err == nil {
		_, err = in.d.Fleet().AddModule(t.Context(), api.AddModuleRequest{Module: base})
	}
	if err != nil {
		t.Fatal(err)
	}
	m := in.d.machines[0]
	m.mu.Lock()
	credential := *m.hw.Pools[0].Credential
	sysinfo, err := m.hw.SmartOSSysinfo()
	m.mu.Unlock()
	if err != nil {
		t.Fatal(err)
	}
	agent, err := client.New(credential.URL, credential.APIKey, client.Trust{CA: []byte(credential.CA)})
	if err != nil {
		t.Fatal(err)
	}
	defer agent.Close()
	if _, err := agent.Refresh(t.Context(), api.RefreshRequest{Attempt: credential.Attempt, Sysinfo: sysinfo, Version: api.Build}); err != nil {
		t.Fatal(err)
	}
	testbed.WaitFor(in.t, "the node to enter service", func() bool {
		n, _ := in.d.Fleet().Node(t.Context(), in.registration(uuid).NodeID)
		return n.State == api.NodeInService
	})
}
