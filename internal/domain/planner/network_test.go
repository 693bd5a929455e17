package planner_test

import (
	"cmp"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
)

// networkModule returns a version of the app that has a network with the given gateway.
func networkModule(version int, gateway, fields string) string {
	network := `{"network":{"ethernets":{"eno1":{"gateway4":"` + gateway + `"}}}},`
	return strings.Replace(appModule(version, "a", fields), `"resources":[`, `"resources":[`+network, 1)
}

func networkFleet(t *testing.T, gateway string) *fleet {
	f := newFleet(t)
	for _, id := range []string{"n1", "n2", "n3"} {
		f.add(id, 0, "").Labels = map[string]string{"gateway": "192.0.2.1"}
	}
	f.want(networkModule(1, gateway, eachNode))
	f.converge()
	f.expectVersions("111")
	return f
}

// cutOff disconnects a node as its latest declaration would.
func (f *fleet) cutOff(id string) {
	f.hosts[id].dead, f.node(id).Disconnected, f.node(id).LastContact = true, true, f.now
}

// reportRevert reconnects a node that has reverted its latest declaration, and plans.
func (f *fleet) reportRevert(id, reason string) {
	f.node(id).Disconnected = false
	f.revert(id, "app", cmp.Or(reason, "it lost the connection"))
	f.plan()
}

func TestRolloutWaitsForTheReasonOfARevert(t *testing.T) {
	const lost = "reverted the change: it lost the connection"
	for _, c := range []struct {
		fields       string
		silence      time.Duration
		reason, want string
	}{
		{"", 4 * time.Minute, "", lost},
		{`,"confirm":"30m"`, 32 * time.Minute, "", lost},
		{"", time.Minute, "network:host failed: bond0 has no LACP partner", "reverted the change: network:host failed: bond0 has no LACP partner"},
		{"", 8 * time.Minute, "", "did not revert it and reconnect within 7m0s"},
	} {
		f := networkFleet(t, "192.0.2.1")
		f.want(networkModule(2, "192.0.2.2", eachNode+`,"rollout":{"auto_rollback":false}`+c.fields))
		f.plan()
		f.cutOff("n1")
		f.advance(c.silence)
		f.expectVersions("211")
		f.reportRevert("n1", c.reason)
		if r := f.appRollout(); r.State != api.RolloutHalted || !strings.Contains(r.Reason, c.want) {
			t.Errorf("after %v the rollout is %s: %s", c.silence, r.State, r.Reason)
		}
	}
}

func TestVersionThatDropsTheNetworkIsConfirmedToo(t *testing.T) {
	f := networkFleet(t, "192.0.2.1")
	f.want(appModule(2, "a", eachNode+`,"rollout":{"auto_rollback":false}`))
	f.plan()
	f.cutOff("n1")
	f.advance(4 * time.Minute)
	f.reportRevert("n1", "")
	if reason := f.appRollout().Reason; !strings.Contains(reason, "reverted the change") {
		t.Errorf("reason: %s", reason)
	}
	f.expectVersions("111")
}

func TestWrongLabelCutsOffOneNode(t *testing.T) {
	f := networkFleet(t, "{{ node.labels.gateway }}")
	for i := range f.nodes {
		f.nodes[i].Labels = map[string]string{"gateway": "192.0.2.2"}
	}
	expectFirstOnly := func() {
		t.Helper()
		for _, id := range []string{"n1", "n2", "n3"} {
			if got := f.on("app", id).Inputs["node.labels.gateway"]; (got == "192.0.2.2") != (id == "n1") {
				t.Fatalf("%s has the gateway %s", id, got)
			}
		}
	}
	f.plan()
	f.cutOff("n1")
	f.advance(time.Minute)
	expectFirstOnly()
	f.reportRevert("n1", "")
	for _, id := range []string{"n1", "n2", "n3"} {
		if got := f.on("app", id).Inputs["node.labels.gateway"]; got != "192.0.2.1" {
			t.Errorf("after the revert, %s has the gateway %s, want 192.0.2.1", id, got)
		}
	}
}

func TestNetworkIsRemovedFromOneNodeAtATime(t *testing.T) {
	f := networkFleet(t, "192.0.2.1")
	f.unwant("app")
	f.plan()
	f.expectVersions("-11")
	f.cutOff("n1")
	f.advance(time.Minute)
	f.reportRevert("n1", "")
	f.expectVersions("-11")
	f.wantReport("is still being removed from n1: its node reverted the change")
	f.wantReport("and try again: muster machine config report n1 --now")

	f.want(networkModule(1, "192.0.2.1", eachNode))
	f.plan()
	f.expectVersions("111")
	f.hosts["n1"].dead, f.node("n1").Seen.Reverts = false, nil
	f.converge()
	f.unwant("app")
	f.converge()
	f.expectVersions("---")
}
