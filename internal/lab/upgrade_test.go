package lab

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/image"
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

// TestImageUpgradeInVM upgrades two virtual machines to a good image, then to one that
// does not boot. It takes many minutes; run it with scripts/slow ImageUpgradeInVM.
func TestImageUpgradeInVM(t *testing.T) {
	ctx, s := newLabWith(t, 40*time.Minute, BIOS, rootImage)
	good := addSecondImage(t, ctx, s)
	var machines []*Machine
	var ids []string
	for n := range 2 {
		m := s.addMachine(t, ctx, n+1, BIOS)
		m.PoolKind, m.Lifetime = api.Btrfs, time.Hour
		provisionMachine(t, ctx, s, m, new(Stages))
		machines, ids = append(machines, m), append(ids, s.linked(t, ctx, m, time.Time{}))
	}
	file := filepath.Join(s.Dir, "keeper.yaml")
	if err := os.WriteFile(file, []byte(dataModule), 0o600); err != nil {
		t.Fatal(err)
	}
	must[string](t)(s.CLI(ctx, "module", "add", file, "--wait"))
	link := func(i int) *api.NodeLink { return must[api.NodeDetail](t)(s.Operator.Node(ctx, ids[i])).Link }

	must[string](t)(s.CLI(ctx, "node", "reboot", ids[0], ids[1], "--image", good.Name, "--wait"))
	for i, m := range machines {
		if got := link(i).Image.Name; got != good.Name {
			t.Errorf("%s runs image %q, want %s", m.Name, got, good.Name)
		}
		if !slices.ContainsFunc(m.Lines(0), func(l Line) bool { return strings.Contains(l.Text, "keeper has run in 2 roots") }) {
			t.Errorf("%s lost the data in /var/lib%s", m.Name, m.Tail())
		}
		report := must[api.NodeReport](t)(s.Operator.NodeReport(ctx, ids[i]))
		if report.Notable == nil || slices.ContainsFunc(slices.Concat(report.Report.Lines, report.Notable.Lines), func(l resource.Line) bool { return l.Drift }) {
			t.Errorf("%s must configure its new root without drift: %+v", m.Name, report)
		}
	}

	broken := good
	broken.Name, broken.Digest, broken.AddedAt = "lab-broken", "", nil
	broken.Variants = []api.ImageVariant{{Arch: "amd64", Files: slices.Clone(good.Variants[0].Files), Args: good.Variants[0].Args}}
	garbage := bytes.Repeat([]byte("not an initrd\n"), 100)
	initrd := &broken.Variants[0].Files[slices.IndexFunc(broken.Variants[0].Files, func(f api.ImageFile) bool { return f.Role == "initrd" })]
	initrd.Digest, initrd.Size = image.DigestOf(garbage), int64(len(garbage))
	if err := s.Operator.PutBlob(ctx, initrd.Digest, initrd.Size, bytes.NewReader(garbage)); err != nil {
		t.Fatal(err)
	}
	must[api.Image](t)(s.Operator.AddImage(ctx, broken))
	boots := []string{link(0).BootID, link(1).BootID}
	if out, err := s.CLI(ctx, "node", "reboot", ids[0], ids[1], "--image", broken.Name, "--deadline", "2m", "--wait"); err == nil {
		t.Fatalf("the upgrade to an unbootable image succeeded:\n%s", out)
	}
	r := must[[]api.Rollout](t)(s.Operator.Rollouts(ctx, api.RolloutFilter{Active: true}))[0]
	canary := slices.IndexFunc(r.Nodes, func(n api.RolloutNode) bool { return n.Step == api.RebootFailed })
	if r.State != api.RolloutHalted || canary < 0 {
		t.Fatalf("the rollout did not halt at its canary: %+v", r)
	}
	for _, m := range machines {
		if got := must[api.BootRecord](t)(s.Operator.BootRecord(ctx, m.MAC)).AssignedImage.Name; got != good.Name {
			t.Errorf("%s is assigned image %s, want %s", m.Name, got, good.Name)
		}
	}
	machines[canary].Cut()
	if err := machines[canary].PowerOn(); err != nil {
		t.Fatal(err)
	}
	if err := s.Until(ctx, "the canary is back in service with its previous image", func() (bool, error) {
		n, err := s.Operator.Node(ctx, ids[canary])
		return err == nil && n.State == api.NodeInService && n.Link.BootID != boots[canary] && n.Link.Image.Name == good.Name, err
	}); err != nil {
		t.Fatalf("%v%s", err, machines[canary].Tail())
	}
	if other := 1 - canary; link(other).BootID != boots[other] || r.Nodes[other].Step != api.RebootPending {
		t.Errorf("%s was touched: %+v", machines[other].Name, r.Nodes[other])
	}
}

// addSecondImage adds a copy of rootImage whose root has another hash, so that nodes
// unpack it afresh. It appends an empty skippable frame (RFC 8878, section 3.1.2).
func addSecondImage(t *testing.T, ctx context.Context, s *Site) api.Image {
	t.Helper()
	i, blobs, err := image.ReadDir(must[string](t)(rootImage()))
	if err != nil {
		t.Fatal(err)
	}
	root := &i.Variants[0].Files[slices.IndexFunc(i.Variants[0].Files, func(f api.ImageFile) bool { return f.Role == "rootfs" })]
	r, err := blobs.Open(root.Digest)
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	var content bytes.Buffer
	if _, err := content.ReadFrom(r); err != nil {
		t.Fatal(err)
	}
	content.Write([]byte{0x50, 0x2a, 0x4d, 0x18, 0, 0, 0, 0})
	i.Name, i.Digest, root.Digest, root.Size = "lab-root-2", "", image.DigestOf(content.Bytes()), int64(content.Len())
	if err := s.Operator.PutBlob(ctx, root.Digest, root.Size, &content); err != nil {
		t.Fatal(err)
	}
	return must[api.Image](t)(s.Operator.AddImage(ctx, i))
}
