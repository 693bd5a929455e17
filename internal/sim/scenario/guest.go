package scenario

import (
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/sim/hypervisor"
)

// guestStepTime is the time between two steps of a simulated migration. It is long enough for a
// scenario to place a fault between any two.
const guestStepTime = 10 * time.Second

// guestDisks gives the disk of each module with a virtual machine.
var guestDisks = map[string]string{
	"vm":      `{"name":"root","size_mib":1024}`,
	"ceph-vm": `{"name":"root","size_mib":1024,"ceph":{"pool":"rbd","image":"{{ placement.name }}","keyring":"/etc/ceph/ceph.keyring"}}`,
}

// guestModule returns a version of a module with one guest. Each version has more memory.
func guestModule(name string, version int) (*module.Module, error) {
	asks := map[string]string{"vm": `"asks":{"durable_mib":1024},`}[name]
	m, err := module.Parse("catalog", fmt.Appendf(nil, `{"module":%q,"version":%d,"place":{"replicas":1},"moves":"live",%s"resources":[
 {"vm":{"name":"{{ placement.name }}","cpus":2,"memory_mib":%d,"bridge":"br0","disks":[%s]}}]}`, name, version, asks, 1024*version, guestDisks[name]))
	return &m, err
}

func (m *machine) hypervisor() *hypervisor.Host { return m.w.guests.Host(m.nodeID) }

// stepGuests checks that no guest runs twice, and advances the machine's migrations for as long
// as it has any.
func (m *machine) stepGuests() {
	if v := m.w.guests.Violation(); v != "" {
		m.w.fail("%s", m.w.replaceIDs(v))
	}
	if m.stepping || !m.hypervisor().IsMigrating() {
		return
	}
	m.stepping = true
	m.w.scheduleAfter(guestStepTime, func() {
		if m.stepping = false; m.hypervisor().Step() {
			m.w.invariants.noteActivity(m.w)
			m.healthChanged = true
			m.interruptPoll()
		}
		m.stepGuests()
	})
}

// runningGuests describes the machine's running guests as declaredPlacements does.
func (m *machine) runningGuests(target *api.Blueprint) (all []string) {
	for i := 0; target != nil && i < len(target.Guests); i++ {
		g := &target.Guests[i]
		if v := m.hypervisor().Guest(g.Name); v != nil && slices.Contains(m.w.guests.Running(g.Name), m.nodeID) {
			all = append(all, fmt.Sprintf("%s (%s:%d)", g.Name, g.Module, v.MemoryMiB/1024))
		}
	}
	return all
}
