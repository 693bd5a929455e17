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
	s := api.Software{SoftwareSummary: api.SoftwareSummary{OS: system.OS, OSVersion: system.OSVersion, Arch: system.Arch,
		Kernel: system.Kernel, BootID: bootID()}}
	if gap := p.kernelGap(s.Kernel); gap != "" && p.image == "" { // the control plane checks images
		s.Unchecked = append(s.Unchecked, "the kernel: "+gap)
	}
	if err := p.collectPackages(&s); err != nil {
		s.Updates, s.Unchecked = nil, append(s.Unchecked, "updates: "+err.Error())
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

func (p *Driver) collectPackages(s *api.Software) error {
	m, err := p.findManager()
	if err != nil {
		return err
	}
	last := p.lastRefresh()
	s.Manager, s.RefreshedAt, s.RefreshError, s.FailingSince = p.name, last.At, last.Error, last.FailingSince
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

// query runs a command that changes nothing, and passes the fields of each line of its output to use.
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

// withSource returns p with the parts of its source package that differ from its own.
func withSource(p api.InstalledPackage, name, version string) api.InstalledPackage {
	if name != p.Name {
		p.Source = name
	}
	if version != p.Version {
		p.SourceVersion = version
	}
	return p
}

// withSourceRPM is withSource for a file name of the form NAME-VERSION-RELEASE.src.rpm.
func withSourceRPM(p api.InstalledPackage, file string) api.InstalledPackage {
	parts := strings.Split(strings.TrimSuffix(strings.TrimSuffix(file, ".src.rpm"), ".nosrc.rpm"), "-")
	if len(parts) < 3 {
		return p
	}
	name, version := strings.Join(parts[:len(parts)-2], "-"), strings.Join(parts[len(parts)-2:], "-")
	if strings.HasSuffix(p.Version, ":"+version) { // the file name has no epoch
		version = p.Version
	}
	return withSource(p, name, version)
}

func (p *Driver) collectDnf(m *manager, s *api.Software) error {
	const mark = "package" // tells a result from a warning
	newest := map[string]string{}
	list := []string{"rpm", "-qa", "--qf", mark + ` %{NAME} %{ARCH} %|EPOCH?{%{EPOCH}:}:{}|%{VERSION}-%{RELEASE} %{SOURCERPM}\n`}
	if err := p.query(m, list, " ", func(f []string) {
		if len(f) != 5 || f[0] != mark || f[1] == "gpg-pubkey" {
			return
		}
		version := strings.TrimPrefix(f[3], "0:")
		s.Packages = append(s.Packages, withSourceRPM(api.InstalledPackage{Name: f[1], Arch: f[2], Version: version}, f[4]))
		for _, key := range []string{f[1], f[1] + "." + f[2]} { // an update may change from or to noarch
			if newest[key] == "" || resource.CompareVersions("dnf", version, newest[key]) > 0 {
				newest[key] = version
			}
		}
	}); err != nil {
		return err
	}
	p.findDnfAutomatic(s)
	// Without its lists, dnf finds no updates and succeeds.
	if len(p.glob("var/cache/*dnf*/*/repodata/repomd.xml")) == 0 {
		return errNoLists
	}
	s.SecuritySource = len(p.glob("var/cache/*dnf*/*/repodata/*updateinfo*")) > 0

	upgrades := func(options ...string) (versions map[[2]string]string, err error) {
		versions = map[[2]string]string{}
		command := slices.Concat(dnf, []string{"--cacheonly", "repoquery", "--upgrades", "--queryformat", mark + " %{name} %{arch} %{evr}\n"}, options)
		return versions, p.query(m, command, " ", func(f []string) {
			if len(f) != 4 || f[0] != mark || f[2] == "src" {
				return
			}
			if key := [2]string{f[1], f[2]}; versions[key] == "" || resource.CompareVersions("dnf", f[3], versions[key]) > 0 {
				versions[key] = f[3]
			}
		})
	}
	unrestricted := []string{"--disableexcludes=all", "--disableplugin=versionlock"}
	all, err := upgrades(unrestricted...)
	if err != nil || len(all) == 0 {
		return err
	}
	allowed, err := upgrades()
	if err != nil {
		return err
	}
	security, err := upgrades(append(unrestricted, "--security")...)
	if err != nil {
		return err
	}
	transaction, err := p.simulateDnfUpgrade(m)
	if err != nil {
		s.Unchecked = append(s.Unchecked, "whether dependencies keep updates back: "+err.Error())
	}
	for key, version := range all {
		u := api.PackageUpdate{Name: key[0], Arch: key[1], Installed: cmp.Or(newest[key[0]+"."+key[1]], newest[key[0]]), Security: security[key] != ""}
		if u.Version = allowed[key]; u.Version != "" {
			if transaction != nil && !transaction[u.Name] {
				u.Blocked = api.UpdateKeptBack
			}
			s.Updates = append(s.Updates, u)
		}
		if u.Version == version {
			continue
		}
		if u.Version != "" { // the lock allows an older update, which may have the fix
			u.Security = u.Security && resource.CompareVersions("dnf", security[key], u.Version) > 0
		}
		u.Version, u.Blocked = version, api.UpdateHeld
		s.Updates = append(s.Updates, u)
	}
	return nil
}

// dnfDeclined reports whether dnf failed only because --assumeno declined its transaction.
func dnfDeclined(output string) bool { return strings.Contains(output, "Operation aborted") }

// simulateDnfUpgrade returns the names of the packages that an upgrade of everything would change.
func (p *Driver) simulateDnfUpgrade(m *manager) (map[string]bool, error) {
	// With -q, dnf hides the transaction.
	command := []string{"dnf", "--setopt=exit_on_lock=True", "--setopt=obsoletes=False", "--cacheonly", "--nobest", "--assumeno", "upgrade"}
	out, err := p.run(m, command)
	if err != nil && !dnfDeclined(out) {
		return nil, fmt.Errorf("dnf: %w", explainFailure(err, out))
	}
	transaction, _, _ := strings.Cut(out, "\nSkipping packages with")
	names := map[string]bool{}
	for _, row := range regexp.MustCompile(`(?m)^ (\S+)`).FindAllStringSubmatch(transaction, -1) {
		names[row[1]] = true
	}
	return names, nil
}

// glob returns the paths below the root that match a valid pattern.
func (p *Driver) glob(pattern string) []string {
	paths, _ := filepath.Glob(filepath.Join(p.root, pattern))
	return paths
}
