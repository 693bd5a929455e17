// Package packages installs and removes packages with apt, dnf, pacman or apk, and reports what is
// installed and what could be updated.
package packages

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"muster.internal/api/resource"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/host/proxy"
	"muster.internal/internal/host/tool"
)

const (
	// lockWait is how long to wait for another run of the package manager.
	lockWait       = 2 * time.Minute
	lockRetryDelay = 2 * time.Second
	// installTimeout is the time limit for one package, including its download.
	installTimeout = 30 * time.Minute
	// patchTimeout is the time limit for installing all the updates of a patch. Killing the package manager
	// leaves packages broken, so this only ends a run that hangs. The rollout reports a slow one much earlier.
	patchTimeout = 6 * time.Hour
)

// Driver manages package resources. It caches the installed packages until the
// next change. It refreshes the package index only before an install, and only if the
// sources have changed or the package is not in the index.
type Driver struct {
	name        string            // package manager name; empty until first use
	root        string            // "/", except in tests
	image       string            // the name of the image that muster booted the machine with, or ""
	environment []string          // additional variables for the package manager
	wait        time.Duration     // how long to wait for the package manager's lock
	timeout     time.Duration     // replaces installTimeout in tests
	installed   map[string]string // the installed versions, by name; nil until loadInstalled
	automatic   map[string]bool   // the packages marked as automatically installed; nil until IsAutomatic needs it
	background  context.Context   // nil unless the driver belongs to a Watcher
	abandoned   context.Context   // nil unless StopWith was called

	// These are the resources of the declaration that is being applied, and a function that reports
	// whether the agent may change one of them. Expect sets both.
	declared  []resource.Resource
	mayChange func(*resource.Resource) bool

	refreshed          bool   // a refresh of the index was attempted, and the machine has not changed since
	triedSources       string // the sourcesDigest at that attempt
	refreshErr         error  // why that attempt failed, or nil
	refreshLackedSpace bool   // the last refresh ran into a full disk

	releaseErr error // why the updates that Collect last found would change the machine's release, or nil
}

// A packageRule is what the declaration requires of one package.
type packageRule struct {
	name     string
	version  string   // the exact version that is required, or ""
	minimum  string   // the lowest version with its operator, such as ">=1.2", or ""; never set with version
	manager  string   // the package manager whose rules order the versions
	replaces []string // the packages that installing this one may remove
	minimal  bool     // without recommended packages
	absent   bool
	// blocked means that the rule is not met, and that the agent may not change the package to meet it.
	blocked bool
}

// isMet reports whether the given versions, keyed by name, satisfy r.
func (r packageRule) isMet(versions map[string]string) bool {
	version, installed := versions[r.name]
	if r.absent {
		return !installed
	}
	return installed && resource.MeetsVersion(r.manager, version, r.version+r.minimum)
}

func (p *Driver) newRule(want *resource.Package, absent bool) packageRule {
	r := packageRule{name: want.Name, manager: p.name, replaces: want.Replaces, minimal: want.SkipRecommended, absent: absent}
	if want.IsPinned() {
		r.version = want.Version
	} else {
		r.minimum = want.Version
	}
	return r
}

func findRule(rules []packageRule, name string) (packageRule, bool) {
	if i := slices.IndexFunc(rules, func(r packageRule) bool { return r.name == name }); i >= 0 {
		return rules[i], true
	}
	return packageRule{}, false
}

func hasRule(rules []packageRule, name string) bool {
	_, found := findRule(rules, name)
	return found
}

// New returns a driver for this machine's package manager.
func New() *Driver { return &Driver{root: "/", wait: lockWait} }

// Expect sets the declaration that is about to be applied. mayChange reports whether the agent
// may change one of the declaration's resources.
func (p *Driver) Expect(d *resource.Declaration, mayChange func(*resource.Resource) bool) {
	p.declared, p.mayChange = d.Resources, mayChange
}

// NoteChange drops the cached list of packages after the agent has tried to change any resource. err is
// the result of that change.
func (p *Driver) NoteChange(err error) {
	p.installed, p.automatic = nil, nil
	if err == nil {
		// The change may have added a signing key, a proxy or a route, so refreshing the package index
		// may now succeed where it failed before.
		p.refreshed = false
	}
}

func (p *Driver) findManager() (*manager, error) {
	if p.name == "" {
		p.name = hardware.Local(slog.New(slog.DiscardHandler)).Profile().PackageManager
	}
	m := managers[p.name]
	if m == nil {
		return nil, errors.New("this machine has no supported package manager (apt, dnf, pacman or apk)")
	}
	return m, nil
}

// loadInstalled fills p.installed, unless the list is already cached there.
func (p *Driver) loadInstalled() error {
	m, err := p.findManager()
	if err != nil {
		return err
	}
	if p.installed == nil {
		if p.installed, err = m.list(p.root); err != nil {
			return fmt.Errorf("cannot list the packages installed by %s: %w", p.name, err)
		}
	}
	return nil
}

// Read returns the installed version of a package, or nil if it is not installed.
func (p *Driver) Read(name string) (resource.State, error) {
	if err := p.loadInstalled(); err != nil {
		return nil, err
	}
	version, ok := p.installed[name]
	if !ok {
		return nil, nil
	}
	return resource.State{resource.FieldType: "installed", resource.FieldVersion: version, resource.FieldManager: p.name}, nil
}

// Install installs, upgrades or downgrades a package.
func (p *Driver) Install(want *resource.Package) error {
	if _, err := p.findManager(); err != nil {
		return fmt.Errorf("cannot install %s: %w", want.Name, err)
	}
	if err := p.change(p.newRule(want, false)); err != nil {
		return fmt.Errorf("cannot install %s: %w", joinVersion(want.Name, " ", want.Version), err)
	}
	return nil
}

// Remove removes a package and keeps its configuration files.
func (p *Driver) Remove(name string) error {
	if name == "muster-host" {
		return errors.New("the agent cannot remove its own package; retire the node first")
	}
	if err := p.change(packageRule{name: name, absent: true}); err != nil {
		return fmt.Errorf("cannot remove %s: %w", name, err)
	}
	return nil
}

// change installs or removes one package, as target requires. It handles a stale index and an
// interrupted earlier run, and verifies that the other declared packages still meet their rules.
func (p *Driver) change(target packageRule) error {
	m, err := p.findManager()
	if err != nil {
		return err
	}
	if !target.absent {
		p.refreshIfSourcesChanged(m)
	}
	p.installed = nil
	others, err := p.otherRules(target.name)
	if err != nil {
		return err
	}
	before := p.installed // otherRules has loaded the list again

	// Try the change, and retry it after each remedy that may help.
	out, err := p.attempt(m, target, others)
	if err != nil && m.broken.matches(out) {
		if out, err := p.run(m, m.repair); err != nil {
			return fmt.Errorf("an earlier run was interrupted, and %s could not complete it: %w",
				strings.Join(m.repair, " "), explainFailure(err, out))
		}
		out, err = p.attempt(m, target, others)
	}
	if m.suggestsStaleIndex(err, out) && !p.refreshed {
		p.refreshIndex(m)
		out, err = p.attempt(m, target, others)
	}
	if err != nil {
		if m.suggestsStaleIndex(err, out) && p.refreshErr != nil {
			return p.refreshErr
		}
		if !m.isApt() && len(target.replaces) > 0 {
			return fmt.Errorf(`%w ("replaces" works with apt only)`, explainFailure(err, out))
		}
		return explainFailure(err, out)
	}

	// Verify the result.
	current, err := p.Read(target.name)
	switch {
	case err != nil:
		return err
	case current == nil && !target.absent:
		return fmt.Errorf("%s succeeded, but installed no package of that name; if it is virtual, declare one that provides it", p.name)
	case current != nil && target.absent:
		return fmt.Errorf("%s kept it: %s", p.name, summarize(out))
	}
	for _, r := range others {
		if r.isMet(before) && !r.isMet(p.installed) {
			return fmt.Errorf("%s did so, but it also changed %s against its declaration; "+
				"declare packages and versions that fit together", p.name, r.name)
		}
	}
	return nil
}

// suggestsStaleIndex reports whether an attempt with this error and output failed in a way that
// refreshing the package index may cure.
func (m *manager) suggestsStaleIndex(err error, out string) bool {
	if err == nil {
		return false
	}
	return errors.Is(err, errNotInIndex) || m.unknown.matches(out)
}

// isApt reports whether m is apt, which is the only manager without a separate remove command.
func (m *manager) isApt() bool { return m.remove == nil }

// otherRules returns the rules for all declared packages except the one with the given name.
func (p *Driver) otherRules(except string) (rules []packageRule, err error) {
	if err := p.loadInstalled(); err != nil {
		return nil, err
	}
	for i := range p.declared {
		d := &p.declared[i]
		if d.Package == nil || d.Package.Name == except {
			continue
		}
		r := p.newRule(d.Package, d.Absent)
		if !r.isMet(p.installed) && !p.mayChange(d) {
			if version := p.installed[r.name]; version != "" && !r.absent {
				// The agent may not change this package, so pin it to the installed version.
				r.version, r.minimum = version, ""
			} else {
				r.blocked = true
			}
		}
		rules = append(rules, r)
	}
	return rules, nil
}

// attempt tries once to install or remove target, and returns the package manager's last output.
func (p *Driver) attempt(m *manager, target packageRule, others []packageRule) (string, error) {
	if err := p.loadInstalled(); err != nil {
		return "", err
	}
	defer func() { p.installed, p.automatic = nil, nil }()
	if m.isApt() {
		return p.changeWithApt(m, target, others)
	}
	out, err := p.changeWithoutPlan(m, target, others)
	if err != nil {
		return out, err
	}
	if target.minimum == "" {
		return out, nil
	}
	// The install command does not name the minimum version, and succeeds even if the index has only an
	// older one. So check which version is installed now.
	p.installed = nil
	if err := p.loadInstalled(); err != nil {
		return out, err
	}
	if !target.isMet(p.installed) {
		return out, notOfferedError(target, nil)
	}
	return out, nil
}

// changeWithoutPlan installs or removes target with dnf, pacman or apk. Unlike apt, these refuse a
// conflict instead of removing packages, so the change need not be simulated first.
// If the refusal names another declared package that has yet to be installed or removed,
// changeWithoutPlan makes that change too, and tries again.
func (p *Driver) changeWithoutPlan(m *manager, target packageRule, others []packageRule) (string, error) {
	installed := p.installed
	command := slices.Concat(m.remove, []string{target.name})
	if !target.absent {
		if out, err := p.checkOffered(m, target); err != nil {
			return out, err
		}
		command = append(m.installCommand(target), m.argument(target.name, target.version))
		if target.minimum != "" && installed[target.name] != "" && m.upgrade != nil {
			// The package is installed but too old, so use the upgrade command with the same arguments.
			command = slices.Concat(m.upgrade, command[len(m.install):])
		}
		for _, r := range others {
			needsProtection := r.absent || r.version != ""
			if m.protect != nil && needsProtection && r.isMet(installed) {
				command = append(command, m.protect(r))
			}
		}
	}

	// Collect the other declared packages that have yet to be installed or removed, since that may
	// resolve a refusal. If target is being removed, only other removals can help.
	waiting := slices.DeleteFunc(slices.Clone(others), func(r packageRule) bool {
		cannotHelp := target.absent && !r.absent
		return r.blocked || r.isMet(installed) || cannotHelp
	})
	for {
		out, err := p.run(m, command)
		if err == nil && !m.kept.matches(out) {
			return out, nil
		}
		i := slices.IndexFunc(waiting, func(r packageRule) bool { return mentions(out, r.name) })
		if i < 0 {
			return out, err
		}
		r := waiting[i]
		waiting = slices.Delete(waiting, i, i+1)
		switch {
		case target.absent:
			command = append(command, r.name)
		case r.absent:
			if out, err := p.changeWithoutPlan(m, r, waiting); err != nil {
				return out, fmt.Errorf("cannot remove %s, which conflicts with it: %w", r.name, explainFailure(err, out))
			}
		default:
			if _, err := p.checkOffered(m, r); err == nil {
				command = append(command, m.argument(r.name, r.version))
			}
		}
	}
}

// checkOffered verifies that the index has a package of exactly r's name, since the
// package manager would also accept the name of a virtual package, a group or a file. If the command
// that searches the index fails, checkOffered returns that command's output with the error.
func (p *Driver) checkOffered(m *manager, r packageRule) (string, error) {
	if m.providers == nil {
		return "", nil
	}
	out, err := p.run(m, m.providers(r.name))
	if err != nil {
		return out, err
	}
	var providers []string
	for line := range strings.Lines(out) {
		if f := strings.Fields(line); len(f) > 1 && f[0] == providerMark {
			if slices.Contains(f[1:], r.name) {
				return "", nil
			}
			providers = append(providers, f[1])
		}
	}
	return "", notOfferedError(packageRule{name: r.name}, providers)
}

var (
	errNotInIndex = errors.New("the package index has no package of exactly that name")
	errLocked     = errors.New("the package manager is locked")
)

// notOfferedError explains that no package has the name or version of r. providers lists the real
// packages if that name is a virtual package or a group.
func notOfferedError(r packageRule, providers []string) error {
	providers = slices.Compact(slices.Sorted(slices.Values(providers)))
	switch {
	case len(providers) > 0:
		return fmt.Errorf("it is a virtual package or a group; declare a real package instead: %s", listNames(providers))
	case r.version != "" || r.minimum != "":
		return fmt.Errorf("%w and version; check both, and the package sources", errNotInIndex)
	}
	return fmt.Errorf("%w; check the name and the package sources", errNotInIndex)
}

// run runs one package manager command, retrying while another process holds the lock.
func (p *Driver) run(m *manager, command []string) (string, error) {
	return p.runWithin(cmp.Or(p.timeout, installTimeout), m, command)
}

// runWithin is like run, and kills the command after the given time.
func (p *Driver) runWithin(timeout time.Duration, m *manager, command []string) (string, error) {
	via, err := proxy.Load()
	if err != nil {
		return "", err
	}
	until := time.Now().Add(p.wait)
	for {
		// Keep the whole output. If part of a simulation were dropped, a removal could go unnoticed.
		buffer := &tool.Tail{Limit: 16 << 20}
		err := tool.RunDetached(cmp.Or(p.background, p.abandoned, context.Background()), buffer, command, timeout,
			slices.Concat(p.environment, m.environment, via.Environment()))
		out := via.Redact(buffer.String())
		if err == nil || !m.locked.matches(out) {
			return out, err
		}
		// The lock may be held by the agent's own background refresh, which must give way.
		if cancel := cancelBackground.Load(); cancel != nil && p.background == nil {
			(*cancel)()
		}
		if time.Now().After(until) {
			return out, fmt.Errorf("%w by %s; gave up after %v", errLocked, lockHolder(p.root, m.locks), p.wait)
		}
		time.Sleep(lockRetryDelay)
	}
}

// explainFailure replaces a bare exit status by the cause that the command printed. Other
// errors already give their cause.
func explainFailure(err error, out string) error {
	if exit, bare := err.(*exec.ExitError); bare {
		return errors.New(cmp.Or(summarize(out), exit.Error()))
	}
	return err
}

// summarize returns the first problem in a package manager's output, as one short line.
func summarize(out string) string {
	const (
		problem = `(?m)^(The following packages have unmet|dpkg: (error|dependency)|E: |W: (GPG|Failed)|(?i:errors?)\b|:: .* in conflict)`
		// Advice and totals follow the first problem.
		afterProblem = `\n(E: |W: |N: |error: |dpkg: |Errors were|Processing triggers|Setting up|\(try to add)`
	)
	var before string
	if at := regexp.MustCompile(problem).FindStringIndex(out); at != nil {
		before, out = out[:at[0]], out[at[0]:]
	}
	if at := regexp.MustCompile(afterProblem).FindStringIndex(out); at != nil {
		out = out[:at[0]]
	}
	for _, prefix := range []string{"E: ", "W: ", "error: ", "Error:", ":: ", "The following packages have "} {
		out = strings.TrimPrefix(out, prefix)
	}
	// If a package's script has failed, its output comes just before the problem. Add that output,
	// because without a terminal apt does not write it to its own log.
	const scriptFailed pattern = `script subprocess returned`
	if printed := lastScriptOutput(before); printed != "" && scriptFailed.matches(out) {
		return shortLine(out) + ", after printing: " + printed
	}
	return shortLine(out)
}

// lastScriptOutput returns the end of what follows dpkg's last report of progress in out, as one line.
func lastScriptOutput(out string) string {
	const (
		progress  = `(?m)^(Setting up|Installing new version|Preparing to unpack|Unpacking|Removing|Processing triggers) .*`
		maxLength = 400
	)
	parts := regexp.MustCompile(progress).Split(out, -1)
	text := strings.Join(strings.Fields(parts[len(parts)-1]), " ")
	if len(text) > maxLength {
		return "…" + strings.ToValidUTF8(text[len(text)-maxLength:], "")
	}
	return text
}

func shortLine(text string) string {
	const maxLength = 200
	text = strings.Join(strings.Fields(text), " ")
	if len(text) > maxLength {
		return strings.ToValidUTF8(text[:maxLength], "") + "…"
	}
	return text
}

// mentions reports whether a package manager's output names a package, alone or as
// NAME-VERSION.
func mentions(out, name string) bool {
	const before, after = `(^|[\s'(\[])`, `($|[\s',)\]=]|: |-\d)`
	return strings.Contains(out, name) && pattern(before+regexp.QuoteMeta(name)+after).matches(out)
}

// listNames joins names for an error, and shortens a long list.
func listNames(names []string) string {
	const most = 8
	if len(names) > most {
		return fmt.Sprintf("%s and %d more", strings.Join(names[:most], ", "), len(names)-most)
	}
	return strings.Join(names, ", ")
}

// lockHolder describes the process that holds one of the lock files, found from the
// lock itself or from the process ID in the file.
func lockHolder(root string, locks []string) string {
	maybeStale := ""
	for _, name := range locks {
		name = filepath.Join(root, name)
		f, err := os.Open(name)
		if err != nil {
			continue
		}
		pid, isLocked := lockingProcess(f)
		if !isLocked {
			b := make([]byte, 16)
			n, _ := f.Read(b)
			pid, _ = strconv.Atoi(strings.TrimSpace(string(b[:n]))) // 0, which is no process, if the file has no ID
		}
		f.Close()
		if comm, err := os.ReadFile(fmt.Sprintf("/proc/%d/comm", pid)); err == nil {
			return fmt.Sprintf("process %d (%s)", pid, strings.TrimSpace(string(comm)))
		}
		maybeStale = name
	}
	if maybeStale != "" {
		return fmt.Sprintf("an unknown process (if no package manager is running, check for a stale %s)", maybeStale)
	}
	return "an unknown process"
}
