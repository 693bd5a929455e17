package packages

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/hardware"
)

// Collect reports the machine's software as it is now. It downloads nothing; see Refresh. What it
// cannot find out is listed in Unchecked.
func (p *Driver) Collect() api.Software {
	system := hardware.Local(slog.New(slog.DiscardHandler)).Profile()
	s := api.Software{SoftwareSummary: api.SoftwareSummary{
		OS:        system.OS,
		OSVersion: system.OSVersion,
		Arch:      system.Arch,
		Kernel:    system.Kernel,
		BootID:    bootID(),
	}}
	// Say so if the package manager's updates do not cover the running kernel. That is no concern for a
	// kernel from one of muster's images, because the control plane checks the images for updates.
	if gap := p.kernelGap(s.Kernel); gap != "" && p.image == "" {
		s.Unchecked = append(s.Unchecked, "the kernel: "+gap)
	}
	if err := p.collectPackages(&s); err != nil {
		s.Updates = nil
		s.Unchecked = append(s.Unchecked, "updates: "+err.Error())
	} else {
		s.UpdatesChecked = true
	}
	slices.SortFunc(s.Packages, func(a, b api.InstalledPackage) int {
		return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.Arch, b.Arch), cmp.Compare(a.Version, b.Version))
	})
	slices.SortStableFunc(s.Updates, func(a, b api.PackageUpdate) int {
		return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.Arch, b.Arch))
	})
	s.Summarize()
	s.RebootReasons = p.rebootReasons(s.Kernel)
	return s
}

// collectPackages adds the installed packages and their updates to s. An error means that the updates
// are unknown. s may list the installed packages even then.
func (p *Driver) collectPackages(s *api.Software) error {
	m, err := p.findManager()
	if err != nil {
		return err
	}
	last := p.lastRefresh()
	s.Manager = p.name
	s.RefreshedAt = last.At
	s.RefreshError = last.Error
	s.FailingSince = last.FailingSince
	if m.collect != nil {
		return m.collect(p, m, s)
	}
	versions, err := m.list(p.root)
	for name, version := range versions {
		s.Packages = append(s.Packages, api.InstalledPackage{Name: name, Version: version})
	}
	return cmp.Or(err, fmt.Errorf("muster finds updates with apt and dnf, not with %s", p.name))
}

var errNoLists = errors.New("the package lists have not been downloaded")

// query runs a command that changes nothing, splits each line of its output at separator, and calls the
// function use with the fields.
func (p *Driver) query(m *manager, command []string, separator string, use func(fields []string)) error {
	out, err := p.run(m, command)
	if err != nil {
		return fmt.Errorf("%s: %w", command[0], explainFailure(err, out))
	}
	for line := range strings.Lines(out) {
		use(strings.Split(strings.TrimSpace(line), separator))
	}
	return nil
}

// withSource returns p with the name and version of its source package. Each of them is set only if it
// differs from p's own.
func withSource(p api.InstalledPackage, name, version string) api.InstalledPackage {
	if name != p.Name {
		p.Source = name
	}
	if version != p.Version {
		p.SourceVersion = version
	}
	return p
}

// withSourceRPM returns p with the name and version of its source package, which it takes from a file
// name of the form NAME-VERSION-RELEASE.src.rpm.
func withSourceRPM(p api.InstalledPackage, file string) api.InstalledPackage {
	parts := strings.Split(strings.TrimSuffix(strings.TrimSuffix(file, ".src.rpm"), ".nosrc.rpm"), "-")
	if len(parts) < 3 {
		return p
	}
	versionStart := len(parts) - 2
	name := strings.Join(parts[:versionStart], "-")
	version := strings.Join(parts[versionStart:], "-")
	if strings.HasSuffix(p.Version, ":"+version) { // the file name has no epoch
		version = p.Version
	}
	return withSource(p, name, version)
}

// rowMark begins each row that the agent asks rpm or dnf to print. It tells the rows from warnings.
const rowMark = "package"

// collectRPMs adds the installed packages to s. It returns the newest installed version of each, keyed by
// NAME.ARCH. It also keys them by NAME, because an update may change the architecture from or to noarch.
func (p *Driver) collectRPMs(m *manager, s *api.Software) (map[string]string, error) {
	const format = rowMark + ` %{NAME} %{ARCH} %|EPOCH?{%{EPOCH}:}:{}|%{VERSION}-%{RELEASE} %{SOURCERPM}\n`
	newest := map[string]string{}
	err := p.query(m, []string{"rpm", "-qa", "--qf", format}, " ", func(f []string) {
		if len(f) != 5 || f[0] != rowMark || f[1] == "gpg-pubkey" { // rpm lists its signing keys as packages
			return
		}
		rpm := api.InstalledPackage{Name: f[1], Arch: f[2], Version: strings.TrimPrefix(f[3], "0:")}
		s.Packages = append(s.Packages, withSourceRPM(rpm, f[4]))
		keepNewestRPM(newest, rpm.Name, rpm.Version)
		keepNewestRPM(newest, rpm.Name+"."+rpm.Arch, rpm.Version)
	})
	return newest, err
}

type rpmKey struct{ name, arch string }

// listDnfUpgrades returns the newest version to which each installed package can be upgraded. The
// options are passed to dnf repoquery.
func (p *Driver) listDnfUpgrades(m *manager, options ...string) (map[rpmKey]string, error) {
	const format = rowMark + " %{name} %{arch} %{evr}\n"
	command := slices.Concat(dnf, []string{"--cacheonly", "repoquery", "--upgrades", "--queryformat", format}, options)
	versions := map[rpmKey]string{}
	err := p.query(m, command, " ", func(f []string) {
		if len(f) == 4 && f[0] == rowMark && f[2] != "src" {
			keepNewestRPM(versions, rpmKey{name: f[1], arch: f[2]}, f[3])
		}
	})
	return versions, err
}

// collectDnf adds the installed packages and their updates to s, on a machine with dnf.
func (p *Driver) collectDnf(m *manager, s *api.Software) error {
	installed, err := p.collectRPMs(m, s)
	if err != nil {
		return err
	}
	p.findDnfAutomatic(s)
	// If the package lists are missing, dnf would find no updates and still succeed.
	if len(p.glob("var/cache/*dnf*/*/repodata/repomd.xml")) == 0 {
		return errNoLists
	}
	s.SecuritySource = len(p.glob("var/cache/*dnf*/*/repodata/*updateinfo*")) > 0

	// Ask for all upgrades, for those that excludes and version locks allow, and for security fixes.
	unrestricted := []string{"--disableexcludes=all", "--disableplugin=versionlock"}
	all, err := p.listDnfUpgrades(m, unrestricted...)
	if err != nil {
		return err
	}
	if len(all) == 0 {
		return nil // the machine is up to date
	}
	allowed, err := p.listDnfUpgrades(m)
	if err != nil {
		return err
	}
	security, err := p.listDnfUpgrades(m, append(unrestricted, "--security")...)
	if err != nil {
		return err
	}
	transaction, err := p.simulateDnfUpgrade(m)
	if err != nil {
		s.Unchecked = append(s.Unchecked, "whether dependencies keep updates back: "+err.Error())
	}

	// A package can have two updates: the allowed version, and a newer version that is held back.
	for key, newest := range all {
		u := api.PackageUpdate{
			Name:      key.name,
			Arch:      key.arch,
			Installed: cmp.Or(installed[key.name+"."+key.arch], installed[key.name]),
			Version:   allowed[key],
			Security:  security[key] != "",
		}
		if u.Version != "" {
			if transaction != nil && !transaction[u.Name] {
				u.Blocked = api.UpdateKeptBack
			}
			s.Updates = append(s.Updates, u)
		}
		if u.Version == newest {
			continue
		}
		if u.Version != "" {
			// The newest version, which an exclude or version lock blocks, is a security update only if
			// the allowed version lacks the latest security fix.
			u.Security = u.Security && resource.CompareVersions("dnf", security[key], u.Version) > 0
		}
		u.Version = newest
		u.Blocked = api.UpdateHeld
		s.Updates = append(s.Updates, u)
	}
	return nil
}

// dnfDeclined reports whether dnf failed only because --assumeno declined its transaction.
func dnfDeclined(output string) bool { return strings.Contains(output, "Operation aborted") }

// simulateDnfUpgrade returns the names of the packages that an upgrade of everything would change.
func (p *Driver) simulateDnfUpgrade(m *manager) (map[string]bool, error) {
	// Do not pass -q, because dnf would then not print the packages that it would change.
	command := []string{"dnf", "--setopt=exit_on_lock=True", "--setopt=obsoletes=False", "--cacheonly", "--nobest", "--assumeno", "upgrade"}
	out, err := p.run(m, command)
	if err != nil && !dnfDeclined(out) {
		return nil, fmt.Errorf("dnf: %w", explainFailure(err, out))
	}
	// dnf prints each package on an indented row. The rows after this heading are those that it skips.
	transaction, _, _ := strings.Cut(out, "\nSkipping packages with")
	names := map[string]bool{}
	for _, row := range regexp.MustCompile(`(?m)^ (\S+)`).FindAllStringSubmatch(transaction, -1) {
		names[row[1]] = true
	}
	return names, nil
}

// glob returns the paths below the root that match one of the patterns, which must be valid.
func (p *Driver) glob(patterns ...string) (paths []string) {
	for _, pattern := range patterns {
		matches, _ := filepath.Glob(filepath.Join(p.root, pattern))
		paths = append(paths, matches...)
	}
	return paths
}
