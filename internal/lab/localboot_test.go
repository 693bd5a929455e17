package lab

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
)

// chattyModule is a workload that announces each of its starts on the console.
const chattyModule = `{"resources": [
	{"file": {"path": "/etc/systemd/system/hello.service", "content":
		"[Service]\nStandardOutput=journal+console\nExecStart=/bin/sh -c 'echo the workload is running; exec sleep infinity'\n[Install]\nWantedBy=multi-user.target\n"}},
	{"service": {"name": "hello.service"}, "after": ["file:/etc/systemd/system/hello.service"]}]}`

var (
	bootsFromDisk = regexp.MustCompile(`muster: booting lab-root from disk`)
	workloadRuns  = regexp.MustCompile(`the workload is running`)
)

// A localBootLab is a UEFI node whose mirror has EFI partitions.
type localBootLab struct {
	*Site
	m  *Machine
	id string
}

// TestLocalBootInVM follows one node through the life of its EFI partitions. Run it with
// scripts/slow LocalBootInVM.
func TestLocalBootInVM(t *testing.T) {
	ctx, s := newLabWith(t, time.Hour, UEFI, rootImage)
	m := s.addMachine(t, ctx, 1, UEFI)
	m.PoolKind, m.Compression, m.CPU, m.MemoryMB, m.Lifetime = api.Btrfs, "off", quickCPU, 1024, time.Hour
	for n := range m.Disks {
		if err := os.Truncate(m.Disk(n), 4<<30); err != nil {
			t.Fatal(err)
		}
	}
	l := &localBootLab{Site: s, m: m}
	l.attach(2, 0, 1)
	provisionMachine(t, ctx, s, m, new(Stages))
	l.id = s.linked(t, ctx, m, time.Time{})
	file := filepath.Join(s.Dir, "hello.json")
	if err := os.WriteFile(file, []byte(chattyModule), 0o600); err != nil {
		t.Fatal(err)
	}
	must[string](t)(s.CLI(ctx, "node", "declare", l.id, file))
	s.applied(t, ctx, m, l.id, time.Time{})
	l.awaitBootDisks(t, ctx, 2)
	t.Log(must[string](t)(s.CLI(ctx, "node", "show", l.id)))
	for _, step := range []struct {
		name string
		run  func(*testing.T, context.Context)
	}{{"bad image", l.fallBack}, {"everything down and a disk removed", l.bootAlone}, {"expunged", l.stayDown}} {
		if !t.Run(step.name, func(t *testing.T) { step.run(t, ctx) }) {
			return
		}
	}
}

// attach selects the disks for the next power-on, and their place in the boot order, where the
// NIC has 1. It disables PXE over IPv6, which the lab never answers.
func (l *localBootLab) attach(bootIndex int, disks ...int) {
	l.m.AttachDisks = []string{"-fw_cfg", "name=opt/org.tianocore/IPv6PXESupport,string=n"}
	for i, n := range disks {
		l.m.AttachDisks = append(l.m.AttachDisks, "-drive", fmt.Sprintf("if=none,id=d%d,format=raw,cache=unsafe,file=%s", n, filepath.Base(l.m.Disk(n))),
			"-device", fmt.Sprintf("virtio-blk-pci,drive=d%d,serial=%s,addr=%d,bootindex=%d", n, l.m.DiskSerial(n), 10+n, bootIndex+i))
	}
}

func (l *localBootLab) awaitBootDisks(t *testing.T, ctx context.Context, want int) {
	t.Helper()
	if err := l.Until(ctx, "the EFI partitions are written", func() (bool, error) {
		n, err := l.Operator.Node(ctx, l.id)
		if b := n.LocalBoot; b != nil && b.Problem != "" {
			t.Fatalf("%+v%s", b, l.m.Tail())
		}
		return n.LocalBoot != nil && *n.LocalBoot == api.LocalBoot{Image: api.ImageRef{Name: l.Image.Name, Digest: l.Image.Digest}, Ready: want, Disks: 2}, err
	}); err != nil {
		t.Fatalf("%v%s", err, l.m.Tail())
	}
}

// expect waits for each line in turn.
func (l *localBootLab) expect(t *testing.T, ctx context.Context, mark int, lines ...*regexp.Regexp) {
	t.Helper()
	for _, re := range lines {
		line := must[Line](t)(l.m.WaitFor(ctx, mark, re))
		mark += slices.Index(l.m.Lines(mark), line) + 1
		t.Logf("%4.0f s  %q", line.At.Seconds(), line.Text)
	}
}

// fallBack rolls out an image that restarts before its agent can link.
func (l *localBootLab) fallBack(t *testing.T, ctx context.Context) {
	bad := l.Image
	bad.Name, bad.Digest, bad.AddedAt, bad.Variants = "lab-bad", "", nil, slices.Clone(bad.Variants)
	bad.Variants[0].Args = append(slices.Clone(bad.Variants[0].Args), "systemd.unit=reboot.target")
	must[api.Image](t)(l.Operator.AddImage(ctx, bad))
	mark := l.m.Mark()
	r := must[api.Rollout](t)(l.Operator.RebootNodes(ctx, api.RebootRequest{NodeIDs: []string{l.id}, Image: bad.Name}))
	l.expect(t, ctx, mark, regexp.MustCompile(`trying the new image lab-bad`), regexp.MustCompile(`falling back to the image on disk`), bootsFromDisk, workloadRuns)
	if err := l.Until(ctx, "the rollout halts", func() (bool, error) {
		d, err := l.Operator.Rollout(ctx, r.ID)
		r = d.Rollout
		return r.State == api.RolloutHalted, err
	}); err != nil {
		t.Fatal(err)
	}
	if t.Log(r.Reason); !strings.Contains(r.Reason, "it returned with image lab-root") {
		t.Errorf("the rollout halted for another reason: %s", r.Reason)
	}
	if got := must[api.BootRecord](t)(l.Operator.BootRecord(ctx, l.m.MAC)).AssignedImage.Name; got != l.Image.Name {
		t.Errorf("the assigned image is %s, want %s", got, l.Image.Name)
	}
	l.awaitBootDisks(t, ctx, 2)
}

// bootAlone boots from the second disk, after the firmware has given up on the network.
func (l *localBootLab) bootAlone(t *testing.T, ctx context.Context) {
	for _, err := range []error{l.m.PowerDown(ctx), l.Booter.Stop(), l.Control.Stop()} {
		if err != nil {
			t.Fatal(err)
		}
	}
	l.attach(2, 1)
	mark := l.m.Mark()
	if err := l.m.PowerOn(); err != nil {
		t.Fatal(err)
	}
	l.expect(t, ctx, mark, regexp.MustCompile(`Start PXE`), bootsFromDisk, regexp.MustCompile(`mounted the pool with missing disks`), workloadRuns)
}

// stayDown expunges the node while it is off. Its disk comes first, to save the firmware's timeouts.
func (l *localBootLab) stayDown(t *testing.T, ctx context.Context) {
	l.m.Cut()
	if err := l.Control.Start(); err != nil {
		t.Fatal(err)
	}
	if err := l.Until(ctx, "the node is expunged", func() (bool, error) {
		_, err := l.CLI(ctx, "node", "expunge", l.id, "--reason", "test", "--yes", "--serial", l.m.Serial)
		if err != nil {
			t.Log(err)
		}
		return err == nil, err
	}); err != nil {
		t.Fatal(err)
	}
	l.attach(0, 1)
	mark := l.m.Mark()
	if err := l.m.PowerOn(); err != nil {
		t.Fatal(err)
	}
	l.expect(t, ctx, mark, bootsFromDisk, regexp.MustCompile(`refusing to boot from disk: the control plane rejects`))
	l.m.Cut()
	if slices.ContainsFunc(l.m.Lines(mark), func(line Line) bool { return initTakesOver.MatchString(line.Text) }) {
		t.Error("the expunged node entered its root")
	}
	mark = l.m.Mark()
	if err := l.m.PowerOn(); err != nil {
		t.Fatal(err)
	}
	l.expect(t, ctx, mark, regexp.MustCompile(`Start PXE`)) // the disk no longer boots
}
