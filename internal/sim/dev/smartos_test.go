package dev

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"muster.internal/api"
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
	in.waitFor("SmartOS to be surveyed", func() bool {
		r := in.registration(uuid)
		return r.SurveyedAt != nil && len(r.Disks) > 0 && r.Disks[0].Path == "/dev/dsk/c1t0d0"
	})
	in.approve(uuid, api.SetupRequest{})
	in.waitFor("the reboot", func() bool { return in.countEvents("", "SmartOS booted from its pool") > 0 })
	if r := in.registration(uuid); r.State != api.Approved || r.AssignedImage.Name != smartOSImage || r.DiskLayout.Pool != api.ZFS {
		t.Errorf("registration: %+v", r)
	}
	in.waitFor("boot explain to ask for muster-host", func() bool {
		x, _ := in.d.Fleet().ExplainBoot(t.Context(), in.d.machines[0].hw.MACs[0])
		return strings.Contains(x.Summary, "SmartOS has no muster-host")
	})
}
