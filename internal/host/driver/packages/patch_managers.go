package packages

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/api"
)

// A patcher describes how to patch with one package manager.
type patcher struct {
	// dir holds the plan, and the private copies in lists and cache. It is beside the package manager's
	// own state, so that it belongs to the same root file system.
	dir string
	// copyLists fills the private package lists, and upgrade returns the command that uses them.
	copyLists func(*patchRun) (output string, err error)
	upgrade   func(dir string) []string
	// download and perform are options of that command, and exclude precedes a package that it must leave alone.
	download, perform []string
	exclude           string
	// simulate returns an error unless the updates can be installed without a removal. It is
	// errChangesKept if a kept package is in the way.
	simulate func(*patchRun, []api.PackageUpdate) error
	// checkIntact returns an error if an earlier run did not finish. It is errInterrupted if the manager's repair helps.
	checkIntact func(*patchRun) error

	listSources   []string // prints a line for each repository, which begins with its name
	listFiles     []string // prints the paths of the packages that follow it
	archSeparator string
	anyArch       string // the architecture of a package that runs on all
}

var patchers = map[string]*patcher{
	"apt": {
		dir:       "var/lib/apt/muster-patch",
		copyLists: copyAptLists,
		upgrade: func(dir string) []string {
			return slices.Concat(aptGet, []string{"-o", "Dir::State::lists=" + dir + "/lists", "-o", "Dir::Cache=" + dir + "/cache",
				"-o", "Dir::Cache::archives=" + dir + "/cache/archives", "install", "--only-upgrade",
				"--mark-auto"}) // otherwise a dependency would count as manually installed from now on
		},
		download:    []string{"--no-remove", "--download-only", "-o", "Debug::NoLocking=true"}, // an apply need not wait for it
		perform:     []string{"--no-remove"},
		simulate:    simulateApt,
		checkIntact: checkDpkg,

		listSources:   []string{"apt-get", "indextargets", "--format", "$(RELEASE)/$(COMPONENT)/$(ORIGIN)", "Created-By: Packages"},
		listFiles:     []string{"dpkg-query", "--listfiles"},
		archSeparator: ":",
		anyArch:       "all",
	},
	"dnf": {
		dir: "var/lib/dnf/muster-patch",
		copyLists: func(r *patchRun) (string, error) {
			return r.run(r.manager, append(privateDnf(r.dir), "makecache"))
		},
		upgrade:     func(dir string) []string { return append(privateDnf(dir), "upgrade") },
		download:    []string{"--downloadonly"},
		exclude:     "--exclude=",
		simulate:    simulateDnf,
		checkIntact: checkRPM,

		listSources:   slices.Concat(dnf, []string{"repolist"}),
		listFiles:     []string{"rpm", "--query", "--list"},
		archSeparator: ".",
		anyArch:       "noarch",
	},
}

var errRemoves = errors.New("a patch removes no package; make that change on the node, or name other packages")

func removalError(names []string) error {
	return fmt.Errorf("its updates would remove %s, and %w", listNames(names), errRemoves)
}

// copyAptLists uses hard links if it can, because apt never rewrites a list in place.
func copyAptLists(r *patchRun) (string, error) {
	if err := os.MkdirAll(r.dir+"/cache/archives/partial", 0o755); err != nil {
		return "", err
	}
	paths := []string{filepath.Join(r.root, "var/lib/apt/lists"), r.dir + "/lists"}
	if _, err := r.run(r.manager, append([]string{"cp", "-alT"}, paths...)); err == nil {
		return "", nil
	}
	return r.run(r.manager, append([]string{"cp", "-aT", "--remove-destination"}, paths...))
}

func simulateApt(r *patchRun, updates []api.PackageUpdate) error {
	out, err := r.run(r.manager, r.command(updates, "--simulate"))
	if err != nil {
		return explainPatchFailure("install its updates", err, out)
	}
	var removed []string
	for line := range strings.Lines(out) {
		f := strings.Fields(line)
		if len(f) < 2 || f[0] != "Inst" && f[0] != "Remv" {
			continue
		}
		if name, _, _ := strings.Cut(f[1], ":"); r.kept[name] != "" {
			return errChangesKept
		} else if f[0] == "Remv" {
			removed = append(removed, f[1]) // with a foreign architecture, whose mirror may only be behind
		}
	}
	if len(removed) > 0 {
		return removalError(removed)
	}
	return nil
}

// privateDnf returns a dnf command whose cache is below dir and never expires.
func privateDnf(dir string) []string {
	return slices.Concat(dnf, []string{"--setopt=cachedir=" + dir + "/cache", "--setopt=system_cachedir=" + dir + "/cache", "--setopt=keepcache=True",
		"--setopt=*.metadata_expire=never", "--setopt=*.skip_if_unavailable=False", "--setopt=obsoletes=False", "--best"})
}

func simulateDnf(r *patchRun, updates []api.PackageUpdate) error {
	try := func(command []string) (string, error) {
		out, err := r.run(r.manager, command)
		if dnfDeclined(out) {
			err = nil
		}
		return out, err
	}
	command := slices.DeleteFunc(r.command(updates, "--assumeno"), func(arg string) bool { return arg == "-q" }) // which hides the transaction
	out, err := try(command)
	if err != nil {
		if _, err := try(slices.DeleteFunc(command, func(arg string) bool { return strings.HasPrefix(arg, r.exclude) })); err == nil {
			return errChangesKept
		}
		return explainPatchFailure("install its updates", err, out)
	}
	// dnf removes a package unasked only if another obsoletes it. dnf 5 also says this of a mere update.
	var removed []string
	for _, match := range regexp.MustCompile(`(?m)^\s+replacing\s+(\S+)`).FindAllStringSubmatch(out, -1) {
		name, _ := cutRPMArchitecture(match[1])
		if r.kept[name] != "" {
			return errChangesKept
		} else if !regexp.MustCompile(`(?m)^ ` + regexp.QuoteMeta(name) + `\s`).MatchString(out) {
			removed = append(removed, name)
		}
	}
	if len(removed) > 0 {
		return removalError(removed)
	}
	return nil
}

func checkRPM(r *patchRun) error {
	out, err := r.run(r.manager, slices.Concat(dnf, []string{"check", "--duplicates"}))
	if err != nil && strings.Contains(out, "duplicate") {
		return errors.New("an earlier run of rpm was interrupted, and left two versions of a package; run dnf remove --duplicates on the node")
	}
	return explainPatchFailure("check its packages", err, out)
}

// restoreConfiguration puts back the changed configuration files that rpm has set aside, as it does
// unless the package says "noreplace". The package's version becomes PATH.rpmnew.
func (r *patchRun) restoreConfiguration(paths []string) error {
	for _, path := range paths {
		path = filepath.Join(r.root, path)
		var saved unix.Stat_t
		if unix.Lstat(path+".rpmsave", &saved) != nil || time.Unix(saved.Ctim.Unix()).Before(r.plan.PreparedAt) {
			continue
		}
		err := os.Rename(path, path+".rpmnew")
		if err == nil || errors.Is(err, os.ErrNotExist) {
			err = os.Rename(path+".rpmsave", path)
		}
		if err != nil {
			return fmt.Errorf("it cannot keep a changed configuration file: %w", err)
		}
	}
	return nil
}

// confirmKeptBack asks the package manager for the update u alone, because it tries harder for a named package
// than in an upgrade of everything. It also clears the cause if resolve has a more exact answer.
func (r *patchRun) confirmKeptBack(u api.PackageUpdate) api.PackageUpdate {
	if u.Blocked != api.UpdateKeptBack {
		return u
	}
	err := r.simulate(r, []api.PackageUpdate{u})
	if err == nil || errors.Is(err, errChangesKept) || errors.Is(err, errRemoves) {
		u.Blocked = ""
	}
	return u
}
