package dev

import (
	"errors"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/sim"
)

// TestCloudImageIsInstalled installs a BIOS and a UEFI machine, one of them after a power cut,
// and reinstalls that one.
func TestCloudImageIsInstalled(t *testing.T) {
	t.Parallel()
	in := start(t, t.TempDir(), 211, Config{Machines: 2, Linked: true})
	m, f := in.d.machines[1], in.d.Fleet()
	uuid := m.hw.UUID
	with := func(do func(hw *sim.Machine)) {
		m.mu.Lock()
		defer m.mu.Unlock()
		do(m.hw)
	}
	inService := func(uuid string) func() bool {
		return func() bool {
			n, _ := f.Node(t.Context(), in.registration(uuid).NodeID)
			return n.State == api.NodeInService
		}
	}
	with(func(hw *sim.Machine) { hw.Faults.PowerCutAt = 3 }) // while the image is written
	in.approve(in.d.machines[0].hw.UUID, api.SetupRequest{Image: cloudImage})
	in.approve(uuid, api.SetupRequest{Image: cloudImage, UserData: "#!/bin/sh\necho first"})
	const userData = "#cloud-config\npassword: hunter2\n"
	in.approve(uuid, api.SetupRequest{Image: cloudImage, UserData: userData, Disks: []string{"sdb"}})
	in.waitFor("the first node", inService(in.d.machines[0].hw.UUID))
	in.waitFor("the second node", inService(uuid))
	first := in.registration(uuid)
	with(func(hw *sim.Machine) {
		if s := hw.System; first.SetupEpoch != 2 || s.UserData != userData || !strings.Contains(s.NetworkConfig, hw.MACs[0]) {
			t.Errorf("attempt %d installed %+v", first.SetupEpoch, s)
		}
		hw.Disks[0].Contents = []api.Content{{Kind: "xfs"}}
	})
	if strings.Contains(in.log.String(), "hunter2") {
		t.Error("the user data was logged")
	}

	if _, err := f.TransitionRegistration(t.Context(), uuid, lifecycle.FactoryReset); err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(m.power.PowerOff(), m.power.PowerOn("")); err != nil {
		t.Fatal(err)
	}
	in.approve(uuid, api.SetupRequest{Image: cloudImage})
	in.waitFor("the new node", inService(uuid))
	with(func(hw *sim.Machine) {
		r := in.registration(uuid)
		if r.NodeID == first.NodeID || r.DiskLayout.Members()[0].Path != "/dev/sdb" || hw.Disks[0].Contents[0].Kind != "xfs" || hw.System.UserData != "" {
			t.Errorf("reinstalled with the plan %+v", r.DiskLayout)
		}
	})
}
