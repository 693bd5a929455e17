//go:build linux

package scenario

import (
	"cmp"
	"encoding/base64"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"muster.internal/api"
	process "muster.internal/bench/plane"
	"muster.internal/client"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/proto/enrolltoken"
)

var real = flag.Bool("real", false, "also play the saved scenarios against a real musterd")

// TestReal plays the saved scenarios against a real musterd over TLS, and compares the
// final state with the simulation's. Only the order of steps is preserved: each step
// waits for the previous one to converge.
func TestReal(t *testing.T) {
	if !*real {
		t.Skip("run with -real")
	}
	program := filepath.Join(t.TempDir(), "musterd")
	if out, err := exec.Command("go", "build", "-o", program, "muster.internal/cmd/musterd").CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	kept(t, func(t *testing.T, _, _ string, s Scenario) {
		want, err := Run(t.Context(), s)
		if err != nil || len(want.Wrong) > 0 {
			t.Fatal(want.Wrong, err)
		}
		m, err := process.Start(t.Context(), program)
		if err != nil {
			t.Fatal(err)
		}
		defer m.Close()
		r := &reality{T: t, m: m, imagined: &World{ctx: t.Context(), names: map[string]*machine{}, drives: map[string]*drive{}}, lives: map[string]*existence{}}
		defer func() { r.pause("all") }()
		for _, step := range s.Steps {
			r.pass(step.At)
			t.Log(step)
			r.patiently(func() error { return r.play(step.Words[0], step.Words[1:]) })
		}
		r.pass(s.Until + 24*time.Hour)
		r.patiently(func() error {
			if got := r.end(); !maps.Equal(got, want.end) {
				return fmt.Errorf("final state:\n%v\nsimulated final state:\n%v", got, want.end)
			}
			return nil
		})
	})
}

// A liveFleet is a musterd process and machines that run in real time.
type reality struct {
	*testing.T
	m        *process.Musterd
	dead     bool
	imagined *World // supplies the hardware
	lives    map[string]*existence
	now      time.Duration // current scenario time
	endings  []ending      // sorted by time
}

// An ending is the scheduled end of a temporary fault or claim.
type ending struct {
	at time.Duration
	do func()
}

func (r *reality) after(d string, do func()) {
	r.endings = append(r.endings, ending{r.now + span(d), do})
	slices.SortStableFunc(r.endings, func(a, b ending) int { return cmp.Compare(a.at, b.at) })
}

// advanceTo advances the scenario time, running the endings that are due.
func (r *reality) pass(to time.Duration) {
	for ; len(r.endings) > 0 && r.endings[0].at <= to; r.endings = r.endings[1:] {
		r.rest()
		r.endings[0].do()
	}
	if to > r.now {
		r.rest()
	}
	r.now = to
}

// retry calls try until it succeeds. A fleet that looks idle may have an agent that is
// backing off.
func (r *reality) patiently(try func() error) {
	r.Helper()
	err := try()
	for end := time.Now().Add(5 * time.Minute); err != nil && time.Now().Before(end); err = try() {
		time.Sleep(time.Second)
	}
	r.must(err)
}

func (r *reality) must(err error) {
	r.Helper()
	if err != nil {
		r.Fatal(err)
	}
}

// pause powers off one machine, or "all", until resume is called.
func (r *reality) pause(name string) (resume func()) {
	paused := map[string]*existence{}
	for n, e := range r.lives {
		if (name == "all" || name == n) && e.ctx.Err() == nil {
			e.end()
			paused[n] = e
		}
	}
	return func() {
		for n, e := range paused {
			if r.lives[n] == e {
				e.begin()
			}
		}
	}
}

func (r *reality) play(verb string, rest []string) error {
	switch verb {
	case "deploy":
		m, err := wanted(rest[0], number(rest[1]))
		r.must(err)
		_, err = r.m.Admin.AddModule(r.Context(), api.AddModuleRequest{Module: *m})
		return err
	case "undeploy":
		return r.m.Admin.RemoveModule(r.Context(), rest[0])
	case "adopt":
		r.adopt(r.imagined.rack(rest[0]), labels(rest[1:]))
	case "off", "partition":
		r.after(rest[1], r.pause(rest[0]))
	case "kill":
		r.must(r.m.Kill())
		r.dead = true
		r.after(rest[0], func() { r.must(r.m.Serve(r.Context())); r.dead = false })
	case "kill_on_commit": // a kill from outside the process cannot be timed to a commit
		r.after(rest[0], func() { r.must(errors.Join(r.m.Kill(), r.m.Serve(r.Context()))) })
	default:
		if len(rest) == 0 || r.lives[rest[0]] == nil {
			r.Fatalf("step %s is supported only in the simulation", verb)
		}
		return r.operate(r.lives[rest[0]], verb, rest[1:])
	}
	return nil
}

// play executes a step that concerns one machine.
func (r *reality) operate(e *existence, verb string, rest []string) (err error) {
	ctx, admin, m := r.Context(), r.m.Admin, e.m
	switch verb {
	case "label":
		_, err = admin.LabelNode(ctx, m.nodeID, api.LabelChange{Set: labels(rest)})
	case "command":
		_, err = admin.SendCommand(ctx, m.nodeID, api.CommandKind(rest[0]))
	case "disk":
		err = m.raiseDisk(admin, m.drive(rest[0]), rest[1])
	case "node":
		if rest[0] == "expunge" {
			_, err = admin.ExpungeNode(ctx, m.nodeID, api.ExpungeRequest{Confirm: m.node.Facts.UUID, Reason: "scenario step"})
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
		if _, err := r.enrol(facts); !api.IsCode(err, api.CodeConflict) {
			r.Fatalf("enrolling a machine with the MAC address of %s: got %v, want a conflict", m.name, err)
		}
	case "readd":
		n, err := admin.Node(ctx, m.nodeID)
		if r.must(err); n.State != api.NodeDecommissioned {
			return fmt.Errorf("%s is not decommissioned", m.name)
		}
		if e.end(); n.Expunged != nil {
			_, err := admin.TransitionRegistration(ctx, m.node.Facts.UUID, lifecycle.Readmit)
			r.must(err)
		}
		m.wiped()
		r.adopt(m, labels(rest))
	default:
		r.tamper(e, verb, rest)
	}
	return err
}

// tamper modifies a machine. It pauses all machines, because disks can move between
// them.
func (r *reality) tamper(e *existence, verb string, rest []string) {
	defer r.pause("all")()
	switch m := e.m; verb {
	case "slow":
		e.slow = min(span(rest[0]), time.Second)
		r.after(rest[1], func() { defer r.pause(m.name)(); e.slow = 0 })
	case "lose_state":
		m.node.SavedState = nil
		m.node.Resources.LoseLedger()
	case "fail_silently":
		m.node.Resources.Faults.SilentFailures = number(rest[0])
		for range number(rest[0]) { // a restart replaces the ten-minute reconcile
			r.after("24h", func() { r.pause(m.name)() })
		}
	case "pull":
		m.drive(rest[0]).in = nil
	case "plug":
		m.drive(rest[0]).in = m
	case "blank":
		m.drive(rest[0]).holds = ""
	default:
		r.Fatalf("step %s is supported only in the simulation", verb)
	}
	for _, m := range r.imagined.all {
		m.refit()
	}
}

func (r *reality) enrol(facts inventory.Facts) (api.EnrollReply, error) {
	issued, err := r.m.Admin.IssueEnrollmentToken(r.Context(), api.IssueEnrollmentTokenRequest{})
	r.must(err)
	token, err := enrolltoken.Decode(issued.Token)
	r.must(err)
	return r.m.Admin.WithToken("").Enroll(r.Context(), api.EnrollRequest{TokenID: token.ID, Secret: base64.RawURLEncoding.EncodeToString(token.Secret),
		Nonce: fmt.Sprintf("%032x", rand.Uint64()), ServerUUID: facts.UUID, Hostname: facts.Hostname, Sysinfo: facts.Sysinfo()})
}

func (r *reality) adopt(m *machine, labels map[string]string) {
	m.node.Resources.Changed, m.node.OnSave = nil, nil // disable the simulation's invariant checks
	reply, err := r.enrol(m.node.Facts)
	r.must(err)
	m.nodeID, m.key = reply.NodeID, reply.APIKey
	_, err = r.m.Admin.LabelNode(r.Context(), m.nodeID, api.LabelChange{Set: labels})
	r.must(err)
	e := &existence{r: r, m: m}
	e.byKey, err = r.m.Client(reply.APIKey, client.Trust{CA: r.m.CA})
	r.must(err)
	r.lives[m.name] = e
	e.begin()
}

// waitIdle waits until the fleet's state has stopped changing.
func (r *reality) rest() {
	var was string
	for same, end := 0, time.Now().Add(5*time.Minute); same < 8 && !r.dead; {
		time.Sleep(500 * time.Millisecond)
		nodes, err := r.m.Admin.Nodes(r.Context())
		r.must(err)
		target, err := r.m.Admin.Target(r.Context())
		r.must(err)
		var is []any
		for _, n := range nodes {
			is = append(is, n.ID, n.State, n.Policy)
		}
		text, err := json.Marshal(append(is, target.Number, r.end()))
		r.must(err)
		if same++; string(text) != was {
			same = 0
		}
		if was = string(text); time.Now().After(end) {
			r.must(errors.New("the fleet did not converge: " + was))
		}
	}
}

// finalCounts summarizes the fleet in the same way as the simulation.
func (r *reality) end() map[string]int {
	all := map[string]int{}
	nodes, err := r.m.Admin.Nodes(r.Context())
	r.must(err)
	for _, n := range nodes {
		all["nodes "+string(n.State)]++
		for _, e := range r.lives {
			if e.m.nodeID != n.ID { // removed nodes are counted too, because they must run nothing
				continue
			}
			detail, err := r.m.Admin.Node(r.Context(), n.ID)
			r.must(err)
			for _, o := range detail.Commands {
				all["pending command: "+string(o.Kind)]++
			}
			e.mu.Lock()
			for _, image := range e.m.images() {
				all[image]++
			}
			e.mu.Unlock()
		}
	}
	return all
}
