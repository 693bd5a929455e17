package agent_test

import (
	"bytes"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/proto/setup"
)

func twoDisks() []api.Disk {
	return []api.Disk{
		{Path: "/dev/vdb", Serial: "A", Size: 4e9, Contents: []api.Content{{Kind: "ext4", Name: "home"}}},
		{Path: "/dev/vdc", Serial: "B", Size: 4e9},
	}
}

var attempt int64

// approve acts as the control plane: it surveys, plans and seals. It requests a rebuild
// if the plan needs one.
func approve(m *machine) (setup.Order, error) {
	disks, err := m.Disks()
	if err != nil {
		return setup.Order{}, err
	}
	p, err := disklayout.Realize(m.uuid, "S1", disks, api.SetupRequest{Hostname: "n1", Rebuild: m.always})
	if api.IsCode(err, api.CodeConflict) {
		p, err = disklayout.Realize(m.uuid, "S1", disks, api.SetupRequest{Hostname: "n1", Rebuild: true})
	}
	if err != nil {
		return setup.Order{}, err
	}
	p.Digest = setup.PlanDigest(p)
	attempt++
	sealed, err := setup.Seal(m.public, setup.Bundle{
		ServerUUID: m.uuid, Attempt: attempt, Plan: p.Digest, ProofKey: bytes.Repeat([]byte{1}, 32), URL: "https://m", APIKey: fmt.Sprintf("mus_key_%d", attempt),
	})
	return setup.Order{ServerUUID: m.uuid, Attempt: attempt, Time: time.Unix(1700000000, 0), Hostname: "n1", Plan: p, Bundle: sealed}, err
}

// runSetup runs a setup. cut reports whether a power loss interrupted it.
func runSetup(m *machine, o setup.Order) (r agent.Result, output []string, cut bool) {
	defer func() {
		if e := recover(); e != nil {
			if e != errPower {
				panic(e)
			}
			cut = true
		}
	}()
	r = agent.Setup(o, m, nil, func(p agent.Progress) { output = append(output, fmt.Sprintf("%d/%d %s", p.Step, p.Of, p.Text)) })
	return r, output, false
}

func TestSetup(t *testing.T) {
	m := newMachine(twoDisks()...)
	o, err := approve(m)
	if err != nil {
		t.Fatal(err)
	}
	r, output, _ := runSetup(m, o)
	if !r.OK || r.Exit != setup.ExitReboot {
		t.Fatalf("%+v", r)
	}
	e, proof, ok := setup.ParseSentinel(r.Line)
	if !ok || e != o.Attempt || proof != setup.Proof(bytes.Repeat([]byte{1}, 32), me, o.Attempt) {
		t.Errorf("sentinel %q", r.Line)
	}
	if want := []string{"clock", "wipe /dev/vdb", "wipe /dev/vdc", "create", "mark", "stamp", "credential", "export"}; !reflect.DeepEqual(m.log, want) {
		t.Errorf("effects %q, want %q", m.log, want)
	}
	if len(output) != 10 || strings.Contains(strings.Join(output, " "), "previous pool") || output[0] != "1/13 setting the clock" {
		t.Errorf("progress %q", output)
	}
	if m.clock.Before(o.Time) {
		t.Error("the clock was not set")
	}
	m.boot()
	b, c := agent.Start("node", me, m)
	if b.Role != agent.RoleNode || c.Attempt != o.Attempt || c.APIKey == "" || c.ServerUUID != me || c.Hostname != "n1" {
		t.Errorf("after setup, Start returned %+v", b)
	}
	if b, _ := agent.Start("enroll", me, m); b.Role != agent.RoleNode {
		t.Errorf("in enroll mode, Start did not recognize the node: %+v", b)
	}
	if b, _ := agent.Start("rescue", me, m); b.Role != agent.RoleRescue || m.imported() == nil {
		t.Errorf("in rescue: %+v", b)
	}
}

// Every rejection happens before anything is destroyed, and explains the problem.
func TestSetupRefuses(t *testing.T) {
	add := func(m *machine, guid, name, stamp string, ids ...string) {
		m.pools[guid] = &pool{Pool: agent.Pool{Kind: api.ZFS, Name: name, GUID: guid, Stamp: stamp}, members: ids}
	}
	plugClone := func(m *machine, _ *setup.Order) {
		m.disks = append(m.disks, m.disks[1])
		m.disks[2].Path = "/dev/vda"
	}
	for _, c := range []struct {
		name   string
		before func(m *machine)                 // before the approval
		spoil  func(m *machine, o *setup.Order) // between approval and setup
		want   string
	}{
		{"clock cannot be set", nil, func(m *machine, o *setup.Order) { m.fail["clock"] = errors.New("no permission") }, "setting the clock: no permission"},
		{"clock does not hold its time", nil, func(m *machine, o *setup.Order) { m.badClock = true }, "the clock was set to 2023-11-14T22:13:20Z but reads 1970"},
		{"another machine", nil, func(m *machine, o *setup.Order) { m.uuid = other }, "this is " + other},
		{"another boot's key", nil, func(m *machine, o *setup.Order) { m.boot() }, "not sealed for this boot"},
		{"another plan than sealed", nil, func(m *machine, o *setup.Order) {
			o.Plan.Rebuild = true
			o.Plan.Digest = setup.PlanDigest(o.Plan)
		}, "different plan"},
		{"another attempt", nil, func(m *machine, o *setup.Order) { o.Attempt++ }, "setup attempt"},
		{"a disk pulled", nil, func(m *machine, o *setup.Order) { m.disks = m.disks[:1] }, "/dev/vdc (serial B) is missing"},
		{"a disk swapped", nil, func(m *machine, o *setup.Order) { m.disks[1].Serial = "Z" }, "/dev/vdc (serial B) is missing"},
		{"a disk grown", nil, func(m *machine, o *setup.Order) { m.disks[1].Size++ }, "4000000001 bytes, not 4000000000"},
		{"a disk written to", nil, func(m *machine, o *setup.Order) { m.disks[1].Contents = []api.Content{{Kind: "xfs"}} },
			"now contains xfs, not nothing; to plan with the disks as they are now, restart the machine"},
		{"a disk swapped for one with its WWN", func(m *machine) { m.disks[1].WWN = "naa.5000c500a1b2c3d4" }, func(m *machine, o *setup.Order) { m.disks[1].Serial = "Z" }, "(serial B) is missing"},
		{"a disk with the same serial number plugged in", nil, plugClone, "both have its identity"},
		{"a disk that looks like a second path plugged in", func(m *machine) { m.disks[1].WWN = "naa.5000c500a1b2c3d4" }, plugClone, "it is now at /dev/vda and /dev/vdc"},
		{"survey fails", nil, func(m *machine, o *setup.Order) { m.fail["survey"] = errors.New("I/O error") }, "I/O error"},
		{"foreign pool plugged in", nil, func(m *machine, o *setup.Order) { add(m, "77", "zones", other) }, "'zones' (guid 77) of machine " + other},
		{"pool without stamp", nil, func(m *machine, o *setup.Order) { add(m, "78", "zones", "") }, "(guid 78) without a stamp"},
		{"own pool, no rebuild", nil, func(m *machine, o *setup.Order) { add(m, "79", "zones", me) }, "does not allow a rebuild"},
		{"two own pools", func(m *machine) { add(m, "80", "zones", me, m.disks[0].Identity()) }, func(m *machine, o *setup.Order) { add(m, "81", "zones", me) }, "guid 80 and 81"},
		{"own pool that the operator never saw", func(m *machine) { m.always = true }, func(m *machine, o *setup.Order) { add(m, "82", "zones", me) }, "(guid 82) was not present when the setup was approved"},
		{"dry run", nil, func(m *machine, o *setup.Order) { m.fail["dry run"] = errors.New("one disk is in use") }, "in use"},
	} {
		t.Run(c.name, func(t *testing.T) {
			m := newMachine(twoDisks()...)
			if c.before != nil {
				c.before(m)
			}
			o, err := approve(m)
			if err != nil {
				t.Fatal(err)
			}
			c.spoil(m, &o)
			n := len(m.pools)
			r, _, _ := runSetup(m, o)
			reason, failed := setup.ParseFailure(r.Line)
			if r.OK || r.Exit == 0 || r.Exit == setup.ExitReboot || !failed || !strings.Contains(reason, c.want) {
				t.Errorf("got %+v, want a failure with %q", r, c.want)
			}
			if len(m.pools) != n || slices.ContainsFunc(m.log, func(s string) bool { return s != "clock" }) {
				t.Errorf("something was touched: %q", m.log)
			}
			if _, _, ok := setup.ParseSentinel(r.Line); ok {
				t.Error("a failure that looks like success")
			}
		})
	}
}

func TestDisksAreFoundOnOtherPaths(t *testing.T) {
	m := newMachine(twoDisks()...)
	o, _ := approve(m)
	m.disks[0].Path, m.disks[1].Path = "/dev/vdc", "/dev/vdb"
	if r, _, _ := runSetup(m, o); !r.OK {
		t.Fatal(r.Line)
	}
	if want := "wipe /dev/vdc"; m.log[1] != want { // the plan's first disk, A, is now vdc
		t.Errorf("effects %q", m.log)
	}
}

func TestFailuresNameTheStep(t *testing.T) {
	for name, want := range map[string]string{"create": "building the pool: boom", "stamp": "stamping", "credential": "storing the credential", "export": "closing the pool", "wipe /dev/vdc": "clearing"} {
		m := newMachine(twoDisks()...)
		o, _ := approve(m)
		m.fail[name] = errors.New("boom")
		if r, _, _ := runSetup(m, o); r.OK || !strings.Contains(r.Line, want) {
			t.Errorf("%s: %q", name, r.Line)
		}
		if m.imported() != nil && name != "export" {
			t.Errorf("%s: the pool was left open", name)
		}
	}
}

// Power is lost at each side effect of a first setup and of a rebuild. Afterward the
// machine is a node with its credential, becomes one after another approval, or cleanly
// rejects a pool that it cannot identify as its own.
func TestPowerCutAtEveryEffect(t *testing.T) {
	for _, first := range []bool{true, false} {
		for cut := 1; ; cut++ {
			m := newMachine(twoDisks()...)
			if !first {
				o, _ := approve(m)
				if r, _, _ := runSetup(m, o); !r.OK {
					t.Fatal(r.Line)
				}
				m.boot()
				m.log = nil
			}
			o, err := approve(m)
			if err != nil {
				t.Fatal(err)
			}
			m.cut = cut
			r, _, was := runSetup(m, o)
			if !was {
				if !r.OK || cut < 9 {
					t.Fatalf("effect %d was never reached: %+v", cut, r)
				}
				break
			}
			at := m.log[len(m.log)-1]
			m.boot()
			b, c := agent.Start("enroll", me, m)
			switch {
			case b.Role == agent.RoleNode && c.Attempt == o.Attempt:
				if at != "export" {
					t.Errorf("cut before %s: already a node", at)
				}
				continue // the refresh confirms the setup
			case b.Role == agent.RoleNode:
				// The rebuild had not started, so the old setup is intact.
				if first || at != "clock" && at != "destroy" {
					t.Errorf("cut before %s: the old credential is still there", at)
				}
				m.Release(b.Pool)
			}
			o, err = approve(m)
			if at == "mark" {
				if !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), "without a stamp") {
					t.Errorf("cut before %s: a pool of unknown origin must be refused, got %v", at, err)
				}
				continue
			}
			if err != nil {
				t.Errorf("cut before %s: no second approval: %v", at, err)
				continue
			}
			if r, _, _ := runSetup(m, o); !r.OK {
				t.Errorf("cut before %s: the second try failed: %s", at, r.Line)
			}
			m.boot()
			if b, c := agent.Start("enroll", me, m); b.Role != agent.RoleNode || c.Attempt != o.Attempt {
				t.Errorf("cut before %s, set up again: %+v", at, b)
			}
		}
	}
}

func TestStart(t *testing.T) {
	good := &setup.Credential{ServerUUID: me, APIKey: "k"}
	mk := func(stamp string, c *setup.Credential) *pool {
		return &pool{Pool: agent.Pool{Kind: api.ZFS, Name: "zones", GUID: "1", Stamp: stamp}, credential: c}
	}
	for _, c := range []struct {
		name  string
		pools map[string]*pool
		fail  string
		role  agent.Role
		want  string
	}{
		{"bare", nil, "", agent.RoleEnroll, "no pool"},
		{"node", map[string]*pool{"1": mk(me, good)}, "", agent.RoleNode, "contains this machine's credential"},
		{"foreign", map[string]*pool{"1": mk(other, good)}, "", agent.RoleEnroll, "guid 1) is not stamped"},
		{"no stamp", map[string]*pool{"1": mk("", good)}, "", agent.RoleEnroll, "is not stamped"},
		{"no credential", map[string]*pool{"1": mk(me, nil)}, "", agent.RoleEnroll, "no usable credential: there is none"},
		{"another's credential", map[string]*pool{"1": mk(me, &setup.Credential{ServerUUID: other})}, "", agent.RoleEnroll, "belongs to machine " + other},
		{"two", map[string]*pool{"1": mk(me, good), "2": {Pool: agent.Pool{Name: "zones", GUID: "2", Stamp: me}}}, "", agent.RoleEnroll, "two pools"},
		{"import fails", map[string]*pool{"1": mk(me, good)}, "import", agent.RoleEnroll, "cannot import pool 'zones' (guid 1): boom"},
		{"pools unreadable", nil, "pools", agent.RoleEnroll, "cannot list pools: boom"},
	} {
		m := newMachine()
		m.pools = c.pools
		m.fail[c.fail] = errors.New("boom")
		b, _ := agent.Start("node", me, m)
		if b.Role != c.role || !strings.Contains(b.Reason, c.want) {
			t.Errorf("%s: got %+v, want %s because %q", c.name, b, c.role, c.want)
		}
		if p := m.imported(); p != nil && b.Role != agent.RoleNode {
			t.Errorf("%s: the pool was left open", c.name)
		}
	}
}

// A fakeOrder is a standing order that is canceled, or refuses a permit, when the test says so.
type fakeOrder struct {
	m       *machine
	err     error
	refuses api.SetupPermit
}

func (o *fakeOrder) Err() error { return o.err }

func (o *fakeOrder) AwaitPermit(permit api.SetupPermit, _ string) error {
	if permit == o.refuses {
		return errors.New("refused")
	}
	o.m.log = append(o.m.log, "may "+string(permit))
	return nil
}

func TestSetupEndsAtItsNextSafePoint(t *testing.T) {
	all := []string{"clock", "may write", "wipe /dev/vdb", "wipe /dev/vdc", "create", "mark", "stamp", "credential", "export", "may reboot"}
	for _, c := range []struct {
		canceledAt string // the step at whose start the machine learns of the cancellation
		refuses    api.SetupPermit
		want       []string
	}{
		{"", "", all},
		{"disks", "", all[:1]},
		{"", api.PermitWrite, all[:1]},
		{"wipe", "", all[:2]},
		{"build", "", all[:4]},
		{"stamp", "", append(all[:6:6], "export")},
		{"", api.PermitReboot, all[:9]},
	} {
		m := newMachine(twoDisks()...)
		o, err := approve(m)
		if err != nil {
			t.Fatal(err)
		}
		o.Asks = true
		standing := &fakeOrder{m: m, refuses: c.refuses}
		r := agent.Setup(o, m, standing, func(p agent.Progress) {
			if p.Name == c.canceledAt {
				standing.err = errors.New("canceled")
			}
		})
		if !reflect.DeepEqual(m.log, c.want) {
			t.Errorf("canceled at %q, refused %q: effects %q, want %q", c.canceledAt, c.refuses, m.log, c.want)
		}
		if got, want := r.Exit == setup.ExitReboot, len(c.want) == len(all); got != want {
			t.Errorf("canceled at %q, refused %q: reboots %t, want %t", c.canceledAt, c.refuses, got, want)
		}
	}
}
