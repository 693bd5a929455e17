package linux

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"
)

// A manager describes how to drive one package manager. All commands must be
// non-interactive.
type manager struct {
	// list returns the installed versions, keyed by name and by name:architecture.
	list func(root string) (map[string]string, error)
	// refresh updates the package lists.
	refresh []string
	// install returns the command that installs a package. An empty version means any.
	install func(name, version string) []string
	// conflict matches the output of an install that would have to remove another
	// package. replace is the same install with removals allowed, or a dry run of
	// it, and removals finds the packages in the dry run's output. Only apt has them.
	conflict pattern
	replace  func(name, version string, dryRun bool) []string
	removals func(output string) []string
	// fetchFailed matches a line in which refresh reports a repository that it could
	// not read, even though it exits with status 0.
	fetchFailed pattern
	// unknown matches the output for a package that is not in the lists.
	unknown pattern
	// locked matches the output when another process holds one of the files in locks.
	locked pattern
	locks  []string
	// broken matches the output after an interrupted run, which repair completes.
	broken pattern
	repair []string
	// environment is set for all commands.
	environment []string
}

// A pattern is a regular expression for a command's output. It is compiled only after a
// command fails, which is rare.
type pattern string

func (p pattern) matches(output string) bool {
	return p != "" && regexp.MustCompile(string(p)).MatchString(output)
}

// aptGet keeps locally modified configuration files, and waits briefly for dpkg's lock.
var aptGet = []string{"apt-get", "-q", "-y", "-o", "Dpkg::Options::=--force-confdef", "-o", "Dpkg::Options::=--force-confold",
	"-o", "DPkg::Lock::Timeout=20", "-o", "APT::Color=0"}

// managers holds the supported package managers, keyed by their name in a profile.
var managers = map[string]*manager{
	"apt": {
		list:     readDpkg,
		refresh:  append(slices.Clone(aptGet), "update"),
		install:  func(name, version string) []string { return aptInstall(name, version, "--no-remove") },
		conflict: `Packages need to be removed but remove is disabled`,
		replace: func(name, version string, dryRun bool) []string {
			if dryRun {
				return aptInstall(name, version, "--simulate")
			}
			return aptInstall(name, version)
		},
		removals:    parseAptRemovals,
		fetchFailed: `^[WE]: Failed to fetch `,
		unknown:     `Unable to locate package|has no installation candidate|Version '.*' for '.*' was not found|Unable to fetch some archives`,
		locked:      `Could not get lock|Unable to (acquire|lock)|is another process using it|dpkg frontend lock`,
		locks:       []string{"/var/lib/dpkg/lock-frontend", "/var/lib/dpkg/lock", "/var/lib/apt/lists/lock", "/var/cache/apt/archives/lock"},
		broken:      `dpkg was interrupted`,
		repair:      []string{"dpkg", "--configure", "-a", "--force-confdef", "--force-confold"},
		environment: []string{"DEBIAN_FRONTEND=noninteractive", "DEBIAN_PRIORITY=critical", "APT_LISTCHANGES_FRONTEND=none",
			"NEEDRESTART_SUSPEND=1"}, // needrestart would restart services, including the agent
	},
	"dnf": {
		list:    readRPM,
		refresh: []string{"dnf", "-q", "-y", "--setopt=exit_on_lock=True", "makecache", "--refresh"},
		install: func(name, version string) []string {
			return []string{"dnf", "-q", "-y", "--setopt=exit_on_lock=True", "install", joinVersion(name, "-", version)}
		},
		unknown: `Unable to find a match|No match for argument`,
		locked:  `(?i)obtain the .*lock|lock already held|another app is currently holding|can't create transaction lock`,
		locks:   []string{"/var/lib/rpm/.rpm.lock", "/usr/lib/sysimage/rpm/.rpm.lock", "/var/cache/dnf/metadata_lock.pid", "/var/lib/dnf/rpmdb_lock.pid"},
	},
	"pacman": {
		list:    readPacman,
		refresh: []string{"pacman", "-Sy", "--noconfirm", "--noprogressbar"},
		install: func(name, version string) []string {
			return []string{"pacman", "-S", "--noconfirm", "--noprogressbar", "--needed", joinVersion(name, "=", version)}
		},
		unknown: `target not found|database file for '.*' does not exist|failed retrieving file`,
		locked:  `unable to lock database`,
		locks:   []string{"/var/lib/pacman/db.lck"},
	},
	"apk": {
		list:    readApk,
		refresh: []string{"apk", "--no-interactive", "--no-progress", "update"},
		install: func(name, version string) []string {
			return []string{"apk", "--no-interactive", "--no-progress", "add", joinVersion(name, "=", version)}
		},
		unknown: `no such package|unable to select packages`,
		locked:  `Unable to lock database`,
		locks:   []string{"/lib/apk/db/lock"},
	},
}

func aptInstall(name, version string, options ...string) []string {
	command := slices.Concat(aptGet, options)
	if version != "" {
		return append(command, "--allow-downgrades", "install", name+"="+version)
	}
	return append(command, "install", name)
}

// parseAptRemovals returns the packages that "apt-get --simulate" would remove.
func parseAptRemovals(output string) (names []string) {
	for line := range strings.Lines(output) {
		if f := strings.Fields(line); len(f) > 1 && (f[0] == "Remv" || f[0] == "Purg") {
			names = append(names, f[1])
		}
	}
	return names
}

func joinVersion(name, by, version string) string {
	if version == "" {
		return name
	}
	return name + by + version
}

// readDpkg reads dpkg's status file. Packages that are held or marked for removal count
// as installed; half-installed ones do not. An unqualified name refers to the native
// architecture, which is that of dpkg itself.
func readDpkg(root string) (map[string]string, error) {
	f, err := os.Open(filepath.Join(root, "var/lib/dpkg/status"))
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return parseDpkg(f)
}

func parseDpkg(from io.Reader) (map[string]string, error) {
	all := map[string]string{}
	native := ""
	var name, arch, version string
	installed := false
	flush := func() {
		if installed && name != "" {
			all[name+":"+arch] = version
			if name == "dpkg" {
				native = arch
			}
		}
		name, arch, version, installed = "", "", "", false
	}
	in := bufio.NewReaderSize(from, 64<<10)
	for whole := true; ; {
		line, err := in.ReadSlice('\n')
		if len(line) > 0 && whole {
			if len(bytes.TrimSpace(line)) == 0 {
				flush()
			} else if field, value, ok := bytes.Cut(line, []byte(":")); ok {
				switch value = bytes.TrimSpace(value); string(field) {
				case "Package":
					name = string(value)
				case "Architecture":
					arch = string(value)
				case "Version":
					version = string(value)
				case "Status":
					installed = bytes.HasSuffix(value, []byte(" ok installed"))
				}
			}
		}
		whole = err == nil // the remainder of an overlong line is not a new line
		if err == io.EOF {
			break
		}
		if err != nil && err != bufio.ErrBufferFull {
			return nil, err
		}
	}
	flush()
	for qualified, version := range all {
		if name, arch, _ := strings.Cut(qualified, ":"); arch == "all" || arch == native {
			all[name] = version
		}
	}
	return all, nil
}

// readRPM runs rpm, since nothing else can read its database. Versions include the
// epoch if there is one, as dnf expects.
func readRPM(string) (map[string]string, error) {
	out, err := outputOf("rpm", "-qa", "--qf", `%{NAME} %{ARCH} %|EPOCH?{%{EPOCH}:}:{}|%{VERSION}-%{RELEASE}\n`)
	if err != nil {
		return nil, err
	}
	all := map[string]string{}
	for line := range strings.Lines(out) {
		if f := strings.Fields(line); len(f) == 3 {
			all[f[0]], all[f[0]+"."+f[1]] = f[2], f[2]
		}
	}
	return all, nil
}

// readPacman parses the names of pacman's per-package directories:
// NAME-VERSION-RELEASE.
func readPacman(root string) (map[string]string, error) {
	records, err := os.ReadDir(filepath.Join(root, "var/lib/pacman/local"))
	if err != nil {
		return nil, err
	}
	all := map[string]string{}
	for _, r := range records {
		version := strings.LastIndexByte(r.Name()[:max(0, strings.LastIndexByte(r.Name(), '-'))], '-')
		if r.IsDir() && version > 0 {
			all[r.Name()[:version]] = r.Name()[version+1:]
		}
	}
	return all, nil
}

func readApk(root string) (map[string]string, error) {
	f, err := os.Open(filepath.Join(root, "lib/apk/db/installed"))
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return parseApk(f)
}

// parseApk parses apk's database, in which each line is a letter, a colon and a value.
func parseApk(from io.Reader) (map[string]string, error) {
	all := map[string]string{}
	name := ""
	in := bufio.NewScanner(from)
	in.Buffer(nil, 1<<20)
	for in.Scan() {
		switch field, value, _ := strings.Cut(in.Text(), ":"); field {
		case "P":
			name = value
		case "V":
			all[name] = value
		}
	}
	return all, in.Err()
}

// outputOf runs a read-only command and returns all its output.
func outputOf(command ...string) (string, error) {
	out := &tailBuffer{limit: 16 << 20}
	err := runTo(out, command, time.Minute, nil)
	if err != nil {
		return "", withOutput(fmt.Errorf("%s: %w", command[0], err), out.String())
	}
	return out.String(), nil
}
