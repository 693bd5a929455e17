package planner_test

import (
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
	"muster.internal/internal/domain/shared"
	"muster.internal/internal/proto/overlaykey"
)

func overlayModule(name string, version int, network string) string {
	return fmt.Sprintf(`{"module":%q,"version":%d,"base":true,"place":{"each_node":true},"overlay":{"network":%q,"port":51820},
		"resources":[{"file":{"path":"/etc/%[1]s","template":"Address = {{ overlay.address }}\n{{ overlay.peers }}"}},{"service":{"name":%[1]q,"reload_on":["file:/etc/%[1]s"]}}]}`, name, version, network)
}

func overlayKey(seed byte) string { return overlaykey.Derive(overlaykey.Seed{seed}, "").Public }

func overlayFleet(t *testing.T, network string) *fleet {
	f := newFleet(t)
	f.budget = api.DefaultBudget
	for i := range byte(3) {
		f.add(fmt.Sprint("n", i+1), 0, "").OverlayKey = overlayKey(i + 1)
	}
	f.want(overlayModule("wg", 1, network))
	f.converge()
	return f
}

// overlayFile returns the configuration that the target gives a node.
func (f *fleet) overlayFile(id string) string {
	f.t.Helper()
	d, err := blueprint.NewRenderer(f.target).Declaration(id)
	if err != nil || len(d.Resources) == 0 {
		return ""
	}
	names := map[string]string{}
	if blueprint.NewSharedReaders(f.target).Includes(id, resource.SharedPeers) {
		names[resource.SharedPeers] = shared.New(1, blueprint.SharedEntries(f.target, resource.SharedPeers)).Text(id)
	}
	text, err := d.Resources[0].File.Text(names)
	if err != nil {
		f.t.Fatalf("%v", err)
	}
	return text
}

// expectOverlay checks a node's own address, followed by those of its peers.
func (f *fleet) expectOverlay(id, want string) {
	f.t.Helper()
	var got []string
	for _, m := range regexp.MustCompile(`(?:Address|AllowedIPs) = (.*)`).FindAllStringSubmatch(f.overlayFile(id), -1) {
		got = append(got, m[1])
	}
	if strings.Join(got, " ") != want {
		f.t.Fatalf("%s has %q, want %q\n%s", id, got, want, f.lastReport())
	}
}

func (f *fleet) expectReported(text string) {
	f.t.Helper()
	if !strings.Contains(f.lastReport(), text) {
		f.t.Fatalf("the report lacks %q:\n%s", text, f.lastReport())
	}
}

func TestOverlayDropsAnUntrustedNodeInOnePlan(t *testing.T) {
	for name, distrust := range map[string]func(*planner.Node){
		"disabled": func(n *planner.Node) { n.Registration = api.Disabled },
		"expunged": func(n *planner.Node) { n.Policy = api.PolicyExpunged },
	} {
		for _, stopped := range []bool{false, true} {
			t.Run(fmt.Sprint(name, " stopped=", stopped), func(t *testing.T) {
				f := overlayFleet(t, "10.213.0.0/16")
				f.expectOverlay("n1", "10.213.0.1 10.213.0.2 10.213.0.3")
				f.node("n2").Disconnected = true // uses up the budget
				before, since := f.target, f.on("wg", "n1").Since
				if distrust(f.node("n3")); stopped {
					b, _ := planner.RevokeOverlayPeers(f.input())
					verifyGenerations(t, f.input(), before, &b)
					f.target = &b
					if _, again := planner.RevokeOverlayPeers(f.input()); again.Blueprint != "" {
						t.Error("a second pass changed the blueprint")
					}
				} else {
					f.plan()
				}
				f.expectOverlay("n1", "10.213.0.1 10.213.0.2")
				f.expectOverlay("n2", "10.213.0.2 10.213.0.1")
				if f.on("wg", "n1").Since != since {
					t.Error("the placement on n1 was restarted")
				}
				revoked := f.target.Shared[resource.SharedPeers]
				if revoked.Version <= before.Shared[resource.SharedPeers].Version || f.targetNode("n1").Generation != before.Nodes[0].Generation {
					t.Errorf("want a new version of the peers, and no declaration for n1; got %+v", revoked)
				}
				restored, _ := blueprint.Restore(before, f.target, "restored", f.now, "test", nil)
				if f.target = &restored; restored.Shared[resource.SharedPeers] != revoked {
					t.Errorf("the older blueprint brought back version %+v", restored.Shared)
				}
				f.expectOverlay("n1", "10.213.0.1 10.213.0.2")
			})
		}
	}
}

func TestOverlayAddressesAreStable(t *testing.T) {
	f := overlayFleet(t, "10.213.0.0/29")
	f.node("n3").Policy = api.PolicyExpunged
	f.node("n2").Policy = api.PolicyQuiesce
	f.converge()
	f.node("n2").Policy = api.PolicyInService
	f.unwant("wg")
	f.converge()
	f.want(overlayModule("wg", 1, "10.213.0.0/29"))
	for i := range byte(5) {
		f.add(fmt.Sprint("a", i+1), 0, "").OverlayKey = overlayKey(i + 10)
	}
	f.converge()
	f.expectOverlay("n2", "10.213.0.2 10.213.0.4 10.213.0.5 10.213.0.6 10.213.0.3 10.213.0.1")
	f.expectOverlay("a5", "")
	f.expectReported("10.213.0.0/29 is full")
}

func TestOverlayKeys(t *testing.T) {
	f := overlayFleet(t, "fd5e:1::/64")
	expectKey := func(seed byte) {
		t.Helper()
		f.plan()
		f.deploy()
		if want := "PublicKey = " + overlayKey(seed) + "\nAllowedIPs = fd5e:1::2\nEndpoint = 10.0.0.2:51820\n"; !strings.Contains(f.overlayFile("n1"), want) {
			t.Fatalf("n1 has\n%swant\n%s", f.overlayFile("n1"), want)
		}
	}
	f.node("n2").OverlayKey = overlayKey(3)
	expectKey(2)
	f.expectReported("it belongs to n3")
	f.node("n2").OverlayKey = overlayKey(4) + "\nAllowedIPs = ::/0"
	expectKey(2)
	f.node("n2").OverlayKey = overlayKey(4)
	expectKey(4)
	f.node("n2").OverlayKey = overlayKey(5) // too soon
	expectKey(4)
	f.now = f.now.Add(time.Hour)
	expectKey(5)

	f.node("n2").Registration = api.Disabled
	f.converge()
	f.node("n2").Registration, f.node("n2").OverlayKey = api.Approved, "" // an approval drops the stored key
	f.converge()
	f.expectOverlay("n1", "fd5e:1::1 fd5e:1::3")
	f.expectReported("until its agent reports a new key")
	f.node("n2").OverlayKey = overlayKey(6)
	expectKey(6)
}

func TestOverlayRefusals(t *testing.T) {
	f := overlayFleet(t, "10.213.0.0/16")
	f.add("old", 0, "")
	inside := f.add("inside", 0, "")
	inside.OverlayKey, inside.Address = overlayKey(9), "10.213.0.2"
	before := f.input()
	f.want(overlayModule("another", 1, "10.214.0.0/16"))
	f.want(overlayModule("wg", 2, "10.215.0.0/16"))
	if got := planner.ReviewChange(before, f.input()).Obstacles; len(got) != 2 || got[0].Field != "overlay" || got[1].Field != "overlay" {
		t.Errorf("obstacles: %+v", got)
	}
	f.converge()
	for _, text := range []string{"upgrade its agent", "inside the overlay's own network", "module wg already provides an overlay", "all peers must agree"} {
		f.expectReported(text)
	}
	f.expectOverlay("n1", "10.213.0.1 10.213.0.2 10.213.0.3")
	f.unwant("wg")
	f.unwant("another")
	f.converge()
	f.want(overlayModule("another", 1, "10.214.0.0/16"))
	f.converge()
	f.expectOverlay("n1", "10.214.0.2 10.214.0.1 10.214.0.3 10.214.0.4")
}
