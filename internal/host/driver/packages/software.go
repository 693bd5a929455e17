package packages

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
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
	slices.SortFunc(s.Updates, func(a, b api.PackageUpdate) int {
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

func (p *Driver) collectApt(m *manager, s *api.Software) error {
	held, err := p.listDebs(s)
	if err != nil {
		return err
	}
	isSecurity := map[string]bool{} // by the description of a package list
	targets := []string{"apt-get", "indextargets", "--format", "$(DESCRIPTION)|$(LABEL) $(SUITE) $(CODENAME) $(RELEASE)", "Created-By: Packages"}
	if err := p.query(m, targets, "|", func(f []string) {
		if len(f) == 2 {
			isSecurity[f[0]] = strings.Contains(strings.ToLower(f[1]), "security")
			s.SecuritySource = s.SecuritySource || isSecurity[f[0]]
		}
	}); err != nil || len(isSecurity) == 0 {
		return cmp.Or(err, errNoLists)
	}

	var names []string // as apt prints them, in the order of s.Updates
	// With --yes, even a simulation refuses to change a held package.
	upgrade := slices.Concat(aptGet, []string{"--simulate", "--no-yes", "--ignore-hold",
		"-o", "APT::Get::Always-Include-Phased-Updates=true", "dist-upgrade"})
	if err := p.query(m, upgrade, " ", func(f []string) {
		if u, isUpdate := parseAptInstall(f); isUpdate {
			u.Held = held[u.Name+":"+u.Arch]
			s.Updates, names = append(s.Updates, u), append(names, f[1])
		}
	}); err != nil {
		return err
	}

	// A point release can supersede a security update, so every version up to the candidate counts.
	kernel := "linux-image-" + s.Arch
	hasKernel := p.image == "" && slices.ContainsFunc(s.Packages, func(p api.InstalledPackage) bool { return strings.HasPrefix(p.Name, "linux-image-") })
	return p.query(m, slices.Concat([]string{"apt-cache", "madison", kernel}, names), " | ", func(f []string) {
		if len(f) != 3 {
			return
		}
		version := strings.TrimSpace(f[1])
		isAfter := func(other string) bool { return other == "" || resource.CompareVersions("apt", version, other) > 0 }
		if f[0] == kernel && !hasKernel && !strings.Contains(version, "~bpo") && isAfter(s.NewestKernel) {
			s.NewestKernel = version
		}
		if i := slices.Index(names, f[0]); i >= 0 && isSecurity[f[2]] && isAfter(s.Updates[i].Installed) && !isAfter(s.Updates[i].Version) {
			s.Updates[i].Security = true
		}
	})
}

// listDebs adds the packages that have files on the machine to s, and returns the held ones as NAME:ARCH.
func (p *Driver) listDebs(s *api.Software) (held map[string]bool, err error) {
	f, err := os.Open(filepath.Join(p.root, "var/lib/dpkg/status"))
	if err != nil {
		return nil, err
	}
	defer f.Close()
	held = map[string]bool{}
	var incomplete []string
	err = scanDpkg(f, func(r dpkgRecord) {
		switch state := r.status[strings.LastIndexByte(r.status, ' ')+1:]; state {
		case "not-installed", "config-files":
			return
		case "half-installed", "unpacked", "half-configured":
			incomplete = append(incomplete, r.name)
		}
		if strings.HasPrefix(r.status, "hold ") {
			held[r.name+":"+r.arch] = true
		}
		source, version, _ := strings.Cut(strings.TrimSuffix(r.source, ")"), " (")
		if source == r.name || !strings.Contains(r.version, version) { // a rebuild only adds a suffix
			source = ""
		}
		if isKernelMetapackage(r.name) { // advisories name this source, not the one that signs it
			source = api.KernelPackage
		}
		s.Packages = append(s.Packages, api.InstalledPackage{Name: r.name, Arch: r.arch, Version: r.version, Source: source})
	})
	if len(incomplete) > 0 {
		s.Unchecked = append(s.Unchecked, "the versions of "+listNames(incomplete)+": dpkg has not finished installing them")
	}
	return held, err
}

// parseAptInstall parses the words of "Inst NAME [OLD] (NEW ORIGINS [ARCH]) ...", in which OLD is optional.
func parseAptInstall(f []string) (u api.PackageUpdate, ok bool) {
	end := slices.IndexFunc(f, func(word string) bool { return strings.HasSuffix(word, "])") })
	if f[0] != "Inst" || end < 3 {
		return u, false
	}
	u.Name, _, _ = strings.Cut(f[1], ":")
	u.Arch, u.Version = strings.Trim(f[end], "[])"), strings.TrimPrefix(f[2], "(")
	if strings.HasPrefix(f[2], "[") {
		u.Installed, u.Version = strings.Trim(f[2], "[]"), strings.TrimPrefix(f[3], "(")
	}
	// A pin can ask for a downgrade.
	return u, u.Installed == "" || resource.CompareVersions("apt", u.Version, u.Installed) > 0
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
		source, sameVersion := strings.CutSuffix(f[4], "-"+version[strings.IndexByte(version, ':')+1:]+".src.rpm")
		if !sameVersion || source == f[1] {
			source = ""
		}
		s.Packages = append(s.Packages, api.InstalledPackage{Name: f[1], Arch: f[2], Version: version, Source: source})
		for _, key := range []string{f[1], f[1] + "." + f[2]} { // an update may change from or to noarch
			if newest[key] == "" || resource.CompareVersions("dnf", version, newest[key]) > 0 {
				newest[key] = version
			}
		}
	}); err != nil {
		return err
	}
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
	for key, version := range all {
		s.Updates = append(s.Updates, api.PackageUpdate{Name: key[0], Arch: key[1], Version: cmp.Or(allowed[key], version),
			Installed: cmp.Or(newest[key[0]+"."+key[1]], newest[key[0]]), Security: security[key] != "", Held: allowed[key] == ""})
	}
	return err
}

// glob returns the paths below the root that match a valid pattern.
func (p *Driver) glob(pattern string) []string {
	paths, _ := filepath.Glob(filepath.Join(p.root, pattern))
	return paths
}
