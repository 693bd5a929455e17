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
// scenario to place a fault between any two steps.
const guestStepTime = 10 * time.Second

// guestDisks lists the modules that run a virtual machine, with the JSON of each guest's disk.
var guestDisks = map[string]string{
	"vm":      `{"name":"root","size_mib":1024}`,
	"ceph-vm": `{"name":"root","size_mib":1024,"ceph":{"pool":"rbd","image":"{{ placement.name }}","keyring":"/etc/ceph/ceph.keyring"}}`,
}

// guestModule returns a version of a module with one guest. Each version has more memory.
func guestModule(name string, version int) (*module.Module, error) {
	asks := ""
	if name == "vm" { // only a local disk needs space on the node
		asks = `"asks":{"durable_mib":1024},`
	}
	m, err := module.Parse("catalog", fmt.Appendf(nil, `{"module":%q,"version":%d,"place":{"replicas":1},"moves":"live",%s"resources":[
 {"vm":{"name":"{{ placement.name }}","cpus":2,"memory_mib":%d,"bridge":"br0","disks":[%s]}}]}`,
		name, version, asks, 1024*version, guestDisks[name]))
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
		m.stepping = false
		if m.hypervisor().Step() {
			m.w.invariants.noteActivity(m.w)
			m.wake()
		}
		m.stepGuests()
	})
}

// runningGuests returns "NAME (MODULE:VERSION)" for each guest of the given blueprint that runs on the
// machine. The blueprint may be nil.
func (m *machine) runningGuests(target *api.Blueprint) (all []string) {
	if target == nil {
		return nil
	}
	for _, g := range target.Guests {
		if v := m.hypervisor().Guest(g.Name); v != nil && slices.Contains(m.w.guests.Running(g.Name), m.nodeID) {
			version := v.MemoryMiB / 1024 // guestModule gives version N a memory of N GiB
			all = append(all, fmt.Sprintf("%s (%s:%d)", g.Name, g.Module, version))
		}
	}
	return all
}
