package dev

import (
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/sim"
	"muster.internal/internal/testbed"
)

func TestSecureBoot(t *testing.T) {
	t.Parallel()
	hw := sim.Hardware(2)
	in := start(t, t.TempDir(), 187, Config{Machines: 1, SecureBoot: true, Hardware: func(int) *sim.Machine { return sim.Hardware(2) }})
	fleet := in.d.Fleet()
	testbed.WaitFor(in.t, "the survey", func() bool { return in.registration(hw.UUID).SurveyedAt != nil })
	if c, err := fleet.NodeInventory(t.Context(), hw.UUID, 0); err != nil || c.Hardware.BIOS.SecureBoot != api.SecureBootOn {
		t.Errorf("inventory: %+v, %v", c.Hardware, err)
	}
	if _, err := fleet.PlanSetup(t.Context(), hw.UUID, api.SetupRequest{Pool: api.ZFS}); err == nil || !strings.Contains(err.Error(), "Secure Boot on") {
		t.Errorf("planning a ZFS pool: %v", err)
	}
	var x api.BootExplanation
	testbed.WaitFor(in.t, "the trace", func() bool {
		x, _ = fleet.ExplainBoot(t.Context(), hw.MACs[0])
		return slices.ContainsFunc(x.Steps, func(s api.ExplainedStep) bool { return s.Request == "initrd" })
	})
	if x.Now == nil || x.Now.Loader != "shimx64.efi" || slices.ContainsFunc(x.Steps, func(s api.ExplainedStep) bool { return s.Reason == "no_such_file" }) {
		t.Errorf("explanation: %+v, decision %+v", x, x.Now)
	}
	in.approve(hw.UUID, api.SetupRequest{})
	testbed.WaitFor(in.t, "the node", func() bool { return in.countEvents("", joinedMessage) > 0 })
}
