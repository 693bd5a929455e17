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
	supervisor  Supervisor        // zero unless SupervisedBy was called
	canceled    context.Context   // nil unless CancelWith was called

	declared []resource.Resource // the resources of the declaration that is being applied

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

// Expect sets the declaration that is about to be applied.
func (p *Driver) Expect(d *resource.Declaration) { p.declared = d.Resources }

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

// Read returns the installed version of a package, or nil if it is not installed. It does not wait for
// a running package manager.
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
