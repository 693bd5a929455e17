package netboot

import (
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/lab"
	"muster.internal/internal/testbed"
)

// TestReinstallInVM reinstalls a netbooted node that has no BMC, so that its agent must restart it.
func TestReinstallInVM(t *testing.T) {
	testbed.Part(t, "vm-node")
	ctx, s := newLabWith(t, lab.BIOS, rootImage)
	m := addMachine(t, ctx, s, 1, lab.BIOS)
	m.PoolKind, m.Compression = api.Btrfs, "off"
	for disk := range m.Disks {
		if err := os.Truncate(m.Disk(disk), 2<<30); err != nil { // room for an uncompressed root
			t.Fatal(err)
		}
	}
	provisionMachine(t, ctx, s, m, new(lab.Stages))
	first := awaitLinked(t, ctx, s, m, time.Time{})
	muster := func(input, line string) {
		t.Helper()
		t.Logf("$ muster %s\n%s", line, must[string](t)(s.CLIWithInput(ctx, input, strings.Fields(line)...)))
	}
	muster("", "machine set "+m.Serial+" --name web1")
	muster("", "machine label web1 rack=r1")

	mark := m.Mark()
	muster(m.Serial+"\n", "machine factory-reset web1 --restart")
	must[lab.Line](t)(m.WaitFor(ctx, mark, regexp.MustCompile(`waiting for approval`)))
	muster(m.Serial+"\n", "machine approve web1 --rebuild --compression off --wait")

	node := must[api.MachineDetail](t)(s.Operator.MachineView(ctx, "web1"))
	if node.NodeID == first {
		t.Errorf("the machine is still node %s", first)
	}
	if node.Status != api.StatusInService || node.Labels["rack"] != "r1" {
		t.Errorf("the machine is %s with the labels %v, want in_service with rack=r1", node.Status, node.Labels)
	}
}
