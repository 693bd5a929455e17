package netboot

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/image"
	"muster.internal/internal/lab"
	"muster.internal/internal/testbed"
)

// cephImage returns an image with the packages that the Ceph modules declare, because installing
// them under emulation would take very long. Its Debian base is cached across runs.
var cephImage = sync.OnceValues(func() (string, error) {
	programs, err := builtPrograms()
	if err != nil {
		return "", err
	}
	return image.Build(context.Background(), image.Options{
		Name: "lab-ceph", Out: filepath.Join(builtDir, "image-ceph"), Cache: labCache(), Host: filepath.Join(programs, "muster-host"), Progress: os.Stderr,
		RootPackages: strings.Fields("ceph-mon ceph-mgr ceph-osd ceph-volume ceph-base ceph-common python3-rados jq socat"),
	})
})

// compilePython restores the byte code that an image leaves out. Without it, Ceph's manager would
// compile the same libraries again for each of its modules.
const compilePython = "python3 -m compileall -qq /usr/lib/python3* /usr/share/ceph/mgr"

// These files fit the shipped Ceph modules to one small machine. The pool rbd keeps one copy, so
// whatever is read from it comes from the machine's only OSD. "moves: surge" is the default for the
// shipped numbers of replicas. Without it, a single replica would wait for the control plane after a boot.
const (
	singleMonitor = `module: ceph-mon
shipped: ceph-mon
place: {replicas: 1, minimum: null}
moves: surge
asks: {cpu_millis: 100, memory_mib: 512, disk_mib: 256}
values:
  ceph_options: |
    mon_data_avail_warn = 5
    mon_warn_on_pool_no_redundancy = false
    osd_pool_default_size = 1
    osd_pool_default_pg_num = 4
    osd_pool_default_pg_autoscale_mode = off
`
	singleManager = `module: ceph-mgr
shipped: ceph-mgr
place: {replicas: 1, minimum: null}
moves: surge
asks: {cpu_millis: 50, memory_mib: 512}
`
	smallOSD = `module: ceph-osd
shipped: ceph-osd
asks: {cpu_millis: 100, memory_mib: 1024}
values:
  ceph_options: |
    osd_memory_target = 1G
    osd_mclock_skip_benchmark = true
`
)

// printObject prints the content of the test's object. Its lines all differ, and it is too large
// for BlueStore to keep it in its write-ahead log.
const printObject = "seq -f '" + plaintext + " %g' 40000"

// A cephNode is a machine that runs a whole Ceph cluster, with an OSD on its data disk.
type cephNode struct {
	*rack
	m *installedMachine
}

// TestEncryptedCephInVM checks "Encrypt the disks" in docs/how-to/run-ceph.md. An OSD runs on a LUKS
// volume, keeps running while the quorum's secret is rotated, and serves its data again after a
// power cut with the control plane down.
func TestEncryptedCephInVM(t *testing.T) {
	testbed.Part(t, "vm-ceph-encrypted")
	testbed.Alone(t, "the commands of the Ceph modules have time limits, and need both CPUs under emulation")
	testbed.ExtendPatience(15 * time.Minute) // after the boot, three emulated daemons start at once
	ctx, s := newLabWith(t, lab.BIOS, cephImage)
	r := &rack{installer: newInstallerWith(t, ctx, s, must[string](t)(cephImage()), "3G", compilePython)}
	n := newCephNode(r)
	m := n.m

	r.step("the OSD comes up on an encrypted disk")
	r.enable("--allow-standalone")
	r.join(m)
	r.muster("disk", "encryption", "status", "--wait")
	r.retry("disk", "adopt", m.Serial, m.DiskSerial(1), "--yes")
	n.addModule("ceph-mon", singleMonitor)
	n.addModule("ceph-mgr", singleManager)
	n.addModule("ceph-osd", smallOSD)
	process := n.osdOnVolume()

	r.step("an object is written, and reaches the opened volume")
	m.run(printObject + " >/root/object && sync")
	n.rados("put object /root/object")
	m.run("grep -qF " + plaintext + " /dev/mapper/muster-*")

	r.step("the OSD keeps running while the secret is rotated")
	n.rotateSecret()
	n.expectObject()
	if now := n.osdOnVolume(); now != process {
		t.Fatalf("the OSD was process %s before the rotation, and is now %s", process, now)
	}

	r.step("after a power cut, the raw disk hides the object")
	r.powerCut(m)
	r.host("grep", "-qF", plaintext, m.Disk(0)) // the same search finds the copy on the root disk
	r.expectNoPlaintext(m.Disk(1))

	r.step("the object is read after a boot with the control plane down")
	r.boot(m)
	n.expectObject()
	n.osdOnVolume()

	r.step("the control plane returns, and finds Ceph healthy")
	stopped := time.Now()
	r.startControlPlane()
	awaitLinked(t, ctx, s, m.Machine, stopped)
	for _, module := range []string{"ceph-mon", "ceph-mgr", "ceph-osd"} {
		n.awaitHealthy(module)
	}
	r.muster("module", "placements")
}

// newCephNode returns a machine that is large enough for Ceph, and still off.
func newCephNode(r *rack) *cephNode {
	m := r.newMachine(1)
	m.MemoryMB = 3072
	m.CPU = "Westmere,+rdrand" // on quickCPU, Ceph's erasure code library dies of an illegal instruction
	m.QEMUArgs = append(m.QEMUArgs, "-smp", "2")
	r.host("truncate", "--size=2G", m.Disk(1))
	r.t.Cleanup(func() {
		if r.t.Failed() && m.On() {
			ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
			defer cancel()
			out, _ := m.try(ctx, "journalctl -b -n 60 --no-pager -u 'muster-ceph-*'")
			r.t.Logf("Ceph on %s:\n%s", m.Name, out)
		}
	})
	return &cephNode{r, m}
}

// addModule adds a module, and waits until its placement is healthy.
func (n *cephNode) addModule(name, text string) {
	n.t.Helper()
	n.muster("module", "add", n.writeFile(name+".yaml", text), "--yes")
	n.awaitHealthy(name)
}

func (n *cephNode) awaitHealthy(module string) {
	n.t.Helper()
	testbed.WaitForSuccess(n.t, module+" is healthy", func() error {
		all, err := api.All(n.ctx, n.Operator.Placements, api.PlacementFilter{Module: module, WithStatus: true})
		if err != nil {
			return err
		}
		if len(all) != 1 {
			return fmt.Errorf("it has %d placements", len(all))
		}
		if status := all[0].Status; status == nil || status.Health != api.Healthy {
			return fmt.Errorf("its status is %+v", status)
		}
		return nil
	})
	n.t.Logf("%s is healthy, %.0f s after power-on", module, n.m.Since().Seconds())
}

// osdOnVolume returns the ID of the OSD's process, after checking that the only block device
// that it has open is the agent's encrypted volume.
func (n *cephNode) osdOnVolume() string {
	n.t.Helper()
	process := n.m.run("pgrep -x ceph-osd")
	volume := n.m.run("cryptsetup status /dev/mapper/muster-* | grep -q 'type: *LUKS2' && stat -Lc %Hr:%Lr /dev/mapper/muster-*")
	// The OSD may close a socket during the search, so the errors of find mean nothing.
	open := n.m.run("find -L /proc/" + process + "/fd -maxdepth 1 -type b 2>/dev/null | xargs stat -Lc %Hr:%Lr | sort -u")
	if open != volume {
		n.t.Fatalf("the OSD uses the devices %q, want only the volume %s", open, volume)
	}
	return process
}

// rotateSecret starts a new epoch, and waits until only its key opens the disk.
func (n *cephNode) rotateSecret() {
	n.t.Helper()
	before := n.quorum().Epoch
	n.expectKey(before, n.m)
	n.muster("disk", "encryption", "rotate", "--yes", "--wait")
	after := n.quorum().Epoch
	if after <= before {
		n.t.Fatalf("the rotation has led from epoch %d to %d", before, after)
	}
	n.expectKey(after, n.m)
	n.muster("disk", "encryption", "status", "--wait")
}

// rados repeats a command on the pool rbd until it succeeds, because the daemons may still be starting.
func (n *cephNode) rados(arguments string) {
	n.t.Helper()
	command := "timeout 60 rados --pool rbd " + arguments
	testbed.WaitForSuccess(n.t, command, func() error {
		out, err := n.m.try(n.ctx, command)
		if err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
		return nil
	})
	n.t.Logf("%s succeeded, %.0f s after power-on", command, n.m.Since().Seconds())
}

// expectObject reads the object from Ceph, and compares its content.
func (n *cephNode) expectObject() {
	n.t.Helper()
	n.rados("get object /run/object")
	n.m.run(printObject + " | cmp - /run/object && rm /run/object")
}
