//go:build linux

package scenario

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/bench/plane"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/testbed"
	"muster.internal/internal/testbed/expect"
)

// simulatedSteps are among the steps that only the simulation has.
var simulatedSteps = []string{
	"backup", "lie", "pin", "power_cut", "patch", "patch_no_reboot", "window", "declare", "jam", "give_up", "power", "clock",
	"second_address", "certificates", "ca", "power_cut_saving", "lose_credential", "shift_clock", "stall",
	"value", "apply",
}

// TestReal plays the saved scenarios against a real musterd over TLS, and compares the
// final state with the simulation's. Only the order of steps is preserved: wherever the
// scenario lets time pass, the test waits for the fleet to converge instead.
func TestReal(t *testing.T) {
	testbed.Part(t, "scenarios")
	program := filepath.Join(t.TempDir(), "musterd")
	if out, err := exec.Command("go", "build", "-o", program, "muster.internal/cmd/musterd").CombinedOutput(); err != nil {
		t.Fatalf("building musterd: %v: %s", err, out)
	}
	forEachScenario(t, func(t *testing.T, _, _ string, s Scenario) {
		for _, step := range s.Steps {
			if slices.Contains(simulatedSteps, step.Words[0]) {
				testbed.RunsElsewhere(t, "in the simulation, which alone has the step "+step.Words[0])
			}
		}
		want, err := Run(t.Context(), s)
		expect.NoError(t, "Run", err)
		if len(want.Failures) > 0 {
			t.Fatalf("the scenario fails in the simulation: %v", want.Failures)
		}
		m, err := plane.Start(t.Context(), program)
		expect.NoError(t, "plane.Start", err)
		defer m.Close()
		simulated := &simulation{ctx: t.Context(), names: map[string]*machine{}, drives: map[string]*drive{}}
		r := &liveFleet{T: t, m: m, simulated: simulated, machines: map[string]*liveMachine{}}
		defer func() { r.pause("all") }()
		for _, step := range s.Steps {
			r.advanceTo(step.At)
			t.Log(step)
			r.retry(func() error { return r.play(step.Words[0], step.Words[1:]) })
		}
		r.advanceTo(s.Until + 24*time.Hour)
		r.retry(func() error {
			if got := r.finalCounts(); !maps.Equal(got, want.finalCounts) {
				return fmt.Errorf("final state:\n%v\nsimulated final state:\n%v", got, want.finalCounts)
			}
			return nil
		})
	})
}

// A liveFleet is a musterd process and machines that run in real time.
type liveFleet struct {
	*testing.T
	m         *plane.Musterd
	dead      bool
	simulated *simulation // supplies the hardware
	machines  map[string]*liveMachine
	now       time.Duration // current scenario time
	endings   []ending      // sorted by time
}

// An ending is the scheduled end of a temporary fault or claim.
type ending struct {
	at time.Duration
	do func()
}

func (r *liveFleet) after(d string, do func()) {
	r.endings = append(r.endings, ending{r.now + parseDuration(d), do})
	slices.SortStableFunc(r.endings, func(a, b ending) int { return cmp.Compare(a.at, b.at) })
}

// advanceTo advances the scenario time, running the endings that are due.
func (r *liveFleet) advanceTo(to time.Duration) {
	for ; len(r.endings) > 0 && r.endings[0].at <= to; r.endings = r.endings[1:] {
		r.waitIdle()
		r.endings[0].do()
	}
	if to > r.now {
		r.waitIdle()
	}
	r.now = to
}

// retry calls try until it succeeds. A fleet that looks idle may have an agent that is
// backing off.
func (r *liveFleet) retry(try func() error) {
	r.Helper()
	testbed.WaitForSuccess(r, "the fleet to accept a step", try)
}

func (r *liveFleet) must(err error) {
	r.Helper()
	if err != nil {
		r.Fatal(err)
	}
}

// pause powers off one machine, or "all", until resume is called.
func (r *liveFleet) pause(name string) (resume func()) {
	paused := map[string]*liveMachine{}
	for n, e := range r.machines {
		if (name == "all" || name == n) && e.ctx.Err() == nil {
			e.powerOff()
			paused[n] = e
		}
	}
	return func() {
		for n, e := range paused {
			if r.machines[n] == e {
				e.powerOn()
			}
		}
	}
}

func (r *liveFleet) play(verb string, rest []string) error {
	switch verb {
	case "deploy":
		if len(rest) > 2 || rest[0] == missingModule {
			testbed.RunsElsewhere(r, "in the simulation, which alone has defective versions")
		}
		if catalog[rest[0]].usesSecret() {
			r.must(r.play("secret", []string{cmp.Or(r.simulated.secret, "initial")}))
		}
		m, err := catalogModule(rest[0], parseInt(rest[1]), "")
		r.must(err)
		_, err = r.m.Admin.AddModule(r.Context(), api.AddModuleRequest{Module: *m, Confirm: []string{m.Name}})
		return err
	case "secret":
		r.simulated.secret = rest[0]
		_, err := r.m.Admin.SetSecret(r.Context(), secretName, api.SecretValue{Value: rest[0]})
		return err
	case "budget", "rollout", "reboot", "unhealthy":
		testbed.RunsElsewhere(r, "in the simulation, which alone has the step "+verb)
	case "undeploy":
		return r.m.Admin.RemoveModule(r.Context(), rest[0], rest[0])
	case "adopt":
		r.adopt(r.simulated.addMachine(rest[0]), parseLabels(rest[1:]))
	case "off", "partition":
		r.after(rest[1], r.pause(rest[0]))
	case "kill":
		r.must(r.m.Kill())
		r.dead = true
		r.after(rest[0], func() { r.must(r.m.Serve(r.Context())); r.dead = false })
	case "kill_on_commit": // a kill from outside the process cannot be timed to a commit
		r.after(rest[0], func() { r.must(errors.Join(r.m.Kill(), r.m.Serve(r.Context()))) })
	default:
		if len(rest) == 0 || r.machines[rest[0]] == nil {
			r.Fatalf("step %s is supported only in the simulation", verb)
		}
		return r.playMachineStep(r.machines[rest[0]], verb, rest[1:])
	}
	return nil
}

// playMachineStep executes a step that concerns one machine.
func (r *liveFleet) playMachineStep(e *liveMachine, verb string, rest []string) (err error) {
	ctx, admin, m := r.Context(), r.m.Admin, e.m
	switch verb {
	case "label":
		_, err = admin.ChangeMachines(ctx, api.MachineChange{IDs: []string{m.nodeID}, Labels: api.LabelChange{Set: parseLabels(rest)}})
	case "command":
		switch kind := api.CommandKind(rest[0]); kind {
		case api.CommandRebootDrained:
			_, err = admin.RebootNodes(ctx, api.RebootRequest{NodeIDs: []string{m.nodeID}})
		case api.CommandReboot:
			_, err = admin.ForceReboot(ctx, api.ForceRebootRequest{NodeIDs: []string{m.nodeID}})
		default:
			_, err = admin.SendCommand(ctx, m.nodeID, kind)
		}
	case "disk":
		err = m.transitionDisk(admin, m.findDrive(rest[0]), rest[1])
	case "node":
		if rest[0] == "expunge" {
			err = acceptImpacts(func(abandon []string) error {
				_, err := admin.ExpungeNode(ctx, m.nodeID, api.ExpungeRequest{Confirm: m.node.Facts.UUID, Reason: "scenario step", AbandonData: abandon})
				return err
			})
		} else {
			_, err = admin.TransitionNode(ctx, m.nodeID, api.Event(rest[0]))
		}
	case "claim":
		c, err := admin.AddClaim(ctx, api.CreateClaimRequest{NodeID: m.nodeID, Holder: "scheduler/one", Reason: "runs a workload here", Lease: 3600})
		r.must(err)
		r.after(rest[0], func() { _, err := admin.ReleaseClaim(ctx, c.ID); r.must(err) })
	case "duplicate_nic":
		facts := m.node.Facts
		facts.UUID, facts.Serial = "c10ec10e"+facts.UUID[8:], facts.Serial+"C"
		if _, _, err := r.enroll(facts); !api.IsCode(err, api.CodeConflict) {
			r.Fatalf("enrolling a machine with the MAC address of %s: got %v, want a conflict", m.name, err)
		}
	case "readd":
		n, err := admin.Node(ctx, m.nodeID)
		r.must(err)
		if n.State != api.NodeDecommissioned {
			return fmt.Errorf("%s is not decommissioned", m.name)
		}
		e.powerOff()
		if n.Expunged != nil {
			_, err := admin.TransitionRegistration(ctx, m.node.Facts.UUID, lifecycle.Readmit)
			r.must(err)
		}
		m.wipe()
		r.adopt(m, parseLabels(rest))
	case "blank":
		// The fleet may look idle while a placement's replacement settles, and the disk is still in use then.
		if e.hasMounted(m.findDrive(rest[0])) {
			return fmt.Errorf("disk %s is mounted on %s", rest[0], m.name)
		}
		r.tamper(e, verb, rest)
	default:
		r.tamper(e, verb, rest)
	}
	return err
}

// tamper modifies a machine. It pauses all machines, because disks can move between
// them.
func (r *liveFleet) tamper(e *liveMachine, verb string, rest []string) {
	defer r.pause("all")()
	switch m := e.m; verb {
	case "slow":
		e.slow = min(parseDuration(rest[0]), time.Second)
		r.after(rest[1], func() { defer r.pause(m.name)(); e.slow = 0 })
	case "lose_state":
		m.node.SavedState = nil
		m.node.Resources.LoseLedger()
	case "fail_silently":
		m.node.Resources.Faults.SilentFailures = parseInt(rest[0])
		for range parseInt(rest[0]) { // a restart replaces the ten-minute reconcile
			r.after("24h", func() { r.pause(m.name)() })
		}
	case "pull":
		m.findDrive(rest[0]).in = nil
	case "plug":
		m.findDrive(rest[0]).in = m
	case "blank":
		m.findDrive(rest[0]).filesystemID = ""
	default:
		r.Fatalf("step %s is supported only in the simulation", verb)
	}
	for _, m := range r.simulated.machines {
		m.updateDiskFacts()
	}
}

func (r *liveFleet) enroll(facts inventory.Facts) (setup.Credential, api.EnrollReply, error) {
	issued, err := r.m.Admin.IssueEnrollmentToken(r.Context(), api.IssueEnrollmentTokenRequest{})
	r.must(err)
	e, err := newEnrollment(issued.Token, r.m.CA, r.m.Admin.WithToken(""), facts)
	r.must(err)
	return e.Redeem(r.Context())
}

func (r *liveFleet) adopt(m *machine, labels map[string]string) {
	m.node.Resources.Changed, m.node.OnSave = nil, nil // disable the simulation's invariant checks
	issued, reply, err := r.enroll(m.node.Facts)
	r.must(err)
	m.nodeID, m.node.Credentials.Current = reply.NodeID, issued
	_, err = r.m.Admin.ChangeMachines(r.Context(), api.MachineChange{IDs: []string{m.nodeID}, Labels: api.LabelChange{Set: labels}})
	r.must(err)
	e := &liveMachine{r: r, m: m}
	r.machines[m.name] = e
	e.powerOn()
}

// waitIdle waits until the fleet's state has stopped changing.
func (r *liveFleet) waitIdle() {
	var was string
	same := 0
	idle := testbed.PollEvery(500*time.Millisecond, func() bool {
		if r.dead {
			return true
		}
		nodes, err := api.All(r.Context(), r.m.Admin.Nodes, api.NodeFilter{})
		r.must(err)
		target, err := r.m.Admin.Target(r.Context())
		r.must(err)
		var is []any
		for _, n := range nodes {
			is = append(is, n.ID, n.State, n.Policy)
		}
		text, err := json.Marshal(append(is, target.Number, r.finalCounts()))
		r.must(err)
		same++
		if string(text) != was {
			same = 0
		}
		was = string(text)
		return same >= 8
	})
	if !idle {
		r.Fatal("the fleet did not converge: " + was)
	}
}

// finalCounts summarizes the fleet in the same way as the simulation.
func (r *liveFleet) finalCounts() map[string]int {
	all := map[string]int{}
	nodes, err := api.All(r.Context(), r.m.Admin.Nodes, api.NodeFilter{})
	r.must(err)
	for _, n := range nodes {
		all["nodes "+string(n.State)]++
		for _, e := range r.machines {
			if e.m.nodeID != n.ID { // removed nodes are counted too, because they must run nothing
				continue
			}
			detail, err := r.m.Admin.Node(r.Context(), n.ID)
			r.must(err)
			for _, o := range detail.Commands {
				all["pending command: "+string(o.Kind)]++
			}
			e.mu.Lock()
			for _, image := range e.m.runningImages() {
				all[image]++
			}
			e.mu.Unlock()
		}
	}
	return all
}
