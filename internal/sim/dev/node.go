package dev

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/client"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/burnjob"
	"muster.internal/internal/host/busclient"
	"muster.internal/internal/host/erasejob"
	"muster.internal/internal/host/logstream"
	"muster.internal/internal/host/nodeclient"
	"muster.internal/internal/host/orderjob"
	"muster.internal/internal/proto/overlaykey"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sim"
	"muster.internal/internal/sim/hypervisor"
)

// A linkedNode is the nodeclient.Machine for one boot of a simulated node. It applies declarations to
// sim.FakeResources. workload.go decides which workloads run and are healthy.
//
// Only the agent's main loop may use the Session and the node, except that m.mu guards the node's packages
// and changes of its identity.
type linkedNode struct {
	*sim.Session
	m    *machine
	node *sim.Node
	ctx  context.Context // ends with this boot

	contact nodeclient.Contact
	journal *journal
	quorum  *diskLock
	orders  *orderjob.Runner

	noRoute    atomic.Pointer[error] // why the applied network cuts the node off; nil if it does not
	hasPatched atomic.Bool           // a patch has installed updates, and waits for an apply
	// inventoryRequests carries the requests of finished erasures for a new inventory. The main loop closes
	// each request's channel once it has tried to send the inventory.
	inventoryRequests chan chan struct{}
}

// newNode returns a simulated Debian system on which nothing has been declared yet.
func (m *machine) newNode() *sim.Node {
	node := &sim.Node{Resources: sim.NewFakeResources(), Probe: m.probe, Profile: inventory.Profile{
		Arch: "amd64", Firmware: "bios", Kernel: "6.12.0",
		OS: "debian", OSVersion: simulatedOSVersion, OSCodename: simulatedCodename,
		ServiceManager: "systemd", PackageManager: "apt", ContainerRuntime: "podman", Hypervisor: hypervisor.Profile(),
	}}
	if m.hw.Firmware == sim.UEFI {
		node.Profile.Firmware = "uefi"
	}
	node.Resources.Start = m.startContainer
	node.Resources.Pool = savedPool{m}

	// Like a real system, the node has a file that the agent did not create.
	existing := resource.Resource{File: &resource.File{Path: "/etc/debian_version", Content: "13.0\n"}}
	state, _ := existing.DesiredState(nil) // this fails only for a file with a template
	node.Resources.Entries[existing.Ref()] = sim.Entry{State: state, From: &existing}
	return node
}

// hasRunAgent reports whether the node's client has run with this credential since the simulation started.
func (m *machine) hasRunAgent(cred setup.Credential) bool {
	return m.node != nil && m.node.Credentials.Current.APIKey == cred.APIKey
}

// runLink runs the agent's client of the control plane, until ctx is done or the node reboots, powers off
// or retires. The simulated resources exist only in memory, so the agent creates them again after the
// simulation is restarted.
func (m *machine) runLink(ctx context.Context, cred setup.Credential) error {
	addresses, err := client.NewAddresses(cred.Addresses(), nil, nil)
	if err != nil {
		return err
	}
	ctx, endBoot := context.WithCancelCause(ctx)
	defer endBoot(nil)
	l := m.bootNode(ctx, endBoot, cred)
	addresses.Proxy = l.route
	addresses.OnFailover = func(f client.Failover) { l.log(f.String()) }

	config := l.Config(addresses, l.log)
	config.Machine, config.Store = l, diskStore{&l.node.Store, l}
	config.Waker, config.Standing, config.Contact = &m.waker, &m.standing, &l.contact
	l.startSubsystems(&config)
	err = nodeclient.Run(ctx, config)
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return err
}

// bootNode starts the node's system from the image of this boot.
func (m *machine) bootNode(ctx context.Context, endBoot context.CancelCauseFunc, cred setup.Credential) *linkedNode {
	if m.node == nil {
		m.node = m.newNode()
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	node := m.node
	if !m.hasRunAgent(cred) { // after a new setup, the previous node's certificate and journal are gone
		node.Credentials = nodeclient.Credentials{}
		m.journal = nil
	}
	node.Credentials.Current = cred
	node.Facts.UUID = m.hw.EffectiveUUID()
	node.Facts.Hostname = m.hw.Hostname
	node.Address = m.address
	if node.Packages == nil || node.Image != m.image {
		// Each image has its own root file system, so a new image brings its own packages.
		node.Packages = simulatedPackages(api.ParseImageRef(m.image).Name, m.securityUpdates)
	}
	node.Image = m.image
	m.boots++
	m.journal = newJournal(m.hw.Hostname).after(m.journal)
	m.waker.Take() // the first inventory covers what has happened while the machine was off

	l := &linkedNode{
		m: m, node: node, ctx: ctx, journal: m.journal,
		inventoryRequests: make(chan chan struct{}, api.MaxOpenErasures),
	}
	l.Session = node.PowerOn(nodeclient.NewSystemClock(fmt.Sprint("boot ", m.boots)), bootPower{endBoot})
	l.updateRoute()
	return l
}

// startSubsystems starts the parts of the agent that run beside its main loop, and adds them to config.
func (l *linkedNode) startSubsystems(config *nodeclient.Config) {
	ctx, m := l.ctx, l.m
	guests := m.startGuests(ctx, l.nodeID)
	l.node.Hypervisor = guests
	l.quorum = m.startQuorum(ctx, l.log)
	l.orders = orderjob.NewRunner(ctx, orderjob.Config{
		Clock: config.Clock, System: l, Patch: l.patch, RequestApply: l.requestApply, Wake: m.waker.Wake, Log: l.log,
	})
	config.Logs = logstream.NewServer(ctx, l.journal.sources)
	config.Logs.Console = guests.console
	config.Subsystems = append(config.Subsystems,
		nodeclient.Quorum(l.quorum.Peer, l.log),
		nodeclient.Background(config.Clock.Go(ctx, l.quorum.watchKeys)),
		nodeclient.Background(guests.stop),
		nodeclient.BurnIn(burnjob.NewRunner(ctx, burningMachine{m}, l.log)),
		nodeclient.Erasures(erasejob.NewRunner(ctx, erasingNode{erasingMachine{m}, l}, eraseStep)),
		nodeclient.Orders(l.orders),
		nodeclient.BMCPasswords(m.ipmi.HostInterface(), l.log),
		&pollHooks{l: l},
	)
}

// nodeID returns the ID in the node's certificate, or "". It is safe for concurrent use.
func (l *linkedNode) nodeID() string {
	l.m.mu.Lock()
	defer l.m.mu.Unlock()
	return l.node.NodeID()
}

// log records a message of the agent. It drops messages during shutdown.
func (l *linkedNode) log(text string) {
	if l.ctx.Err() == nil {
		l.journal.logAgent(text)
		l.m.emitf(StageNode, "%s", text)
	}
}

// Apply implements agent.Applier and logs the outcome.
func (l *linkedNode) Apply(d *resource.Declaration, trigger string) (resource.Report, error) {
	if trigger == agent.TriggerCutOff {
		l.m.disableLocalBoot()
	}
	end, err := l.quorum.beginApply(d, trigger)
	defer end()
	if err != nil {
		return resource.Report{}, err
	}
	if err := l.installDeclaredPackages(d); err != nil {
		return resource.Report{}, err
	}
	r, err := l.Session.Apply(d, trigger)
	l.updateRoute()
	l.journal.recordApply(d, r)
	if err != nil {
		return r, err
	}
	if r.Summary() != "" {
		resources := api.Count(len(d.Resources), "resource")
		l.log(fmt.Sprintf("applied declaration generation %d: %s, %s", d.Generation, resources, r.Outcome))
	}
	return r, nil
}

// TakeTrigger implements agent.Applier.
func (l *linkedNode) TakeTrigger() string {
	if l.hasPatched.Swap(false) {
		return agent.TriggerPatch
	}
	if l.quorum.takeNewKeys() {
		return agent.TriggerMonitor
	}
	return l.Session.TakeTrigger()
}

// Health implements nodeclient.HealthSource. It probes first, because nothing probes in the background.
func (l *linkedNode) Health() ([]api.PlacementHealth, bool) {
	l.Probe(l.ctx)
	all, complete := l.Session.Health()
	if complete {
		l.journal.recordHealth(all)
	}
	return all, complete
}

// Inventory implements nodeclient.InventorySource.
func (l *linkedNode) Inventory() (nodeclient.Inventory, error) {
	var waiting []chan struct{} // the erasures that wait for this inventory
	for len(l.inventoryRequests) > 0 {
		waiting = append(waiting, <-l.inventoryRequests)
	}
	all, err := l.describe()
	all.Done = func() {
		for _, sent := range waiting {
			close(sent)
		}
	}
	return all, err
}

// describe returns the session's inventory, completed with the current state of the simulated hardware.
func (l *linkedNode) describe() (all nodeclient.Inventory, err error) {
	m, profile, cred := l.m, &l.node.Profile, l.node.Credentials.Current
	// A simulated node opens no WireGuard tunnel, so its overlay key need not be secret.
	key := overlaykey.Derive(sha256.Sum256([]byte(cred.APIKey)), l.node.NodeID())
	profile.OverlayKey, profile.OverlayProof = key.Public, key.Proof

	m.mu.Lock()
	defer m.mu.Unlock()
	if l.contact.IsAccepted() {
		if err := m.updateEFIPartitions(); err != nil {
			return all, err
		}
	}
	profile.Pool, profile.LocalBoot = m.hw.PoolStatus(), m.hw.LocalBoot(m.image)
	if all, err = l.Session.Inventory(); err != nil {
		return all, err
	}
	refresh, err := m.newRefreshRequest(cred.Attempt)
	if err != nil {
		return all, err
	}
	hardware, err := m.hw.Hardware()
	all.Refresh, all.Hardware = &refresh, &hardware
	return all, err
}

// A savedPool implements sim.PoolMembership, and saves each change with the machine.
type savedPool struct{ m *machine }

func (p savedPool) ReadMembership(ref resource.Ref) resource.State {
	p.m.mu.Lock()
	defer p.m.mu.Unlock()
	return p.m.hw.ReadMembership(ref)
}

func (p savedPool) ChangeMembership(r *resource.Resource) error {
	p.m.mu.Lock()
	defer p.m.mu.Unlock()
	return errors.Join(p.m.hw.ChangeMembership(r), p.m.save())
}

func (p savedPool) Reattach(identity string) error {
	p.m.mu.Lock()
	defer p.m.mu.Unlock()
	p.m.hw.Reattach(identity)
	return p.m.save()
}

// taskPollLimit is the longest that a poll may last while modules have commands to repeat. The commands
// run only between polls.
const taskPollLimit = 4500 * time.Millisecond

// pollHooks is the subsystem that adds the node's load to each poll, and keeps the polls short while
// modules have commands to repeat.
type pollHooks struct {
	nodeclient.NoHooks
	l         *linkedNode
	taskTimer *time.Timer // ends the current poll; nil if no poll was limited yet
}

func (s *pollHooks) BeforePoll(p *nodeclient.Poll) {
	p.Request.Load = s.l.simulateLoad()
	if p.Request.Busy {
		return
	}
	if s.l.contact.IsAccepted() { // the first poll of a boot may precede any contact
		s.l.m.progress.reach(Polling)
	}
	s.stopTimer()
	if !s.l.Tasks.Idle() {
		s.taskTimer = time.AfterFunc(taskPollLimit, s.l.m.waker.Wake)
	}
}

func (s *pollHooks) Close() { s.stopTimer() }

func (s *pollHooks) stopTimer() {
	if s.taskTimer != nil {
		s.taskTimer.Stop()
	}
}

// errPoweredOff stops a machine that was expunged or erased.
var errPoweredOff = errors.New("powered off")

// A bootPower implements sim.Power by ending the current boot.
type bootPower struct{ endBoot context.CancelCauseFunc }

func (p bootPower) Reboot() error {
	p.endBoot(busclient.ErrReboot)
	return nil
}

func (p bootPower) PowerOff() error {
	p.endBoot(fmt.Errorf("%w after its expunge", errPoweredOff))
	return nil
}
