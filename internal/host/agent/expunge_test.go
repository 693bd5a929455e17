package agent

import (
	"errors"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

const fleetWork = `resources: [{file: {path: /a, content: data}}, {service: {name: db}}, {container: {name: web, image: web}},
 {service: {name: adopted}, adopt: true}, {service: {name: found}}]`

func machineWithWorkloads(t *testing.T) (*machine, *ledger) {
	m := newFake()
	l := newLedger(m.powerSupply)
	for _, ref := range []resource.Ref{"service:adopted.service", "service:found.service"} {
		m.resources[ref] = resource.State{"enabled": "yes", "running": "yes"}
	}
	apply(t, m, l, `resources: [{service: {name: local}}]`, local)
	apply(t, m, l, fleetWork)
	m.log = nil
	return m, l
}

var cutOffWork = Work{Declaration: &resource.Declaration{}, Trigger: TriggerCutOff}

// Wherever a cut-off is interrupted, the fleet's workloads end up stopped and nothing
// else is touched.
func TestCutOffStopsOnlyFleetWorkloads(t *testing.T) {
	for at, whole := 0, false; !whole; at++ {
		m, l := machineWithWorkloads(t)
		m.left = at
		_, _ = Apply(cutOffWork, m, l)
		whole, m.left = m.left >= 0, 1<<30
		l.crash(false)
		if _, err := Apply(cutOffWork, m, l); err != nil || isActive(m.resources["service:db.service"]) || isActive(m.resources["container:web"]) || len(l.All()) != 6 {
			t.Fatalf("crash at %d: machine has %v, ledger has %d entries; %v", at, m.resources, len(l.All()), err)
		}
		for _, did := range m.log {
			if did != "stop container:web" && did != "stop service:db.service" {
				t.Errorf("crash at %d: unexpected %s", at, did)
			}
		}
		if got := summarize(apply(t, m, l, fleetWork)); strings.Count(got, "started\n") != 2 {
			t.Errorf("crash at %d, after re-enrolling:\n%s", at, got)
		}
	}
}

func TestCutOffContinuesAfterFailures(t *testing.T) {
	m, l := machineWithWorkloads(t)
	m.broken["container:web"], l.powerSupply = "its runtime hangs", &powerSupply{}
	r, err := Apply(cutOffWork, m, l)
	if got := summarize(r); err == nil || got != "failed container:web\nchanged service:db.service stopped" {
		t.Errorf("%v\n%s", err, got)
	}
}

// A fullDisk fails its first Save.
type fullDisk struct {
	fakeSurroundings
	tries int
}

func (*fullDisk) Log(string) {}
func (d *fullDisk) Save(PersistedState) error {
	if d.tries++; d.tries == 1 {
		return errors.New("no space left on device")
	}
	return nil
}

func TestTombstoneSaveIsRetried(t *testing.T) {
	d := new(fullDisk)
	n := &node{Environment: environmentOf(d)}
	for range 3 {
		n.cutOff(errors.New("expunged"))
	}
	if d.tries != 2 || n.trigger != TriggerCutOff {
		t.Errorf("%d save attempts, trigger %q", d.tries, n.trigger)
	}
}

func TestCutOffStopsAdoptedServiceThatItStarted(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	m.resources["service:cron.service"] = resource.State{"enabled": "no", "running": "no"}
	apply(t, m, l, `resources: [{service: {name: cron}, adopt: true}]`)
	if !isActive(m.resources["service:cron.service"]) {
		t.Fatal("the service was not started")
	}
	if _, err := Apply(cutOffWork, m, l); err != nil || isActive(m.resources["service:cron.service"]) {
		t.Errorf("machine has %v; %v", m.resources, err)
	}
}

func TestStopConfirmation(t *testing.T) {
	forged := &api.Problem{Code: api.CodeGone, Type: api.TypeExpunged, Tombstone: "another's"}
	for name, c := range map[string]struct {
		answer   error
		outcome  resource.Outcome
		applyErr error
		owned    bool
		want     string // events, without applies after the first
	}{
		"shared":           {answer: errExpunged, want: "0s apply nothing cut_off, 0s confirm, 2s confirm, 6s confirm"},
		"fleet-owned":      {answer: errExpunged, owned: true, want: "0s apply nothing cut_off, 0s confirm, 2s confirm, 6s confirm, 6s power off"},
		"still running":    {answer: errExpunged, outcome: resource.OutcomeFailed, want: "0s apply nothing cut_off"},
		"state unreadable": {answer: errExpunged, outcome: resource.OutcomeUnknown, want: "0s apply nothing cut_off"},
		"ledger lost":      {answer: errExpunged, applyErr: ErrLost, want: "0s apply nothing cut_off"},
		"forged tombstone": {answer: forged, want: "0s apply 1 start"},
		"cannot ask":       {answer: errors.New("no route to host"), want: "0s apply 1 start"},
	} {
		l := newFakeLink(func(*fakeLink, string, int64) (api.LinkResponse, error) { return api.LinkResponse{}, c.answer })
		l.saved.Declaration, l.credentialErr, l.worst, l.full = newDeclaration(1, ""), c.answer, c.outcome, c.applyErr
		attempts := 0
		l.confirm = func() (api.StopReceipt, error) {
			if attempts++; attempts < 3 {
				return api.StopReceipt{}, errors.New("connection reset")
			}
			return api.StopReceipt{PowerOff: c.owned}, nil
		}
		_ = runAgent(l)
		got := l.log[0]
		for _, event := range l.log {
			if strings.HasSuffix(event, " confirm") || strings.HasSuffix(event, "power off") {
				got += ", " + event
			}
		}
		if got != c.want {
			t.Errorf("%s: got %s, want %s", name, got, c.want)
		}
	}
}

// An applyingLink applies declarations to a fake machine.
type applyingLink struct {
	fakeSurroundings
	machine *machine
	ledger  *ledger
}

func (l applyingLink) Apply(d *resource.Declaration, trigger string) (resource.Report, error) {
	return Apply(Work{Declaration: d, Trigger: trigger}, l.machine, l.ledger)
}

func TestActivePlacementWithholdsConfirmation(t *testing.T) {
	for _, ref := range []resource.Ref{"service:found.service", "service:adopted.service"} {
		m, l := machineWithWorkloads(t)
		n := &node{Environment: environmentOf(applyingLink{newFakeLink(nil), m, l})}
		n.state.Declaration = &resource.Declaration{Workloads: []resource.Workload{{ID: "p", Resources: []resource.Ref{"service:db.service", ref}}}}
		n.stop.verified = true
		if n.stopWork(); n.stop.needsConfirmation() {
			t.Errorf("the stop is confirmed while %s runs", ref)
		}
		m.resources[ref] = resource.State{"enabled": "no", "running": "no"}
		if n.stopWork(); !n.stop.needsConfirmation() { // the other service belongs to no placement
			t.Errorf("the stop is not confirmed after %s stopped", ref)
		}
	}
}

// A machine that has nothing to start or change leaves the question to its first poll.
func TestExpungedMachineAsksOnlyBeforeAChange(t *testing.T) {
	for isAsDeclared, want := range map[bool]string{
		false: "0s apply nothing cut_off",
		true:  "0s apply 1 start; 0s apply nothing cut_off",
	} {
		l := newFakeLink(failingWith(errExpunged))
		l.saved, l.credentialErr, l.isAsDeclared = stateWith(newDeclaration(1, "")), errExpunged, isAsDeclared
		l.ends = l.now.Up + time.Minute
		_ = runAgent(l)
		if got := strings.Join(l.log, "; "); got != want {
			t.Errorf("as declared: %v: got %s, want %s", isAsDeclared, got, want)
		}
	}
}
