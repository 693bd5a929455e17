package dev

import (
	"context"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/erasejob"
	"muster.internal/internal/sim"
	"muster.internal/internal/testbed"
)

// A laggingFeed withholds changes from the booter while its gate is locked.
type laggingFeed struct {
	api.BooterService
	gate *sync.RWMutex
}

func (l laggingFeed) Feed(ctx context.Context, booter string, after int64, wait time.Duration) (api.BooterFeed, error) {
	defer func() { l.gate.RLock(); defer l.gate.RUnlock() }()
	return l.BooterService.Feed(ctx, booter, after, wait)
}

// The answer to a sighting also has the machine's current record.
func (l laggingFeed) ReportSightings(ctx context.Context, booter string, s []api.Sighting) ([]api.BootRecord, error) {
	defer func() { l.gate.RLock(); defer l.gate.RUnlock() }()
	return l.BooterService.ReportSightings(ctx, booter, s)
}

// TestCloudImageIsInstalled installs a BIOS and a UEFI machine, one of them after a power cut.
// It reinstalls that one, and erases the other.
func TestCloudImageIsInstalled(t *testing.T) {
	t.Parallel()
	var gate sync.RWMutex
	in := start(t, t.TempDir(), 211, Config{Machines: 2, Linked: true, Intercept: func(f api.BooterService) api.BooterService { return laggingFeed{f, &gate} }})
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
	// An approval for the connection that the power cut ended would fail too.
	reconnected := regexp.MustCompile(`(?s)lost power during setup.* m02 +enroll +reported \d+ disks`)
	testbed.WaitFor(in.t, "the machine to reconnect", func() bool { return reconnected.MatchString(in.transcript()) })
	const userData = "#cloud-config\npassword: hunter2\n"
	in.approve(uuid, api.SetupRequest{Image: cloudImage, UserData: userData, Disks: []string{"sdb"}})
	testbed.WaitFor(in.t, "the first node", inService(in.d.machines[0].hw.UUID))
	testbed.WaitFor(in.t, "the second node", inService(uuid))
	first := in.registration(uuid)
	with(func(hw *sim.Machine) {
		if s := hw.System; first.SetupAttempt != 2 || s.UserData != userData || !strings.Contains(s.NetworkConfig, hw.MACs[0]) {
			t.Errorf("attempt %d installed %+v", first.SetupAttempt, s)
		}
		hw.Disks[0].Contents = []api.Content{{Kind: "xfs"}}
	})
	if strings.Contains(in.log.String(), "hunter2") {
		t.Error("the user data was logged")
	}

	// The machine restarts before the booter has learned of its reset.
	gate.Lock()
	catchUp := sync.OnceFunc(gate.Unlock)
	defer catchUp()
	if _, err := f.TransitionRegistration(t.Context(), uuid, lifecycle.FactoryReset); err != nil {
		t.Fatal(err)
	}
	if err := m.power.PowerOff(); err != nil {
		t.Fatal(err)
	}
	m.standing.HasLeft.Store(false)
	if err := m.power.PowerOn(""); err != nil {
		t.Fatal(err)
	}
	testbed.WaitFor(in.t, "the old system to be rejected", m.standing.HasLeft.Load)
	catchUp()
	in.approve(uuid, api.SetupRequest{Image: cloudImage})
	testbed.WaitFor(in.t, "the new node", inService(uuid))
	with(func(hw *sim.Machine) {
		r := in.registration(uuid)
		if r.NodeID == first.NodeID || r.DiskLayout.Members()[0].Path != "/dev/sdb" || hw.Disks[0].Contents[0].Kind != "xfs" || hw.System.UserData != "" {
			t.Errorf("reinstalled with the plan %+v", r.DiskLayout)
		}
	})

	// A graceful removal deletes the BMC, so only the agent can restart the machine.
	leaving := in.registration(in.d.machines[0].hw.UUID)
	testbed.WaitFor(in.t, "the first node's agent to poll", func() bool { // until then, the node refuses commands
		n, _ := f.Node(t.Context(), leaving.NodeID)
		return n.Link != nil
	})
	if _, err := f.SendCommand(t.Context(), leaving.NodeID, api.CommandRetire); err != nil {
		t.Fatal(err)
	}
	testbed.WaitFor(in.t, "the first node to leave", func() bool {
		n, _ := f.Node(t.Context(), leaving.NodeID)
		return n.State == api.NodeDecommissioned
	})
	plan, err := f.PlanMachineErasure(t.Context(), leaving.NodeID, "")
	if err == nil {
		_, err = f.EraseMachine(t.Context(), leaving.NodeID, api.EraseMachineRequest{Plan: plan.Digest, Confirm: leaving.Serial})
	}
	if err != nil {
		t.Fatal(err)
	}
	testbed.WaitFor(in.t, "the machine to boot for its erasure", func() bool {
		n, _ := f.Node(t.Context(), leaving.NodeID)
		return n.Erasure != nil && n.Erasure.BootedAt != nil
	})
}

// A machine that restarts before the booter has learned of its reset boots as a node. It must still reach
// enrollment.
func TestResetNodeEnrollsDespiteLaggingBooter(t *testing.T) {
	t.Parallel()
	var gate sync.RWMutex
	lag := func(f api.BooterService) api.BooterService { return laggingFeed{f, &gate} }
	in := start(t, t.TempDir(), 214, Config{Machines: 1, Linked: true, Intercept: lag})
	m, f := in.d.machines[0], in.d.Fleet()
	uuid := m.hw.UUID
	in.approve(uuid, api.SetupRequest{})
	testbed.WaitFor(t, "the node's agent to poll", func() bool {
		n, _ := f.Node(t.Context(), in.registration(uuid).NodeID)
		return n.Link != nil
	})
	if err := m.power.PowerOff(); err != nil {
		t.Fatal(err)
	}
	args, err := agent.ParseArgs(m.cmdline)
	if err != nil {
		t.Fatal(err)
	}
	testbed.WaitFor(t, "the booter to know the node", func() bool {
		mode, _ := m.wire.HTTP(t.Context(), args.ModeURL())
		return strings.TrimSpace(string(mode)) == "node"
	})

	gate.Lock()
	catchUp := sync.OnceFunc(gate.Unlock)
	defer catchUp()
	if _, err := f.TransitionRegistration(t.Context(), uuid, lifecycle.FactoryReset); err != nil {
		t.Fatal(err)
	}
	if err := m.power.PowerOn(""); err != nil {
		t.Fatal(err)
	}
	testbed.WaitFor(t, "the old system to be rejected", m.standing.HasLeft.Load)
	catchUp()
	testbed.WaitFor(t, "a new disk survey", func() bool { return in.registration(uuid).SurveyedAt != nil })
	if !strings.Contains(in.transcript(), erasejob.EnrollMissed) {
		t.Errorf("the machine did not boot as a node first:\n%s", in.transcript())
	}
}
