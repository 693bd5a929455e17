package netboot

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/image"
	"muster.internal/internal/lab"
	"muster.internal/internal/testbed"
)

// An oddDisk is a disk whose identifiers could be taken for another's.
type oddDisk struct {
	devices  []string // one QEMU device for each path
	approved bool
}

const scsiSSD = "scsi-hd,rotation_rate=1,"

// oddDisks puts the unapproved disk of each pair first, where a lookup by the shared
// identifier would find it.
var oddDisks = []oddDisk{
	{[]string{scsiSSD + "wwn=0x5000c500a0000001,serial=TWIN-A"}, false},
	{[]string{scsiSSD + "wwn=0x5000c500a0000001,serial=TWIN-B"}, true},
	// QEMU omits a WWN of 0, so this one is zero after its format digit.
	{[]string{scsiSSD + "wwn=0x5000000000000000,serial=ZERO-A"}, false},
	{[]string{scsiSSD + "wwn=0x5000000000000000,serial=ZERO-B"}, true},
	{[]string{scsiSSD + "wwn=0x5000c500a0000002,serial=PATHS,share-rw=on", scsiSSD + "wwn=0x5000c500a0000002,serial=PATHS,share-rw=on"}, true},
	{[]string{scsiSSD + "wwn=0x5000c500a0000003,serial=KEEP"}, false},
	{[]string{"virtio-blk-pci,serial=SAME"}, false},
	{[]string{"virtio-blk-pci,serial=SAME"}, false},
	// Two logical units of one drive.
	{[]string{scsiSSD + "wwn=0x5000c500a0000004,serial=HALVES,scsi-id=20,lun=0"}, true},
	{[]string{scsiSSD + "wwn=0x5000c500a0000005,serial=HALVES,scsi-id=20,lun=1"}, false},
	// Linux ignores the EUIs of QEMU's namespaces, so they have only the drive's serial number.
	{[]string{"nvme-ns,nsid=1"}, false},
	{[]string{"nvme-ns,nsid=2"}, false},
}

// TestLabAmbiguousDisks follows the guide to choosing disks on a machine with oddDisks, and
// checks that setup and the next boot change only the approved ones.
func TestLabAmbiguousDisks(t *testing.T) {
	testbed.Part(t, "vm-setup-faults")
	ctx, s := newLabWith(t, lab.BIOS, func() (string, error) {
		programs, _ := builtPrograms()
		return image.Build(context.Background(), image.Options{Name: "lab", InitrdOnly: true, Kernel: "cloud", ZFS: "none", Out: filepath.Join(builtDir, "btrfs-image"),
			Cache: labCache(), Host: filepath.Join(programs, "muster-host"), Progress: os.Stderr})
	})
	m := addMachine(t, ctx, s, 1, lab.BIOS)
	m.Disks, m.QEMUArgs = nil, []string{"-device", "virtio-scsi-pci", "-device", "nvme,serial=NVME"}
	var before []string
	for n, d := range oddDisks {
		m.QEMUArgs = append(m.QEMUArgs, "-blockdev", fmt.Sprintf("driver=file,node-name=d%d,cache.no-flush=on,filename=%s", n, filepath.Base(m.Disk(n))))
		for _, device := range d.devices {
			m.QEMUArgs = append(m.QEMUArgs, "-device", fmt.Sprintf("%s,drive=d%d", device, n))
		}
		size := int64(512 << 20)
		if d.approved { // of the disks of one device, the plan takes the largest
			size += 1 << 20
		}
		writeMarkers(t, m.Disk(n), size)
		before = append(before, hashFile(t, m.Disk(n)))
	}
	if err := m.PowerOn(); err != nil {
		t.Fatal(err)
	}
	if r := must[api.Registration](t)(s.Surveyed(ctx, m)); len(r.Disks) != len(oddDisks)+1 {
		t.Fatalf("surveyed %d devices: %+v", len(r.Disks), r.Disks)
	}
	for want, r := range map[string]api.SetupRequest{
		"matches 2 disks":         {Exclude: []string{"SAME"}},
		"has no disk":             {Exclude: []string{"KEPT"}},
		"apart from /dev/vdb":     {Disks: []string{"vda"}},
		"apart from /dev/nvme0n2": {Disks: []string{"nvme0n1"}},
		"one physical device":     {Disks: []string{"0x5000c500a0000004", "0x5000c500a0000005"}, Layout: "mirror"},
	} {
		if _, err := s.Operator.PlanSetup(ctx, m.UUID, r); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%+v: got %v, want %q", r, err, want)
		}
	}

	start := time.Now()
	for line := range strings.Lines(string(must[[]byte](t)(os.ReadFile("../../../docs/how-to/choose-disks.md")))) {
		if args, ok := strings.CutPrefix(line, "muster "); ok {
			t.Log(line, must[string](t)(s.CLIWithInput(ctx, m.Serial+"\n", strings.Fields(args)...)))
		}
	}
	must[api.Registration](t)(s.WaitRegistration(ctx, m, "has authenticated with its agent key", refreshedAfter(start)))
	var adopted []string
	for _, d := range must[[]api.NodeDisk](t)(api.All(ctx, s.Operator.Disks, api.DiskFilter{})) {
		adopted = append(adopted, fmt.Sprintf("%s (%d)", d.Disk.Identity(), len(d.Disk.AllPaths())))
	}
	slices.Sort(adopted)
	if want := []string{"serial qemu|qemu harddisk|zero-b (1)", "wwn naa.5000c500a0000001 serial twin-b (1)", "wwn naa.5000c500a0000002 (2)", "wwn naa.5000c500a0000004 (1)"}; !slices.Equal(adopted, want) {
		t.Errorf("adopted %q, want %q", adopted, want)
	}
	m.Cut()
	for n, d := range oddDisks {
		if changed := hashFile(t, m.Disk(n)) != before[n]; changed != d.approved {
			t.Errorf("disk %d (%s): changed is %v", n, d.devices[0], changed)
		}
	}
}

// writeMarkers creates a disk with data wherever a wipe writes zeros.
func writeMarkers(t *testing.T, path string, size int64) {
	t.Helper()
	f := must[*os.File](t)(os.Create(path))
	for _, at := range []int64{0, 64 << 20, size - 4096} {
		must[int](t)(f.WriteAt([]byte(path), at))
	}
	if err := errors.Join(f.Truncate(size), f.Close()); err != nil {
		t.Fatal(err)
	}
}

func hashFile(t *testing.T, path string) string {
	t.Helper()
	f := must[*os.File](t)(os.Open(path))
	defer f.Close()
	h := sha256.New()
	must[int64](t)(io.Copy(h, f))
	return string(h.Sum(nil))
}
