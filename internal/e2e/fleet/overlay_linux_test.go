package fleet

import (
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/shared"
	"muster.internal/internal/proto/overlaykey"
	"muster.internal/internal/testbed"
)

func (m *realMachine) pings(address string, options ...string) bool {
	_, err := m.exec(append([]string{"ping", "-c", "1", "-W", "1", address}, options...)...)
	return err == nil
}

// Three machines run the shipped wireguard module.
func TestPlacedWireGuard(t *testing.T) {
	testbed.Part(t, "modules")
	root := debianWithRepository(t, "bookworm", "wireguard-tools wireguard-go iproute2 nftables iputils-ping")
	if !inNamespace(t) {
		return
	}
	f := newRealFleet(t)
	f.debian = root
	testbed.ExtendPatience(installPatience)
	for range 3 {
		m := f.addMachine(0)
		m.mustExec("sh", "-c", "apt-get update && apt-get install -y iputils-ping")
		m.enroll(nil)
	}
	a, b, c := f.machines[0], f.machines[1], f.machines[2]
	f.addShippedModule("wireguard")
	f.waitUntil("every node runs the module", func() bool { return f.countPlaced("wireguard", 1) == 3 })
	toA, toB, toC := a.detail().Overlay.Address, b.detail().Overlay.Address, c.detail().Overlay.Address
	connected := func() bool { return a.pings(toB) && a.pings(toC) && c.pings(toB) }
	f.waitUntil("the nodes reach each other", connected)
	guide, err := os.ReadFile("../../../docs/how-to/connect-nodes-with-wireguard.md")
	if err != nil {
		t.Fatal(err)
	}
	t.Log(a.mustExec("sh", "-exc", testbed.Page{Text: string(guide)}.Blocks("sh")[0]))

	c.mustExec("ip", "address", "add", toB+"/32", "dev", "lo")
	received := func() string { return a.mustExec("sh", "-c", "nstat -asz IcmpInEchos | tail -n 1") }
	before := received()
	if c.pings(toA, "-I", toB); received() != before {
		t.Error("a accepted a packet that c sent from b's address")
	}
	c.mustExec("ip", "address", "delete", toB+"/32", "dev", "lo")

	b.powerOff()
	b.powerOn()
	f.waitUntil("b is back after a power cut", func() bool { return b.pings(toA) && b.pings(toC) })

	hasPeer := func(m *realMachine, key string) bool {
		return strings.Contains(m.mustExec("wg", "show", "muster-wg", "peers"), key)
	}
	var lastKey string
	undo := b.missChanges(func(next *api.Blueprint, i int) {
		next.Nodes = slices.Clone(next.Nodes)
		n := blueprint.FindNode(next, c.node)
		lastKey = overlaykey.Derive(sha256.Sum256(fmt.Append(nil, i)), c.node).Public
		n.Overlay = &api.OverlayMember{Address: toC, Endpoint: c.address, PublicKey: lastKey}
	})
	f.waitUntil("a has the last of c's keys", func() bool { return hasPeer(a, lastKey) })
	if !b.pings(toA) || hasPeer(b, lastKey) {
		t.Error("b does not keep its peers while its agent is stopped")
	}
	b.mustExec("systemctl", "start", "muster-host")
	f.waitUntil("b has caught up", func() bool { return hasPeer(b, lastKey) })
	if peers := strings.Fields(b.mustExec("wg", "show", "muster-wg", "peers")); len(peers) != 2 {
		t.Errorf("b has the peers %q, want a and c", peers)
	}
	undo()
	f.waitUntil("c has its own key again", func() bool {
		return connected() && c.detail().Overlay.PublicKey == c.mustExec("wg", "show", "muster-wg", "public-key")
	})

	a.mustExec("systemd-run", "--unit=watch", "--property=StandardOutput=file:/root/ping", "ping", "-q", "-i", "0.1", toB)
	shutOut := func(how string, change func()) {
		t.Helper()
		key := c.detail().Overlay.PublicKey
		c.mustExec("systemctl", "stop", "muster-host") // a stolen machine does not cooperate
		defer f.watchUntouched(c)()
		began := time.Now()
		change()
		f.waitUntil("no peer has the key of the "+how+" node", func() bool { return !hasPeer(a, key) && !hasPeer(b, key) })
		t.Logf("the %s node left every peer after %v", how, time.Since(began).Round(10*time.Millisecond))
		c.mustExec("systemctl", "is-active", "muster-wireguard")
		if c.pings(toA) || c.pings(toB) || a.pings(toC) || b.pings(toC) {
			t.Errorf("the %s node still has the overlay", how)
		}
	}
	firstKey := c.detail().Overlay.PublicKey
	shutOut("disabled", func() { f.mustSucceed(f.Admin.TransitionRegistration(t.Context(), c.uuid, lifecycle.Disable)) })

	c.mustExec("ip", "route", "add", toA, "via", a.address)
	if !c.pings(a.address) || c.pings(toA, "-I", c.address) {
		t.Error("want c to reach a's ordinary address, but not its overlay address, outside the tunnel")
	}
	c.mustExec("ip", "route", "delete", toA)

	if err := os.WriteFile(filepath.Join(c.dir, "token"), []byte(f.IssueToken(c.node)), 0o600); err != nil {
		t.Fatal(err)
	}
	c.mustExec("/shared/muster-host", "enroll", "--again", "--token", "@/shared/"+c.name+"/token", "--uuid", c.uuid)
	c.mustExec("systemctl", "start", "muster-host")
	f.waitUntil("c is back at its address", connected)
	if now := c.detail().Overlay; now.Address != toC || now.PublicKey == firstKey {
		t.Errorf("c returned as %v; want address %s and a new key", now, toC)
	}

	secondKey := c.detail().Overlay.PublicKey
	f.mustSucceed(f.Admin.SendCommand(t.Context(), c.node, api.CommandRekey))
	f.waitUntil("c has replaced its key", func() bool {
		key := c.detail().Overlay.PublicKey
		return key != secondKey && strings.Contains(c.mustExec("wg", "show", "muster-wg", "public-key"), key) && connected()
	})

	f.mustSucceed(f.Admin.SetPlanning(t.Context(), api.PlanningChange{Reason: "test"}))
	keyDigest := func() string { return a.mustExec("sha256sum", "/var/lib/muster-host/"+"wireguard.conf") }
	accepted := keyDigest()
	f.mustSucceed(f.Admin.SendCommand(t.Context(), a.node, api.CommandRekey))
	f.waitUntil("a has a key that its peers do not get yet", func() bool { return keyDigest() != accepted })
	restore, expungedKey := f.backUp(), c.detail().Overlay.PublicKey
	shutOut("expunged", c.expunge)
	a.mustExec("systemctl", "kill", "--signal=INT", "watch")
	var summary string
	f.waitUntil("ping has ended", func() bool {
		summary = a.mustExec("cat", "/root/ping")
		return strings.Contains(summary, "packet loss")
	})
	t.Log(summary)
	var sent, answered int
	_, counts, _ := strings.Cut(summary, "---\n")
	if fmt.Sscanf(counts, "%d packets transmitted, %d received", &sent, &answered); sent == 0 || sent-answered > 1 { // one may be in flight
		t.Error("the tunnel between a and b was interrupted")
	}

	// The backup has c as a peer. Without the journal, only the nodes know that it was expunged.
	f.invariants["c stays out"] = func() string {
		for _, m := range []*realMachine{a, b} {
			if peers, _ := m.exec("wg", "show", "muster-wg", "peers"); strings.Contains(peers, expungedKey) { // b may be booting
				return "the expunged node is a peer of " + m.name + " again"
			}
		}
		return ""
	}
	for _, journal := range []bool{true, false} {
		if journal {
			restore()
		} else {
			restore("history")
		}
		f.waitUntil("a and b are held", func() bool {
			state, _ := f.Admin.Recovery(t.Context())
			return state.Active && len(state.Held) == 2 && state.Held[0].Compared && state.Held[1].Compared
		})
		f.mustSucceed(nil, f.Admin.ResumeFromRecovery(t.Context()))
		version := func() int64 {
			_, target, err := f.Planning.LoadTarget(t.Context())
			f.mustSucceed(nil, err)
			return target.Shared[resource.SharedPeers].Version
		}
		f.waitUntil("the peers have a version above the lost ones", func() bool { return version() >= shared.FirstVersion(1) })
		if !journal {
			b.powerOff()
			b.powerOn()
			f.waitUntil("b is back, and still held", func() bool {
				return b.pings(toA) && strings.Contains(b.mustExec("journalctl", "-b", "-u", "muster-host"), "receiving no declarations")
			})
			f.mustSucceed(f.Admin.TransitionRegistration(t.Context(), c.uuid, lifecycle.Disable))
		}
		f.waitUntil("a and b are released, and have the database's peers", func() bool {
			return a.detail().Link.Shared.Peers == version() && b.detail().Link.Shared.Peers == version()
		})
		if c.pings(toA) || c.pings(toB) || !a.pings(toB) {
			t.Errorf("after a restore (journal: %v), want only a and b in the overlay", journal)
		}
	}
	clear(f.invariants)

	f.mustSucceed(f.Admin.SetPlanning(t.Context(), api.PlanningChange{Planning: true}))
	a.mustExec("nft", "flush", "ruleset")
	f.waitUntil("the rules are back", func() bool { return a.mustExec("nft", "list", "tables") != "" })
	a.mustExec("ip", "link", "delete", "muster-wg")
	f.waitUntil("the link is back", func() bool { return a.pings(toB) })

	a.mustExec("ip", "route", "add", "10.213.9.0/24", "via", b.address)
	if _, err := a.exec("systemctl", "restart", "muster-wireguard"); err == nil {
		t.Error("the overlay started on a node that already uses its network")
	}
	f.waitUntil("the journal gives the reason", func() bool {
		return strings.Contains(a.mustExec("journalctl", "-u", "muster-wireguard"), "already uses 10.213.0.0/16")
	})
	a.mustExec("ip", "route", "delete", "10.213.9.0/24")
	f.waitUntil("the overlay starts once the network is free", func() bool { return a.pings(toB) })
}
