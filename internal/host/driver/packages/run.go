package packages

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"muster.internal/internal/host/proxy"
	"muster.internal/internal/host/tool"
	"muster.internal/internal/sys/ctxtime"
)

// CancelWith makes the driver give up when ctx ends, and returns the driver. That ends a wait for the
// package manager's lock, a refresh of the index and a download, and no further command starts. A command
// that has begun to change packages always runs to its end, and its result counts.
func (p *Driver) CancelWith(ctx context.Context) *Driver {
	p.canceled = ctx
	return p
}

// always and never are values for the argument mayInterrupt of runWithin.
func always() bool { return true }
func never() bool  { return false }

// run runs a command of the package manager that is safe to interrupt.
func (p *Driver) run(m *manager, command []string) (string, error) {
	return p.runWithin(p.timeoutFor(1), m, command, always)
}

// runToEnd runs a command that changes the package manager's database.
func (p *Driver) runToEnd(m *manager, command []string) (string, error) {
	return p.runWithin(p.timeoutFor(1), m, command, never)
}

// timeoutFor returns the time limit of a command that changes the given number of packages.
func (p *Driver) timeoutFor(count int) time.Duration {
	return min(time.Duration(count)*cmp.Or(p.timeout, installTimeout), patchTimeout)
}

// runInstall runs a command of dnf, pacman or apk that installs the given number of packages. If the driver
// can be canceled, it first downloads the packages with a command that is safe to interrupt.
func (p *Driver) runInstall(m *manager, command []string, count int) (string, error) {
	if p.canceled != nil && m.downloadOnly != "" {
		out, err := p.runWithin(p.timeoutFor(count), m, slices.Concat(command, []string{m.downloadOnly}), always)
		if err != nil {
			return out, err
		}
	}
	return p.runWithin(p.timeoutFor(count), m, command, never)
}

// runApt runs an apt-get command that changes the given number of packages. The command can be interrupted
// until apt starts dpkg. A separate command for the download would have to load the package lists again.
func (p *Driver) runApt(m *manager, command []string, count int) (string, error) {
	if p.canceled == nil {
		return p.runWithin(p.timeoutFor(count), m, command, never)
	}
	// apt must create a file in an empty directory before it starts dpkg, and the driver must remove that
	// directory before it interrupts apt. Only one of the two can succeed.
	gate, err := os.MkdirTemp(filepath.Join(p.root, "run"), "muster-host-apt")
	if err != nil {
		return p.runWithin(p.timeoutFor(count), m, command, never) // a full /run must not prevent the change
	}
	defer os.RemoveAll(gate)
	hook := fmt.Sprintf("DPkg::Pre-Invoke::=touch '%s/started'", gate)
	mayInterrupt := func() bool { return os.Remove(gate) == nil }
	return p.runWithin(p.timeoutFor(count), m, slices.Concat(command, []string{"-o", hook}), mayInterrupt)
}

// runWithin runs a command, retrying while another process holds the package manager's lock, and kills it after
// the given time. If the driver is canceled meanwhile, mayInterrupt decides whether the command is interrupted.
func (p *Driver) runWithin(timeout time.Duration, m *manager, command []string, mayInterrupt func() bool) (string, error) {
	via, err := proxy.Load()
	if err != nil {
		return "", err
	}
	canceled := cmp.Or(p.canceled, context.Background())
	if err := canceled.Err(); err != nil {
		return "", err
	}
	ctx, stop := context.WithCancelCause(cmp.Or(p.background, p.abandoned, context.Background()))
	defer stop(nil)
	stopWatching := context.AfterFunc(canceled, func() {
		if mayInterrupt() {
			stop(tool.ErrInterrupt) // pacman would leave its lock file behind if it were killed
		}
	})
	defer stopWatching()

	until, hasWaited := time.Now().Add(p.wait), false
	defer func() {
		if hasWaited {
			p.supervisor.waitFor("")
		}
	}()
	for {
		// Keep the whole output. If part of a simulation were dropped, a removal could go unnoticed.
		buffer := &tool.Tail{Limit: 16 << 20}
		err := tool.RunDetached(ctx, buffer, command, timeout, slices.Concat(p.environment, m.environment, via.Environment()))
		out := via.Redact(buffer.String())
		if err == nil || !m.locked.matches(out) {
			return out, err
		}
		if err := canceled.Err(); err != nil {
			return out, err
		}
		p.noteLocked(m)
		hasWaited = true
		if time.Now().After(until) {
			return out, fmt.Errorf("%w by %s; gave up after %v", errLocked, lockHolder(p.root, m.locks), p.wait)
		}
		if err := ctxtime.Sleep(canceled, lockRetryDelay); err != nil {
			return out, err
		}
	}
}
