package host

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/initrd"
	"muster.internal/internal/sys/ctxtime"
)

// rescueInterval is how often a machine in rescue mode fetches the SSH keys, and retries a
// step that failed.
const rescueInterval = 10 * time.Second

// A rescue offers shells on a machine's consoles and over SSH. It never writes to a disk.
type rescue struct {
	env      // its output goes to every console
	args     agent.Args
	identity string       // the name by which an operator recognizes the machine
	status   atomic.Value // string: the latest message about the tools and SSH
}

// runRescue runs a machine in rescue mode until ctx ends. It starts the console shells before the
// network, because they must work even if the network does not.
func runRescue(ctx context.Context, e *env, args agent.Args, cmdline string) error {
	r := &rescue{
		env:      env{args: e.args, in: e.in, out: e.out, err: e.err, machine: e.machine, output: e.output},
		args:     args,
		identity: args.MAC,
	}
	r.status.Store("starting the network")
	identifyErr := r.identify()
	m := e.linuxMachine()
	consoles := initrd.AllConsoles(m.Sys, cmdline)
	r.out = consoles
	for _, c := range consoles {
		// Opening a serial console sets its speed, which must happen before the first message.
		if tty, err := c.Open(); err == nil {
			tty.Close()
		}
		go r.serveConsole(ctx, c)
	}
	r.logf("rescue: this is %s; no pool was imported, nothing was started; press Enter for a shell", r.identity)
	if identifyErr != nil {
		r.logf("rescue: cannot identify this machine: %v", identifyErr)
	}
	for _, warning := range inventory.MissingDrivers(m.ControllersWithoutDriver()) {
		r.logf("%s", warning)
	}
	if err := r.start(ctx); err != nil && ctx.Err() == nil {
		r.reportFailure(err)
	}
	<-ctx.Done()
	return nil
}

// identify determines the machine's name and sets the hostname, so that an operator can tell that this is
// the right machine. It also sets the host ID that ZFS expects when the operator imports the pool.
func (r *rescue) identify() error {
	m := r.linuxMachine()
	m.UUID = r.args.UUID
	f, err := m.Facts()
	if err != nil {
		return err
	}
	r.identity = displayName(f)
	hostname := "rescue-" + r.identity
	if !api.ValidHostname(hostname) {
		hostname = "rescue"
	}
	return errors.Join(m.SetHostname(hostname), initrd.WriteHostID(f.UUID))
}

// start brings up the network, loads the tools and starts SSH.
func (r *rescue) start(ctx context.Context) error {
	if err := r.retry(ctx, func() error { return r.startNetwork(ctx, r.args) }); err != nil {
		return err
	}
	if r.args.Root == "" {
		return errors.New("this image has no root file system; build one without --initrd-only")
	}
	r.report("loading the repair tools into memory")
	keys := r.linuxMachine().SSHKeysFile()
	if err := r.retry(ctx, func() error { return initrd.LoadRescueTools(ctx, r.args, keys) }); err != nil {
		// r.retry fails only if memory has run out, or if ctx has ended. In the second case the caller
		// ignores this error.
		return fmt.Errorf("the image's root file system does not fit in this machine's memory: %w", err)
	}
	if err := initrd.StartRescueUdev(ctx); err != nil {
		r.logf("rescue: lsblk may show disks as empty, so use blkid: %v", err)
	}
	key, err := initrd.RescueHostKey()
	if err != nil {
		return err
	}
	fingerprint, _ := api.DescribeSSHKey(key)
	go r.runSSHD(ctx)
	go r.followKeys(ctx, fingerprint)
	return nil
}

// retry calls the function step until it succeeds or ctx ends. It also gives up on ENOSPC, which means that
// memory has run out, because the rescue system's files are kept in memory.
func (r *rescue) retry(ctx context.Context, step func() error) error {
	for {
		err := step()
		if err == nil || errors.Is(err, unix.ENOSPC) {
			return err
		}
		r.reportFailure(fmt.Errorf("%w; retrying", err))
		if err := ctxtime.Sleep(ctx, rescueInterval); err != nil {
			return err
		}
	}
}

func (r *rescue) reportFailure(err error) {
	r.report("only the initrd's shell is available, without repair tools or SSH: %v", err)
}

// runSSHD runs the SSH server, and restarts it whenever it exits, until ctx ends.
func (r *rescue) runSSHD(ctx context.Context) {
	for ctx.Err() == nil {
		err := initrd.RunRescueSSHD(ctx)
		r.logf("rescue: sshd exited; restarting it: %v", err)
		ctxtime.Sleep(ctx, rescueInterval)
	}
}

// followKeys periodically fetches the authorized SSH keys from the booter and installs them. It also
// keeps the status message about SSH access up to date. While the booter is unreachable, the keys stay
// as they are. fingerprint is that of the host key.
func (r *rescue) followKeys(ctx context.Context, fingerprint string) {
	m := r.linuxMachine()
	for ctx.Err() == nil {
		access := "ssh root@" + r.args.Address.Addr().String()
		if len(m.SSHKeys()) == 0 {
			access = "for SSH, add a key with muster boot policy set --ssh-key FILE"
		}
		r.report("the repair tools are ready; %s\nmuster-host: rescue: SSH host key: ED25519 %s", access, fingerprint)
		ctxtime.Sleep(ctx, rescueInterval)
		if reply, err := askBooter(ctx, r.args); err == nil {
			if err := m.SetSSHKeys(reply.keys); err != nil {
				r.logf("rescue: %v", err)
			}
		}
	}
}

// report sets the status, and prints it if it has changed.
func (r *rescue) report(format string, args ...any) {
	if text := fmt.Sprintf(format, args...); r.status.Swap(text) != text {
		r.logf("rescue: %s", text)
	}
}

// serveConsole runs one shell after another on a console.
func (r *rescue) serveConsole(ctx context.Context, c initrd.Console) {
	prompt := "" // runRescue prints the first one
	for ctx.Err() == nil {
		if err := r.runShell(ctx, c, prompt); err != nil {
			ctxtime.Sleep(ctx, time.Second)
		}
		prompt = "muster-host: rescue: press Enter for a shell\n"
	}
}

// runShell waits for Enter and then runs a shell. It repeats the status first, because an
// operator who connects late has missed the messages.
func (r *rescue) runShell(ctx context.Context, c initrd.Console, prompt string) error {
	tty, err := c.Open()
	if err != nil {
		return err
	}
	defer tty.Close()
	// The prompt appears only once the console is open, because a closed serial port drops what is typed.
	io.WriteString(tty, prompt)
	if _, err := bufio.NewReader(tty).ReadString('\n'); err != nil {
		return err
	}
	fmt.Fprintf(tty, "muster-host: rescue: this is %s\nmuster-host: rescue: %s\n", r.identity, r.status.Load())
	if r.args.Root != "" && !initrd.RescueToolsLoaded() {
		fmt.Fprintln(tty, "muster-host: rescue: once the repair tools are ready, exit this shell to get one that has them")
	}
	shell := initrd.RescueShell(ctx, c, tty)
	if err := shell.Start(); err != nil {
		fmt.Fprintf(tty, "muster-host: rescue: cannot start a shell: %v\n", err)
		return err
	}
	shell.Wait() // the exit status is ignored, because it is only that of the operator's last command
	return nil
}
