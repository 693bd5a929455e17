package lab

import (
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

const secondMAC = "52:54:00:77:01:01"

// A networkLab is one node with two NICs.
type networkLab struct {
	rescueLab
	id string
}

// TestNetworkInVM rolls out the module of the how-to page on networks, and variations of it. It
// takes minutes; run it with scripts/slow NetworkInVM.
func TestNetworkInVM(t *testing.T) {
	ctx, s := newLabWith(t, time.Hour, BIOS, rootImage)
	m := s.addMachine(t, ctx, 1, BIOS)
	taps := []string{m.tap, must[string](t)(s.Tap(ctx))}
	m.PoolKind, m.Compression, m.CPU, m.MemoryMB, m.Lifetime = api.Btrfs, "off", quickCPU, 1024, time.Hour
	m.QEMUArgs = []string{"-netdev", "tap,id=n1,script=no,downscript=no,vnet_hdr=off,ifname=" + taps[1],
		"-device", "virtio-net-pci,netdev=n1,bootindex=2,mac=" + secondMAC,
		"-global", "virtio-net-device.speed=10000", "-global", "virtio-net-device.duplex=full"} // LACP needs both
	l := &networkLab{rescueLab: rescueLab{T: t, ctx: ctx, site: s, m: m}}
	for n, tap := range taps {
		l.ok(os.Truncate(m.Disk(n), 4<<30))
		l.ok(ip(ctx, "-n", s.Name, "link", "set", tap, "type", "bridge_slave", "isolated", "on")) // as in a group of ports
	}
	_, l.port, _ = net.SplitHostPort(must[string](t)(s.Forward(firstAddress + ":22")))
	l.ok(exec.Command("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", l.key("ada")).Run())
	l.muster("policy", "set", "--ssh-key", l.key("ada")+".pub")
	provisionMachine(t, ctx, s, m, new(Stages))
	l.id = s.linked(t, ctx, m, time.Time{})
	l.muster("budget", "set", "--min-healthy", "0s")
	l.muster("node", "label", l.id, "network=bonded", "host=11")

	lacp := l.blocks("how-to/configure-networks.md", "yaml")[0]
	backup := strings.Replace(lacp, "802.3ad, lacp-rate: fast", "active-backup", 1)
	l.rollOut("an active-backup bond", backup)
	l.checkInterfaces("active-backup")
	l.checkFailover()

	const address = `        addresses: ["{{ node.address }}/24"]` + "\n    vlans:\n"
	l.expectRevert("a wrong VLAN", "lost the connection to the control plane and reverted",
		strings.Replace(backup, address, "    vlans:\n      admin: {id: 99, link: bond0, addresses: [\"{{ node.address }}/24\"]}\n", 1))
	l.checkInterfaces("active-backup")
	l.expect("! ip link show admin")

	l.expectRevert("LACP without a partner", "bond0 has no LACP partner", lacp+"rollout: {deadline: 20m}\n")
	l.checkInterfaces("active-backup")

	for n, tap := range taps {
		s.answerLACP(t, tap, uint16(n+1))
	}
	l.rollOut("LACP", lacp)
	l.checkInterfaces("802.3ad")
	l.expect("cat /proc/net/bonding/bond0", `Partner Mac Address: `+switchMAC)

	l.checkBootFromSecondNIC()
	l.checkInterfaces("802.3ad")

	l.muster("module", "rm", "network", "--yes")
	booted := must[api.BootRecord](t)(s.Operator.BootRecord(ctx, secondMAC)).Address
	_, l.port, _ = net.SplitHostPort(must[string](t)(s.Forward(booted + ":22")))
	l.awaitLogin("ada", true)
	l.Log(l.expect("! ip link show bond0 && ! ip link show br0 && ip addr show enx525400770101", `mtu 1500`, `inet `+booted))
}

func (l *networkLab) addModule(text string) {
	file := filepath.Join(l.site.Dir, "network.yaml")
	l.ok(os.WriteFile(file, []byte(text), 0o600))
	l.muster("module", "add", file)
}

// awaitReport waits for a report of an apply that started after the given time.
func (l *networkLab) awaitReport(what string, after time.Time, matches func(resource.Report) bool) {
	l.Helper()
	ctx, cancel := context.WithTimeout(l.ctx, 10*time.Minute)
	defer cancel()
	l.ok(l.site.Until(ctx, what, func() (bool, error) {
		r, err := l.site.Operator.NodeReport(ctx, l.id)
		return err == nil && r.Report.Started.After(after) && matches(r.Report), fmt.Errorf("%v: %+v", err, r.Report)
	}))
	l.Logf("%s after %s\n%s", what, time.Since(after).Round(time.Second), must[string](l.T)(l.site.CLI(l.ctx, "node", "report", l.id)))
}

func (l *networkLab) rollOut(what, module string) {
	l.Helper()
	began := time.Now()
	l.addModule(module)
	out, err := l.site.CLI(l.ctx, "rollout", "status", "network", "--wait", "--timeout", "10m")
	if err != nil {
		report, _ := l.site.CLI(l.ctx, "node", "report", l.id)
		l.Fatalf("%s: %v\n%s\n%s", what, err, out, report)
	}
	l.Logf("%s was rolled out after %s", what, time.Since(began).Round(time.Second))
}

func (l *networkLab) expectRevert(what, reason, module string) {
	l.Helper()
	began := time.Now()
	l.addModule(module)
	l.ok(l.site.Until(l.ctx, what+" stops the rollout", func() (bool, error) {
		out, err := l.site.CLI(l.ctx, "rollout", "ls", "network", "--output", "json")
		return strings.Contains(out, reason), fmt.Errorf("%v: %s", err, out)
	}))
	l.awaitReport(what+" was reverted", began, func(r resource.Report) bool { return r.Reverted == 0 && r.Outcome != resource.OutcomeFailed })
}

func (l *networkLab) checkInterfaces(mode string) {
	l.Helper()
	l.awaitLogin("ada", true)
	l.Log(l.expect("ip -br addr; cat /sys/class/net/bond0/bonding/{mode,slaves} /sys/class/net/{storage,br0}/mtu; ip -d link show guests; ip route; ip -6 route",
		`bond0 +UP +`+firstAddress+`/24 (fe80|fd)`, `storage@bond0 +UP +10.20.0.11/24 fd00:20::11/64`, mode+` \d\nen\w+ en\w+\n9000\n1500\n`,
		`master br0`, `802.1Q id 30`, `10.21.0.0/16 via 10.20.0.1 dev storage`, `fd00:21::/48 via fd00:20::1 dev storage .*metric 50`))
}

func (l *networkLab) setLink(netdev string, up bool) {
	l.ok(must[*qmp](l.T)(l.m.activeMonitor()).do("set_link", map[string]any{"name": netdev, "up": up}))
}

// checkFailover pulls each cable in turn.
func (l *networkLab) checkFailover() {
	for _, c := range [][2]string{{"n0", `ens\d+`}, {"n1", "enx525400770001"}} {
		l.setLink(c[0], false)
		l.awaitLogin("ada", true)
		l.Logf("without %s, the active member is %s", c[0], l.expect("cat /sys/class/net/bond0/bonding/active_slave", `^`+c[1]+`\n`))
		l.setLink(c[0], true)
	}
}

// checkBootFromSecondNIC boots the node with its first cable pulled. The boot policy admits no new NIC.
func (l *networkLab) checkBootFromSecondNIC() {
	policy := must[api.BootPolicy](l.T)(l.site.Operator.BootPolicy(l.ctx))
	policy.AutoEnroll = false
	must[api.BootPolicy](l.T)(l.site.Operator.SetBootPolicy(l.ctx, policy))
	l.ok(l.m.PowerDown(l.ctx))
	off := time.Now()
	l.ok(l.m.PowerOn())
	l.setLink("n0", false)
	l.site.linked(l.T, l.ctx, l.m, off)
	l.awaitReport("the node booted from its second NIC", off, func(r resource.Report) bool { return r.Outcome == resource.OutcomeOK })
	l.expect("cat /proc/cmdline", secondMAC, `muster.mode=node`)
}
