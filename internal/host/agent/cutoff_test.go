package agent

import (
	"errors"
	"strings"
	"testing"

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
	Link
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
	n := &node{link: d}
	for range 3 {
		n.cutOff(errors.New("expunged"))
	}
	if d.tries != 2 || n.trigger != TriggerCutOff {
		t.Errorf("%d save attempts, trigger %q", d.tries, n.trigger)
	}
}
