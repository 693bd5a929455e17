package host

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// volumeModule runs a service on each disk, which keeps the disk busy until the service
// stops.
const volumeModule = `
module: volume
place: {each_disk: true}
resources:
- disk: {id: "{{ disk.id }}", identity: "{{ disk.identity }}", path: "/srv/{{ disk.id }}", filesystem: ext4}
- file: {path: "/srv/{{ disk.id }}/owner", template: "{{ placement.name }}\n"}
  after: ["disk:/srv/{{ disk.id }}"]
- file:
    path: "/etc/systemd/system/{{ placement.name }}.service"
    template: |
      [Service]
      ExecStart=/bin/sh -c 'exec sleep infinity </srv/{{ disk.id }}/owner'
- service: {name: "{{ placement.name }}", enabled: false}
  after: ["disk:/srv/{{ disk.id }}", "file:/srv/{{ disk.id }}/owner", "file:/etc/systemd/system/{{ placement.name }}.service"]`

// requestReport makes the machine's agent send a fresh report, and waits for it.
func (m *realMachine) reported() {
	m.Helper()
	m.order(m.node, api.CommandReportNow)
	m.until(m.name+" has reported", func() bool { return m.done(m.node) })
}

// unadoptedDisk returns why disk n cannot be adopted, and whether the control plane
// lists it.
func (m *realMachine) unadopted(n int) (refused string, found bool) {
	m.Helper()
	all, err := m.admin.UnadoptedDisks(m.Context())
	if err != nil {
		m.Fatal(err)
	}
	for _, d := range all {
		if d.NodeID == m.node && d.Disk.WWN == m.disks[n].wwn {
			return d.Refused, true
		}
	}
	return "", false
}

// adoptDisk adopts a plugged-in disk and waits until it is in use.
func (m *realMachine) adopt(n int) (id string) {
	m.Helper()
	m.until("the disk is seen, and empty", func() bool { refused, found := m.unadopted(n); return found && refused == "" })
	d, err := m.admin.AdoptDisk(m.Context(), m.node, api.AdoptDiskRequest{Disk: m.disks[n].wwn})
	if err != nil {
		m.Fatal(err)
	}
	m.until("the disk is served from", func() bool { return m.volume(d.ID) == "placed" && m.mounted(d.ID) && m.volumes() == 1 })
	return d.ID
}

func (m *realMachine) disk(id string) api.NodeDisk {
	m.Helper()
	for _, d := range m.detail().Disks {
		if d.ID == id {
			return d
		}
	}
	m.Fatalf("%s has no disk %s", m.name, id)
	return api.NodeDisk{}
}

// volumeState returns the state of the placement on a disk.
func (m *realMachine) volume(disk string) string {
	m.Helper()
	all, err := m.admin.Placements(m.Context(), api.PlacementFilter{Node: m.node, Module: "volume"})
	if err != nil {
		m.Fatal(err)
	}
	for _, p := range all {
		if p.Disk == disk {
			return string(p.State)
		}
	}
	return ""
}

func (m *realMachine) mounted(disk string) bool {
	_, err := m.inside("mountpoint", "-q", "/srv/"+disk)
	return err == nil
}

// runningVolumes returns the number of running volume services.
func (m *realMachine) volumes() int {
	return strings.Count(m.do("systemctl", "list-units", "--plain", "--no-legend", "--state=running", "volume-*"), ".service loaded")
}

// A disk is adopted and then pulled while in use. Its policy and state stay unchanged
// until it returns, and nothing new is placed on it. The agent takes some seconds to
// notice, so other flows run meanwhile.
func flowDiskPulled(t *testing.T, f *realFleet) {
	m := f.machines[withDisks]
	f.want(volumeModule)
	m.plug(0)
	m.reported()
	id := m.adopt(0)
	m.do("sh", "-c", "echo data >/srv/"+id+"/data")
	m.pull(0)
	f.always[pulled] = func() string {
		if d := m.disk(id); d.Policy != api.DiskPolicyInService || d.State != api.DiskInService {
			return fmt.Sprintf("it is %s, %s", d.Policy, d.State)
		}
		return ""
	}
}

const pulled = "a pulled disk keeps its policy and state"

func flowDiskGone(t *testing.T, f *realFleet) {
	m := f.machines[withDisks]
	id := m.detail().Disks[0].ID
	f.until("the agent has stopped the disk's workloads and reports it missing", func() bool { return m.volumes() == 0 && !m.mounted(id) && m.disk(id).MissingSince != nil })
	f.want(strings.ReplaceAll(strings.Replace(motdModule, "each_node", "each_disk", 1), "motd", "second"))
	f.until("the plan explains what the second module waits for", func() bool {
		report, _ := f.LastPlan()
		return slices.ContainsFunc(report.Waits, func(l api.PlanLine) bool {
			return l.Module == "second" && strings.Contains(l.Text, "not plugged in")
		})
	})
	if all := f.placements("second"); len(all) > 0 {
		t.Errorf("placed on a missing disk: %v", all)
	}
	f.ok(nil, f.admin.RemoveModule(t.Context(), "second"))
	m.plug(0)
}

func flowDiskBack(t *testing.T, f *realFleet) {
	m := f.machines[withDisks]
	id := m.detail().Disks[0].ID
	f.until("it serves again", func() bool { return m.volumes() == 1 && m.mounted(id) && m.disk(id).MissingSince == nil })
	if data := m.do("cat", "/srv/"+id+"/data"); data != "data" {
		t.Errorf("the disk's data is %q", data)
	}
	delete(f.always, pulled)
}

// addInvariant checks holds during every wait, until the returned function is called.
func (f *realFleet) alwaysSo(name string, holds func() string) (until func()) {
	f.always[name] = holds
	return func() { delete(f.always, name) }
}

// expungeDisk expunges a disk by ID.
func (m *realMachine) expungeDisk(id string) {
	m.Helper()
	m.ok(m.admin.ExpungeDisk(m.Context(), id, api.ExpungeRequest{Confirm: id, Reason: "a test says so"}))
}

// requireReleaseFirst adds the invariant that a disk is not decommissioned while it is
// in use.
func (m *realMachine) confirmed(id string) (until func()) {
	return m.alwaysSo("a disk is decommissioned only after the agent releases it", func() string {
		if m.disk(id).State == api.DiskDecommissioned && (m.mounted(id) || m.volumes() > 0) {
			return "it is decommissioned, and is in use"
		}
		return ""
	})
}

// A disk is expunged while its agent is connected, and again while it is disconnected.
// After a wipe it is adopted as a new disk.
func flowDiskExpunged(t *testing.T, f *realFleet) {
	m := f.machines[withDisks]
	first := m.detail().Disks[0].ID
	over := m.confirmed(first)
	m.expungeDisk(first)
	f.until("it is decommissioned", func() bool { return m.disk(first).State == api.DiskDecommissioned })
	over()

	m.reported()
	f.until("adoption is refused because of the disk's contents", func() bool { refused, found := m.unadopted(0); return found && strings.Contains(refused, "ext4") })
	m.do("wipefs", "-qa", m.disks[0].device)
	m.do("blkdiscard", "-z", "-f", m.disks[0].device) // zero the whole disk: ext4 also writes to the middle
	m.reported()
	second := m.adopt(0)
	if second == first {
		t.Error("it is the same disk again")
	}

	m.cable(false)
	over = m.confirmed(second)
	m.expungeDisk(second)
	f.want(strings.ReplaceAll(motdModule, "motd", "second"))
	f.until("other nodes receive a later declaration", func() bool {
		_, err := f.machines[idle].inside("cat", "/etc/second.fleet")
		return err == nil
	})
	if s := m.disk(second).State; s != api.DiskInService {
		t.Errorf("the disk is %s while its agent is disconnected", s)
	}
	f.ok(nil, f.admin.RemoveModule(t.Context(), "second"))
	m.cable(true)
	f.until("it is decommissioned", func() bool { return m.disk(second).State == api.DiskDecommissioned })
	over()
}

// During a graceful disk removal, the agent moves its own state off the disk and
// releases it first.
func flowDiskRemoved(t *testing.T, f *realFleet) {
	m := f.machines[withDisk]
	m.plug(0)
	m.reported()
	id := m.adopt(0)
	defer m.confirmed(id)()
	state := "/srv/" + id + "/host"
	m.do("systemctl", "stop", "muster-host")
	m.do("sh", "-ec", "mv /var/lib/muster-host "+state+" && ln -s "+state+" /var/lib/muster-host")
	m.do("systemctl", "start", "muster-host")
	m.ok(m.admin.TransitionDisk(t.Context(), id, lifecycle.RemoveDisk))
	f.until("it is decommissioned", func() bool { return m.disk(id).State == api.DiskDecommissioned })
	if all := m.do("ls", state); !strings.Contains(all, "credential") || strings.Contains(all, "moving") || m.mounted(id) {
		t.Errorf("the state directory now contains %q", all)
	}
	if m.state() != api.NodeInService {
		t.Error("the node is not in service")
	}
}
