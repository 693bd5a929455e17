package dev

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/host/busclient"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sim"

	"muster.internal/api"
	"muster.internal/internal/testbed"
)

// TestFleetBootsAndRestarts takes eight machines from power-on to nodes, stops
// everything, and restarts from the state on disk.
func TestFleetBootsAndRestarts(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	in := start(t, dir, 101, Config{Machines: 8, Auto: true})
	testbed.WaitFor(in.t, "eight nodes", func() bool { return in.countEvents("", joinedMessage) >= 8 })
	in.checkEnrolled(8)
	for _, m := range in.d.machines {
		if want := m.hw.Firmware == sim.UEFI; want != strings.Contains(in.log.String(), "loading "+strings.ReplaceAll(m.hw.MACs[0], ":", "-")+"/snponly.efi") {
			t.Errorf("%s (%s): loader fetched by TFTP: want %v", m.hw.Name, m.hw.Firmware, want)
		}
	}
	in.stop()
	checkNoSecretsLogged(t, dir, in)

	if _, err := Open(t.Context(), Config{Dir: dir, API: "127.0.0.1:1"}); err == nil || !strings.Contains(err.Error(), "expect the control plane at") {
		t.Errorf("Open with a different API address: got %v, want an address mismatch", err)
	}
	in = start(t, dir, 101, Config{Machines: 8})
	testbed.WaitFor(in.t, "eight nodes again", func() bool { return in.countEvents("", joinedMessage) >= 8 })
	in.checkEnrolled(8)
	if n := in.countEvents("", "setup"); n != 0 {
		t.Errorf("%d setup events after restart, want 0:\n%s", n, in.transcript())
	}
}

// checkNoSecretsLogged checks that none of the installation's secrets appears in its
// log or events.
func checkNoSecretsLogged(t *testing.T, dir string, in *installation) {
	t.Helper()
	output := in.log.String() + in.transcript()
	var secrets []string
	files, _ := filepath.Glob(filepath.Join(dir, "machines", "*.json"))
	for _, f := range files {
		b, err := os.ReadFile(f)
		if err != nil {
			t.Fatal(err)
		}
		var m sim.Machine
		if err := json.Unmarshal(b, &m); err != nil {
			t.Fatal(err)
		}
		for _, p := range m.Pools {
			if p.Credential != nil {
				secrets = append(secrets, p.Credential.APIKey)
			}
		}
	}
	for _, f := range []string{"admin.password", "booter/booter.key", "booter/ur_enroll.key", "booter/bus.password"} {
		b, err := os.ReadFile(filepath.Join(dir, f))
		if err != nil {
			t.Fatal(err)
		}
		secrets = append(secrets, strings.TrimSpace(string(b)))
		if st, _ := os.Stat(filepath.Join(dir, f)); st.Mode().Perm() != 0o600 {
			t.Errorf("%s has mode %v, want 0600", f, st.Mode())
		}
	}
	env, err := os.ReadFile(filepath.Join(dir, "dev.env"))
	if err != nil {
		t.Fatal(err)
	}
	if _, token, ok := strings.Cut(string(env), "MUSTER_KEY='"); ok {
		token, _, _ = strings.Cut(token, "'")
		secrets = append(secrets, token)
	}
	if len(secrets) != 13 {
		t.Errorf("found %d secrets, want 13", len(secrets))
	}
	for _, s := range secrets {
		if len(s) < 16 || strings.Contains(output, s) {
			t.Errorf("secret %.8s… is too short or was logged", s)
		}
	}
}

// sameUUIDHardware returns machines that all have the same firmware UUID.
func sameUUIDHardware(n int) *sim.Machine {
	m := sim.Hardware(n)
	m.UUID = sim.Hardware(1).UUID
	return m
}

// TestDuplicateUUIDsAreNeverMerged approves the first machine while the second keeps
// announcing. The second must receive nothing and must not block the first.
func TestDuplicateUUIDsAreNeverMerged(t *testing.T) {
	t.Parallel()
	uuid := sameUUIDHardware(1).UUID
	taking, came := make(chan struct{}), make(chan struct{})
	take, twin := sync.OnceFunc(func() { close(taking) }), sync.OnceFunc(func() { close(came) })
	in := start(t, t.TempDir(), 102, Config{Machines: 2, Hardware: sameUUIDHardware, Intercept: func(f api.BooterService) api.BooterService {
		return interceptor{BooterService: f, take: func() { take(); <-came }, announce: func(err error) {
			select {
			case <-taking:
				if api.IsCode(err, api.CodeConflict) {
					twin() // the second machine announced between approval and TakeBundle
				}
			default:
			}
		}}
	}})
	testbed.WaitFor(in.t, "one registration with a recorded conflict", func() bool { return len(in.registration(uuid).Conflicts) > 0 })
	first := in.registration(uuid)
	in.approve(uuid, api.SetupRequest{})
	testbed.WaitFor(in.t, "one node", func() bool { return in.countEvents("", joinedMessage) > 0 })
	recs, err := api.All(t.Context(), in.d.Fleet().BootRecords, api.BootFilter{State: api.Enrolled})
	if err != nil || len(recs) != 1 || !slices.Contains(first.MACs, recs[0].MAC) {
		t.Errorf("enrolled records = %+v (%v), want one of the registered MACs %v", recs, err, first.MACs)
	}
	in.stop()
	for _, m := range in.d.machines {
		if want := m.hw.Serial == first.Serial; want != (len(m.hw.Pools) == 1) {
			t.Errorf("%s (%s) has %d pools", m.hw.Name, m.hw.Serial, len(m.hw.Pools))
		}
	}
}

// TestTwoBoardsWithDefaultUUID covers two boards that share a vendor's default UUID.
// Before it announces, each is assigned a UUID derived from its serial number and NIC.
// Both are set up separately and keep their identity across a power cut.
func TestTwoBoardsWithDefaultUUID(t *testing.T) {
	t.Parallel()
	const shared = "03000200-0400-0500-0006-000700080009"
	boards := func(n int) *sim.Machine {
		m := sim.Hardware(n)
		m.UUID = shared
		return m
	}
	dir := t.TempDir()
	both := func(in *installation) func() bool {
		return func() bool {
			return in.countEvents("m01", joinedMessage) > 0 && in.countEvents("m02", joinedMessage) > 0
		}
	}
	in := start(t, dir, 119, Config{Machines: 2, Hardware: boards, Auto: true})
	testbed.WaitFor(in.t, "two nodes", both(in))
	nodes := map[string]string{}
	for _, again := range []bool{false, true} {
		if again {
			in.stop()
			in = start(t, dir, 119, Config{Machines: 2, Hardware: boards})
			testbed.WaitFor(in.t, "two nodes again", both(in))
			if n := in.countEvents("", "setup"); n != 0 {
				t.Errorf("%d setup events after restart, want 0", n)
			}
		}
		in.checkEnrolled(2)
		ms, err := api.All(t.Context(), in.d.Fleet().Machines, api.MachineFilter{})
		if err != nil || len(ms) != 2 || slices.ContainsFunc(ms, func(m api.Machine) bool { return m.State != api.MachineKnown || m.Case != "" }) {
			t.Errorf("%+v, %v", ms, err)
		}
		for n := 1; n <= 2; n++ {
			hw := sim.Hardware(n)
			own, ok := inventory.Derive(hw.Serial, hw.MACs[0])
			r := in.registration(own)
			if !ok || r.Serial != hw.Serial || len(r.Conflicts) != 0 || again && r.NodeID != nodes[own] {
				t.Errorf("%s is registered as %+v", own, r)
			}
			nodes[own] = r.NodeID
		}
	}
	in.stop()
	for _, m := range in.d.machines {
		own, _ := inventory.Derive(m.hw.Serial, m.hw.MACs[0])
		if len(m.hw.Pools) != 1 || m.hw.Pools[0].Stamp != own {
			t.Errorf("%s has the pools %+v, want one of %s", m.hw.Name, m.hw.Pools, own)
		}
	}
}

// interceptor runs hooks around the booter's calls to the control plane. Nil hooks are
// skipped.
type interceptor struct {
	api.BooterService
	take, complete func()
	announce       func(error)
}

func (g interceptor) TakeBundle(ctx context.Context, uuid string, r api.TakeRequest) (api.TakenBundle, error) {
	if g.take != nil {
		g.take()
	}
	return g.BooterService.TakeBundle(ctx, uuid, r)
}

func (g interceptor) SetupComplete(ctx context.Context, uuid string, o api.SetupOutcome) error {
	if g.complete != nil {
		g.complete()
	}
	return g.BooterService.SetupComplete(ctx, uuid, o)
}

func (g interceptor) Announce(ctx context.Context, a api.Announcement) (api.Announced, error) {
	r, err := g.BooterService.Announce(ctx, a)
	if g.announce != nil {
		g.announce(err)
	}
	return r, err
}

// TestImpostorGetsNothing has an attacker on the segment take over the machine's
// address and queue name after approval.
func TestImpostorGetsNothing(t *testing.T) {
	t.Parallel()
	held, release := make(chan struct{}, 8), make(chan struct{})
	in := start(t, t.TempDir(), 103, Config{Machines: 1, Intercept: func(f api.BooterService) api.BooterService {
		return interceptor{BooterService: f, take: func() { held <- struct{}{}; <-release }}
	}})
	uuid := sim.Hardware(1).UUID
	in.approve(uuid, api.SetupRequest{})
	<-held // the booter is about to take the bundle

	rec, err := in.d.Fleet().BootRecord(t.Context(), in.d.machines[0].hw.MACs[0])
	if err != nil {
		t.Fatal(err)
	}
	got := impersonate(t, in, rec)
	testbed.WaitFor(in.t, "the setup to be canceled with a reason", func() bool {
		r := in.registration(uuid)
		return r.State == api.AwaitingSetup && r.LastSetupError != ""
	})
	close(release)
	// The booter's status report can arrive before the impostor's announcement.
	r := in.registration(uuid)
	if !strings.Contains(r.LastSetupError, rec.Address) && !strings.Contains(r.LastSetupError, "no longer holds its connection") || r.BoundKeyID != "" {
		t.Errorf("reason = %q, key = %q; want the impostor's address and no key", r.LastSetupError, r.BoundKeyID)
	}
	in.stop()
	if s := got(); slices.Contains(s, setup.Script) {
		t.Errorf("the impostor received %d scripts, including the setup", len(s))
	}
	if n := len(in.d.machines[0].hw.Pools); n != 0 {
		t.Errorf("%d pools were built", n)
	}
}

// impersonate connects to the boot bus as the machine in rec, with a different key,
// until the test ends. The returned function lists the scripts received.
func impersonate(t *testing.T, in *installation, rec api.BootRecord) (scripts func() []string) {
	var mu sync.Mutex
	var got []string
	impostor := sim.Hardware(1)
	impostor.TrueTime = time.Now
	if err := impostor.PowerOn(); err != nil {
		t.Fatal(err)
	}
	password, err := os.ReadFile(filepath.Join(in.d.cfg.Dir, "booter", "bus.password"))
	if err != nil {
		t.Fatal(err)
	}
	a := &busclient.Agent{
		Options: busclient.Options{Addr: fmt.Sprintf("%s:%d", hostAddr(in.d.cfg.Net, 1), in.d.booter.Ports().Bus), User: "dev", Password: strings.TrimSpace(string(password)),
			UUID: impostor.UUID, MAC: rec.MAC, LocalAddr: net.TCPAddrFromAddrPort(netip.AddrPortFrom(netip.MustParseAddr(rec.Address), 0))},
		Sysinfo: func(context.Context) (json.RawMessage, error) { return impostor.Sysinfo("impostor"), nil },
		Handle: func(_ context.Context, m busclient.Message) busclient.Reply {
			mu.Lock()
			defer mu.Unlock()
			got = append(got, m.Script)
			return busclient.Reply{ExitStatus: 1}
		},
		Log: slog.New(slog.DiscardHandler), RetryError: 50 * time.Millisecond, RetryClosed: 50 * time.Millisecond,
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() { defer close(done); a.Run(ctx) }()
	t.Cleanup(func() { cancel(); <-done })
	return func() []string { mu.Lock(); defer mu.Unlock(); return slices.Clone(got) }
}

// TestControlPlaneRestartDuringSetup stops the control plane after setup finishes but
// before it is reported, and restarts it once the machine has rebooted. Setup must run
// once and create one node.
func TestControlPlaneRestartDuringSetup(t *testing.T) {
	t.Parallel()
	finished, release := make(chan struct{}, 1), make(chan struct{})
	in := start(t, t.TempDir(), 104, Config{Machines: 1, Intercept: func(f api.BooterService) api.BooterService {
		return interceptor{BooterService: f, complete: func() {
			select {
			case finished <- struct{}{}:
			default:
			}
			<-release
		}}
	}})
	name, uuid := sim.Hardware(1).Name, sim.Hardware(1).UUID
	in.approve(uuid, api.SetupRequest{})
	<-finished
	if err := in.d.control.Close(); err != nil {
		t.Fatal(err)
	}
	testbed.WaitFor(in.t, "the machine to reboot", func() bool { return in.countEvents(name, "booted from its pool") > 0 })
	if err := in.d.openControl(t.Context()); err != nil {
		t.Fatal(err)
	}
	close(release)
	testbed.WaitFor(in.t, "a node", func() bool { return in.countEvents(name, joinedMessage) > 0 })
	in.checkEnrolled(1)
	in.stop()
	if n := len(in.d.machines[0].hw.Pools); n != 1 {
		t.Errorf("%d pools", n)
	}
	if n := in.countEvents(name, "setup 1/"); n != 1 {
		t.Errorf("the setup ran %d times", n)
	}
}

// TestPowerCutDuringSetup cuts the power just after the pool is created. The lost
// connection fails the setup, and the second attempt must request a rebuild.
func TestPowerCutDuringSetup(t *testing.T) {
	t.Parallel()
	in := start(t, t.TempDir(), 105, Config{Machines: 1, Hardware: func(n int) *sim.Machine {
		m := sim.Hardware(n)
		m.Faults.PowerCutAt = 5 // after setting the clock, wiping two disks and creating the pool
		return m
	}})
	uuid := sim.Hardware(1).UUID
	in.approve(uuid, api.SetupRequest{})
	testbed.WaitFor(in.t, "the setup to fail", func() bool {
		r := in.registration(uuid)
		return r.State == api.AwaitingSetup && r.LastSetupError != ""
	})
	if r := in.registration(uuid); r.BoundKeyID != "" {
		t.Errorf("key %s was not revoked", r.BoundKeyID)
	}
	in.approve(uuid, api.SetupRequest{Rebuild: true})
	testbed.WaitFor(in.t, "a node", func() bool { return in.countEvents("", joinedMessage) > 0 })
	in.checkEnrolled(1)
}

// TestDeletedMachineAnnouncesAgain boots a machine in enroll mode with a credential
// that the control plane has deleted. It must keep its pool and wait for a new
// approval.
func TestDeletedMachineAnnouncesAgain(t *testing.T) {
	t.Parallel()
	dir, uuid, mac := t.TempDir(), sim.Hardware(1).UUID, sim.Hardware(1).MACs[0]
	in := start(t, dir, 106, Config{Machines: 1, Auto: true})
	testbed.WaitFor(in.t, "a node", func() bool { return in.countEvents("", joinedMessage) > 0 })
	ctx, f := t.Context(), in.d.Fleet()
	if _, err := f.TransitionRegistration(ctx, uuid, lifecycle.Disable); err != nil {
		t.Fatal(err)
	}
	if err := f.DeleteRegistration(ctx, uuid, uuid); err != nil {
		t.Fatal(err)
	}
	for _, e := range []api.Event{lifecycle.Reactivate, lifecycle.Enroll} {
		if _, err := f.TransitionBootRecord(ctx, mac, e); err != nil {
			t.Fatal(err)
		}
	}
	in.stop()

	in = start(t, dir, 106, Config{Machines: 1})
	testbed.WaitFor(in.t, "state awaiting_setup", func() bool { return in.registration(uuid).State == api.AwaitingSetup })
	in.stop()
	if pools := in.d.machines[0].hw.Pools; len(pools) != 1 || pools[0].Credential == nil {
		t.Errorf("pool was modified: %+v", pools)
	}
}

// TestNodesApplyDeclarations places a module and checks that it is placed again after a
// full restart.
func TestNodesApplyDeclarations(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	for _, machines := range []int{1, 2} { // the second run adds a machine to the existing installation
		in := start(t, dir, 120, Config{Machines: machines, Auto: true, Linked: true})
		c := in.d.Fleet()
		if machines == 1 {
			m := module.Module{Name: "web", Place: module.Rule{EachNode: true}, Needs: module.Needs{"package_manager": {"apt"}}, Health: &module.Health{Port: 80},
				Resources: []resource.Resource{{File: &resource.File{Path: "/etc/web", Template: "{{ node.hostname }} {{ hostname }}\n"}}}}
			if _, err := c.AddModule(t.Context(), api.AddModuleRequest{Module: m}); err != nil {
				t.Fatal(err)
			}
		}
		testbed.WaitFor(in.t, "a placement on every node", func() bool {
			all, err := api.All(t.Context(), c.Placements, api.PlacementFilter{Module: "web", State: api.PlacementPlaced})
			return err == nil && len(all) == machines
		})
		nodes, err := api.All(t.Context(), c.Nodes, api.NodeFilter{})
		if err != nil {
			t.Fatal(err)
		}
		if machines == 1 { // add a disk, which is reported before the next poll
			m := in.d.machines[0]
			m.mu.Lock()
			spare := m.hw.Disks[0]
			spare.Path, spare.Serial, spare.WWN, spare.Contents = "/dev/sdz", "SPARE", "", nil
			m.hw.Disks = append(m.hw.Disks, spare)
			m.mu.Unlock()
		}
		if _, err := c.SendCommand(t.Context(), nodes[0].ID, api.CommandRekey); err != nil {
			t.Fatal(err)
		}
		testbed.WaitFor(in.t, "the node to authenticate with its new key", func() bool { return in.countEvents("", rotatedMessage) > 0 })
		if machines == 1 {
			in.replaceFirstDisk(nodes[0].ID, "SPARE")
		}
		in.stop()
	}
}

// replaceFirstDisk replaces the node's first disk and waits until the old one is
// decommissioned.
func (in *installation) replaceFirstDisk(node, certClient string) {
	in.t.Helper()
	c, ctx := in.d.Fleet(), in.t.Context()
	old := ""
	testbed.WaitFor(in.t, "the replacement to be accepted", func() bool {
		d, err := c.Node(ctx, node)
		if err == nil && old == "" {
			old = d.Disks[0].ID
		}
		if err == nil {
			_, err = c.ReplaceDisk(ctx, old, api.ReplaceDiskRequest{By: certClient})
		}
		return err == nil
	})
	testbed.WaitFor(in.t, "the old disk to be decommissioned and the new one to join the pool", func() bool {
		d, err := c.Node(ctx, node)
		gone, there := false, false
		for _, k := range d.Disks {
			gone = gone || k.ID == old && k.State == api.DiskDecommissioned
			there = there || k.Disk.Serial == certClient && k.Member && k.State == api.DiskInService
		}
		return err == nil && gone && there
	})
}
