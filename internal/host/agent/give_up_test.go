package agent

import (
	"errors"
	"slices"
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
	giveUp := func(w *Work) { w.Declaration.GiveUp = []resource.Ref{"container:web"} }
	expect(t, apply(t, m, l, webContainer, asStopped, giveUp), "ok", "ok container:web")
	apply(t, m, l, webContainer)
	expect(t, apply(t, m, l, webContainer, asStopped), "failed", "failed container:web")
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

func TestRecurringDrift(t *testing.T) {
	for text, isAccess := range map[string]bool{
		`{"user":{"name":"ops","ssh_keys":[]}}`:                       true,
		`{"user":{"name":"ops","groups":["adm"]}}`:                    true,
		`{"file":{"path":"/root/.ssh/authorized_keys"}}`:              true,
		`{"file":{"path":"/etc/sudoers.d/ops"}}`:                      true,
		`{"file":{"path":"/etc/ssh/sshd_config"}}`:                    true,
		`{"file":{"path":"/srv/keys","content":"` + formerKey + `"}}`: true,
		`{"file":{"path":"/etc/motd"}}`:                               false,
		`{"service":{"name":"web"}}`:                                  false,
	} {
		m := newFake()
		l := newLedger(m.powerSupply)
		text = `{"resources":[` + text + `]}`
		ref := apply(t, m, l, text).Lines[0].Ref
		corrects := func(trigger string) bool {
			for _, field := range []string{resource.FieldContent, resource.FieldSSHKeys, resource.FieldGroups, resource.FieldRunning} {
				m.resources[ref][field] = "other"
			}
			return apply(t, m, l, text, func(w *Work) { w.Trigger = trigger }).Outcome == resource.OutcomeChanged
		}
		for i := range 5 {
			if got, want := corrects(triggerTimer), isAccess || i < maxDriftReverts; got != want {
				t.Errorf("%s, change %d: corrected = %t, want %t", text, i+1, got, want)
			}
		}
		if !corrects(resource.TriggerRequested) || !corrects(triggerTimer) {
			t.Errorf("%s is not enforced again on request", text)
		}
	}
}
