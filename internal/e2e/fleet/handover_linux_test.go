package fleet

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/testbed"
)

// shardModule logs each command to /shared/log. A command fails with the text of the file
// /shared/KIND-HOSTNAME, if that exists.
const shardModule = `
module: shard
place: {each_disk: true}
health:
  command: [/usr/local/bin/shard, health]
  ok_to_stop: [/usr/local/bin/shard, ok_to_stop]
hand_over:
  evacuate: [/usr/local/bin/shard, evacuate]
  cancel: [/usr/local/bin/shard, cancel]
  forget: [/usr/local/bin/shard, forget]
resources:
- disk: {id: "{{ disk.id }}", identity: "{{ disk.identity }}", path: "/srv/{{ disk.id }}", filesystem: ext4}
- file: {path: /etc/shard.key, secret: true, template: "{{ secret_shard }}"}
- file:
    path: /usr/local/bin/shard
    mode: "0755"
    content: |
      #!/bin/sh
      host=$(cat /etc/hostname)
      if cat "/shared/$1-$host" 2>/dev/null; then
        exit 1
      fi
      echo "$1 $host" $MUSTER_GONE_HOSTNAME $MUSTER_GONE_REASON $MUSTER_GONE_DISK >>/shared/log
`

// A disk's evacuation stalls, is canceled and then finishes. A node's evacuation waits for ok_to_stop, and
// an expunged node is forgotten by the second survivor after the first has failed.
func TestHandOverForReal(t *testing.T) {
	testbed.Part(t, "safety")
	t.Parallel()
	debianRoot(t) // while the network is still available
	if !inNamespace(t) {
		return
	}
	f := newRealFleet(t)
	for _, disks := range []int{2, 1, 1} {
		f.addMachineWithDisks(disks)
	}
	n1, n2, n3 := f.machines[0], f.machines[1], f.machines[2]
	refuse := func(name, output string) {
		f.mustSucceed(nil, os.WriteFile(filepath.Join(f.shared, name), []byte(output), 0o644))
	}
	allow := func(name string) { f.mustSucceed(nil, os.Remove(filepath.Join(f.shared, name))) }
	awaitLog := func(line string) {
		f.waitUntil("the log has "+line, func() bool {
			log, _ := os.ReadFile(filepath.Join(f.shared, "log"))
			return strings.Contains(string(log), line)
		})
	}
	awaitHandOver := func(m *realMachine, summary string) {
		f.waitUntil(m.name+" shows "+summary, func() bool {
			return slices.ContainsFunc(m.detail().HandOvers, func(h api.HandOverStatus) bool { return strings.Contains(h.Summary(), summary) })
		})
	}
	awaitWait := func(text string) {
		f.waitUntil("the plan says "+text, func() bool {
			report, _ := f.Planning.LastPlan()
			return slices.ContainsFunc(report.Waits, func(l api.PlanLine) bool { return strings.Contains(l.Text, text) })
		})
	}
	f.mustSucceed(f.Admin.SetSecret(t.Context(), "shard", api.SecretValue{Value: "hunter2hunter2"}))
	refuse("health-n1", "warming up")
	refuse("health-n2", "warming up")
	refuse("health-n3", "warming up")
	version := f.addModule(shardModule)
	awaitWait("it is unhealthy: health command: warming up")
	for _, m := range f.machines {
		allow("health-" + m.name)
	}
	f.awaitRollout("shard", version, api.RolloutCompleted)

	disk := n1.detail().Disks[0].ID
	released := func() bool {
		return !slices.ContainsFunc(n1.detail().Disks, func(d api.NodeDisk) bool { return d.ID == disk && d.State == api.DiskInService })
	}
	f.invariants["disk"] = func() string {
		if _, err := n1.exec("mountpoint", "/srv/"+disk); err != nil || released() {
			return "the disk was released before it was evacuated"
		}
		return ""
	}
	refuse("evacuate-n1", "starting\n\x1b[31m7 objects left for hunter2hunter2\x00\n\n")
	f.mustSucceed(f.Admin.TransitionDisk(t.Context(), disk, lifecycle.RemoveDisk))
	awaitHandOver(n1, "evacuating: 7 objects left for [secret]")
	n1.mustExec("systemctl", "restart", "muster-host")
	f.waitUntil("muster status shows the stall", func() bool {
		time.Sleep(time.Second)
		status, err := f.Admin.FleetStatus(t.Context(), api.StatusFilter{})
		return err == nil && status.AttentionTotals[string(api.AttentionHandOverStalled)] == 1
	})
	f.mustSucceed(f.Admin.TransitionDisk(t.Context(), disk, lifecycle.KeepDisk))
	awaitLog("cancel n1")
	f.waitUntil("the evacuation is undone", func() bool { return len(n1.detail().HandOvers) == 0 })

	f.mustSucceed(f.Admin.TransitionDisk(t.Context(), disk, lifecycle.RemoveDisk))
	awaitHandOver(n1, "evacuating: 7 objects left")
	clear(f.invariants)
	allow("evacuate-n1")
	safe := time.Now()
	f.waitUntil("the disk is released", released)
	t.Logf("the disk was released %v after the application was safe", time.Since(safe).Round(100*time.Millisecond))
	awaitLog("n1 removed " + disk)

	refuse("ok_to_stop-n2", "degraded")
	n2.transition(lifecycle.Quiesce)
	awaitWait("may stop: degraded")
	allow("ok_to_stop-n2")
	n2.awaitState(api.NodeQuiesced)
	refuse("evacuate-n2", "3 objects left")
	n2.transition(lifecycle.GracefulRemove) // its placement has to start again
	awaitHandOver(n2, "evacuating: 3 objects left")
	n2.awaitState(api.NodeInService)

	refuse("forget-n1", "no quorum")
	refuse("forget-n3", "no quorum")
	n2.powerOff()
	n2.expunge()
	awaitHandOver(n2, "on n1")
	allow("forget-n3")
	awaitLog("forget " + n3.name + " n2 lost")
	f.waitUntil("it is forgotten", func() bool { return len(n2.detail().HandOvers) == 0 })
}

// addMachineWithDisks adds an enrolled machine, and adopts its disks.
func (f *realFleet) addMachineWithDisks(count int) {
	m := f.addMachine(count)
	for n := range count {
		m.plug(n)
	}
	m.enroll(nil)
	for _, d := range m.disks {
		f.waitUntil(d.device+" is adopted", func() bool {
			_, err := f.Admin.AdoptDisk(f.Context(), m.node, api.AdoptDiskRequest{Disk: d.device})
			return err == nil
		})
	}
	m.awaitState(api.NodeInService)
}
