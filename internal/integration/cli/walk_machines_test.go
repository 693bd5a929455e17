package cli_test

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/internal/cli/clitest"
	"muster.internal/internal/sim"
	"muster.internal/internal/testbed"
)

// This file simulates the walkthrough's machines and the events outside the CLI.

// gatedBooterAPI sits between the booter and the control plane. It hides unplugged
// machines and can delay setup bundles.
type gatedBooterAPI struct {
	api.BooterService
	stage *stage
}

// ReportSightings drops the sightings of unplugged NICs.
func (s gatedBooterAPI) ReportSightings(ctx context.Context, booter string, seen []api.Sighting) ([]api.BootRecord, error) {
	var plugged []api.Sighting
	for _, x := range seen {
		if !s.stage.unplugged(x.MAC) {
			plugged = append(plugged, x)
		}
	}
	if len(plugged) == 0 {
		return nil, nil
	}
	return s.BooterService.ReportSightings(ctx, booter, plugged)
}

// TakeBundle blocks while bundles are held, to simulate a slow machine.
func (s gatedBooterAPI) TakeBundle(ctx context.Context, uuid string, r api.TakeRequest) (api.TakenBundle, error) {
	select {
	case <-s.stage.holding():
	case <-ctx.Done():
		return api.TakenBundle{}, ctx.Err()
	}
	return s.BooterService.TakeBundle(ctx, uuid, r)
}

// PermitSetup gives no answer to a machine that wants to reboot while reboots are held.
func (s gatedBooterAPI) PermitSetup(ctx context.Context, uuid string, r api.SetupPermitRequest) error {
	if r.Permit == api.PermitReboot && s.stage.holdsReboots.Load() {
		return api.Problemf(api.CodeUnavailable, "reboots are held")
	}
	return s.BooterService.PermitSetup(ctx, uuid, r)
}

// A stage is what a test shares with the goroutines of its machines.
type stage struct {
	holdsReboots atomic.Bool // setups wait for their permission to reboot

	mu     sync.Mutex
	hold   chan struct{}   // closed while bundles may be fetched
	loose  map[string]bool // unplugged NICs, by MAC address
	offset time.Duration   // offset added to the real clock
}

func newStage() *stage {
	s := &stage{hold: make(chan struct{})}
	s.holdBundles(false)
	return s
}

// gate is the Intercept function of the stage's fleet.
func (s *stage) gate(f api.BooterService) api.BooterService { return gatedBooterAPI{f, s} }

// holdBundles begins or ends a delay of all setups. Calls must alternate.
func (s *stage) holdBundles(hold bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if hold {
		s.hold = make(chan struct{})
	} else {
		close(s.hold)
	}
}

func (s *stage) holding() chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.hold
}

func (s *stage) unplugged(mac string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.loose[mac]
}

func (s *stage) advance(d time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.offset += d
}

// now is the clock of the control plane and the CLI.
func (s *stage) now() time.Time {
	s.mu.Lock()
	defer s.mu.Unlock()
	return time.Now().Add(s.offset)
}

// hardware returns simulated machine n. The third has a clock that cannot be set, and
// the fourth starts unplugged.
func (w *walk) hardware(n int) *sim.Machine {
	m := sim.Hardware(n)
	switch n {
	case 1: // two mirrors, so that each can lose a disk
		for i := range 2 {
			d := m.Disks[i]
			d.Path, d.Serial, d.WWN = fmt.Sprintf("/dev/sd%c", 'c'+i), fmt.Sprintf("%s-%d", m.Serial, 3+i), fmt.Sprintf("%s%d", d.WWN[:len(d.WWN)-1], 3+i)
			m.Disks = append(m.Disks, d)
		}
	case 3:
		m.Faults.StuckClock = true
	case 4:
		w.stage.loose = map[string]bool{m.MACs[0]: true, m.MACs[1]: true}
	}
	return m
}

// runDirective performs an "@" line of the script.
func (w *walk) runDirective(what string) {
	words := strings.Fields(what)
	number := func(i int) int {
		n, err := strconv.Atoi(words[i])
		w.ok(err)
		return n
	}
	switch {
	case what == "hold bundles", what == "release bundles":
		w.holdBundles(words[0] == "hold")
	case what == "muster-host register":
		m := sim.Hardware(90)
		m.UUID, m.Name, m.Serial = ownOSMachine, "db1", ""
		w.registerMachine(m)
	case what == "fetch key":
		_, err := w.fleet.ClientWith("").RegisterStatus(w.t.Context(), w.pollToken, 0)
		w.ok(err)
	case what == "plug in":
		w.stage.mu.Lock()
		w.stage.loose = nil
		w.stage.mu.Unlock()
	case words[0] == "hours":
		w.advanceClock(time.Duration(number(1)) * time.Hour)
	case words[0] == "ready": // "machine approve --wait" gives up on an agent that is slow to poll
		w.fleet.WaitForNode(words[1])
	case words[0] == "generation":
		w.waitForGeneration(int64(number(1)))
	case words[0] == "register":
		w.registerMachine(sim.Hardware(number(1)))
	case words[0] == "clone-uuid": // a machine that shares only its UUID with another
		m := sim.Hardware(number(1))
		m.UUID = sim.Hardware(number(2)).UUID
		w.registerMachine(m)
	case words[0] == "move-nic": // a machine that has another machine's NICs
		m := sim.Hardware(number(1))
		m.MACs = sim.Hardware(number(2)).MACs
		w.registerMachine(m)
	case words[0] == "redeem":
		w.redeemToken(sim.Hardware(number(1)))
	default:
		w.t.Fatalf("unknown directive %q", what)
	}
	w.recordEvents()
}

// waitForGeneration waits until the first node has applied a generation and reported
// its pool.
func (w *walk) waitForGeneration(generation int64) {
	testbed.WaitFor(w.t, fmt.Sprint("the first node to reach generation ", generation), func() bool {
		n, err := w.fleet.Dev.Fleet().Node(w.t.Context(), w.expandPlaceholders("NODE(SIM00001)"))
		w.ok(err)
		return n.Link != nil && n.Link.CurrentGeneration == generation
	})
}

// ownOSMachine is the UUID of a machine without a serial number, which muster did not install.
const ownOSMachine = "c1a1ab1e-0009-4000-8000-000000000009"

// registerMachine registers a simulated machine that has its own operating system, and
// fetches its key if it is approved.
func (w *walk) registerMachine(m *sim.Machine) {
	remote := w.fleet.ClientWith("")
	r, err := register(w.t.Context(), remote, m)
	var refused *api.Problem
	switch {
	case errors.As(err, &refused):
		w.writeMachineOutput("muster-host register", "refused: "+refused.Detail+"\n")
		return
	case err != nil:
		w.t.Fatal(err)
	case r.State != api.Approved:
		w.ids["CODE"], w.names[r.ApprovalCode], w.pollToken = r.ApprovalCode, "4K7-9PQ", r.PollToken
		w.writeMachineOutput("muster-host register", "\n    Approval code:  4K7-9PQ\n\n")
		return
	}
	s, err := remote.RegisterStatus(w.t.Context(), r.PollToken, 0)
	w.ok(err)
	if s.APIKey == "" {
		w.t.Fatalf("%s was approved without a key: %+v", m.Name, s)
	}
	w.writeMachineOutput("muster-host register", "approved; the credential is in /var/lib/muster\n")
}

// redeemToken enrolls a simulated machine with the most recently issued token.
func (w *walk) redeemToken(m *sim.Machine) {
	node, err := clitest.EnrollWithToken(w.t.Context(), w.fleet.ClientWith(""), m, m.Name, w.ids["WORD"])
	w.ok(err)
	w.writeMachineOutput("muster-host enroll --token -", "enrolled as node "+node+"\n")
}

// advanceClock moves the clock forward and logs in again, because an operator token
// expires after 12 hours.
func (w *walk) advanceClock(d time.Duration) {
	w.advance(d)
	t, err := w.fleet.ClientWith("").Login(w.t.Context(), api.Login{Name: "admin", Password: strings.TrimSpace(w.fleet.AdminPassword())})
	w.ok(err)
	w.fleet.Vars["MUSTER_KEY"] = t.Token
}

func (w *walk) writeMachineOutput(command, want string) {
	fmt.Fprintf(&w.page, "\n```console\nmachine# %s\n%s```\n\n", command, w.normalize(want))
}
