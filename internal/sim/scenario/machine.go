package scenario

import (
	"errors"
	"fmt"
	"net/http"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/client"
	"muster.internal/internal/credential"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/nodeclient"
	"muster.internal/internal/host/orderjob"
	"muster.internal/internal/sim"
	"muster.internal/internal/sim/hypervisor"
)

// A machine is a simulated machine, on which the real agent runs; see kernel.
type machine struct {
	w    *simulation
	name string
	node *sim.Node

	nodeID        string
	hasLeftFleet  bool          // expunged or retired, so its replicas do not serve
	bootedUnaware bool          // in its latest boot, it had left the fleet but did not know that
	fleetOwned    bool          // an operator has marked the machine as owned by the fleet, which confirming its BMC requires
	wasHeld       bool          // after a database restore or the step "lie": the agent's generation may be above the target's
	lying         bool          // the step "lie" has misreported the node's declaration; true reports of it are dropped until "accept"
	resumed       bool          // the operator's latest change to the node's policy was resume
	leaving       bool          // an operator has asked for the node's graceful removal at some time
	cutOff        bool          // a defective module version has cut the machine off from the network
	partitioned   bool          // the step "partition" has cut the machine off from the network
	skew          time.Duration // how far the machine's clock is ahead
	slow          time.Duration // maximum extra delay per message
	claims        []string      // IDs of the claims by which external schedulers keep the node from being decommissioned

	on       bool
	boots    int
	kernel   *kernel // of the latest boot, like the next four fields
	session  *sim.Session
	waker    *nodeclient.Waker
	orders   *orderjob.Runner
	trigger  string // why the agent must apply its declaration now, or ""
	counted  bool   // the machine's placements are counted in the invariants
	poll     *exchange
	polledAt time.Time // when the control plane last held a poll from the agent

	// The agent keeps these two on its disk, beside what m.node stores.
	checkpoint *credential.Checkpoint
	addresses  []string

	cutAtSave      int       // counts down to the power cut of the step "power_cut_saving"
	lostCredential int       // counts down to the lost reply of the step "lose_credential"
	lostPermission int       // counts down to the lost reply of the step "lose_permission"
	failedReboot   int       // counts down to the failure of the step "fail_reboot"
	locks          int       // how many steps "lock" are in effect
	replacedKeys   []string  // the agent keys that rotations have replaced
	renewalAt      time.Time // when the agent's poll ends because of the age of its certificate

	processes      map[string]*process  // by placement ID
	unhealthyUntil map[string]time.Time // by module: when the injected health failure ends
	probeLoop      int                  // identifies the current probe loop; older loops stop
	probing        bool                 // a probe is scheduled
	probesLeft     int
	stepping       bool // a step of the machine's hypervisor is scheduled
	pullFailed     bool // the latest apply could not pull an image, so a placement has failed without having a process

	isAway         bool // the machine is off or isolated
	awayChangedAt  time.Time
	disturbedAt    time.Time // when the machine last went away, returned, was resumed, or was deferred by a rollout
	failedSilently bool      // the step "fail_silently" was played on the machine

	shared        sharedHistory
	accessVersion int                 // the newest version of the module "access" whose SSH key the machine has had
	generation    int64               // the node's generation in the target
	decisions     map[string]decision // by placement ID
	drain         *drain              // nil unless the node's policy is quiesce
	removal       *removal            // nil unless the node's policy is graceful_remove
	rebooting     bool                // muster chose the reboot that is in progress
	forcedReboot  bool                // an operator has forced the next reboot
	installing    bool                // the agent is installing updates
	mayLeaveFile  bool                // ownFile may stay behind: the agent was told to stop removing it, or has lost its ledger
}

// addMachine adds a powered-off machine to the simulation.
func (w *simulation) addMachine(name string) *machine {
	n := len(w.machines) + 1
	mac := fmt.Sprintf("52:54:00:79:%02x:%02x", n>>8, n&0xff)
	m := &machine{w: w, name: name, isAway: true, unhealthyUntil: map[string]time.Time{}, node: &sim.Node{
		Facts: inventory.Facts{
			UUID: fmt.Sprintf("5ca1ab1e-%04x-4000-8000-525400790000", n), Hostname: name,
			Manufacturer: "Muster Simulation", Product: "Simulated 1U", Serial: fmt.Sprintf("W%05d", n),
			MemoryMiB: 65536, CPUs: 16, MACs: []string{mac}, AdminMAC: mac, Firmware: "uefi",
		},
		Profile: inventory.Profile{
			Arch: "amd64", OS: "debian", OSVersion: "12", OSCodename: "bookworm", Kernel: "6.1.0", Firmware: "uefi",
			ServiceManager: "systemd", PackageManager: "apt", ContainerRuntime: "podman", Hypervisor: hypervisor.Profile(),
		},
		Address: fmt.Sprintf("10.1.%d.%d", n/250, n%250+1),
	}}
	m.node.Hardware = m.hardwareInventory
	m.installDrives(n)
	m.wipe()
	w.machines = append(w.machines, m)
	w.names[name] = m
	return m
}

// wipe resets the machine to blank disks with no agent state.
func (m *machine) wipe() {
	m.node.SavedState = nil
	m.node.Shared = nil
	m.node.Credentials = nodeclient.Credentials{}
	m.checkpoint, m.addresses = new(credential.Checkpoint), nil
	m.node.Resources = sim.NewFakeResources()
	m.processes = map[string]*process{}
	m.cutOff = false

	// Reset what the invariants remember about the machine's previous node.
	m.decisions = map[string]decision{}
	m.generation = 0
	m.drain, m.removal = nil, nil
	m.leaving = false
	m.accessVersion = 0
	m.mayLeaveFile = false
	m.shared = sharedHistory{issued: map[api.SharedVersion]map[string]string{}, loaded: map[string]string{}}

	m.node.OnSave = func(was, is agent.PersistedState) {
		if is.Newest < was.Newest {
			m.w.fail("%s went from generation %d back to %d", m.name, was.Newest, is.Newest)
		}
	}
	m.node.Resources.Mount, m.node.Resources.Pull = m.mountDisk, pullImage
	m.node.Resources.HasCrashed = m.hasCrashed
	m.node.Resources.Changed = func(ref resource.Ref, was, is sim.Entry) {
		m.w.invariants.onChange(m, was, is)
		m.checkChange(was, is)
		m.checkDiskUse(is)
		m.noteReload(ref)
		m.onConfigChange(ref)
	}
	for _, d := range m.installedDrives() {
		d.filesystemID = ""
	}
}

// powerOn starts the machine's existing containers and then its agent.
func (m *machine) powerOn() {
	// Without a credential, as before enrollment and after retirement, a real agent only waits for one.
	if m.on || m.nodeID == "" || m.node.Credentials.Current.URL == "" {
		return
	}
	saved, err := m.node.Load()
	m.w.must(err)
	m.bootedUnaware = m.hasLeftFleet && saved.CutOff == ""
	m.boots++
	m.rebooting = false
	m.on = true
	m.noteReachability()
	m.w.invariants.onPower(m)
	m.w.checkExclusive()
	m.setOverlayKey()
	m.node.Probe, m.node.Hypervisor = m.probeHealth, m.hypervisor()
	m.node.After = m.endStallAfter
	m.kernel = &kernel{m: m, bootedAt: m.w.now}
	m.session = m.node.PowerOn(m.kernel, m)
	m.kernel.start(m.runAgent)
	m.kernel.run()
}

// runAgent runs the agent until it exits.
func (m *machine) runAgent() {
	w := m.w
	defer m.session.Close()
	save := func(list []string) { m.addresses = list }
	addresses, err := client.NewAddresses(m.node.Credentials.Current.Addresses(), m.addresses, save)
	if err != nil {
		w.must(err)
		return
	}
	addresses.Clock = m.kernel
	addresses.Transport = func(t client.Trust) http.RoundTripper { return &transport{m: m, trust: t} }
	addresses.OnFailover = func(f client.Failover) { m.log(f.String()) }

	m.waker, m.trigger = new(nodeclient.Waker), ""
	m.orders = orderjob.NewRunner(w.ctx, orderjob.Config{
		Clock: m.kernel, System: orderedSystem{m}, Patch: m.patch, RequestApply: m.requestApplyAfterPatch, Wake: m.wake, Log: m.log,
	})
	config := m.session.Config(addresses, m.log)
	config.Machine, config.Store = monitoredSession{m.session, m}, monitoredStore{&m.node.Store, m}
	config.Waker, config.Checkpoint = m.waker, m.checkpoint
	config.Subsystems = append(config.Subsystems, nodeclient.Orders(m.orders))
	m.kernel.exitErr = nodeclient.Run(w.ctx, config)
}

func (m *machine) log(text string) { m.w.logf("%s logs: %s", m.name, m.w.replaceIDs(text)) }

// Reboot implements sim.Power.
func (m *machine) Reboot() error {
	m.w.scheduleAfter(time.Second, func() {
		if !m.forcedReboot && m.on {
			m.w.invariants.checkReboot(m)
		}
		m.forcedReboot = false
		m.powerOff()
		m.w.scheduleAfter(time.Minute, m.powerOn)
	})
	return nil
}

// PowerOff implements sim.Power.
func (m *machine) PowerOff() error {
	if !m.fleetOwned {
		m.w.fail("%s powered itself off, but it is a shared machine", m.name)
	}
	m.w.scheduleAfter(time.Second, m.powerOff)
	return nil
}

// powerOff stops the agent and cuts the power.
func (m *machine) powerOff() {
	if !m.on {
		return
	}
	m.kernel.halt()
	m.injectFault(func() { m.on = false })
	clear(m.processes)
	m.hypervisor().PowerOff()
	m.probing = false
	m.probeLoop++ // ends the current probe loop
	m.abandonPoll()
	m.node.Resources.Faults = sim.ResourceFaults{}
	// Each change that was not synced to disk is lost with a probability of one half.
	m.node.Resources.PowerOff(func(resource.Ref) bool { return m.w.rng.IntN(2) == 0 })
	m.w.invariants.onPower(m)
	// Guests, and containers without a restart policy, stay stopped after the next boot until the
	// agent starts them.
	for ref, t := range m.node.Resources.Entries {
		if t.Running() && (ref.Kind() == resource.KindVM || t.State[resource.FieldRestart] == "no") {
			m.w.must(m.node.Resources.Halt(ref))
		}
	}
}

// onPowerCut is called after an injected fault has cut the power while the agent was changing something.
func (m *machine) onPowerCut() {
	m.w.logf("%s loses power during a change", m.name)
	m.powerOff()
	m.w.scheduleAfter(m.w.randomDuration(time.Minute, 10*time.Minute), m.powerOn)
}

// onExit is called after the agent has exited with err.
func (m *machine) onExit(err error) {
	m.powerOff()
	m.hasLeftFleet = true
	m.w.invariants.onPower(m)
	m.w.logf("the agent on %s exits: %v", m.name, err)
	if !errors.Is(err, agent.ErrRetired) {
		m.w.fail("the agent on %s exited unexpectedly: %v", m.name, err)
	}
}

// abandonPoll silences the connection of the machine's poll, if it has one. Each side notices that only
// when its time limit passes.
func (m *machine) abandonPoll() {
	if q := m.poll; q != nil {
		m.poll = nil
		m.w.plane.abandonPoll(q)
		q.call.resumeTimers()
	}
}

// expirePoll ends the agent's open long poll within a minute, as a real one would, so
// that the agent does its pending work.
func (m *machine) expirePoll() {
	m.w.scheduleAfter(m.w.randomDuration(time.Second, 55*time.Second), func() {
		if p := m.poll; p != nil {
			m.w.plane.timeOutPoll(p)
		}
	})
}

// isConverged reports whether the next reconcile would change nothing.
func (m *machine) isConverged() bool {
	for _, l := range m.session.LastReport.Lines {
		if l.Outcome != resource.OutcomeOK {
			return false
		}
	}
	return m.session.LastReport.Outcome != resource.OutcomeFailed
}

// ownsRunning reports whether the agent's ledger of owned resources shows every running
// resource as created by the agent. This may be false after the ledger is lost.
func (m *machine) ownsRunning() bool {
	for ref, t := range m.node.Resources.Entries {
		if o, _ := m.node.Resources.Get(ref); t.Running() && o.Origin != resource.OriginCreated {
			return false
		}
	}
	return true
}
