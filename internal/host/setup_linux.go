package host

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"muster.internal/internal/host/agent"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sys/flock"
)

// keyFile is the in-memory file that passes this boot's private key from the announcing
// process to the setup process.
const keyFile = "key"

// lockFile is locked while a setup runs.
const lockFile = "setup.lock"

// setupCommand runs the disk setup described by the environment. The last line of
// standard output is the outcome. The exit status tells the boot bus client whether to
// reboot.
func setupCommand(_ context.Context, e *env) error {
	r := trySetup(e)
	fmt.Fprintln(e.out, r.Line)
	return exitStatus(r.Exit)
}

// trySetup reads the setup order from the MUSTER_* environment variables, and carries it out.
func trySetup(e *env) agent.Result {
	m := e.linuxMachine()
	vars := map[string]string{}
	for _, v := range os.Environ() {
		if k, value, _ := strings.Cut(v, "="); strings.HasPrefix(k, "MUSTER_") {
			vars[k] = value
		}
	}
	order, err := setup.ParseOrder(vars)
	if err != nil {
		return agent.Failed(fmt.Errorf("cannot read the setup order: %w", err))
	}
	// The boot bus may deliver a second setup order during a setup, and the two would
	// overwrite each other's disks.
	lock, err := lockSetup(filepath.Join(m.Run, lockFile))
	if err != nil {
		return agent.Failed(err)
	}
	defer lock.Close()
	if _, err := m.Facts(); err != nil {
		return agent.Failed(err)
	}
	if m.Key, err = os.ReadFile(filepath.Join(m.Run, keyFile)); err != nil {
		return agent.Failed(fmt.Errorf("this boot's key: %w", err))
	}
	logStep := func(p agent.Progress) { e.logf("%s", setup.StepLine(p.Step, p.Of, p.Name, p.Text)) }
	r := agent.Setup(order, imageInstaller{m, e}, logStep)
	if r.OK {
		e.logf("setup is complete; rebooting")
	}
	return r
}

// lockSetup locks a file until it is closed or the process exits.
func lockSetup(name string) (*flock.Lock, error) {
	if err := os.MkdirAll(filepath.Dir(name), 0o700); err != nil {
		return nil, fmt.Errorf("taking the setup lock: %w", err)
	}
	f, err := os.OpenFile(name, os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return nil, fmt.Errorf("taking the setup lock: %w", err)
	}
	l, err := flock.Take(f)
	if errors.Is(err, flock.ErrHeld) {
		err = errors.New("another setup is running on this machine; wait for it to finish or reboot the machine, then approve again")
	}
	return l, err
}
