package sim

import (
	"encoding/json"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/proto/setup"

	"muster.internal/api"
)

var noon = time.Date(2026, 11, 30, 12, 0, 0, 0, time.UTC)

func newRunningMachine(t interface{ Fatal(...any) }, n int) *Machine {
	m := Hardware(n)
	m.TrueTime = func() time.Time { return noon }
	if err := m.PowerOn(); err != nil {
		t.Fatal(err)
	}
	return m
}

// newOrder returns the setup order that the control plane would send after approving
// the machine's current survey.
func newOrder(m *Machine, attempt int64, q api.SetupRequest) (setup.Order, error) {
	disks, err := m.Survey()
	if err != nil {
		return setup.Order{}, err
	}
	p, err := disklayout.Realize(m.UUID, m.Serial, disks, q)
	if err != nil {
		return setup.Order{}, err
	}
	p.Digest = setup.PlanDigest(p)
	sealed, err := setup.Seal(m.public, setup.Bundle{ServerUUID: m.UUID, Attempt: attempt, Plan: p.Digest, ProofKey: make([]byte, 32),
		URL: "https://cp:8443", CA: "pem", APIKey: "key"})
	o := setup.Order{ServerUUID: m.UUID, Attempt: attempt, Time: noon, Hostname: q.Hostname, Plan: p, Bundle: sealed}
	if err != nil {
		return o, err
	}
	env, err := o.Env() // round-trip through the wire format
	if err != nil {
		return o, err
	}
	return setup.ParseOrder(env)
}

func ignoreProgress(agent.Progress) {}

func TestSetupCreatesNode(t *testing.T) {
	for n := 1; n <= 8; n++ {
		m := newRunningMachine(t, n)
		m.Drift = -40 * 365 * 24 * time.Hour // a dead battery
		o, err := newOrder(m, 1, api.SetupRequest{})
		if err != nil {
			t.Fatalf("%s: %v", m.Name, err)
		}
		if r := agent.Setup(o, m.Driver(), nil, ignoreProgress); !r.OK || r.Exit != setup.ExitReboot {
			t.Fatalf("%s: %s", m.Name, r.Line)
		}
		m = powerCycle(t, m)
		b, cred := agent.Start("node", m.UUID, m.Driver())
		if b.Role != agent.RoleNode || cred.APIKey != "key" || cred.Attempt != 1 {
			t.Errorf("%s starts as %s: %s", m.Name, b.Role, b.Reason)
		}
	}
}

// powerCycle restarts the machine from its serialized form, so only persistent state
// survives.
func powerCycle(t interface{ Fatal(...any) }, m *Machine) *Machine {
	m.PowerOff()
	b, err := json.Marshal(m)
	if err != nil {
		t.Fatal(err)
	}
	n := new(Machine)
	if err := json.Unmarshal(b, n); err != nil {
		t.Fatal(err)
	}
	n.TrueTime = func() time.Time { return noon }
	if err := n.PowerOn(); err != nil {
		t.Fatal(err)
	}
	return n
}

// TestPowerCutAnywhere cuts the power at each effect of a setup. The machine must
// either boot as a node, or enroll again and become one after a second approval.
func TestPowerCutAnywhere(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		m := newRunningMachine(t, rapid.IntRange(1, 12).Draw(t, "machine"))
		o, err := newOrder(m, 1, api.SetupRequest{})
		if err != nil {
			t.Fatal(err)
		}
		m.Faults.PowerCutAt = rapid.IntRange(1, 14).Draw(t, "cut at")
		r := agent.Setup(o, m.Driver(), nil, ignoreProgress)
		if r.OK != m.On() {
			t.Fatalf("setup result %q disagrees with power state %v", r.Line, m.On())
		}
		m = powerCycle(t, m)
		for attempt := int64(2); ; attempt++ {
			b, cred := agent.Start("enroll", m.UUID, m.Driver())
			if b.Role == agent.RoleNode {
				if cred.ServerUUID != m.UUID {
					t.Fatalf("credential belongs to %s", cred.ServerUUID)
				}
				return
			}
			if attempt > 3 {
				t.Fatalf("still not a node: %s", b.Reason)
			}
			pools, _ := m.Driver().Pools()
			o, err := newOrder(m, attempt, api.SetupRequest{Rebuild: len(pools) > 0})
			if err != nil {
				t.Fatal(err)
			}
			if r := agent.Setup(o, m.Driver(), nil, ignoreProgress); !r.OK {
				t.Fatalf("second attempt: %s", r.Line)
			}
			m = powerCycle(t, m)
		}
	})
}

func TestSetupRejectsFaults(t *testing.T) {
	for _, c := range []struct {
		name  string
		fault func(m *Machine)
		want  string // expected in the result line sent to the booter
		late  bool   // the fault occurs after approval
	}{
		{"a clock that cannot be set", func(m *Machine) { m.Faults.StuckClock = true }, "setting the clock", true},
		{"a clock that shows another time", func(m *Machine) { m.Faults.WrongClock = time.Hour }, "the clock was set to", true},
		{"a disk that was replaced", func(m *Machine) { m.Disks[0].Serial, m.Disks[0].WWN = "OTHER", "" }, "is missing", true},
		{"a disk that was written to", func(m *Machine) { m.Disks[0].Contents = []api.Content{{Kind: "xfs", Name: "data"}} }, "it now contains xfs", true},
		{"a foreign pool", func(m *Machine) {
			m.Pools = []Pool{{Kind: api.ZFS, Name: api.PoolName, GUID: "77", Members: []string{m.Disks[0].Identity()}}}
		}, "zones", true},
		{"an order for another machine", func(m *Machine) { m.UUID = Hardware(9).UUID }, "the setup order is for machine", true},
	} {
		m := newRunningMachine(t, 1)
		o, err := newOrder(m, 1, api.SetupRequest{})
		if err != nil {
			t.Fatal(err)
		}
		before := len(m.Pools)
		c.fault(m)
		before = max(before, len(m.Pools))
		r := agent.Setup(o, m.Driver(), nil, ignoreProgress)
		if r.OK || !strings.Contains(r.Line, c.want) || len(m.Pools) != before {
			t.Errorf("%s: %q, %d pools", c.name, r.Line, len(m.Pools))
		}
	}
}

func TestSetupWithSharedWWN(t *testing.T) {
	for _, wwn := range []string{"naa.0000000000000000", "naa.5000c500a1b2c3d4"} {
		m := newRunningMachine(t, 1)
		m.Disks[0].WWN, m.Disks[1].WWN = wwn, wwn
		m.Disks[0].Contents = []api.Content{{Kind: "xfs"}}
		o, err := newOrder(m, 1, api.SetupRequest{Exclude: []string{m.Disks[0].Serial}})
		if err != nil {
			t.Fatal(err)
		}
		if r := agent.Setup(o, m.Driver(), nil, ignoreProgress); !r.OK {
			t.Fatal(r.Line)
		}
		disks, _ := m.Survey()
		if kept, used := disks[0].Contents, disks[1].Contents; len(kept) != 1 || kept[0].Kind != "xfs" || len(used) != 1 || used[0].Stamp != m.UUID {
			t.Errorf("%s: %+v", wwn, disks)
		}
	}
}

func TestLossyDiskLosesPool(t *testing.T) {
	m := newRunningMachine(t, 1)
	o, err := newOrder(m, 1, api.SetupRequest{})
	if err != nil {
		t.Fatal(err)
	}
	m.Faults.LossyDisk = m.Disks[1].Path
	if r := agent.Setup(o, m.Driver(), nil, ignoreProgress); !r.OK {
		t.Fatal(r.Line)
	}
	m = powerCycle(t, m)
	if b, _ := agent.Start("node", m.UUID, m.Driver()); b.Role != agent.RoleEnroll {
		t.Errorf("machine starts as %s, want enroll: %s", b.Role, b.Reason)
	}
}

func TestSetupRejectsSwappedDisk(t *testing.T) {
	m := newRunningMachine(t, 1)
	m.Faults.Swapped = m.Disks[0].Path
	o, err := newOrder(m, 1, api.SetupRequest{})
	if err != nil {
		t.Fatal(err)
	}
	if r := agent.Setup(o, m.Driver(), nil, ignoreProgress); r.OK || !strings.Contains(r.Line, "is missing") {
		t.Error(r.Line)
	}
}

func TestHardwareIdentifiersAreUnique(t *testing.T) {
	seen := map[string]string{}
	for n := 1; n <= 300; n++ {
		m := newRunningMachine(t, n)
		f, err := inventory.Parse(m.Sysinfo("test"))
		if err != nil {
			t.Fatalf("%s: %v", m.Name, err)
		}
		ids := append([]string{f.UUID, f.Serial}, f.MACs...)
		for _, d := range f.Disks {
			ids = append(ids, d.Identity())
		}
		for _, id := range ids {
			if seen[id] != "" {
				t.Errorf("%s and %s share %q", m.Name, seen[id], id)
			}
			seen[id] = m.Name
		}
	}
}

// TestHardwareMatchesSysinfo checks that the agent's inventory includes everything that
// the boot image reported.
func TestHardwareMatchesSysinfo(t *testing.T) {
	for n := range 4 {
		m := newRunningMachine(t, n+1)
		f, err := inventory.Parse(m.Sysinfo("test"))
		if err != nil {
			t.Fatal(err)
		}
		was := inventory.HardwareOf(f)
		is, err := m.Hardware()
		if err != nil {
			t.Fatal(err)
		}
		from, to := api.Collection{Source: api.SourceSysinfo, Hardware: &was}, api.Collection{Source: api.SourceHost, Hardware: &is}
		if d := inventory.DiffCollections(from, to); len(d) != 0 || len(is.CPUs) == 0 || len(is.NICs) != len(m.MACs) {
			t.Errorf("%s: %+v, %+v", m.Name, d, is)
		}
	}
}
