package packages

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

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/tool"
)

// A manager describes how to drive one package manager. All commands must be
// non-interactive.
type manager struct {
	// list returns the installed versions, keyed by name and by name:architecture.
	list func(root string) (map[string]string, error)
	// collect, if set, fills in the installed packages and their available updates, for the software inventory.
	collect func(*Driver, *manager, *api.Software) error
	// listAutomatic, if set, returns the packages that are marked as automatically installed, with
	// the same keys as list.
	listAutomatic func(*Driver, *manager) (map[string]bool, error)
	// markAutomatic and markManual hold commands that mark a package as automatically or manually
	// installed. The commands in each list are alternatives for different versions of the package
	// manager, and are tried until one works.
	markAutomatic, markManual [][]string
	// state holds glob patterns for the files from which collect gets its result. Collecting is
	// repeated when one of those files changes.
	state []string
	// refresh is the command that updates the package lists. sources holds the paths of the files that
	// configure the repositories.
	refresh, sources []string
	// install and remove are commands without their packages. remove is nil for apt, which removes
	// packages through its install command; see aptSolver.
	install, remove []string
	// argument formats a package for the install command. An empty version means any version.
	argument func(name, version string) string
	// upgrade, if set, is the command to use instead of install for a package that is installed and too old.
	upgrade []string
	// providers, if set, returns a command that prints the packages which the names select,
	// each on a line that begins with providerMark.
	providers func(names []string) []string
	// downloadOnly, if set, is the option with which the install and upgrade commands only fill the cache.
	downloadOnly string
	// protect, if set, returns an argument for the install command that stops it from changing a
	// package that is declared with an exact version, or from installing one that is declared absent.
	protect func(packageRule) string
	// kept matches the output of a remove command that keeps the package but exits with status 0.
	kept pattern
	// fetchFailed matches a line in which the refresh command reports a repository that it could not
	// read. The command may exit with status 0 even so.
	fetchFailed pattern
	// unknown matches the output for a package that is missing from the package lists or the repository.
	unknown pattern
	// locked matches the output when another process holds one of the files in locks.
	locked pattern
	locks  []string
	// broken matches the output which says that an earlier run was interrupted. repair is the command
	// that completes the interrupted run.
	broken pattern
	repair []string
	// format is the file format of the agent's package, or "" if none is built for this manager.
	format api.PackageFormat
	// describeFile and installFile are commands that take a package file as their last argument.
	// describeFile prints the package's name, version and architecture, and installFile installs it.
	describeFile, installFile []string
	// environment is set for all commands.
	environment []string
	// skipRecommended holds the options that stop the install command from adding recommended packages.
	// It is nil if the manager never adds any.
	skipRecommended []string
}

// installCommand returns the command that installs target, without the packages' names.
func (m *manager) installCommand(target packageRule) []string {
	if target.minimal {
		return slices.Concat(m.install, m.skipRecommended)
	}
	return slices.Clone(m.install)
}

// A pattern is a regular expression for a command's output. It is compiled at each use instead of at
// startup, because most patterns are needed only after a command fails. An empty pattern matches nothing.
type pattern string

func (p pattern) matches(output string) bool {
	return p != "" && regexp.MustCompile(string(p)).MatchString(output)
}

const providerMark = "provider"

// aptGet keeps locally modified configuration files, gives scripts no terminal, waits briefly for dpkg's lock,
// does not read a name as a regular expression, and deletes the downloads that it has installed.
var aptGet = []string{"apt-get", "-q", "-y", "-o", "Dpkg::Options::=--force-confdef", "-o", "Dpkg::Options::=--force-confold",
	"-o", "DPkg::Lock::Timeout=20", "-o", "APT::Color=0", "-o", "APT::Cmd::Pattern-Only=true", "-o", "APT::Get::AutomaticRemove=false",
	"-o", "APT::Keep-Downloaded-Packages=false", "-o", "Dpkg::Use-Pty=0"}

// aptUpdate leaves apt's binary cache alone. apt-get would otherwise rebuild the cache even if no list has
// changed. The next command that needs the cache rebuilds it if necessary.
var aptUpdate = slices.Concat(aptGet, []string{"-o", "pkgCacheFile::Generate=false", "update"})

var dnf = []string{"dnf", "-q", "-y", "--setopt=exit_on_lock=True"}

// managers holds the supported package managers, keyed by their name in inventory.Profile.PackageManager.
var managers = map[string]*manager{
	"apt": {
		list:         readDpkg,
		collect:      (*Driver).collectApt,
		format:       api.DebPackage,
		describeFile: []string{"dpkg-deb", "--show", "--showformat=${Package} ${Version} ${Architecture}\n"},
		installFile:  []string{"dpkg", "--force-confdef", "--force-confold", "--install"},
		refresh:      aptUpdate,
		sources:      []string{"etc/apt", "usr/share/keyrings", "var/lib/dpkg/arch"},
		install:      slices.Concat(aptGet, []string{"install"}),

		skipRecommended: []string{"--no-install-recommends"},

		listAutomatic: (*Driver).listAutomaticDebs,
		markAutomatic: [][]string{{"apt-mark", "auto"}},
		markManual:    [][]string{{"apt-mark", "manual"}},
		state: append(timerFiles("apt-daily-upgrade"), "var/lib/dpkg/status", "var/lib/dpkg/updates", "var/lib/apt/lists",
			"etc/apt/preferences", "etc/apt/preferences.d/*", "etc/apt/apt.conf", "etc/apt/apt.conf.d/*",
			"etc/apt/sources.list", "etc/apt/sources.list.d/*"),

		argument:    equalsArgument,
		fetchFailed: `(?m)^[WE]: Failed to fetch `,
		unknown:     `is not installable|Unable to fetch some archives`,
		locked:      `Could not get lock|Unable to (acquire|lock)|is another process using it|dpkg (frontend|database) lock`,
		locks:       []string{"/var/lib/dpkg/lock-frontend", "/var/lib/dpkg/lock", "/var/lib/apt/lists/lock", "/var/cache/apt/archives/lock"},
		broken:      `dpkg was interrupted`,
		repair:      []string{"dpkg", "--configure", "-a", "--force-confdef", "--force-confold"},
		environment: []string{"DEBIAN_FRONTEND=noninteractive", "DEBIAN_PRIORITY=critical", "APT_LISTCHANGES_FRONTEND=none",
			"APT_LISTBUGS_FRONTEND=none", "UCF_FORCE_CONFFOLD=1",
			"NEEDRESTART_SUSPEND=1"}, // needrestart would restart services, including the agent
	},
	"dnf": {
		list:         readRPM,
		collect:      (*Driver).collectDnf,
		format:       api.RPMPackage,
		describeFile: []string{"rpm", "--query", "--queryformat=%{NAME} %{VERSION}-%{RELEASE} %{ARCH}\n", "--package"},
		installFile:  []string{"rpm", "--upgrade", "--oldpackage"},
		refresh:      []string{"dnf", "-y", "--setopt=exit_on_lock=True", "makecache", "--refresh"}, // -q would hide a skipped repository
		sources:      []string{"etc/yum.repos.d", "etc/dnf", "etc/pki/rpm-gpg"},
		install:      slices.Concat(dnf, []string{"install"}),
		upgrade:      slices.Concat(dnf, []string{"upgrade"}),

		skipRecommended: []string{"--setopt=install_weak_deps=False"},

		listAutomatic: (*Driver).listAutomaticRPMs,
		// In each list, the first command is for dnf 4 and the second for dnf 5.
		markAutomatic: [][]string{dnfMark("remove"), dnfMark("dependency")},
		markManual:    [][]string{dnfMark("install"), dnfMark("user")},
		state: append(timerFiles("dnf*-automatic*"), "var/lib/rpm/rpmdb.sqlite", "var/lib/rpm/Packages", "usr/lib/sysimage/rpm/rpmdb.sqlite",
			"var/cache/dnf/*.solv", "etc/dnf/*.conf", "etc/dnf/plugins/versionlock.list", "etc/yum.repos.d/*"),

		remove:   []string{"rpm", "--erase"}, // dnf would remove the dependents too
		argument: dnfArgument,
		providers: func(names []string) []string {
			bare := make([]string, len(names))
			for i, name := range names {
				bare[i], _ = cutRPMArchitecture(name)
			}
			const format = providerMark + " %{name} %{name}.%{arch}\n"
			return slices.Concat(dnf, []string{"repoquery", "--queryformat", format, "--whatprovides", strings.Join(bare, ",")})
		},
		downloadOnly: "--downloadonly",
		protect: func(r packageRule) string {
			if r.absent {
				return "--exclude=" + r.name
			}
			return dnfArgument(r.name, r.version)
		},
		fetchFailed: `Failed to download metadata|Curl error`,
		unknown:     `Unable to find a match|No match for argument|nothing provides|Failed to download metadata|Error downloading packages`,
		locked:      `(?i)obtain the .*lock|lock already held|another app is currently holding|can't create transaction lock`,
		locks:       []string{"/var/lib/rpm/.rpm.lock", "/usr/lib/sysimage/rpm/.rpm.lock", "/var/cache/dnf/metadata_lock.pid", "/var/lib/dnf/rpmdb_lock.pid"},
	},
	"pacman": {
		list:         readPacman,
		state:        []string{"var/lib/pacman/local"},
		format:       api.PacmanPackage,
		describeFile: []string{"pacman", "--query", "--file"}, // omits the architecture, which --upgrade checks
		installFile:  []string{"pacman", "--upgrade", "--noconfirm", "--noprogressbar"},
		refresh:      []string{"pacman", "-Sy", "--noconfirm", "--noprogressbar"},
		sources:      []string{"etc/pacman.conf", "etc/pacman.d/mirrorlist"},
		install:      []string{"pacman", "-S", "--noconfirm", "--noprogressbar", "--needed"},
		remove:       []string{"pacman", "-R", "--noconfirm", "--noprogressbar"},
		argument:     equalsArgument,
		downloadOnly: "--downloadonly",
		providers: func(names []string) []string {
			return append([]string{"pacman", "-Sdd", "--noconfirm", "--print-format", providerMark + " %n"}, names...)
		},
		fetchFailed: `failed to synchronize all databases \((unexpected|download|failed to retrieve)`,
		unknown:     `target not found|database file for '.*' does not exist|failed retrieving file`,
		locked:      `unable to lock database`,
		locks:       []string{"/var/lib/pacman/db.lck"},
	},
	"apk": {
		list:        readApk,
		state:       []string{"lib/apk/db/installed"},
		refresh:     []string{"apk", "--no-interactive", "--no-progress", "update"},
		sources:     []string{"etc/apk/repositories", "etc/apk/repositories.d", "etc/apk/keys"},
		install:     []string{"apk", "--no-interactive", "--no-progress", "add"},
		upgrade:     []string{"apk", "--no-interactive", "--no-progress", "add", "--upgrade"},
		remove:      []string{"apk", "--no-interactive", "--no-progress", "del"},
		argument:    equalsArgument,
		kept:        `not removed due to`,
		fetchFailed: `temporary error|network error|DNS`,
		unknown:     `no such package|unable to select packages`,
		locked:      `Unable to lock database`,
		locks:       []string{"/lib/apk/db/lock"},
	},
}

func dnfMark(word string) []string {
	return slices.Concat(dnf, []string{"--disablerepo=*", "mark", word})
}

func equalsArgument(name, version string) string { return joinVersion(name, "=", version) }

// dnfArgument returns NAME-VERSION.ARCHITECTURE, without the parts that are not declared.
func dnfArgument(name, version string) string {
	name, arch := cutRPMArchitecture(name)
	return joinVersion(name, "-", version) + arch
}

// cutRPMArchitecture splits a name such as "glibc.i686" into "glibc" and ".i686". arch is "" if the
// name does not end in a known architecture.
func cutRPMArchitecture(name string) (bare, arch string) {
	arch = filepath.Ext(name)
	if slices.Contains([]string{".noarch", ".x86_64", ".i686", ".aarch64", ".ppc64le", ".s390x", ".riscv64"}, arch) {
		return strings.TrimSuffix(name, arch), arch
	}
	return name, ""
}

func joinVersion(name, separator, version string) string {
	if version == "" {
		return name
	}
	return name + separator + version
}

// readDpkg returns the installed versions from dpkg's status file, keyed by NAME:ARCH. Packages for
// the native architecture, which is that of dpkg itself, are also keyed by NAME. Packages that are
// held or marked for removal count as installed, and half-installed packages do not.
func readDpkg(root string) (map[string]string, error) {
	f, err := os.Open(filepath.Join(root, "var/lib/dpkg/status"))
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return parseDpkg(f)
}

// A dpkgRecord is one package in dpkg's status file, or in apt's extended_states.
type dpkgRecord struct {
	name, arch, version, source, status string
	automatic                           bool
}

// setField stores the value of a line "Field: value" in r. It ignores all other lines and fields.
func (r *dpkgRecord) setField(line []byte) {
	field, value, ok := bytes.Cut(line, []byte(":"))
	if !ok {
		return
	}
	value = bytes.TrimSpace(value)
	switch string(field) {
	case "Package":
		r.name = string(value)
	case "Architecture":
		r.arch = string(value)
	case "Version":
		r.version = string(value)
	case "Source":
		r.source = string(value)
	case "Status":
		r.status = string(value)
	case "Auto-Installed":
		r.automatic = string(value) == "1"
	}
}

// scanDpkg calls use for each package in a file of dpkg's format, in which blank lines separate the packages.
func scanDpkg(from io.Reader, use func(dpkgRecord)) error {
	var r dpkgRecord
	flush := func() {
		if r.name != "" {
			use(r)
		}
		r = dpkgRecord{}
	}
	in := bufio.NewReaderSize(from, 64<<10)
	atLineStart := true
	for {
		line, err := in.ReadSlice('\n')
		if len(line) > 0 && atLineStart {
			if len(bytes.TrimSpace(line)) == 0 {
				flush()
			} else {
				r.setField(line)
			}
		}
		// A line that exceeds the buffer arrives in several pieces, and only the first is parsed.
		atLineStart = err == nil
		if err == io.EOF {
			flush()
			return nil
		}
		if err != nil && err != bufio.ErrBufferFull {
			return err
		}
	}
}

func parseDpkg(from io.Reader) (map[string]string, error) {
	all := map[string]string{}
	native := ""
	err := scanDpkg(from, func(r dpkgRecord) {
		if !strings.HasSuffix(r.status, " ok installed") {
			return
		}
		all[r.qualifiedName()] = r.version
		if r.name == "dpkg" {
			native = r.arch
		}
	})
	if err != nil {
		return nil, err
	}
	// Add the other names under which apt accepts a package for the native architecture or for "all".
	for qualified, version := range all {
		if name, arch, _ := strings.Cut(qualified, ":"); arch == "all" || arch == native {
			all[name] = version
			if native != "" {
				all[name+":"+native] = version
			}
		}
	}
	return all, nil
}

// readRPM returns the installed versions, keyed by NAME and by NAME.ARCH. It runs rpm, because nothing
// else can read rpm's database. Versions include the epoch if there is one, as dnf expects.
func readRPM(string) (map[string]string, error) {
	out, err := outputOf("rpm", "-qa", "--qf", `%{NAME} %{ARCH} %|EPOCH?{%{EPOCH}:}:{}|%{VERSION}-%{RELEASE}\n`)
	if err != nil {
		return nil, err
	}
	all := map[string]string{}
	for line := range strings.Lines(out) {
		if f := strings.Fields(line); len(f) == 3 {
			// Several versions of a package can be installed, as is usual for the kernel.
			name, arch, version := f[0], f[1], f[2]
			keepNewestRPM(all, name, version)
			keepNewestRPM(all, name+"."+arch, version)
		}
	}
	return all, nil
}

// keepNewestRPM sets versions[key] to version, unless it already holds that version or a newer one.
func keepNewestRPM[K comparable](versions map[K]string, key K, version string) {
	if versions[key] == "" || resource.CompareVersions("dnf", version, versions[key]) > 0 {
		versions[key] = version
	}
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
		name := r.Name()
		releaseDash := max(0, strings.LastIndexByte(name, '-'))
		versionDash := strings.LastIndexByte(name[:releaseDash], '-')
		if r.IsDir() && versionDash > 0 {
			all[name[:versionDash]] = name[versionDash+1:]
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
		field, value, _ := strings.Cut(in.Text(), ":")
		switch field {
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
	out := &tool.Tail{Limit: 16 << 20}
	err := tool.RunTo(out, command, time.Minute, nil)
	if err != nil {
		return "", tool.WithOutput(fmt.Errorf("%s: %w", command[0], err), out.String())
	}
	return out.String(), nil
}
