package netboot

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/image"
	"muster.internal/internal/lab"
	"muster.internal/internal/testbed"
	"muster.internal/internal/testbed/expect"
)

// dataModule records in /var/lib each root that it has run in, and prints their number on
// the console. The data belongs to a system account, and is created only once.
const dataModule = `module: keeper
place: {each_node: true}
resources:
- file:
    path: /etc/keeper.sh
    content: |
      set -eu
      id keeper || useradd --system keeper
      [ -d /var/lib/keeper ] || install -d -m 700 -o keeper /var/lib/keeper
      runuser -u keeper -- tee -a /var/lib/keeper/roots </etc/muster-root
      echo "keeper has run in $(uniq /var/lib/keeper/roots | wc -l) roots"
      exec sleep infinity
- file:
    path: /etc/systemd/system/keeper.service
    content: |
      [Service]
      StandardOutput=journal+console
      ExecStart=/bin/sh /etc/keeper.sh
      [Install]
      WantedBy=multi-user.target
- service: {name: keeper}
  after: ["file:/etc/keeper.sh", "file:/etc/systemd/system/keeper.service"]
`

var (
	kernelRestarts = regexp.MustCompile(`reboot: Restarting system`)
	kernelPanics   = regexp.MustCompile(`Kernel panic .* Unable to mount root`)
	keptData       = regexp.MustCompile(`keeper has run in 2 roots`)
)

// Two virtual machines are upgraded to a good image, one at a time and keeping their data. An upgrade to an image that does not
// boot must then halt at the first machine, which returns to the good image by itself.
func TestImageUpgradeInVM(t *testing.T) {
	testbed.Part(t, "vm-image-upgrade")
	ctx, s := newLabWith(t, lab.BIOS, rootImage)
	good := addSecondImage(t, ctx, s)
	machines, ids := make([]*lab.Machine, 2), make([]string, 2)
	var setups sync.WaitGroup
	for i := range machines {
		m := addMachine(t, ctx, s, i+1, lab.BIOS)
		useBtrfs(m)
		m.MemoryMB = 1024
		growDisks(t, m, 4<<30) // room for two uncompressed roots
		machines[i] = m
		setups.Go(func() {
			t.Run("set up "+m.Name, func(t *testing.T) {
				provisionMachine(t, ctx, s, m, new(lab.Stages))
				ids[i] = awaitLinked(t, ctx, s, m, time.Time{})
			})
		})
	}
	setups.Wait()
	if t.Failed() {
		return
	}
	file := filepath.Join(s.Dir, "keeper.yaml")
	expect.NoError(t, "WriteFile", os.WriteFile(file, []byte(dataModule), 0o600))
	must[string](t)(s.CLI(ctx, "module", "add", file, "--wait"))

	u := upgradeLab{t: t, ctx: ctx, site: s, machines: machines, ids: ids}
	u.checkUpgrade(good)
	u.checkFailedUpgrade(good, addBrokenImage(t, ctx, s, good))
}

// An upgradeLab is a site with two nodes that run dataModule.
type upgradeLab struct {
	t        *testing.T
	ctx      context.Context
	site     *lab.Site
	machines []*lab.Machine
	ids      []string // the node ID of each machine
}

func (u upgradeLab) link(i int) *api.NodeLink {
	u.t.Helper()
	return must[api.NodeDetail](u.t)(u.site.Operator.Node(u.ctx, u.ids[i])).Link
}

// checkUpgrade reboots the nodes into good. They must restart one at a time, and keep their data.
func (u upgradeLab) checkUpgrade(good api.Image) {
	t, ctx, s, machines, ids := u.t, u.ctx, u.site, u.machines, u.ids
	marks := []int{machines[0].Mark(), machines[1].Mark()}
	t.Log(must[string](t)(s.CLI(ctx, "machine", "reboot", ids[0], ids[1], "--image", good.Name, "--wait")))
	var down, up [2]time.Time
	for i, m := range machines {
		expect.Equal(t, "the image of "+m.Name, u.link(i).Image.Name, good.Name)
		down[i], up[i] = printedAt(t, m, marks[i], kernelRestarts), printedAt(t, m, marks[i], keptData)
		printedAt(t, m, marks[i], regexp.MustCompile("boots "+good.Name+","))
		t.Logf("%s restarted at %s and had its data back at %s", m.Name, down[i].Format(time.TimeOnly), up[i].Format(time.TimeOnly))
		report := must[api.NodeReport](t)(s.Operator.NodeReport(ctx, ids[i]))
		if report.Notable == nil {
			t.Errorf("%s has no notable report, want that of configuring its new root: %+v", m.Name, report)
			continue
		}
		lines := slices.Concat(report.Report.Lines, report.Notable.Lines)
		if slices.ContainsFunc(lines, func(l resource.Line) bool { return l.Drift }) {
			t.Errorf("%s reports drift in its new root, want none: %+v", m.Name, lines)
		}
	}
	if down[0].Before(up[1]) && down[1].Before(up[0]) {
		t.Error("both machines were down at once")
	}
}

// checkFailedUpgrade reboots the nodes into broken. The rollout must halt at the first node, which returns to good.
func (u upgradeLab) checkFailedUpgrade(good, broken api.Image) {
	t, ctx, s, machines, ids := u.t, u.ctx, u.site, u.machines, u.ids
	boots := []string{u.link(0).BootID, u.link(1).BootID}
	marks := []int{machines[0].Mark(), machines[1].Mark()}
	// This second upgrade needs a confirmation, because it would delete the root of the first image.
	out, err := s.CLI(ctx, "machine", "reboot", ids[0], ids[1], "--image", broken.Name, "--deadline", "3m", "--yes", "--wait")
	if err == nil {
		t.Fatalf("the upgrade to an unbootable image succeeded:\n%s", out)
	}
	t.Log(out, err)
	r := must[[]api.Rollout](t)(api.All(ctx, s.Operator.Rollouts, api.RolloutFilter{Active: true}))[0]
	r = must[api.RolloutDetail](t)(s.Operator.Rollout(ctx, r.ID)).Rollout
	if r.State != api.RolloutHalted {
		t.Fatalf("the rollout is %s, want it halted: %+v", r.State, r)
	}
	canary := slices.IndexFunc(r.Nodes, func(n api.RolloutNode) bool { return n.Step == api.RebootFailed })
	if canary < 0 {
		t.Fatalf("the rollout has the nodes %+v, want one that has failed", r.Nodes)
	}
	for _, m := range machines {
		record := must[api.BootRecord](t)(s.Operator.BootRecord(ctx, m.MAC))
		expect.Equal(t, "the assigned image of "+m.Name, record.AssignedImage.Name, good.Name)
	}

	// The kernel restarts after a panic, so the canary recovers without a power cycle.
	must[lab.Line](t)(machines[canary].WaitFor(ctx, marks[canary], kernelPanics))
	if err := s.Until(ctx, "the canary is back in service with its previous image", func() (bool, error) {
		n, err := s.Operator.Node(ctx, ids[canary])
		if err != nil {
			return false, err
		}
		return n.State == api.NodeInService && n.Link.BootID != boots[canary] && n.Link.Image.Name == good.Name, nil
	}); err != nil {
		t.Fatalf("%v%s", err, machines[canary].Tail())
	}
	must[lab.Line](t)(machines[canary].WaitFor(ctx, marks[canary], keptData))

	other := 1 - canary
	r = must[api.RolloutDetail](t)(s.Operator.Rollout(ctx, r.ID)).Rollout
	expect.Equal(t, "the rollout after the canary's recovery", r.State, api.RolloutHalted)
	expect.Equal(t, "the step of the other node", r.Nodes[other].Step, api.RebootPending)
	expect.Equal(t, "the boot ID of the other node", u.link(other).BootID, boots[other])
	if hasPrinted(machines[other], marks[other], kernelRestarts) {
		t.Errorf("%s has restarted, although the rollout halted before it", machines[other].Name)
	}
}

// addBrokenImage adds a copy of good whose initrd is garbage.
func addBrokenImage(t *testing.T, ctx context.Context, s *lab.Site, good api.Image) api.Image {
	t.Helper()
	files := slices.Clone(good.Variants[0].Files)
	garbage := bytes.Repeat([]byte("not an initrd\n"), 100)
	initrd := &files[slices.IndexFunc(files, func(f api.ImageFile) bool { return f.Role == "initrd" })]
	initrd.Digest, initrd.Size = image.DigestOf(garbage), int64(len(garbage))
	expect.NoError(t, "PutBlob", s.Operator.PutBlob(ctx, initrd.Digest, initrd.Size, bytes.NewReader(garbage)))

	broken := good
	broken.Name, broken.Digest, broken.AddedAt = "lab-broken", "", nil
	broken.Variants = []api.ImageVariant{{Arch: "amd64", Files: files, Args: good.Variants[0].Args}}
	must[api.Image](t)(s.Operator.AddImage(ctx, broken, false))
	return broken
}

// printedAt returns when a machine first printed a matching line after the mark. It fails
// the test if there is none yet.
func printedAt(t *testing.T, m *lab.Machine, mark int, re *regexp.Regexp) time.Time {
	t.Helper()
	for _, l := range m.Lines(mark) {
		if re.MatchString(l.Text) {
			return time.Now().Add(l.At - m.Since())
		}
	}
	t.Fatalf("%s has not printed %q%s", m.Name, re, m.Tail())
	return time.Time{}
}

// addSecondImage adds a copy of rootImage whose root has another hash, so that nodes
// unpack it afresh. It appends an empty skippable frame (RFC 8878, section 3.1.2).
func addSecondImage(t *testing.T, ctx context.Context, s *lab.Site) api.Image {
	t.Helper()
	i, blobs, err := image.ReadDir(must[string](t)(rootImage()))
	expect.NoError(t, "ReadDir", err)
	root := &i.Variants[0].Files[slices.IndexFunc(i.Variants[0].Files, func(f api.ImageFile) bool { return f.Role == "rootfs" })]
	r, err := blobs.Open(root.Digest)
	expect.NoError(t, "Open", err)
	defer r.Close()
	var content bytes.Buffer
	if _, err := content.ReadFrom(r); err != nil {
		t.Fatal(err)
	}
	content.Write([]byte{0x50, 0x2a, 0x4d, 0x18, 0, 0, 0, 0})
	i.Name, i.Digest, root.Digest, root.Size = "lab-root-2", "", image.DigestOf(content.Bytes()), int64(content.Len())
	expect.NoError(t, "PutBlob", s.Operator.PutBlob(ctx, root.Digest, root.Size, &content))
	return must[api.Image](t)(s.Operator.AddImage(ctx, i, false))
}
