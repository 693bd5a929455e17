package dev

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/http/httptest"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"muster.internal/client"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/burnjob"
	"muster.internal/internal/host/busclient"
	"muster.internal/internal/host/nodeclient"
	"muster.internal/internal/host/quorumpeer"
	"muster.internal/internal/proto/dhcp"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sim"
	"muster.internal/internal/sim/hypervisor"
	"muster.internal/internal/sim/redfish"
	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/sys/ctxtime"

	"muster.internal/api"
	"muster.internal/internal/host/erasejob"
)

// Stage is the lifecycle phase of a simulated machine, for display.
type Stage string

const (
	StageOff      Stage = "off"
	StageFirmware Stage = "firmware" // booting from the network
	StageEnroll   Stage = "enroll"   // announced and waiting for approval
	StageSetup    Stage = "setup"    // creating its pool
	StageNode     Stage = "node"     // authenticated and sending heartbeats
	StageRescue   Stage = "rescue"
	StageErase    Stage = "erase"
	StageControl  Stage = "control" // marks an action of the control plane
)

// An Event is one progress message from a simulated machine or from the installation.
type Event struct {
	At      time.Time
	Machine string // empty for the installation itself
	Stage   Stage
	Text    string
}

// A machine runs a sim.Machine against the real booter, boot bus and control plane
// until its context is done.
type machine struct {
	file string // stores the disk contents; if empty, they are only in memory
	wire *wire
	log  *slog.Logger
	emit func(Event)

	delays          Delays
	steps           []Step          // see Config
	hasStarted      bool            // the machine has been powered on before, so its next start is a restart
	securityUpdates bool            // see Config
	netbootDown     string          // while a file exists at this path, the booter does not answer; empty in a Hall
	missingDisk     string          // the path of missingDiskFile; empty in a Hall
	mirrorDown      string          // while a file exists at this path, packages cannot be fetched; empty in a Hall
	romTimeouts     []time.Duration // see sim.Firmware
	progress        *progress       // nil outside a Hall

	// These fields simulate the BMC. They are unused in a Hall.
	power     powerSupply
	bmc       *redfish.Server
	bmcServer *httptest.Server
	serial    serialPort
	ipmi      *IPMI

	mu sync.Mutex // guards hw, because scripts run concurrently with the bus client
	hw *sim.Machine
	// The next two fields are guarded by mu too.
	cmdline   string // the kernel command line of this boot
	isOnTrial bool   // this boot tries a new image; if the agent never connects, the next boot is from disk

	// The remaining fields are for nodes that apply declarations (Config.Linked), and
	// survive a reboot.
	linked    bool
	probe     func(agent.Target) agent.Probe // see Config.Probe
	node      *sim.Node
	peers     *quorumpeer.Switch  // shared by all machines
	guests    *hypervisor.Network // shared by all machines
	waker     nodeclient.Waker    // interrupts the agent's poll
	address   string              // valid for this boot only
	bootVLAN  int                 // the tag of the network from which the machine has last booted an image, or 0
	image     string              // valid for this boot only
	installer sim.ImageDriver     // valid for this boot only; setUp fills in its Driver field
	boots     int
	journal   *journal          // of the latest boot as a node
	standing  erasejob.Standing // whether the control plane has accepted the credential in this boot
}

// openMachine loads a machine's simulated hardware from the given file. If the file does not exist, the
// machine gets the hardware in freshHardware.
func openMachine(file string, freshHardware *sim.Machine) (*machine, error) {
	m := &machine{file: file, hw: freshHardware}
	b, err := os.ReadFile(file)
	switch {
	case errors.Is(err, os.ErrNotExist):
	case err != nil:
		return nil, err
	default:
		m.hw = new(sim.Machine)
		if err := json.Unmarshal(b, m.hw); err != nil {
			return nil, fmt.Errorf("%s: %w", file, err)
		}
	}
	m.hw.TrueTime = time.Now
	return m, m.save()
}

// save writes the machine to its file. The file contains credentials.
func (m *machine) save() error {
	if m.file == "" {
		return nil
	}
	b, err := json.MarshalIndent(m.hw, "", "  ")
	if err != nil {
		return err
	}
	return atomicfile.Replace(m.file, append(b, '\n'), 0o600)
}

func (m *machine) emitf(s Stage, format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	m.serial.printLine(text)
	m.emit(Event{time.Now(), m.hw.Name, s, text})
}

// run boots the machine, and boots it again after each reboot or failure, until ctx is
// done.
func (m *machine) run(ctx context.Context) {
	for ctx.Err() == nil {
		err := m.bootOnce(ctx)
		m.mu.Lock()
		m.hw.PowerOff()
		saveErr := m.save()
		m.mu.Unlock()
		if saveErr != nil {
			m.emitf(StageOff, "cannot save disk contents: %v", saveErr)
		}
		if ctx.Err() != nil {
			return
		}
		if errors.Is(err, busclient.ErrReboot) {
			m.emitf(StageOff, "rebooting")
			continue
		}
		if errors.Is(err, errPoweredOff) {
			m.emitf(StageOff, "%v", err)
			return
		}
		m.progress.fail(err)
		m.emitf(StageOff, "%v; power cycling", err)
		if m.wire.Sleep(ctx, 5*time.Second) != nil {
			return
		}
	}
}

// bootOnce runs the machine from power-on until it reboots or fails.
func (m *machine) bootOnce(ctx context.Context) error {
	m.mu.Lock()
	err := m.hw.PowerOn()
	hw := *m.hw // a copy to read without the lock; only fields that never change are used
	m.mu.Unlock()
	if err != nil {
		return err
	}
	mac, err := dhcp.ParseMAC(hw.MACs[0])
	if err != nil {
		return err
	}
	if m.bmc != nil {
		m.bmc.Log("OK", "The system has started")
	}
	m.emitf(StageFirmware, "powered on (%s), booting from the network", strings.ToUpper(string(hw.Firmware)))
	firmware := sim.Firmware{
		Kind: hw.Firmware, SecureBoot: hw.SecureBoot, VLAN: hw.VLAN, Loader: isLoader, ROMTimeouts: m.romTimeouts,
		MAC: mac, UUID: hw.UUID, Serial: hw.Serial, Product: hw.Product,
	}
	if m.hasStarted { // the first power-on skips the self-test, so that the fleet appears quickly
		if err := m.wire.Sleep(ctx, m.delays.SelfTest); err != nil {
			return err
		}
	}
	m.hasStarted = true
	loaded, err := m.load(ctx, &firmware)
	if err != nil {
		return err
	}
	if err := m.wire.Sleep(ctx, m.delays.Kernel); err != nil {
		return err
	}
	if loaded.Disk {
		return m.runInstalledSystem(ctx, loaded.Address)
	}
	m.beginTrial(loaded.Args)
	if slices.Contains(loaded.Args, panicArg) {
		return errors.New("kernel panic")
	}
	if loaded.Modules["boot_archive"] != nil { // only SmartOS boots with this module
		return m.runSmartOS(ctx, loaded)
	}
	args, err := agent.ParseArgs(strings.Join(loaded.Args, " "))
	if err != nil {
		return err
	}
	return m.runLinux(ctx, args)
}

// runLinux runs a muster boot image with the given kernel arguments, until the machine reboots or fails.
func (m *machine) runLinux(ctx context.Context, args agent.Args) error {
	m.emitf(StageFirmware, "kernel started with address %s in %s mode", args.Address, args.Mode)
	m.mu.Lock()
	m.address, m.image, m.bootVLAN = args.Address.Addr().String(), args.Image, args.VLAN
	m.hw.AssignUUID(args.UUID)
	start, cred := agent.Start(args.Mode, m.hw.EffectiveUUID(), m.hw.Driver())
	m.mu.Unlock()
	if args.Local {
		if err := m.checkLocalBoot(ctx, start, cred); err != nil {
			return err
		}
	}
	switch start.Role {
	case agent.RoleNode:
		if args.Mode == string(agent.RoleNode) {
			m.progress.reach(BootedAsNode)
		}
		m.emitf(StageNode, "booted from its pool, authenticating")
		err := m.runUntilRebootIsDue(ctx, args.ModeURL(), args.Mode, func(ctx context.Context) error {
			return m.runAgent(ctx, cred, args.Mode == string(agent.RoleEnroll))
		})
		if !errors.Is(err, agent.ErrRefused) {
			return err
		}
		// The control plane has refused the credential on the pool, so the machine enrolls again.
		m.disableLocalBoot()
		m.mu.Lock()
		releaseErr := m.hw.Driver().Release(start.Pool)
		m.mu.Unlock()
		if releaseErr != nil {
			return releaseErr
		}
		start.Reason = err.Error()
	case agent.RoleErase:
		m.disableLocalBoot()
		return m.runErasure(ctx, args)
	case agent.RoleRescue:
		m.emitf(StageRescue, "rescue mode: %s", start.Reason)
		<-ctx.Done()
		return ctx.Err()
	}
	m.emitf(StageEnroll, "announcing to the booter: %s", start.Reason)
	return m.runEnrollment(ctx, args)
}

// runEnrollment connects a new machine to its booter and announces the machine. It then runs the disk
// surveys, burn-ins, steps and setups that the booter asks for.
func (m *machine) runEnrollment(ctx context.Context, args agent.Args) error {
	m.installer = sim.ImageDriver{
		ModeURL: args.ModeURL(),
		Fetch:   func(f api.ImageFile) error { return m.wire.fetchImage(ctx, args, f) },
	}
	ctx, endBoot := context.WithCancel(ctx)
	defer endBoot()
	log := func(text string) { m.emitf(StageEnroll, "%s", text) }
	burnIn := burnjob.NewRunner(ctx, burningMachine{m}, log)
	defer burnIn.Stop()
	steps := m.newStepRunner(ctx, burnIn, log)
	var setupLock sync.Mutex // as on a real machine, a setup waits for the end of a canceled one
	execute := func(msg busclient.Message, report func(setup.Progress)) busclient.Reply {
		if reply, isAnswered := steps.Handle(msg); isAnswered {
			return reply
		}
		switch msg.Script {
		case setup.SurveyScript:
			_ = m.wire.Sleep(ctx, m.delays.Survey) // if the boot has ended, nobody gets the reply
		case setup.Script:
			setupLock.Lock()
			defer setupLock.Unlock()
		}
		return m.executeScript(ctx, args, msg, report)
	}
	sysinfo := func() (json.RawMessage, error) {
		f := m.hw.Facts(api.Build)
		steps.Describe(&f)
		return f.Sysinfo(), nil
	}
	return m.serveBootBus(ctx, args, sysinfo, execute)
}

// isLoader reports whether content is an EFI executable, which starts with MZ, or the
// placeholder.
func isLoader(_ string, content []byte) bool {
	s := string(content[:min(len(content), len(placeholder))])
	return strings.HasPrefix(s, "MZ") || s == placeholder
}

// serveBootBus connects to the boot bus, over which a booter sends scripts to new machines. It
// announces the result of sysinfo, and runs each script with the function execute. It returns when a
// setup requests a reboot, the power is cut, or ctx is done. sysinfo is called with m.mu held.
func (m *machine) serveBootBus(
	ctx context.Context, args agent.Args, sysinfo func() (json.RawMessage, error),
	execute func(busclient.Message, func(setup.Progress)) busclient.Reply,
) error {
	ctx, cancelBoot := context.WithCancelCause(ctx)
	defer cancelBoot(nil)
	var bus *busclient.Agent
	bus = &busclient.Agent{
		Options: busclient.Options{
			Addr: args.BusAddr, User: args.BusUser, Password: args.BusPassword,
			UUID: m.hw.EffectiveUUID(), MAC: m.hw.MACs[0],
			LocalAddr: net.TCPAddrFromAddrPort(netip.AddrPortFrom(args.Address.Addr(), 0)),
		},
		Log: m.log,
		Sysinfo: func(context.Context) (json.RawMessage, error) {
			m.mu.Lock()
			defer m.mu.Unlock()
			m.progress.reach(Announced)
			return sysinfo()
		},
		Handle: func(ctx context.Context, msg busclient.Message) busclient.Reply {
			r := execute(msg, func(p setup.Progress) { bus.Progress(msg.ID, p) })
			m.mu.Lock()
			defer m.mu.Unlock()
			if !m.hw.On() { // power was lost during the script, so send no reply
				cancelBoot(sim.ErrPower)
				<-ctx.Done()
			}
			return r
		},
		RetryError:       m.wire.scaleDelay(time.Second),
		RetryClosed:      m.wire.scaleDelay(10 * time.Second),
		AnnounceInterval: m.wire.scaleDelay(time.Minute),
	}
	err := bus.Run(ctx)
	if cause := context.Cause(ctx); errors.Is(cause, sim.ErrPower) {
		return cause
	}
	return err
}

// executeScript runs a script that the booter has sent. It supports only the disk
// survey and setup scripts, using the real agent logic.
func (m *machine) executeScript(ctx context.Context, args agent.Args, msg busclient.Message, report func(setup.Progress)) busclient.Reply {
	m.mu.Lock()
	defer m.mu.Unlock()
	switch msg.Script {
	case setup.SurveyScript:
		return m.surveyReply(m.hw.Survey())
	case setup.Script:
		return m.setupReply(m.setUp(ctx, args, msg.Env, report))
	}
	return busclient.Reply{ExitStatus: 127, Stderr: "unknown script\n"}
}

// surveyReply converts the result of a disk survey to a reply for the booter.
func (m *machine) surveyReply(disks []api.Disk, err error) busclient.Reply {
	if err != nil {
		return busclient.Reply{ExitStatus: 1, Stderr: err.Error()}
	}
	b, err := json.Marshal(disks)
	if err != nil {
		return busclient.Reply{ExitStatus: 1, Stderr: err.Error()}
	}
	m.emitf(StageEnroll, "reported %s, waiting for approval: %s", api.Count(len(disks), "disk"), m.hw.Serial)
	return busclient.Reply{Stdout: string(b) + "\n"}
}

// setupReply saves the disks after a setup and reports its result.
func (m *machine) setupReply(r agent.Result) busclient.Reply {
	if err := m.save(); err != nil {
		r = agent.Failed(err)
	}
	text := "setup done, rebooting"
	switch reason, _ := setup.ParseFailure(r.Line); {
	case !m.hw.On():
		text = "lost power during setup"
	case !r.OK:
		text = "setup rejected: " + reason
	}
	m.emitf(StageSetup, "%s", text)
	return busclient.Reply{ExitStatus: r.Exit, Stdout: r.Line + "\n"}
}

// setUp runs the real agent's setup on the simulated disks. env is the environment of the setup script,
// which holds the approved plan. The caller holds m.mu.
func (m *machine) setUp(ctx context.Context, args agent.Args, env map[string]string, report func(setup.Progress)) agent.Result {
	order, err := setup.ParseOrder(env)
	if err != nil {
		return agent.Failed(err)
	}
	driver := m.installer
	driver.Driver = m.hw.Driver()
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	_, standing := busclient.FollowSetup(ctx, order, busclient.SetupOptions{
		HTTP: m.wire.http, URL: args.SetupURL(), Interval: m.wire.scaleDelay(busclient.SetupInterval),
		Log: func(text string) { report(setup.Progress{Attempt: order.Attempt, Text: text}) },
	})
	result := agent.Setup(order, bmcDriver{driver, ctx, m}, unlockingOrder{standing, &m.mu}, func(p agent.Progress) {
		m.emit(Event{time.Now(), m.hw.Name, StageSetup, fmt.Sprintf("setup %d/%d: %s", p.Step, p.Of, p.Text)})
		report(setup.Progress{Attempt: order.Attempt, Step: p.Name, Percent: setup.StepPercent(p.Step, p.Of), Text: p.Text})
	})
	if result.OK && order.Hostname != "" {
		m.hw.Hostname = order.Hostname
	}
	return result
}

// An unlockingOrder releases the machine's lock while its setup waits for permission, so that the machine
// can announce itself or lose its power meanwhile.
type unlockingOrder struct {
	agent.StandingOrder
	mu *sync.Mutex
}

func (o unlockingOrder) AwaitPermit(permit api.SetupPermit, ticket string) error {
	o.mu.Unlock()
	defer o.mu.Lock()
	return o.StandingOrder.AwaitPermit(permit, ticket)
}

// runAgent runs a machine that has a credential. With Config.Linked, it polls for declarations and applies
// them, and otherwise it only sends heartbeats. If stopIfRefused is set, runAgent returns agent.ErrRefused
// when the control plane rejects the credential.
func (m *machine) runAgent(ctx context.Context, cred setup.Credential, stopIfRefused bool) error {
	// A new system first sends heartbeats until the control plane accepts it. A machine that has retired
	// never gets further, because its disks still hold the revoked credential.
	if stopIfRefused || !m.hasRunAgent(cred) {
		if err := m.runHeartbeat(ctx, cred, stopIfRefused); !errors.Is(err, errAccepted) {
			return err
		}
	}
	return m.runLink(ctx, cred)
}

// errAccepted ends the heartbeats of a machine that goes on to poll for declarations.
var errAccepted = errors.New("the control plane has accepted the credential")

// runHeartbeat calls agent.RunHeartbeat. With Config.Linked, it returns errAccepted as soon as it can.
func (m *machine) runHeartbeat(ctx context.Context, cred setup.Credential, stopIfRefused bool) error {
	c, err := client.New(cred.Addresses(), cred.APIKey, client.Trust{CA: []byte(cred.CA)})
	if err != nil {
		return err
	}
	defer c.Close()
	return agent.RunHeartbeat(&transport{ctx: ctx, m: m, api: c, attempt: cred.Attempt}, stopIfRefused)
}

// newRefreshRequest describes the machine, whose credential comes from the given attempt at its setup. The
// caller holds m.mu.
func (m *machine) newRefreshRequest(attempt int64) (r api.RefreshRequest, err error) {
	r = api.RefreshRequest{Hostname: m.hw.Hostname, Attempt: attempt, Sysinfo: m.hw.Sysinfo(api.Build), Version: api.Build}
	r.Disks, err = m.hw.Survey()
	r.FirstBoot = m.hw.FirstBoot()
	return r, err
}

// A transport carries a simulated node's heartbeats to the control plane.
type transport struct {
	ctx        context.Context
	m          *machine
	api        api.AgentService
	attempt    int64
	isAccepted bool // the control plane has accepted a refresh
}

// Refresh implements agent.Transport.
func (l *transport) Refresh() error {
	l.m.mu.Lock()
	r, err := l.m.newRefreshRequest(l.attempt)
	l.m.mu.Unlock()
	if err != nil {
		return err
	}
	_, err = l.api.Refresh(l.ctx, r)
	l.isAccepted = err == nil
	l.m.standing.Note(err) // record whether the control plane accepted the credential
	return err
}

// Beat implements agent.Transport.
func (l *transport) Beat() (int, error) {
	r, err := l.api.Heartbeat(l.ctx, api.Heartbeat{Version: api.Build})
	l.m.standing.Note(err) // record whether the control plane accepted the credential
	return r.NextSeconds, err
}

// Log implements agent.Transport. It drops messages during shutdown.
func (l *transport) Log(text string) {
	if l.ctx.Err() == nil {
		l.m.emitf(StageNode, "%s", text)
	}
}

// Rand implements agent.Transport.
func (l *transport) Rand() float64 { return rand.Float64() }

// Pause implements agent.Transport.
func (l *transport) Pause(d time.Duration) error {
	if l.isAccepted && l.m.linked {
		return errAccepted
	}
	return ctxtime.Sleep(l.ctx, d)
}
