package browser_test

import (
	"strings"
	"sync"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/testbed"
)

// TestMachineLifecycle takes a machine from its arrival to its removal.
func TestMachineLifecycle(t *testing.T) {
	t.Parallel()
	const simulated, serial, hostname = "r2-n07", "SIM00002", "edge1"
	// A simulated setup is instantaneous, so it is held halfway.
	resume := make(chan struct{})
	resumeSetup := sync.OnceFunc(func() { close(resume) })
	defer resumeSetup()
	f := startFleet(t, 170, dev.Config{Demo: true, OnEvent: func(e dev.Event) {
		if e.Machine == simulated && strings.HasPrefix(e.Text, "setup 3/") {
			<-resume
		}
	}})
	b := f.openBrowser(t)
	f.waitForDemo(t)

	t.Log("approve the setup")
	b.waitForText(".items li", "Halted") // the last change to the list, which could swallow a click
	b.click(containing(".items li", serial).control("Review setup"))
	b.fill(field("hostname"), hostname)
	b.waitForText("#dialog-details .pool", "Mirror")
	b.choose(field("layout"), "raidz3")
	b.waitForText("#help-layout", "No acceptable raidz3 layout")
	b.assert("%s.disabled", css("#dialog-submit"))
	b.choose(field("layout"), "raidz1")
	b.waitForText("#dialog-details .pool", "raidz1")
	b.fill(field("confirm"), "SIM00001")
	b.submit("--hostname=edge1 --layout=raidz1")
	b.waitForText("#help-confirm", "This is not the serial number")
	b.expectProblem(`^status 4\d\d: /actions/approve-setup`)
	b.waitForFocus(field("confirm"))
	if m := f.machine(t, serial); m.Registration != api.AwaitingSetup {
		t.Fatalf("after a wrong serial number, the registration is %s", m.Registration)
	}
	b.fill(field("confirm"), serial)
	b.submit("--layout=raidz1")

	t.Log("watch the setup")
	b.waitForToast("Approved the setup")
	b.waitUntil("%[1]s.value > 0 && %[1]s.value < 100", css("progress"))
	b.run(evaluate("window.samePage = true", nil))
	resumeSetup()
	b.waitForText(".notice", "Setup is complete")
	b.waitForText("#heading", "In service")
	b.assert("window.samePage && %s.value === 100", css("progress"))
	m := f.machine(t, serial)
	if layout := m.RegistrationRecord.DiskLayout.Layout; m.Name != hostname || m.NodeState != api.NodeInService || layout != "raidz1" {
		t.Fatalf("the node is %s, %s, with layout %s", m.Name, m.NodeState, layout)
	}

	t.Log("label the node")
	b.click(control("Summary"))
	b.click(control("Edit labels"))
	b.fill(field("labels"), "rack=r2 role=edge")
	b.submit("rack=r2 role=edge")
	b.waitForDialogToClose()
	b.waitForText("main .chips", "role=edge")
	if labels := f.machine(t, serial).Labels; labels["rack"] != "r2" || labels["role"] != "edge" {
		t.Fatalf("the labels are %v", labels)
	}

	t.Log("roll out a module")
	b.click(control("Modules"))
	b.click(control("Add module"))
	b.fill(field("definition"), "module: proxy\nplace: {each_node: true, where: {role: edge}}\nrollout: {min_healthy: 0s}\nresources:\n- service: {name: haproxy}")
	b.waitUntil(`%s.textContent.includes("haproxy") && %s`, field("definition"), containing("#dialog-preview", hostname))
	b.submit("module add")
	b.waitForText("h1", "proxy")
	b.click(css("#tabs").control("Rollouts"))
	b.waitForText("#tabs [aria-current]", "Rollouts")
	b.waitForText("tbody tr", "Completed")
	if r := f.latestRollout(t, "proxy"); r.State != api.RolloutCompleted || r.Verified != 1 {
		t.Fatalf("the rollout is %s, with %d verified placements", r.State, r.Verified)
	}

	t.Log("remove the node")
	testbed.WaitFor(t, "ntp and proxy to be healthy on the node", func() bool { return f.machine(t, serial).HealthyPlacements == 2 })
	b.fill(css("#fleet-search"), hostname+"\n")
	b.waitForText("h1", "Machines")
	b.click(control(hostname))
	b.click(control("More actions"))
	b.click(control("Remove or reset"))
	b.click(containing(".answers button", "is leaving the fleet"))
	b.fill(field("confirm"), serial)
	b.submit("machine remove " + m.NodeID)
	b.waitForToast("Started to remove " + hostname)
	b.waitUntil("!%s && !%s", containing("#heading .badge", "In service"), containing("#heading .badge", "Removing"))
	testbed.WaitFor(t, "the node to be decommissioned", func() bool {
		node, err := f.admin.Node(t.Context(), m.NodeID)
		check(t, err)
		return node.State == api.NodeDecommissioned
	})
}
