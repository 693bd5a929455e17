package host

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/burnjob"
	"muster.internal/internal/host/busclient"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/host/initrd"
	"muster.internal/internal/host/linux"
	"muster.internal/internal/host/mdraid"
	"muster.internal/internal/host/tool"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sys/ctxtime"
	"muster.internal/internal/sys/stall"
)

// runInit runs as PID 1. It prepares the machine and supervises the agent. Once the
// agent has mounted the node's root file system, it executes that root's init.
func runInit() error {
	if err := initrd.PrepareInitrd(); err != nil {
		return err
	}
	out := io.MultiWriter(initrd.SecondaryConsoles(os.DirFS("/sys")), os.Stdout)
	logf := func(s string) { fmt.Fprintln(out, "muster-host: "+s) }
	logf("userland")
	if err := initrd.Supervise([]string{"/proc/self/exe", "run", "--boot"}, int(exitRootReady), logf); err != nil {
		return err
	}
	return initrd.SwitchRoot()
}

// runNetbooted determines the role of a netbooted machine and runs it.
func runNetbooted(ctx context.Context, e *env) error {
	m := e.linuxMachine()
	consoles := initrd.SecondaryConsoles(m.Sys)
	e.out, e.err = io.MultiWriter(consoles, e.out), io.MultiWriter(consoles, e.err)
	drivers := initrd.StartDriverLoader(ctx, m.Sys, "/modules.list", e.logf)
	cmdline, err := os.ReadFile("/proc/cmdline")
	if err != nil {
		return err
	}
	args, err := agent.ParseArgs(string(cmdline))
	if err != nil {
		return err
	}
	if args.Mode == string(agent.RoleRescue) {
		return runRescue(ctx, e, args, string(cmdline))
	}
	// If this is the first boot of a new image, arrange to fall back to the image on the disks should it fail.
	poolOpened := e.beginTrial(args)
	if err := initrd.CheckComplete(os.DirFS("/"), m.Proc, string(cmdline)); err != nil {
		return err
	}

	// Bring up the boot network. A machine that has booted from its disks can do without it.
	if args.Root != "" && !slices.Contains(strings.Fields(string(cmdline)), "net.ifnames=0") {
		if err := initrd.NameBootNIC(ctx, m.Sys, args.MAC); err != nil {
			e.logf("systemd-networkd may not manage the boot NIC: %v", err)
		}
	}
	err = e.startNetwork(ctx, args)
	drivers.Settle(ctx)
	// These warnings go to the console, because a machine that lacks its NIC's driver cannot send them.
	for _, warning := range inventory.MissingDrivers(m.ControllersWithoutDriver()) {
		e.logf("%s", warning)
	}
	if err != nil {
		if !args.Local {
			return err
		}
		e.logf("continuing without the boot network: %v", err)
	}

	// Identify the machine, and choose its role from the boot mode and the contents of its disks.
	m.UUID = args.UUID // if empty, the firmware's UUID is used
	facts, err := m.Facts()
	if err != nil {
		return err
	}
	// In a boot from disk, a UUID on the command line was read from that disk. Only the MAC address
	// can then show that the disk is still in the same machine.
	if args.Local && args.UUID != "" && !slices.Contains(facts.MACs, args.MAC) {
		return e.refuseLocalBoot(ctx, "the disk belongs to the machine with the NIC "+args.MAC+
			"; if that NIC was replaced, boot from the network once")
	}
	facts.AdminMAC, facts.AdminIP = args.MAC, args.Address.Addr().String()
	facts.Version = api.Build
	if err := initrd.WriteHostID(facts.UUID); err != nil {
		return err
	}
	boot, cred := m.ChooseRole(args.Mode, facts.UUID, e.pauseForDisks(ctx))
	e.logf("this machine (%s) starts as %s: %s", facts.UUID, boot.Role, boot.Reason)
	// A node that lacks its pool announces itself, so that it can be set up again, but keeps looking for its disks.
	for args.Mode == string(agent.RoleNode) && boot.Role == agent.RoleEnroll && !args.Local {
		announce := func(ctx context.Context) error { return announceAndServe(ctx, e, args, facts) }
		err := serveUntilPoolAppears(ctx, announce, m.WatchForPoolDisks(), filepath.Join(m.Run, lockFile))
		if !errors.Is(err, errPoolAppeared) {
			return err
		}
		boot, cred = m.ChooseRole(args.Mode, facts.UUID, e.pauseForDisks(ctx))
		e.logf("%v; this machine now starts as %s: %s", err, boot.Role, boot.Reason)
	}
	if args.Local {
		if boot.Role != agent.RoleNode {
			return e.refuseLocalBoot(ctx, boot.Reason)
		}
		if reason := e.localBootBlocker(ctx, args, cred); reason != "" {
			return e.refuseLocalBoot(ctx, reason)
		}
	}

	if boot.Role == agent.RoleErase {
		return runErasure(ctx, e, args, facts)
	}
	if boot.Role == agent.RoleNode {
		if args.ModeURL() != "" {
			go e.rebootWhenAsked(ctx, args.ModeURL(), func() string { return e.standing.WhyEnroll(args.Mode) })
		}
		e.logf("pool imported")
		password := "" // a boot from disk keeps the current root password
		if !args.Local {
			password = e.setRootPassword(ctx, args.Once)
		}
		m.UUID = cred.ServerUUID // the firmware may report the same UUID in the opposite byte order
		if err := m.SetHostname(cmp.Or(cred.Hostname, facts.Hostname)); err != nil {
			e.logf("%v", err)
		}
		if args.Root != "" {
			poolOpened()
			return enterRootWithRetry(ctx, e, boot.Pool, args, password, cred)
		}
		// If the control plane rejects the credential of a machine that was booted to
		// enroll, the machine announces itself to its booter again, as a new machine does.
		err := runHeartbeat(ctx, e, "", cred, args.Mode == string(agent.RoleEnroll))
		if !errors.Is(err, agent.ErrRefused) {
			return ignoreIfCanceled(ctx, err)
		}
		e.logf("%v; leaving the pool unchanged and announcing the machine for a new approval", err)
		e.disableLocalBoot()
		if err := m.Release(boot.Pool); err != nil {
			return err
		}
	}
	return announceAndServe(ctx, e, args, facts)
}

const (
	// lateDiskWait is how long a booting node waits for the disks of its pool. systemd waits as long for a device.
	lateDiskWait     = 90 * time.Second
	lateDiskInterval = 5 * time.Second
)

// pauseForDisks returns a function that pauses between two attempts to open the pool, and reports whether
// the node should go on waiting for its disks.
func (e *env) pauseForDisks(ctx context.Context) func(reason string) bool {
	deadline := time.Now().Add(lateDiskWait)
	return func(reason string) bool {
		e.logf("waiting up to %s for the pool's disks: %s", max(time.Until(deadline), 0).Round(time.Second), reason)
		if err := ctxtime.Sleep(ctx, lateDiskInterval); err != nil {
			return false
		}
		return time.Now().Before(deadline)
	}
}

var errPoolAppeared = errors.New("a disk of a pool has appeared")

// serveUntilPoolAppears runs serve, and calls hasAppeared every few seconds. Once that returns true, it
// ends serve and returns errPoolAppeared. It never interrupts a setup, which holds the lock in the file setupLock.
func serveUntilPoolAppears(ctx context.Context, serve func(context.Context) error, hasAppeared func() bool, setupLock string) error {
	serving, stop := context.WithCancel(ctx)
	defer stop()
	served := make(chan error, 1)
	go func() { served <- serve(serving) }()
	for {
		select {
		case err := <-served:
			return err
		case <-time.After(lateDiskInterval):
		}
		if !hasAppeared() {
			continue
		}
		lock, err := lockSetup(setupLock)
		if err != nil {
			return <-served // an operator has approved a setup, which replaces the pool
		}
		stop()
		<-served
		lock.Close()
		return errPoolAppeared
	}
}

// startNetwork configures the boot NIC, and then takes the time and the SSH keys from the
// booter.
func (e *env) startNetwork(ctx context.Context, args agent.Args) error {
	nic, err := initrd.NetworkUp(ctx, e.linuxMachine().Sys, args)
	if err != nil {
		return err
	}
	e.logf("network up: %s on %s (%s)", args.Address, nic, args.MAC)
	return e.syncWithBooter(ctx, args)
}

// bootedImage returns the image that the booter named on the kernel command line, or ""
// if muster did not boot this machine.
func bootedImage() string {
	args, _ := kernelArgs()
	return args.Image
}

// rootRetryInterval is how long a node runs from its initrd before retrying its root
// file system.
const rootRetryInterval = 2 * time.Minute

// enterRootWithRetry mounts the root file system of a node whose image has one, and then returns
// exitRootReady. Between failed attempts, the node stays in the initrd and sends heartbeats with the
// credential c. password is the hash of the root password, or "" to keep the current one.
func enterRootWithRetry(ctx context.Context, e *env, pool agent.Pool, args agent.Args, password string, c setup.Credential) error {
	m := e.linuxMachine()
	logf := func(s string) { e.logf("%s", s) }
	for ctx.Err() == nil {
		err := m.MountRoot(ctx, pool, args, password, logf)
		if err == nil {
			if err := initrd.RemoveBootVLAN(args); err != nil {
				e.logf("a declared network may fail to take over the boot VLAN: %v", err)
			}
			e.logf("root file system %.12s is mounted; starting its init", args.RootSum)
			return exitRootReady
		}
		e.logf("staying in the initrd and retrying in %s: the root file system is unavailable: %v", rootRetryInterval, err)
		untilRetry, cancel := context.WithTimeout(ctx, rootRetryInterval)
		if err := runHeartbeat(untilRetry, e, "", c, false); err != nil {
			e.logf("cannot send heartbeats: %v", err)
		}
		<-untilRetry.Done() // wait out the interval even if runHeartbeat has returned early
		cancel()
	}
	return nil
}

// announceAndServe connects to the booter, announces this machine as waiting for approval, and runs
// the scripts that the booter sends, until a setup or a step requests a reboot.
func announceAndServe(ctx context.Context, e *env, args agent.Args, f inventory.Facts) error {
	machine := e.linuxMachine()
	private, public, err := setup.GenerateKey()
	if err != nil {
		return err
	}
	if err := saveBootKey(machine, private); err != nil {
		return fmt.Errorf("saving this boot's key: %w", err)
	}

	f.PublicKey = setup.EncodePublicKey(public)
	f.ZFS = machine.ZFS()
	f.InstallArch = runtime.GOARCH
	f.X86Level = hardware.ReadX86Level(machine.Proc)
	f.InstallMirror = mdraid.CanCreate()
	f.Capability = api.Capability
	f.LocalBoot = machine.LocalBoot.SupportsLocalBoot()
	if f.Disks, err = machine.Disks(); err != nil {
		e.logf("cannot read the disks' contents, announcing only their sizes: %v", err)
		if f.Disks, err = hardware.ReadAllDisks(machine.Sys, machine.Proc, machine.Dev); err != nil {
			return err
		}
	}
	f.Revisions = machine.Revisions(f.Disks)
	neighbors := machine.WatchNeighbors(ctx)
	// Bring up the unused NICs, so that the switches announce themselves on them. Do it in the
	// background, because some drivers take seconds. That disables ARP and IPv6 on them until the next
	// boot, so leave them alone on a node, which may yet find its pool and use them.
	if args.Mode != string(agent.RoleNode) {
		go machine.RaiseIdleNICs(neighbors.Annotate(f.Revisions.NICs))
	}
	burnIn := burnjob.NewRunner(ctx, e.netbootBurnInTools(args), e.logLimited)
	defer burnIn.Stop()
	steps := e.newStepRunner(ctx, args, f.PublicKey, burnIn)

	announced := false
	var bus *busclient.Agent
	bus = &busclient.Agent{
		Options: busclient.Options{
			Addr:      args.BusAddr,
			User:      args.BusUser,
			Password:  args.BusPassword,
			UUID:      f.UUID,
			MAC:       args.MAC,
			LocalAddr: &net.TCPAddr{IP: args.Address.Addr().AsSlice()},
		},
		Log: machine.Log,
		Sysinfo: func(context.Context) (json.RawMessage, error) {
			if !announced {
				e.logf("announced as %s at %s", f.UUID, args.BusAddr)
				e.logf("waiting for approval before changing anything; run: muster machine approve %s", displayName(f))
				announced = true
			}
			f.Disks = machine.RelistDisks(f.Disks) // if the disks have changed, the control plane asks for a new scan of their contents
			if isOutdated := steps.Describe(&f); isOutdated {
				f.Revisions = machine.Revisions(f.Disks)
			}
			f.Revisions.NICs = neighbors.Annotate(f.Revisions.NICs)
			machine.UpdateLinkSpeeds(f.Revisions.NICs)
			if !f.StepIsRunning { // a step may be flashing the BMC through the same interface
				f.BMC = machine.BMC.Describe(neighbors.Changed)
			}
			return f.Sysinfo(), nil
		},
		SysinfoChanged: neighbors.Changed,
		Handle: func(ctx context.Context, m busclient.Message) busclient.Reply {
			if reply, isAnswered := steps.Handle(m); isAnswered {
				return reply
			}
			ctx, stopWatching := watchSetupDisks(ctx, machine.System, m)
			defer stopWatching()
			return runScript(ctx, e.out, m, func(p setup.Progress) error { return bus.Progress(m.ID, p) })
		},
	}
	if err := bus.Run(ctx); !errors.Is(err, busclient.ErrReboot) {
		return ignoreIfCanceled(ctx, err)
	}
	e.logf("restarting")
	return linux.Reboot()
}

// displayName returns the name by which an operator refers to this machine.
func displayName(f inventory.Facts) string { return cmp.Or(f.Serial, f.UUID) }

// saveBootKey stores the private key generated for this boot where only root can read
// it, until the next boot.
func saveBootKey(m *linux.Machine, private []byte) error {
	if err := os.MkdirAll(m.Run, 0o700); err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(m.Run, keyFile), private, 0o600)
}

// runScript runs a script that the booter has sent, as the stock SmartOS agent does: from a
// file, with only the message's environment. The output of a setup is also shown on the
// console. If ctx ends because a disk hangs, the reply reports that as the setup's failure.
func runScript(ctx context.Context, console io.Writer, m busclient.Message, report func(setup.Progress) error) busclient.Reply {
	failed := func(err error) busclient.Reply {
		return busclient.Reply{ExitStatus: 1, Stderr: "muster-host: cannot run the script: " + err.Error() + "\n"}
	}
	dir, err := os.MkdirTemp("", "ur-")
	if err != nil {
		return failed(err)
	}
	defer os.RemoveAll(dir)
	file := filepath.Join(dir, "script")
	if err := os.WriteFile(file, []byte(m.Script), 0o700); err != nil {
		return failed(err)
	}
	cmd := tool.Command(ctx, []string{file}, nil)
	cmd.Env = nil // the agent's own, unless the message has one
	if m.Env != nil {
		cmd.Env = []string{}
		for k, v := range m.Env {
			cmd.Env = append(cmd.Env, k+"="+v)
		}
	}
	stdout, stderr := &tailBuffer{limit: busclient.MaxOutput}, &tailBuffer{limit: busclient.MaxOutput}
	cmd.Stdout, cmd.Stderr = stdout, stderr
	if m.Script == setup.Script {
		cmd.Stdout = io.MultiWriter(stdout, &consoleWriter{to: console})
		cmd.Stderr = io.MultiWriter(stderr, &consoleWriter{to: console})
	}
	if progress := startProgress(m, report); progress != nil {
		cmd.Stdout = io.MultiWriter(cmd.Stdout, progress.newWriter())
		cmd.Stderr = io.MultiWriter(cmd.Stderr, progress.newWriter())
		defer progress.flush()
	}
	err = cmd.Run()

	reply := busclient.Reply{Stdout: stdout.String(), Stderr: stderr.String()}
	var exit *exec.ExitError
	switch cause := context.Cause(ctx); {
	case err != nil && errors.Is(cause, stall.ErrNoAnswer):
		line := setup.FailureLine(cause.Error())
		fmt.Fprintln(console, line)
		reply.ExitStatus = 1
		reply.Stdout += "\n" + line + "\n"
	case errors.As(err, &exit) && exit.ExitCode() >= 0:
		reply.ExitStatus = exit.ExitCode()
	case err != nil && !errors.Is(err, exec.ErrWaitDelay):
		reply.ExitStatus = 1
		reply.Stderr += "muster-host: " + err.Error() + "\n"
	}
	return reply
}

// A tailBuffer keeps the end of its input. Whenever it holds more than 2*limit bytes, it drops all but
// the last limit bytes.
type tailBuffer struct {
	b     bytes.Buffer
	limit int
}

func (t *tailBuffer) Write(p []byte) (int, error) {
	t.b.Write(p)
	if t.b.Len() > 2*t.limit {
		t.b.Next(t.b.Len() - t.limit)
	}
	return len(p), nil
}

func (t *tailBuffer) String() string { return t.b.String() }

// A consoleWriter writes complete lines to the console, except a setup's final result
// line (the sentinel), which contains the secret proof that the setup succeeded.
type consoleWriter struct {
	to   io.Writer
	line []byte
}

func (s *consoleWriter) Write(p []byte) (int, error) {
	s.line = append(s.line, p...)
	for {
		i := bytes.IndexByte(s.line, '\n')
		if i < 0 {
			const maxLineLength = 64 << 10
			if len(s.line) > maxLineLength {
				s.line = nil
			}
			return len(p), nil
		}
		if _, _, secret := setup.ParseSentinel(string(s.line[:i])); !secret {
			s.to.Write(s.line[:i+1])
		}
		s.line = append([]byte(nil), s.line[i+1:]...)
	}
}
