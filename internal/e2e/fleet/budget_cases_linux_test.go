package fleet

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/testbed/expect"
)

// These are the cases of TestBudgetForReal. Each starts with a settled fleet. After it
// returns, the test waits until every replica reports the new configuration.

func (f *webFleet) testVersion() { f.awaitRollout("web", f.release(), api.RolloutCompleted) }

func (f *webFleet) testSecret() { f.rotateSecret() }

func (f *webFleet) testReboot() {
	wait := f.startReboot()
	wait()
}

// A label in the replicas' configuration changes on all nodes at once.
func (f *webFleet) testLabel() {
	f.zone++
	for _, m := range f.machines {
		f.mustSucceed(f.Admin.ChangeMachines(f.Context(), api.MachineChange{IDs: []string{m.node}, Labels: api.LabelChange{Set: f.labels()}}))
	}
}

// Scaling changes the peers of every replica.
func (f *webFleet) testPeers() {
	for _, replicas := range []int{4, 3} {
		f.spec.replicas = replicas
		f.deploy(f.spec)
		f.awaitSettled()
	}
}

// A replica moves because its node loses a label: first with the default strategy, which
// starts the replacement first, and then by stopping first.
func (f *webFleet) testMove() {
	for _, strategy := range []string{"", "restart"} {
		f.spec.moves = strategy
		f.awaitRollout("web", f.deploy(f.spec), api.RolloutCompleted)
		m := f.awaitSettled()[0]
		f.mustSucceed(f.Admin.ChangeMachines(f.Context(), api.MachineChange{IDs: []string{m.node}, Labels: api.LabelChange{Remove: []string{"web"}}}))
		f.waitUntil("the replica has left "+m.name, func() bool { return m.servingReplica() == "" })
		f.awaitSettled()
		f.requireStopped(m)
		f.mustSucceed(f.Admin.ChangeMachines(f.Context(), api.MachineChange{IDs: []string{m.node}, Labels: api.LabelChange{Set: f.labels()}}))
	}
}

// The drain changes the peers of the other replicas, which must not restart meanwhile.
func (f *webFleet) testDrain() {
	m := f.servingMachines()[0]
	m.drain()
	f.requireStopped(m)
	f.waitUntil("the plan holds back the other replicas", func() bool { return f.isWaiting("waits for the new list peers") })
	f.observeFor(minHealthy)
	m.transition(lifecycle.Resume)
}

// Two nodes with replicas are removed at once. Both must be decommissioned with their replicas stopped. They then enroll
// again, for the next case.
func (f *webFleet) testNodeRemoval() {
	leaving := f.servingMachines()[:2]
	for _, m := range leaving {
		m.transition(lifecycle.GracefulRemove)
	}
	for _, m := range leaving {
		m.awaitState(api.NodeDecommissioned)
		f.requireStopped(m)
	}
	f.awaitSettled()
	for _, m := range leaving {
		m.enroll(f.labels())
		m.awaitState(api.NodeInService)
		m.adoptEmptyDisk(0)
	}
}

// The disks of two replicas are removed at once. Both must be decommissioned with their replicas stopped. Each node then
// adopts an empty disk, for the next case.
func (f *webFleet) testDiskRemoval() {
	placements, leaving := f.verifiedPlacements("web"), f.servingMachines()[:2]
	for _, m := range leaving {
		f.mustSucceed(f.Admin.TransitionDisk(f.Context(), placements[m].Disk, lifecycle.RemoveDisk))
	}
	for _, m := range leaving {
		f.waitUntil("the disk of "+m.name+" is decommissioned", func() bool { return m.disk(placements[m].Disk).State == api.DiskDecommissioned })
		f.requireStopped(m)
	}
	f.awaitSettled()
	for _, m := range leaving {
		m.requestReport()
		m.adoptEmptyDisk(0)
	}
}

// awaitCanary starts a rollout and returns when its first replica responds.
func (f *webFleet) awaitCanary() (version int64) {
	f.Helper()
	version = f.release()
	f.waitUntil("the canary responds", func() bool { return f.countUpdated() > 0 })
	return version
}

// All agents restart in the middle of a rollout. The rollout must complete, and start the new release only once on each
// node.
func (f *webFleet) testAgentRestart() {
	version := f.awaitCanary()
	for _, m := range f.machines {
		m.mustExec("systemctl", "restart", "muster-host")
	}
	f.awaitRollout("web", version, api.RolloutCompleted)
	for _, m := range f.awaitSettled() {
		log := m.mustExec("journalctl", "-q", "-o", "cat", "-u", "web")
		if n := strings.Count(log, fmt.Sprintf(" release=%d ", f.spec.release)); n != 1 {
			f.Errorf("the new release started %d times on %s, want once", n, m.name)
		}
	}
}

// The control plane restarts in the middle of a rollout. The same rollout must then complete.
func (f *webFleet) testControlPlaneRestart() {
	version := f.awaitCanary()
	before := f.rollout("web")
	expect.NoError(f.T, "stopping the control plane", f.Close())
	if n := f.countUpdated(); n == f.spec.replicas {
		f.Fatal("the rollout ended before the control plane stopped")
	}
	f.Resume()
	if after := f.awaitRollout("web", version, api.RolloutCompleted); after.ID != before.ID {
		f.Errorf("rollout %s completed, want %s", after.ID, before.ID)
	}
}

// The drain must wait for the canary, and the rest of the rollout for the drain to end.
func (f *webFleet) testVersionAndDrain() {
	serving := f.servingMachines()
	version := f.release()
	f.waitUntil("the canary has stopped", func() bool { return len(f.servingMachines()) < len(serving) || f.countUpdated() > 0 })

	// Drain a node whose replica still has the old release.
	i := slices.IndexFunc(serving, func(m *realMachine) bool {
		return strings.Contains(m.servingReplica(), " release=") && !f.isCurrent(m, serving)
	})
	if i < 0 {
		f.Fatal("no replica has the old release")
	}
	serving[i].drain()
	f.requireStopped(serving[i])
	f.observeFor(2 * minHealthy)
	serving[i].transition(lifecycle.Resume)
	f.awaitRollout("web", version, api.RolloutCompleted)
}

// The secret changes during a rolling reboot, so two rollouts share the budget.
func (f *webFleet) testSecretAndReboot() {
	wait := f.startReboot()
	f.rotateSecret()
	wait()
}

// startDrains requests several drains at the same moment, spread over the control planes.
func (f *realFleet) startDrains(machines []*realMachine) {
	f.Helper()
	errs := make([]error, len(machines))
	var requests sync.WaitGroup
	for i, m := range machines {
		requests.Go(func() {
			_, errs[i] = f.planes[i%len(f.planes)].Admin.TransitionNode(f.Context(), m.node, lifecycle.Quiesce)
		})
	}
	requests.Wait()
	f.mustSucceed(nil, errors.Join(errs...))
}

// Two operators drain two nodes at the same moment. One drain must wait until the other
// node is back.
func (f *webFleet) testTwoDrains() {
	both := f.servingMachines()[:2]
	f.startDrains(both)
	f.waitUntil("one node is drained", func() bool {
		slices.Reverse(both) // look at each in turn, so that the drained one ends up first
		return both[0].state() == api.NodeQuiesced
	})
	f.requireStopped(both[0])
	f.observeFor(minHealthy)
	both[0].transition(lifecycle.Resume)
	both[1].awaitState(api.NodeQuiesced)
	f.requireStopped(both[1])
	both[1].transition(lifecycle.Resume)
}

// The module's minimum alone must order the drains.
func (f *webFleet) testTwoDrainsWithoutFleetLimit() {
	f.mustSucceed(f.Admin.SetBudget(f.Context(), api.BudgetChange{MaxUnavailable: new(module.Amount("100%"))}))
	f.testTwoDrains()
	f.mustSucceed(f.Admin.SetBudget(f.Context(), api.BudgetChange{MaxUnavailable: &api.DefaultBudget.MaxUnavailable}))
}

// All nodes are asked to drain at once. Those of one rack drain together, and the other
// racks wait. Two racks have a node without a replica, which only the domain holds back.
func (f *webFleet) testRacks() {
	serving := f.servingMachines()
	idle := slices.DeleteFunc(slices.Clone(f.machines), func(m *realMachine) bool { return slices.Contains(serving, m) })
	racks := [][]*realMachine{{serving[0], idle[0]}, {serving[1], idle[1]}, {serving[2]}}
	rackOf := map[string]string{}
	for i, rack := range racks {
		for _, m := range rack {
			rackOf[m.node] = fmt.Sprint("r", i)
			f.mustSucceed(f.Admin.ChangeMachines(f.Context(), api.MachineChange{
				IDs: []string{m.node}, Labels: api.LabelChange{Set: map[string]string{"rack": rackOf[m.node]}},
			}))
		}
	}

	// The budget allows any number of nodes, but only in one rack.
	f.mustSucceed(f.Admin.SetBudget(f.Context(), api.BudgetChange{MaxUnavailable: new(module.Amount("100%")), Domain: new("rack")}))
	defer f.addInvariant("one rack is drained at a time", func() string {
		nodes, err := api.All(f.Context(), f.Admin.Nodes, api.NodeFilter{})
		expect.NoError(f.T, "Nodes", err)
		drained := map[string]bool{}
		for _, n := range nodes {
			if n.State == api.NodeQuiesced {
				drained[rackOf[n.ID]] = true
			}
		}
		if len(drained) > 1 {
			return fmt.Sprint("nodes are drained in racks ", slices.Sorted(maps.Keys(drained)))
		}
		return ""
	})()

	// Each rack is drained in turn, in any order, and is then returned to service.
	f.startDrains(f.machines)
	for len(racks) > 0 {
		var i int
		f.waitUntil("a whole rack is drained", func() bool {
			i = slices.IndexFunc(racks, func(rack []*realMachine) bool {
				return !slices.ContainsFunc(rack, func(m *realMachine) bool { return m.state() != api.NodeQuiesced })
			})
			return i >= 0
		})
		if len(racks) > 1 {
			f.waitUntil("the other racks wait", func() bool { return f.isWaiting("one rack at a time") })
			f.observeFor(minHealthy)
		}
		for _, m := range racks[i] {
			f.requireStopped(m)
			m.transition(lifecycle.Resume)
		}
		racks = slices.Delete(racks, i, i+1)
	}

	// The next case needs the default budget.
	f.mustSucceed(f.Admin.SetBudget(f.Context(), api.BudgetChange{MaxUnavailable: &api.DefaultBudget.MaxUnavailable, Domain: new("")}))
}

// A node loses its network without closing its connection, so it still counts as connected
// and healthy when another node is drained.
func (f *webFleet) testDrainAfterSilentFailure() {
	serving := f.servingMachines()
	silent, drained := serving[0], serving[1]
	f.observeFor(planner.MaxEvidenceAge + time.Second) // the previous case's probes expire

	// The drain waits, because the silent node cannot confirm that its replica is healthy.
	silent.setCable(false)
	drained.transition(lifecycle.Quiesce)
	f.waitUntil("the drain waits for evidence", func() bool { return f.isWaiting("to confirm the health of web") })
	f.observeFor(2 * planner.MaxEvidenceAge)
	if link := silent.detail().Link; !link.Linked {
		f.Errorf("the silent node's link is %+v, want it to still count as connected", link)
	}
	if drained.servingReplica() == "" {
		f.Errorf("the replica on %s does not respond, want it to run while the drain waits", drained.name)
	}

	// It finishes once that node answers again.
	silent.setCable(true)
	drained.awaitState(api.NodeQuiesced)
	f.requireStopped(drained)
	drained.transition(lifecycle.Resume)
}

// testBadVersion checks that a release with these flags reaches only the canary and is
// rolled back.
func (f *webFleet) testBadVersion(flags, wantReason string) {
	f.releases++
	bad := f.spec
	bad.release, bad.flags, bad.deadline = f.releases, flags, "15s"
	r := f.awaitRollout("web", f.deploy(bad), api.RolloutRolledBack)
	f.Logf("rolled back: %s", r.Reason)
	expect.Contains(f.T, "the reason for the rollback", r.Reason, wantReason)
	f.awaitSettled()
	if rollback := f.rollout("web"); rollback.RollbackOf != r.ID {
		f.Errorf("the latest rollout is %+v, want the rollback of %s", rollback, r.ID)
	}
	if n := len(f.machinesThatLogged("web", fmt.Sprintf(" release=%d ", bad.release))); n != 1 {
		f.Errorf("the bad release started on %d machines, want 1", n)
	}
}

// removeModule removes a module and waits until it has left every machine.
func (f *realFleet) removeModule(name string) {
	f.Helper()
	expect.NoError(f.T, "RemoveModule", f.Admin.RemoveModule(f.Context(), name, name))
	f.waitUntil(name+" is gone", func() bool {
		left := f.verifiedPlacements(name)
		return left != nil && len(left) == 0
	})
}

// serviceModule returns a module that runs a command on every node, without a health check.
func serviceModule(name, command string) string {
	return fmt.Sprintf(`
module: %s
place: {each_node: true}
resources:
- file: {path: /etc/systemd/system/%[1]s.service, content: "[Service]\nExecStart=%s\n"}
- service: {name: %[1]s, enabled: false, restart_on: ["file:/etc/systemd/system/%[1]s.service"]}`, name, command)
}

// A version that cuts its node off is reverted by the agent, and reaches no other node.
func (f *webFleet) testConfirm() {
	const settings = "\nconfirm: 10s\nrollout: {auto_rollback: false, batch: 100%}"
	hosttest.Run(f.T, exec.Command("go", "build", "-o", f.shared+"/", "./testdata/linkdown"), "CGO_ENABLED=0")
	harmless := f.addModule(serviceModule("firewall", "/bin/sleep infinity") + settings)
	f.awaitRollout("firewall", harmless, api.RolloutCompleted)

	// The second version takes the link of its node down.
	cutsOff := f.addModule(serviceModule("firewall", "/shared/linkdown host0") + settings)
	r := f.awaitRollout("firewall", cutsOff, api.RolloutHalted)
	if !strings.Contains(r.Reason, "reverted") {
		f.Errorf("the rollout halted because %s, want a revert", r.Reason)
	}

	// Only the canary was cut off, and every node runs the first version again.
	f.waitUntil("every node has the first version", func() bool {
		return len(f.verifiedPlacements("firewall")) == len(f.machines) && f.countPlaced("firewall", 1) == len(f.machines)
	})
	if n := len(f.machinesThatLogged("firewall", "the link is down")); n != 1 {
		f.Errorf("%d machines were cut off, want 1", n)
	}
	for _, m := range f.machines {
		if command := m.mustExec("sh", "-c", "cat /proc/$(systemctl show --value -p MainPID firewall)/comm"); command != "sleep" {
			f.Errorf("the service on %s runs %s, want sleep", m.name, command)
		}
	}
	f.removeModule("firewall")
}

// The service of a module without a health check is killed. The agent must report the crash, start the service again, and
// then report success.
func (f *webFleet) testCrashWithoutCheck() {
	f.awaitRollout("worker", f.addModule(serviceModule("worker", "/bin/sleep infinity")), api.RolloutCompleted)
	m := f.machines[0]
	id := f.verifiedPlacements("worker")[m].ID
	health := func() *api.PlacementHealth {
		p, err := f.Admin.Placement(f.Context(), id)
		expect.NoError(f.T, "Placement", err)
		return p.Health
	}
	if h := health(); h == nil || !h.Healthy {
		f.Fatalf("before the crash, the health of the placement is %+v, want it healthy", h)
	}

	m.mustExec("systemctl", "kill", "--signal=KILL", "worker")
	failed := m.awaitReport(func(r resource.Report) bool { return r.Outcome == resource.OutcomeFailed })
	m.wantLine(failed, "service:worker.service", "failed started crashed: its program was killed by a signal (signal 9")
	m.mustExec("systemctl", "is-active", "worker")
	m.awaitReport(func(r resource.Report) bool { return r.Outcome == resource.OutcomeOK })
	f.removeModule("worker")
}

// A module updates the agent's package one node at a time, and no replica restarts.
func (f *webFleet) testAgentUpdate() {
	const unit = "[Service]\nExecStart=\nExecStart=/usr/bin/muster-host run --supervised\nRestart=always\nKillMode=process\n"
	const agentModule = "module: agent\nplace: {each_node: true}\nresources: [{adopt: true, resolve: take, package: {name: muster-host, version: %s}}]"

	// Every machine installs version 0.0.1 of the agent from a repository that also has 0.0.2.
	repository := filepath.Join(f.shared, "packages")
	f.Setenv("PACKAGERS", "deb")
	for _, version := range []string{"0.0.1", "0.0.2"} {
		buildPackages(f.T, repository, version, "../../../cmd/muster-host", "muster.internal/api.Build="+version)
	}
	indexPackages(f.T, repository)
	expect.NoError(f.T, "os.WriteFile", os.WriteFile(filepath.Join(f.shared, "packaged.conf"), []byte(unit), 0o644))
	for _, m := range f.machines {
		m.mustExec("sh", "-ec", `echo 'deb [trusted=yes] file:/shared/packages ./' >/etc/apt/sources.list
			apt-get -qq update && apt-get -qq -y install muster-host=0.0.1
			install -D -m 644 -t /etc/systemd/system/muster-host.service.d /shared/packaged.conf
			systemctl daemon-reload && systemctl restart muster-host`)
	}
	countAgents := func(version string) (n int) {
		for _, m := range f.machines {
			if m.detail().Link.Version == version {
				n++
			}
		}
		return n
	}
	processes := func() (all []string) {
		for _, m := range f.machines {
			all = append(all, m.mustExec("systemctl", "show", "--value", "-p", "MainPID", "web"))
		}
		return all
	}

	// A module takes the installed package over.
	f.waitUntil("every agent is the packaged one", func() bool { return countAgents("0.0.1") == len(f.machines) })
	f.awaitRollout("agent", f.addModule(fmt.Sprintf(agentModule, "0.0.1")), api.RolloutCompleted)

	// Its next version updates the agents.
	before := processes()
	defer f.addInvariant("one agent is updated at a time", func() string {
		installed := 0
		for _, m := range f.machines {
			if version, _ := m.exec("dpkg-query", "-W", "-f", "${Version}", "muster-host"); version == "0.0.2" {
				installed++
			}
		}
		if connected := countAgents("0.0.2"); installed > connected+1 {
			return fmt.Sprintf("%d machines have the new agent, and only %d have connected with it", installed, connected)
		}
		return ""
	})()
	f.awaitRollout("agent", f.addModule(fmt.Sprintf(agentModule, "0.0.2")), api.RolloutCompleted)
	if n := countAgents("0.0.2"); n != len(f.machines) {
		f.Errorf("the rollout has completed, but %d agents run the new version, want all %d", n, len(f.machines))
	}
	expect.Equal(f.T, "the replicas' process IDs after the update", processes(), before)
}
