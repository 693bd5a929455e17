package scenario

import (
	"errors"
	"fmt"
	"iter"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/credential"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/sim"
	"muster.internal/internal/sim/hypervisor"
)

// A machine is a simulated machine whose agent runs as a coroutine. When resumed, the
// agent runs until it sleeps or makes a call.
type machine struct {
	w    *simulation
	name string
	node *sim.Node

	nodeID       string
	key          string // agent key
	identity     credential.Identity
	hasLeftFleet bool          // expunged or retired, so its replicas do not serve
	fleetOwned   bool          // an operator has marked the machine as owned by the fleet, which confirming its BMC requires
	wasHeld      bool          // after a database restore or the step "lie": the agent's generation may be above the target's
	lying        bool          // the step "lie" has misreported the node's declaration; true reports of it are dropped until "accept"
	resumed      bool          // the operator's latest change to the node's policy was resume
	leaving      bool          // an operator has asked for the node's graceful removal at some time
	cutOff       bool          // a defective module version has cut the machine off from the network
	partitioned  bool          // the step "partition" has cut the machine off from the network
	skew         time.Duration // how far the machine's clock is ahead
	slow         time.Duration // maximum extra delay per message
	nextKey      string        // the new key during a rekey
	claims       []string      // IDs of the claims by which external schedulers keep the node from being decommissioned

	on          bool
	boots       int
	poweredOnAt time.Time // time of power-on
	session     *sim.Session
	next        func() (request, bool) // runs the agent's coroutine until its next request
	stop        func()                 // ends the agent's coroutine
	wait        func(request) reply    // called by the coroutine; yields until there is a reply
	waitID      int                    // numbers the agent's waits, so that a late reply to an earlier request can be dropped
	reply       reply                  // the reply with which the agent is being resumed
	lostPower   bool                   // power was lost while the agent was changing a resource
	exitErr     error                  // the error with which the agent exited
	counted     bool                   // the machine's placements are counted in the invariants
	poll        *parkedPoll
	polledAt    time.Time // when the control plane last held a poll from the agent

	processes      map[string]*process  // by placement ID
	unhealthyUntil map[string]time.Time // by module: when the injected health failure ends
	probeLoop      int                  // identifies the current probe loop; older loops stop
	probing        bool                 // a probe is scheduled
	probesLeft     int
	stepping       bool // a step of the machine's hypervisor is scheduled
	pullFailed     bool // the latest apply could not pull an image, so a placement has failed without having a process
	healthChanged  bool // a placement's health has changed since the agent last reported health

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

// A request is a sleep or a call for which an agent is waiting.
type request struct {
	sleep       time.Duration
	call        string // name of the call; empty for a sleep
	body        []byte
	credentials httpapi.Credentials
}

type reply struct {
	body []byte
	err  error
}

// addMachine adds a powered-off machine to the simulation.
func (w *simulation) addMachine(name string) *machine {
	n := len(w.machines) + 1
	mac := fmt.Sprintf("52:54:00:79:%02x:%02x", n>>8, n&0xff)
	m := &machine{w: w, name: name, unhealthyUntil: map[string]time.Time{}, node: &sim.Node{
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
	m.node.Resources.Changed = func(ref resource.Ref, was, is sim.Entry) {
		m.w.invariants.onChange(m, was, is)
		m.checkChange(was, is)
		m.checkDiskUse(is)
		m.noteReload(ref)
	}
	for _, d := range m.installedDrives() {
		d.filesystemID = ""
	}
}

// powerOn starts the machine's existing containers and then its agent.
func (m *machine) powerOn() {
	if m.on || m.nodeID == "" {
		return
	}
	m.boots++
	m.rebooting = false
	m.on = true
	m.poweredOnAt = m.w.now
	m.lostPower, m.exitErr = false, nil
	m.w.invariants.onPower(m)
	m.w.checkExclusive()
	m.setOverlayKey()
	m.node.Probe, m.node.Hypervisor = m.probeHealth, m.hypervisor()
	m.session = m.node.PowerOn(transport{m})

	// The agent runs as a coroutine that yields each of its requests. A power cut unwinds it with a
	// panic.
	m.next, m.stop = iter.Pull(func(yield func(request) bool) {
		defer func() {
			if p := recover(); p != nil {
				if _, isPowerCut := p.(sim.PowerCut); !isPowerCut {
					panic(p)
				}
				m.lostPower = true
			}
		}()
		m.wait = func(req request) reply {
			if !yield(req) {
				panic(sim.PowerCut{})
			}
			return m.reply
		}
		m.exitErr = agent.Run(monitoredSession{m.session, m})
	})
	m.resumeAgent(reply{})
}

// powerOff stops the agent and cuts the power.
func (m *machine) powerOff() {
	if !m.on {
		return
	}
	m.stop()
	m.losePower()
}

// losePower applies the effects of a power cut.
func (m *machine) losePower() {
	m.injectFault(func() { m.on = false })
	clear(m.processes)
	m.hypervisor().PowerOff()
	m.probing = false
	m.probeLoop++ // ends the current probe loop
	m.waitID++    // drops the reply that the agent was waiting for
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

// resumeAgent runs the agent until it next waits or exits.
func (m *machine) resumeAgent(r reply) {
	m.waitID++
	m.reply = r
	req, isWaiting := m.next()
	switch {
	case isWaiting:
		m.dispatchRequest(req)
	case m.lostPower:
		m.w.logf("%s loses power during a change", m.name)
		m.losePower()
		m.w.scheduleAfter(m.w.randomDuration(time.Minute, 10*time.Minute), m.powerOn)
	default: // the agent has exited
		m.losePower()
		m.hasLeftFleet = true
		m.w.invariants.onPower(m)
		m.w.logf("the agent on %s exits: %v", m.name, m.exitErr)
		if !errors.Is(m.exitErr, agent.ErrRetired) {
			m.w.fail("the agent on %s exited unexpectedly: %v", m.name, m.exitErr)
		}
	}
}

// dispatchRequest sends the agent's call or schedules the end of its sleep.
func (m *machine) dispatchRequest(req request) {
	if req.call != "" {
		m.w.sendCall(m, req)
		return
	}
	waitID := m.waitID
	m.w.scheduleAfter(req.sleep, func() { m.deliverReply(waitID, reply{}) })
}

// deliverReply resumes the agent if it is still waiting for this reply.
func (m *machine) deliverReply(waitID int, r reply) {
	if m.on && m.waitID == waitID {
		m.resumeAgent(r)
	}
}

// abandonPoll leaves the machine's poll to time out, which is how the control plane
// notices a silent machine.
func (m *machine) abandonPoll() {
	if p := m.poll; p != nil {
		m.poll = nil
		m.w.scheduleAfter(m.w.randomDuration(time.Second, 55*time.Second), func() { m.w.plane.dropAbandonedPoll(p) })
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
