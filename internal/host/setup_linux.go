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

// keyFile holds this boot's private key, in memory, for the setup that the
// announcing process starts.
const keyFile = "key"

// lockFile is locked while a setup runs.
const lockFile = "setup.lock"

// doSetup does what the environment describes. The last line on standard output
// is the outcome; the exit status is for the agent, which restarts the machine.
func doSetup(_ context.Context, e *env) error {
	r := trySetup(e)
	fmt.Fprintln(e.out, r.Line)
	return status(r.Exit)
}

func trySetup(e *env) agent.Result {
	m := e.linux()
	vars := map[string]string{}
	for _, v := range os.Environ() {
		if k, value, _ := strings.Cut(v, "="); strings.HasPrefix(k, "MUSTER_") {
			vars[k] = value
		}
	}
	o, err := setup.ParseOrder(vars)
	if err != nil {
		return agent.Failed(fmt.Errorf("the order cannot be read: %w", err))
	}
	// The bus may bring another order while this one is at work, and two at
	// once would build on each other's disks.
	alone, err := only(filepath.Join(m.Run, lockFile))
	if err != nil {
		return agent.Failed(err)
	}
	defer alone.Close()
	if _, err := m.Facts(); err != nil {
		return agent.Failed(err)
	}
	if m.Key, err = os.ReadFile(filepath.Join(m.Run, keyFile)); err != nil {
		return agent.Failed(fmt.Errorf("this boot's key: %w", err))
	}
	r := agent.Setup(o, m, func(p agent.Progress) { e.say("%s", setup.StepLine(p.Step, p.Of, p.Name, p.Text)) })
	if r.OK {
		e.say("setup is complete; the machine restarts")
	}
	return r
}

// only locks a file until it is closed or this process ends, however it ends.
func only(name string) (*flock.Lock, error) {
	if err := os.MkdirAll(filepath.Dir(name), 0o700); err != nil {
		return nil, fmt.Errorf("locking setups: %w", err)
	}
	f, err := os.OpenFile(name, os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return nil, fmt.Errorf("locking setups: %w", err)
	}
	l, err := flock.Take(f)
	if errors.Is(err, flock.ErrHeld) {
		err = errors.New("another setup runs on this machine: wait for its end, or restart the machine, and approve again")
	}
	return l, err
}
