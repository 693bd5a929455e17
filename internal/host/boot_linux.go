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
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/busclient"
	"muster.internal/internal/host/linux"
	"muster.internal/internal/proto/setup"
)

// runInit runs as PID 1. It prepares the machine and supervises the agent. Once the
// agent has mounted the node's root file system, it executes that root's init.
func initrd() error {
	if err := linux.PrepareInitrd(); err != nil {
		return err
	}
	say := func(s string) { fmt.Println("muster-host: " + s) }
	say("userland")
	failed, err := linux.LoadModules("/modules.list")
	if err != nil {
		say("cannot read the list of kernel modules: " + err.Error())
	}
	for _, f := range failed {
		say("cannot load kernel module " + f)
	}
	if err := linux.Supervise([]string{"/proc/self/exe", "run", "--boot"}, int(exitRootReady), say); err != nil {
		return err
	}
	return linux.SwitchRoot()
}

// runNetbooted determines the role of a netbooted machine and runs it.
func started(ctx context.Context, e *env) error {
	m := e.linux()
	line, err := os.ReadFile("/proc/cmdline")
	if err != nil {
		return err
	}
	args, err := agent.ParseArgs(string(line))
	if err != nil {
		return err
	}
	if off := time.Since(args.Time); off < -2*time.Second || off > time.Minute {
		if err := m.SetClock(args.Time); err != nil {
			return err
		}
	}
	nic, err := m.NetworkUp(ctx, args.MAC, args.Address, args.Gateway)
	if err != nil {
		return err
	}
	e.say("network up: %s on %s (%s)", args.Address, nic, args.MAC)
	m.UUID = args.UUID // if empty, the firmware's UUID is used
	f, err := m.Facts()
	if err != nil {
		return err
	}
	f.AdminMAC, f.AdminIP, f.Version = args.MAC, args.Address.Addr().String(), api.Build
	if err := linux.WriteHostID(f.UUID); err != nil {
		return err
	}
	if args.Mode == string(agent.RoleRescue) {
		return rescue(ctx, e)
	}
	b, cred := agent.Start(args.Mode, f.UUID, m)
	e.say("this machine (%s) starts as %s: %s", f.UUID, b.Role, b.Reason)
	if b.Role == agent.RoleNode {
		e.say("pool imported")
		password := e.rootPassword(ctx, args.Once)
		m.UUID = cred.ServerUUID // the firmware may report it in the other byte order
		if err := m.SetHostname(cmp.Or(cred.Hostname, f.Hostname)); err != nil {
			e.say("%v", err)
		}
		if args.Root != "" {
			return rooted(ctx, e, b.Pool, args, password, cred)
		}
		// In enroll mode, the machine announces itself again if its credential is
		// rejected.
		err := live(ctx, e, cred, args.Mode == string(agent.RoleEnroll))
		if !errors.Is(err, agent.ErrRefused) {
			return ended(ctx, err)
		}
		e.say("%v; leaving the machine unchanged and announcing it for a new approval", err)
		if err := m.Release(b.Pool); err != nil {
			return err
		}
	}
	return enroll(ctx, e, args, f)
}

// rootRetryInterval is how long a node runs from its initrd before retrying its root
// file system.
const rootAgain = 2 * time.Minute

// enterRootWithRetry mounts the root file system of a node whose image has one. Until
// that succeeds, the node stays in the initrd and sends heartbeats with its own key.
func rooted(ctx context.Context, e *env, pool agent.Pool, args agent.Args, password string, c setup.Credential) error {
	m := e.linux()
	say := func(s string) { e.say("%s", s) }
	for ctx.Err() == nil {
		dir, err := m.OpenRoot(ctx, pool, args.Root, args.RootSum, say)
		if err == nil {
			err = m.EnterRoot(dir, args, password, say)
		}
		if err == nil {
			e.say("root file system %.12s is mounted; starting its init", args.RootSum)
			return exitRootReady
		}
		e.say("staying in the initrd and retrying in %s: the root file system is unavailable: %v", rootAgain, err)
		part, cancel := context.WithTimeout(ctx, rootAgain)
		err = live(part, e, c, false)
		cancel()
		if part.Err() == nil {
			return err
		}
	}
	return nil
}

// runRescue runs a shell on the console without touching the disks.
func rescue(ctx context.Context, e *env) error {
	e.say("rescue: no pool was imported, nothing was started; a shell is on the console")
	for ctx.Err() == nil {
		sh := exec.CommandContext(ctx, "/bin/sh")
		sh.Stdin, sh.Stdout, sh.Stderr = os.Stdin, os.Stdout, os.Stderr
		sh.Run()
		pause(ctx, time.Second)
	}
	return nil
}

// announceAndServe announces this machine on the boot bus and runs the scripts it
// receives, until a setup requests a reboot.
func enroll(ctx context.Context, e *env, args agent.Args, f inventory.Facts) error {
	machine := e.linux()
	private, public, err := setup.GenerateKey()
	if err != nil {
		return err
	}
	if err := keep(machine, private); err != nil {
		return fmt.Errorf("saving this boot's key: %w", err)
	}
	f.PublicKey = setup.EncodePublicKey(public)
	if f.Disks, err = machine.Disks(); err != nil {
		e.say("cannot read the disks' contents, announcing only their sizes: %v", err)
		if f.Disks, err = linux.ReadDisks(machine.Sys, machine.Proc, machine.Dev); err != nil {
			return err
		}
	}
	f.Revisions = machine.Revisions(f.Disks)
	said := false
	var agent *busclient.Agent
	agent = &busclient.Agent{
		Options: busclient.Options{Addr: args.BusAddr, User: args.BusUser, Password: args.BusPassword, UUID: f.UUID, MAC: args.MAC,
			LocalAddr: &net.TCPAddr{IP: args.Address.Addr().AsSlice()}},
		Log: machine.Log,
		Sysinfo: func(context.Context) (json.RawMessage, error) {
			if !said {
				e.say("announced as %s at %s", f.UUID, args.BusAddr)
				e.say("waiting for approval before changing anything; run: muster registration approve-setup %s", named(f))
				said = true
			}
			return f.Sysinfo(), nil
		},
		Handle: func(ctx context.Context, m busclient.Message) busclient.Reply {
			return runScript(ctx, e.out, m, func(p setup.Progress) error { return agent.Progress(m.ID, p) })
		},
	}
	if err := agent.Run(ctx); !errors.Is(err, busclient.ErrReboot) {
		return ended(ctx, err)
	}
	e.say("restarting")
	return linux.Reboot()
}

// displayName returns the name by which an operator refers to this machine.
func named(f inventory.Facts) string {
	if f.Serial != "" {
		return f.Serial
	}
	return f.UUID
}

// saveBootKey stores the private key where only root can read it, until the next boot.
func keep(m *linux.Machine, private []byte) error {
	if err := os.MkdirAll(m.Run, 0o700); err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(m.Run, keyFile), private, 0o600)
}

// runScript runs a script from the boot bus as the stock SmartOS agent does: from a
// file, with only the message's environment. The output of a setup is also shown on the
// console.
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
	cmd := exec.CommandContext(ctx, file)
	if m.Env != nil {
		cmd.Env = []string{}
		for k, v := range m.Env {
			cmd.Env = append(cmd.Env, k+"="+v)
		}
	}
	out, bad := &tail{limit: busclient.MaxOutput}, &tail{limit: busclient.MaxOutput}
	cmd.Stdout, cmd.Stderr = out, bad
	if m.Script == setup.Script {
		cmd.Stdout, cmd.Stderr = io.MultiWriter(out, &shown{to: console}), io.MultiWriter(bad, &shown{to: console})
	}
	if t := tell(m, report); t != nil {
		cmd.Stdout, cmd.Stderr = io.MultiWriter(cmd.Stdout, t.writer()), io.MultiWriter(cmd.Stderr, t.writer())
		defer t.end()
	}
	// A background process may keep the pipes open.
	cmd.WaitDelay = 5 * time.Second
	err = cmd.Run()
	var exit *exec.ExitError
	switch {
	case errors.As(err, &exit) && exit.ExitCode() >= 0:
		return busclient.Reply{ExitStatus: exit.ExitCode(), Stdout: out.String(), Stderr: bad.String()}
	case err != nil && !errors.Is(err, exec.ErrWaitDelay):
		return busclient.Reply{ExitStatus: 1, Stdout: out.String(), Stderr: bad.String() + "muster-host: " + err.Error() + "\n"}
	}
	return busclient.Reply{Stdout: out.String(), Stderr: bad.String()}
}

// A tailBuffer keeps the end of its input, at most twice limit bytes.
type tail struct {
	b     bytes.Buffer
	limit int
}

func (t *tail) Write(p []byte) (int, error) {
	t.b.Write(p)
	if over := t.b.Len() - 2*t.limit; over > 0 {
		t.b.Next(t.b.Len() - t.limit)
	}
	return len(p), nil
}

func (t *tail) String() string { return t.b.String() }

// A consoleWriter writes complete lines to the console, except sentinel lines, which
// contain the secret setup proof.
type shown struct {
	to   io.Writer
	line []byte
}

func (s *shown) Write(p []byte) (int, error) {
	s.line = append(s.line, p...)
	for {
		i := bytes.IndexByte(s.line, '\n')
		if i < 0 {
			if len(s.line) > 64<<10 {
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
