package dev

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"strings"
	"sync"
	"time"

	"muster.internal/client"
	"muster.internal/internal/credential"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/busclient"
	"muster.internal/internal/proto/dhcp"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sim"
	"muster.internal/internal/sys/atomicfile"

	"muster.internal/api"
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
	StageControl  Stage = "control" // marks an action of the control plane
)

// An Event is one progress message from a simulated machine or from the installation.
type Happening struct {
	At      time.Time
	Machine string // empty for the installation itself
	Stage   Stage
	Text    string
}

// A machine runs a sim.Machine against the real booter, boot bus and control plane
// until its context is done.
type machine struct {
	file string // stores the disk contents
	wire *wire
	log  *slog.Logger
	tell func(Happening)

	mu sync.Mutex // guards hw, because scripts run concurrently with the bus client
	hw *sim.Machine

	// The remaining fields are for linked nodes and survive a reboot.
	linked   bool
	node     *sim.Node
	identity credential.Identity
	rekeyed  setup.Credential // the new credential, after errRekeyed
	address  string           // valid for this boot only
	boots    int
}

// openMachine loads the machine stored in file, or uses fresh if the file does not
// exist.
func openMachine(file string, fresh *sim.Machine) (*machine, error) {
	m := &machine{file: file, hw: fresh}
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
	m.hw.True = time.Now
	return m, m.save()
}

// save writes the machine to its file. The file contains credentials.
func (m *machine) save() error {
	b, err := json.MarshalIndent(m.hw, "", "  ")
	if err != nil {
		return err
	}
	return atomicfile.Replace(m.file, append(b, '\n'), 0o600)
}

func counted(n int, what string) string {
	if n == 1 {
		return "1 " + what
	}
	return fmt.Sprintf("%d %ss", n, what)
}

func (m *machine) say(s Stage, format string, args ...any) {
	m.tell(Happening{time.Now(), m.hw.Name, s, fmt.Sprintf(format, args...)})
}

// run boots the machine, and boots it again after each reboot or failure, until ctx is
// done.
func (m *machine) run(ctx context.Context) {
	for ctx.Err() == nil {
		err := m.boot(ctx)
		m.mu.Lock()
		m.hw.PowerOff()
		serr := m.save()
		m.mu.Unlock()
		if serr != nil {
			m.say(StageOff, "cannot save disk contents: %v", serr)
		}
		if ctx.Err() != nil {
			return
		}
		if errors.Is(err, busclient.ErrReboot) {
			m.say(StageOff, "rebooting")
			continue
		}
		m.say(StageOff, "%v; power cycling", err)
		if m.wire.Sleep(ctx, 5*time.Second) != nil {
			return
		}
	}
}

// boot runs the machine from power-on until it reboots or fails.
func (m *machine) boot(ctx context.Context) error {
	m.mu.Lock()
	err := m.hw.PowerOn()
	hw := *m.hw // the identifying fields never change
	m.mu.Unlock()
	if err != nil {
		return err
	}
	mac, err := dhcp.ParseMAC(hw.MACs[0])
	if err != nil {
		return err
	}
	m.say(StageFirmware, "powered on (%s), booting from the network", strings.ToUpper(string(hw.Firmware)))
	f := sim.Firmware{Kind: hw.Firmware, MAC: mac, UUID: hw.UUID, Serial: hw.Serial, Product: hw.Product, Loader: runnable}
	loaded, err := f.Run(ctx, m.wire)
	if err != nil {
		return err
	}
	args, err := agent.ParseArgs(strings.Join(loaded.Args, " "))
	if err != nil {
		return err
	}
	m.say(StageFirmware, "kernel started with address %s in %s mode", args.Address, args.Mode)
	m.mu.Lock()
	m.address = args.Address.Addr().String()
	m.hw.CallItself(args.UUID)
	start, cred := agent.Start(args.Mode, m.hw.Self(), m.hw.Hands())
	m.mu.Unlock()
	switch start.Role {
	case agent.RoleNode:
		err := m.serve(ctx, cred, args.Mode == string(agent.RoleEnroll))
		for errors.Is(err, errRekeyed) {
			err = m.serve(ctx, m.rekeyed, false)
		}
		if !errors.Is(err, agent.ErrRefused) {
			return err
		}
		m.mu.Lock()
		rerr := m.hw.Hands().Release(start.Pool)
		m.mu.Unlock()
		if rerr != nil {
			return rerr
		}
		start.Reason = err.Error()
	case agent.RoleRescue:
		m.say(StageRescue, "rescue mode: %s", start.Reason)
		<-ctx.Done()
		return ctx.Err()
	}
	m.say(StageEnroll, "announcing to the booter: %s", start.Reason)
	return m.enroll(ctx, args)
}

// isLoader reports whether content is an EFI executable, which starts with MZ, or the
// placeholder.
func runnable(_ string, content []byte) bool {
	s := string(content[:min(len(content), len(placeholder))])
	return strings.HasPrefix(s, "MZ") || s == placeholder
}

// enroll serves the boot bus until a setup requests a reboot.
func (m *machine) enroll(ctx context.Context, args agent.Args) error {
	ctx, cut := context.WithCancelCause(ctx)
	defer cut(nil)
	var agent *busclient.Agent
	agent = &busclient.Agent{
		Options: busclient.Options{Addr: args.BusAddr, User: args.BusUser, Password: args.BusPassword, UUID: m.hw.Self(), MAC: m.hw.MACs[0],
			LocalAddr: net.TCPAddrFromAddrPort(netip.AddrPortFrom(args.Address.Addr(), 0))},
		Log: m.log,
		Sysinfo: func(context.Context) (json.RawMessage, error) {
			m.mu.Lock()
			defer m.mu.Unlock()
			return m.hw.Sysinfo(api.Build), nil
		},
		Handle: func(ctx context.Context, msg busclient.Message) busclient.Reply {
			r := m.execute(msg, func(p setup.Progress) { agent.Progress(msg.ID, p) })
			m.mu.Lock()
			defer m.mu.Unlock()
			if !m.hw.On() { // power was lost during the script, so send no reply
				cut(sim.ErrPower)
				<-ctx.Done()
			}
			return r
		},
		RetryError: m.wire.scaled(time.Second), RetryClosed: m.wire.scaled(10 * time.Second), AnnounceInterval: m.wire.scaled(time.Minute),
	}
	err := agent.Run(ctx)
	if cause := context.Cause(ctx); errors.Is(cause, sim.ErrPower) {
		return cause
	}
	return err
}

// execute runs a script received over the boot bus. It supports only the survey and
// setup scripts, using the real agent logic.
func (m *machine) execute(msg busclient.Message, report func(setup.Progress)) busclient.Reply {
	m.mu.Lock()
	defer m.mu.Unlock()
	switch msg.Script {
	case setup.SurveyScript:
		disks, err := m.hw.Survey()
		if err != nil {
			return busclient.Reply{ExitStatus: 1, Stderr: err.Error()}
		}
		b, err := json.Marshal(disks)
		if err != nil {
			return busclient.Reply{ExitStatus: 1, Stderr: err.Error()}
		}
		m.tell(Happening{time.Now(), m.hw.Name, StageEnroll, fmt.Sprintf("reported %s, waiting for approval: %s", counted(len(disks), "disk"), m.hw.Serial)})
		return busclient.Reply{Stdout: string(b) + "\n"}
	case setup.Script:
		r := m.setUp(msg.Env, report)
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
		m.tell(Happening{time.Now(), m.hw.Name, StageSetup, text})
		return busclient.Reply{ExitStatus: r.Exit, Stdout: r.Line + "\n"}
	}
	return busclient.Reply{ExitStatus: 127, Stderr: "unknown script\n"}
}

func (m *machine) setUp(env map[string]string, report func(setup.Progress)) agent.Result {
	o, err := setup.ParseOrder(env)
	if err != nil {
		return agent.Failed(err)
	}
	r := agent.Setup(o, m.hw.Hands(), func(p agent.Progress) {
		m.tell(Happening{time.Now(), m.hw.Name, StageSetup, fmt.Sprintf("setup %d/%d: %s", p.Step, p.Of, p.Text)})
		report(setup.Progress{Epoch: o.Epoch, Step: p.Name, Percent: setup.StepPercent(p.Step, p.Of), Text: p.Text})
	})
	if r.OK && o.Hostname != "" {
		m.hw.Hostname = o.Hostname
	}
	return r
}

// runNode authenticates and then sends heartbeats indefinitely. A linked node also runs
// the link once it is accepted. If once is set, runNode returns when the credential is
// rejected.
func (m *machine) serve(ctx context.Context, cred setup.Credential, once bool) error {
	c, err := client.New(cred.URL, cred.APIKey, client.Trust{CA: []byte(cred.CA)})
	if err != nil {
		return err
	}
	defer c.Close()
	m.say(StageNode, "booted from its pool, authenticating")
	ctx, cut := context.WithCancelCause(ctx)
	var beside sync.WaitGroup
	defer beside.Wait()
	defer cut(nil)
	l := &line{ctx, m, c, cred.Epoch, func() {}}
	if m.linked {
		l.letIn = sync.OnceFunc(func() { beside.Go(func() { m.link(ctx, cut, l, cred) }) })
	}
	err = agent.RunHeartbeat(l, once)
	if why := gone(ctx); why != nil {
		return why
	}
	return err
}

// A transport connects a simulated node to the control plane.
type line struct {
	ctx   context.Context
	m     *machine
	api   api.AgentService
	epoch int64
	letIn func() // called when the control plane accepts the node
}

// Refresh implements agent.Transport.
func (l *line) Refresh() error {
	l.m.mu.Lock()
	r := api.RefreshRequest{Hostname: l.m.hw.Hostname, Epoch: l.epoch, Sysinfo: l.m.hw.Sysinfo(api.Build), Version: api.Build}
	var err error
	r.Disks, err = l.m.hw.Survey()
	l.m.mu.Unlock()
	if err != nil {
		return err
	}
	if _, err = l.api.Refresh(l.ctx, r); err == nil {
		l.letIn()
	}
	return err
}

// Beat implements agent.Transport.
func (l *line) Beat() (int, error) {
	r, err := l.api.Heartbeat(l.ctx, api.Heartbeat{Version: api.Build})
	return r.NextSeconds, err
}

// Log implements agent.Transport. It drops messages during shutdown.
func (l *line) Log(text string) {
	if l.ctx.Err() == nil {
		l.m.say(StageNode, "%s", text)
	}
}

// Rand implements agent.Transport.
func (l *line) Rand() float64 { return rand.Float64() }

// Pause implements agent.Transport.
func (l *line) Pause(d time.Duration) error { return sleep(l.ctx, d) }
