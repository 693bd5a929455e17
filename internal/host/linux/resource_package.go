package linux

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
)

const (
	// lockWait is how long to wait for another run of the package manager.
	lockWait       = 2 * time.Minute
	lockRetryDelay = 2 * time.Second
	// installTimeout is the time limit for one package, including its download.
	installTimeout = 30 * time.Minute
)

// packageDriver manages package resources. It caches the installed packages until the
// next change. It refreshes the package lists at most once per apply, and only if a
// declared package is not in them.
type packageDriver struct {
	name        string // package manager name; empty until first use
	root        string
	environment []string
	wait        time.Duration
	installed   map[string]string
	refreshed   bool
	refreshErr  error // why the refresh failed, if it did
}

func newPackageDriver() *packageDriver { return &packageDriver{root: "/", wait: lockWait} }

func (p *packageDriver) findManager() (*manager, error) {
	if p.name == "" {
		p.name = New(slog.New(slog.DiscardHandler)).Profile().PackageManager
	}
	m := managers[p.name]
	if m == nil {
		return nil, errors.New("this machine has no supported package manager (apt, dnf, pacman or apk)")
	}
	return m, nil
}

// read returns the installed version of a package, or nil if it is not installed.
func (p *packageDriver) read(name string) (resource.State, error) {
	m, err := p.findManager()
	if err != nil {
		return nil, err
	}
	if p.installed == nil {
		if p.installed, err = m.list(p.root); err != nil {
			return nil, fmt.Errorf("cannot list the packages installed by %s: %w", p.name, err)
		}
	}
	version, ok := p.installed[name]
	if !ok {
		return nil, nil
	}
	return resource.State{resource.FieldType: "installed", resource.FieldVersion: version}, nil
}

// install installs, upgrades or downgrades a package. It handles stale package lists,
// an interrupted earlier run, and a lock held by another process.
func (p *packageDriver) install(want *resource.Package) error {
	m, err := p.findManager()
	if err != nil {
		return err
	}
	p.installed = nil
	command := m.install(want.Name, want.Version)
	out, err := p.tryInstall(m, want)
	if err != nil && m.broken.matches(out) {
		if out, err := p.run(m, m.repair); err != nil {
			return withOutput(fmt.Errorf("an earlier run was interrupted, and %s could not complete it: %w", strings.Join(m.repair, " "), err), out)
		}
		out, err = p.tryInstall(m, want)
	}
	if err != nil && m.unknown.matches(out) && !p.refreshed {
		// Retry even after a failure: the repository that failed may not be the one needed.
		p.refreshed, p.refreshErr = true, p.refreshIndex(m)
		out, err = p.tryInstall(m, want)
	}
	if err != nil && m.unknown.matches(out) && p.refreshErr != nil {
		return fmt.Errorf("cannot install %s: refreshing the package index failed; check the node's gateway, resolver and mirror: %w", joinVersion(want.Name, " ", want.Version), p.refreshErr)
	}
	if err != nil {
		return withOutput(fmt.Errorf("%s: %w", command[0], err), out)
	}
	if current, err := p.read(want.Name); err == nil && current == nil {
		return fmt.Errorf("%s succeeded, but no package named %s is installed; if this is a virtual package, declare one that provides it", command[0], want.Name)
	}
	return nil
}

// tryInstall runs the install command and returns its output. If the package
// conflicts with installed ones, it removes them only if want.Replaces names them all.
func (p *packageDriver) tryInstall(m *manager, want *resource.Package) (string, error) {
	out, err := p.run(m, m.install(want.Name, want.Version))
	if err != nil && m.replace == nil && len(want.Replaces) > 0 {
		return out, fmt.Errorf(`%w ("replaces" works with apt only)`, err)
	}
	if err == nil || !m.conflict.matches(out) {
		return out, err
	}
	// Keep the whole output: a removal that was cut off would go unchecked.
	plan := &tailBuffer{limit: 16 << 20}
	if err := runTo(plan, m.replace(want.Name, want.Version, true), installTimeout, slices.Concat(p.environment, m.environment)); err != nil {
		return plan.String(), err
	}
	removals := m.removals(plan.String())
	if len(removals) == 0 {
		return out, err
	}
	forbidden := slices.DeleteFunc(removals, func(name string) bool { return slices.Contains(want.Replaces, name) })
	if len(forbidden) > 0 {
		return "", fmt.Errorf(`installing %s would remove %s; to allow that, declare it with "replaces: [%s]"`,
			want.Name, strings.Join(forbidden, ", "), strings.Join(slices.Concat(want.Replaces, forbidden), ", "))
	}
	return p.run(m, m.replace(want.Name, want.Version, false))
}

// refreshIndex downloads the package index. It returns an error if any repository
// could not be read.
func (p *packageDriver) refreshIndex(m *manager) error {
	out, err := p.run(m, m.refresh)
	for line := range strings.Lines(out) {
		if m.fetchFailed.matches(line) {
			return withOutput(errors.New(m.refresh[0]), line)
		}
	}
	return withOutput(err, out)
}

// run runs one package manager command, retrying while another process holds the lock.
func (p *packageDriver) run(m *manager, command []string) (string, error) {
	until := time.Now().Add(p.wait)
	for {
		out, err := runBounded(command, installTimeout, append(p.environment, m.environment...))
		if err == nil || !m.locked.matches(out) {
			return out, err
		}
		if time.Now().After(until) {
			return out, fmt.Errorf("the package manager is locked by %s; gave up after %v: %w", lockHolder(p.root, m.locks), p.wait, err)
		}
		time.Sleep(lockRetryDelay)
	}
}

// lockHolder describes the process that holds one of the lock files, found from the
// lock itself or from the process ID in the file.
func lockHolder(root string, locks []string) string {
	left := ""
	for _, name := range locks {
		name = filepath.Join(root, name)
		f, err := os.Open(name)
		if err != nil {
			continue
		}
		lock := unix.Flock_t{Type: unix.F_WRLCK}
		err = unix.FcntlFlock(f.Fd(), unix.F_GETLK, &lock)
		b := make([]byte, 16)
		n, _ := f.Read(b)
		f.Close()
		if pid, e := strconv.Atoi(strings.TrimSpace(string(b[:n]))); e == nil && (err != nil || lock.Type == unix.F_UNLCK) {
			lock.Type, lock.Pid = unix.F_WRLCK, int32(pid)
		}
		if lock.Type == unix.F_UNLCK {
			left = name
			continue
		}
		if comm, err := os.ReadFile(fmt.Sprintf("/proc/%d/comm", lock.Pid)); err == nil {
			return fmt.Sprintf("process %d (%s)", lock.Pid, strings.TrimSpace(string(comm)))
		}
		left = name
	}
	if left != "" {
		return fmt.Sprintf("an unknown process (if no package manager is running, check for a stale %s)", left)
	}
	return "an unknown process"
}
