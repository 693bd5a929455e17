package agent

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"muster.internal/api/resource"
)

// samples has a resource of each kind.
var samples = map[resource.Kind]resource.Resource{
	resource.KindFile:         {File: &resource.File{Path: "/a"}},
	resource.KindDirectory:    {Directory: &resource.Directory{Path: "/a"}},
	resource.KindSymlink:      {Symlink: &resource.Symlink{Path: "/a", Target: "/b"}},
	resource.KindArchive:      {Archive: &resource.Archive{Path: "/a"}},
	resource.KindPackage:      {Package: &resource.Package{Name: "a"}},
	resource.KindUser:         {User: &resource.User{Name: "a"}},
	resource.KindGroup:        {Group: &resource.Group{Name: "a"}},
	resource.KindService:      {Service: &resource.Service{Name: "a.service"}},
	resource.KindContainer:    {Container: &resource.Container{Name: "a", Image: "a"}},
	resource.KindVM:           {VM: &resource.VM{Name: "a"}},
	resource.KindNetwork:      {Network: &resource.Network{}},
	resource.KindAction:       {Action: &resource.Action{Name: "a", Command: []string{"true"}}},
	resource.KindDisk:         {Disk: &resource.DataDisk{Path: "/a"}},
	resource.KindPoolMember:   {PoolMember: &resource.PoolMember{}},
	resource.KindFormerMember: {FormerMember: &resource.FormerMember{}},
}

// A toollessMachine lacks what its resources need, so every change fails. A creation that times out
// also leaves the resource unreadable.
type toollessMachine struct {
	*machine
	timesOut bool
}

var errNoTool = errors.New("the tool is missing")

const always = 1 << 30

func (m toollessMachine) Create(r *resource.Resource, _ string) error {
	if m.timesOut {
		m.unreadable[r.Ref()] = always
	}
	return errNoTool
}

func (m toollessMachine) ChangePackages(batch, _ []*resource.Resource) error {
	return m.Create(batch[0], "")
}

func (toollessMachine) Run(*resource.Action) error { return errNoTool }
func (toollessMachine) Remove(resource.Ref) error  { return errNoTool }
func (toollessMachine) Stop(resource.Ref) error    { return errNoTool }
func (toollessMachine) Pause(resource.Ref) error   { return errNoTool }

// An ending is a way in which a resource has to go. It returns the next apply.
type ending func(r resource.Resource) Work

func undeclare(resource.Resource) Work { return Work{Declaration: &resource.Declaration{}} }

func retire(resource.Resource) Work {
	return Work{Declaration: &resource.Declaration{}, Trigger: triggerLeave}
}

func drain(r resource.Resource) Work {
	r.Stopped = true
	return Work{Declaration: &resource.Declaration{Resources: []resource.Resource{r}}}
}

// forEachEnding runs test for every kind and every way in which it can have to go.
func forEachEnding(t *testing.T, test func(t *testing.T, r resource.Resource, end ending)) {
	for _, kind := range resource.Kinds {
		r, found := samples[kind]
		if !found {
			t.Fatalf("there is no sample of the kind %s", kind)
		}
		t.Run(string(kind)+" undeclared", func(t *testing.T) { test(t, r, undeclare) })
		t.Run(string(kind)+" retired", func(t *testing.T) { test(t, r, retire) })
		if kind.IsWorkload() {
			exclusive := r
			exclusive.Exclusive = true
			t.Run(string(kind)+" drained", func(t *testing.T) { test(t, r, drain) })
			t.Run(string(kind)+" exclusive", func(t *testing.T) { test(t, exclusive, undeclare) })
		}
	}
}

func mustApply(t *testing.T, w Work, m Resources, l *ledger) resource.Report {
	t.Helper()
	report, err := Apply(w, m, l)
	if err != nil {
		t.Fatal(err)
	}
	return report
}

func failToCreate(t *testing.T, r resource.Resource, m toollessMachine, l *ledger) {
	t.Helper()
	if report := mustApply(t, Work{Declaration: &resource.Declaration{Resources: []resource.Resource{r}}}, m, l); report.Outcome == resource.OutcomeOK {
		t.Fatalf("it was created: %+v", report.Lines)
	}
}

func expectEnded(t *testing.T, w Work, m Resources, l *ledger) {
	t.Helper()
	report := mustApply(t, w, m, l)
	isAwaited := slices.ContainsFunc(l.All(), func(o resource.Owned) bool { return !o.Stopped })
	if report.Outcome != resource.OutcomeOK || isAwaited {
		t.Errorf("it has not ended: %+v\nledger: %+v", report.Lines, l.All())
	}
}

func TestWhatWasNeverCreatedCanEnd(t *testing.T) {
	forEachEnding(t, func(t *testing.T, r resource.Resource, end ending) {
		// The reads begin to fail before the attempt, after it, or never.
		for _, failing := range [][2]int{{always, always}, {0, always}, {0, 0}} {
			m := toollessMachine{machine: newFake()}
			l := newLedger(m.powerSupply)
			m.unreadable[r.Ref()] = failing[0]
			failToCreate(t, r, m, l)
			m.unreadable[r.Ref()] = failing[1]
			failToCreate(t, r, m, l)
			expectEnded(t, end(r), m, l)
		}
	})
}

func TestUnknownStateWaitsForReadingOrPerson(t *testing.T) {
	forEachEnding(t, func(t *testing.T, r resource.Resource, end ending) {
		for _, givesUp := range []bool{false, true} {
			m := toollessMachine{machine: newFake(), timesOut: true}
			l := newLedger(m.powerSupply)
			failToCreate(t, r, m, l)
			w := end(r)
			if o, _ := l.Get(r.Ref()); o.Removal() != resource.RemovalForget {
				line := mustApply(t, w, m, l).Lines[0]
				if !line.CanGiveUp || line.Released() || len(l.All()) != 1 {
					t.Fatalf("a resource in an unknown state has ended: %+v", line)
				}
			}
			if givesUp {
				w.Declaration.GiveUp = []resource.Ref{r.Ref()}
			} else {
				m.unreadable[r.Ref()] = 0
			}
			expectEnded(t, w, m, l)
		}
	})
}

func TestGivingUpCoversOneStop(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	apply(t, m, l, webContainer)
	m.unreadable["container:web"] = always
	expect(t, apply(t, m, l, webContainer, asStopped, giveUpWeb), "ok", "ok container:web")
	apply(t, m, l, webContainer)
	expect(t, apply(t, m, l, webContainer, asStopped), "failed", "failed container:web")
}

func giveUpWeb(w *Work) { w.Declaration.GiveUp = []resource.Ref{"container:web"} }

func expectAwaited(t *testing.T, r resource.Report) {
	t.Helper()
	if r.Outcome != resource.OutcomeFailed || !r.Lines[0].CanGiveUp {
		t.Fatalf("it does not wait for a person: %+v", r.Lines)
	}
}

const adoptedWebContainer = `{"resources":[{"container":{"name":"web","image":"web"},"adopt":true}]}`

func TestUnreadableWorkloadToAdoptMayRun(t *testing.T) {
	m := newFake()
	apply(t, m, newLedger(m.powerSupply), webContainer)
	m.unreadable["container:web"] = always
	for text, want := range map[string]string{adoptedWebContainer: "ok container:web", noResources: "ok container:web forgotten"} {
		l := newLedger(m.powerSupply)
		apply(t, m, l, adoptedWebContainer, asExclusive)
		expectAwaited(t, apply(t, m, l, text, declaredAs(true, true)))
		expect(t, apply(t, m, l, text, declaredAs(true, true), giveUpWeb), "ok", want)
	}

	l := newLedger(m.powerSupply)
	expectAwaited(t, apply(t, m, l, adoptedWebContainer, declaredAs(true, true)))
	m.unreadable["container:web"] = 0
	apply(t, m, l, adoptedWebContainer, asExclusive)
	if o, _ := l.Get("container:web"); o.Origin != resource.OriginAdopted {
		t.Errorf("it is not adopted once it can be read: %+v", o)
	}
}

func TestUnreadableWorkloadMayRunAfterLedgerIsLost(t *testing.T) {
	for _, o := range []resource.Owned{
		{Origin: resource.OriginAdopted}, {Origin: resource.OriginFound},
		{Origin: resource.OriginCreated, Pending: true, NotCreated: true}, {Origin: resource.OriginCreated, Stopped: true, GivenUp: true},
	} {
		o.Ref, o.Exclusive = "container:web", true
		m := newFake()
		l := newLedger(m.powerSupply)
		m.unreadable[o.Ref] = always
		if _, _, err := Recover([]resource.Owned{o}, m, l, nil); err != nil {
			t.Fatal(err)
		}
		expectAwaited(t, apply(t, m, l, webContainer, declaredAs(true, true)))
	}
}

func TestStopThatKeepsFailingCanBeGivenUp(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	apply(t, m, l, webContainer)
	m.broken["container:web"] = "the runtime cannot kill it"
	expectAwaited(t, apply(t, m, l, webContainer, declaredAs(true, true)))
	expect(t, apply(t, m, l, webContainer, declaredAs(true, true), giveUpWeb), "ok", "ok container:web")
	expect(t, apply(t, m, l, noResources), "ok", "ok container:web forgotten")
}

func TestExpungedMachineStopsWhatWasGivenUp(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	apply(t, m, l, webContainer)
	m.unreadable["container:web"] = always
	apply(t, m, l, webContainer, asStopped, giveUpWeb)
	apply(t, m, l, noResources, func(w *Work) { w.Trigger = TriggerCutOff })
	if isActive(m.resources["container:web"]) {
		t.Error("it still runs")
	}
}

func TestRuntimeStopsBetweenItsContainerAndDisk(t *testing.T) {
	const runtime = `{"resources":[{"service":{"name":"docker"}}]}`
	m := newFake()
	l := newLedger(m.powerSupply)
	apply(t, m, l, `{"resources":[{"service":{"name":"docker"}},{"container":{"name":"web","image":"web"}}]}`)
	m.resources["disk:/srv/d"] = resource.State{resource.FieldID: "1"}
	l.now["disk:/srv/d"] = resource.Owned{Ref: "disk:/srv/d", Origin: resource.OriginCreated, Applied: m.resources["disk:/srv/d"]}
	m.log = nil
	apply(t, m, l, runtime, asStopped)
	if want := []string{"remove container:web", "pause service:docker.service", "remove disk:/srv/d"}; !slices.Equal(m.log, want) {
		t.Errorf("got %q, want %q", m.log, want)
	}
}

func TestRetirementDefersWhatDeferredWorkloadsNeed(t *testing.T) {
	const unit, key, disk = "file:/etc/systemd/system/a.service", "file:/srv/key", "disk:/srv/d"
	running := resource.State{resource.FieldRunning: resource.Yes}
	for name, c := range map[string]struct {
		workload resource.Owned
		want     []resource.Ref
	}{
		"reads host names": {resource.Owned{Ref: "service:a.service", RestartOn: []resource.Ref{"file:/etc/hosts"}}, nil},
		"keeps running": {
			resource.Owned{Ref: "service:b.service", RestartOn: []resource.Ref{"file:/etc/hosts"}, Found: running},
			[]resource.Ref{"service:b.service"},
		},
		"sets up links": {
			resource.Owned{Ref: "service:a.service", RestartOn: []resource.Ref{"file:/etc/network/interfaces"}},
			[]resource.Ref{"service:a.service", unit, disk},
		},
		"is a VPN": {resource.Owned{Ref: "service:openvpn.service", ReloadOn: []resource.Ref{key}}, []resource.Ref{"service:openvpn.service", key}},
	} {
		got := findDeferred([]resource.Owned{c.workload, {Ref: unit}, {Ref: key}, {Ref: disk}, {Ref: "file:/etc/hosts.allow"}})
		isMissing := func(ref resource.Ref) bool { return !got[ref] }
		if len(got) != len(c.want) || slices.ContainsFunc(c.want, isMissing) {
			t.Errorf("%s: got %v, want %v", name, got, c.want)
		}
	}
}

// A stuckLink cannot remove a key.
type stuckLink struct{ fakeSurroundings }

func (stuckLink) DeleteIdentity() error { return nil }

func (stuckLink) Apply(*resource.Declaration, string) (resource.Report, error) {
	line := resource.Line{Ref: "file:/etc/wireguard/wg0.conf", Outcome: resource.OutcomeFailed, Reason: "read-only file system"}
	return resource.Report{Outcome: resource.OutcomeFailed, Lines: []resource.Line{line}}, nil
}

func TestRetirementNamesWhatStays(t *testing.T) {
	n := &node{Environment: environmentOf(stuckLink{newFakeLink(nil)}), hasDeferred: true}
	err := n.finishRetirement()
	if !errors.Is(err, ErrRetired) || !strings.Contains(err.Error(), "file:/etc/wireguard/wg0.conf: read-only file system") {
		t.Error(err)
	}
}

func TestRetirementReleasesNetworkAfterItsReport(t *testing.T) {
	const bond = `{"resources":[{"file":{"path":"/etc/motd"}},{"file":{"path":"/etc/systemd/network/20-bond0.netdev"}},
 {"service":{"name":"links","restart_on":["file:/etc/systemd/network/20-bond0.netdev"]}}]}`
	m := newFake()
	l := newLedger(m.powerSupply)
	apply(t, m, l, bond)
	r := apply(t, m, l, noResources, func(w *Work) { w.Trigger = resource.TriggerRetire })
	expect(t, r, "kept", "kept service:links.service", "kept file:/etc/systemd/network/20-bond0.netdev", "changed file:/etc/motd removed")
	r = apply(t, m, l, noResources, func(w *Work) { w.Trigger = triggerLeave })
	expect(t, r, "changed", "changed service:links.service stopped", "changed file:/etc/systemd/network/20-bond0.netdev removed")
}
