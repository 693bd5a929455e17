package packages

import (
	"cmp"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/hardware"
)

// This file finds the updates of a machine with apt, by comparing the installed versions with those that
// the package sources offer. A simulated upgrade is used only to find out which of these updates can be
// installed, and which new packages they need.

// aptDefaultPriority is the priority that apt gives a package source, unless a pin in apt_preferences(5)
// changes it or the source's Release file says NotAutomatic.
const aptDefaultPriority = 500

// includePhased makes apt count phased updates, which it would otherwise offer to only some machines. When
// muster patches a node it names exact versions, and so installs phased updates too.
var includePhased = []string{"-o", "APT::Get::Always-Include-Phased-Updates=true"}

var aptPolicyCommand = slices.Concat([]string{"apt-cache", "-o", "APT::Cmd::Pattern-Only=true"}, includePhased, []string{"policy"})

// An aptSource is one package list.
type aptSource struct {
	name            string // the repository's address and suite
	origin, release string // such as Debian and trixie, also for trixie-security; both may be empty
	security        bool
	// The flag regular means that apt takes updates from this source unless a pin prefers another. It is
	// false for backports and for other releases of the distribution, from which apt installs only on request.
	regular bool
}

// An aptPolicy holds the versions of one package.
type aptPolicy struct {
	candidate string // the version that apt prefers, or ""
	offers    []aptOffer
	// upgradeArch is the architecture of the candidate, or "" if an upgrade would not install the candidate.
	// It can differ from the installed architecture, because a package can change from or to "all".
	upgradeArch string
}

// An aptOffer is one version in one source.
type aptOffer struct {
	version string
	source  *aptSource
}

func isNewerDeb(version, other string) bool {
	return version != "" && (other == "" || resource.CompareVersions("apt", version, other) > 0)
}

// collectApt adds the installed packages and their updates to s, on a machine with apt.
func (p *Driver) collectApt(m *manager, s *api.Software) error {
	records, err := p.readDpkgRecords()
	if err != nil {
		return err
	}
	kernel := "linux-image-" + s.Arch
	names := []string{kernel}
	var incomplete []string
	for _, r := range records {
		s.Packages = append(s.Packages, r.installedPackage())
		names = append(names, r.qualifiedName())
		if r.isHalfInstalled() {
			incomplete = append(incomplete, r.name)
		}
	}
	if len(incomplete) > 0 {
		s.Unchecked = append(s.Unchecked, "the versions of "+listNames(incomplete)+": dpkg has not finished installing them")
	}
	p.findUnattendedUpgrades(m, s)

	sources, err := p.readAptSources(m)
	if err != nil {
		return err
	}
	for _, source := range sources {
		s.SecuritySource = s.SecuritySource || source.security
	}
	policies, err := p.readAptPolicies(m, names, sources)
	if err != nil {
		return err
	}
	excludeOtherReleases(sources, records, policies)
	p.releaseErr = checkRelease(hardware.ReadOSRelease(os.DirFS(p.root)), sources, records, policies)
	s.Updates, err = p.simulateAptUpgrade(m, policies)
	if err != nil {
		return err
	}
	for _, r := range records {
		s.Updates = append(s.Updates, policies.of(r).updates(r)...)
	}

	isKernel := func(r dpkgRecord) bool { return strings.HasPrefix(r.name, "linux-image-") }
	if p.image == "" && slices.ContainsFunc(records, isKernel) {
		return nil // a new kernel is listed like any other update
	}
	// This machine's kernel does not come from an installed package. Report the newest kernel that the
	// sources offer, apart from backports, so that the control plane can tell whether an image is
	// outdated.
	for _, o := range policies[kernel].offers {
		if !strings.Contains(o.version, "~bpo") && isNewerDeb(o.version, s.NewestKernel) {
			s.NewestKernel = o.version
		}
	}
	return nil
}

// sourceKey joins the words of apt's description of a package list with single spaces. That makes
// descriptions comparable, because apt prints two spaces in a row for a repository whose suite is "/".
func sourceKey(description ...string) string {
	return strings.Join(strings.Fields(strings.Join(description, " ")), " ")
}

// readAptSources returns the package lists by their sourceKey.
func (p *Driver) readAptSources(m *manager) (map[string]*aptSource, error) {
	sources := map[string]*aptSource{}
	const format = "$(DESCRIPTION)|$(ORIGIN)|$(CODENAME)|$(LABEL) $(SUITE) $(CODENAME) $(RELEASE)|$(SITE) $(RELEASE)"
	err := p.query(m, []string{"apt-get", "indextargets", "--format", format, "Created-By: Packages"}, "|", func(f []string) {
		if len(f) != 5 {
			return
		}
		origin := strings.TrimPrefix(f[1], "$(ORIGIN)") // apt leaves the name of a field that is not set
		release, _, _ := strings.Cut(strings.TrimPrefix(f[2], "$(CODENAME)"), "-")
		isSecurity := strings.Contains(strings.ToLower(f[3]), "security")
		sources[sourceKey(f[0])] = &aptSource{name: f[4], origin: origin, release: release, security: isSecurity}
	})
	if err != nil {
		return nil, err
	}
	if len(sources) == 0 {
		return nil, errNoLists
	}

	// Ask for each source's own priority, without the pins that an administrator has added.
	withoutPins := []string{"-o", "Dir::Etc::Preferences=/dev/null", "-o", "Dir::Etc::PreferencesParts=/dev/null", "-o", "APT::Default-Release="}
	return sources, p.query(m, slices.Concat(aptPolicyCommand, withoutPins), " ", func(f []string) {
		if source := sources[sourceKey(f[1:]...)]; source != nil { // "PRIORITY DESCRIPTION"
			priority, _ := strconv.Atoi(f[0])
			source.regular = priority >= aptDefaultPriority
		}
	})
}

// aptPolicies is keyed by package names as apt prints them: NAME:ARCH for a foreign architecture, and
// otherwise NAME.
type aptPolicies map[string]aptPolicy

func (all aptPolicies) of(r dpkgRecord) aptPolicy {
	if policy, isForeign := all[r.qualifiedName()]; isForeign {
		return policy
	}
	return all[r.name]
}

// readAptPolicies runs apt-cache policy, and returns the versions that the sources offer of the named packages.
func (p *Driver) readAptPolicies(m *manager, names []string, sources map[string]*aptSource) (aptPolicies, error) {
	out, err := p.run(m, slices.Concat(aptPolicyCommand, names))
	if err != nil {
		return nil, fmt.Errorf("apt-cache: %w", explainFailure(err, out))
	}
	policies := aptPolicies{}
	var name, version string
	for line := range strings.Lines(out) {
		f := strings.Fields(strings.TrimPrefix(line, " ***")) // the mark of the installed version
		if len(f) == 1 && line[0] != ' ' {                    // "NAME:"
			name = strings.TrimSuffix(f[0], ":")
		}
		if len(f) < 2 {
			continue
		}
		policy := policies[name]
		source := sources[sourceKey(f[1:]...)]
		switch {
		case f[0] == "Candidate:":
			policy.candidate = strings.TrimPrefix(f[1], "(none)")
		case source != nil: // "PRIORITY DESCRIPTION"
			policy.offers = append(policy.offers, aptOffer{version, source})
		default: // "VERSION PRIORITY" comes directly before its sources
			version = f[0]
		}
		policies[name] = policy
	}
	return policies, nil
}

// excludeOtherReleases clears the flag regular on the sources of releases other than the machine's own.
// Otherwise a source with a low pin, such as Debian's unstable, would make every package look as if its
// update were blocked. The machine's own release is the one that offers most of the installed versions.
func excludeOtherReleases(sources map[string]*aptSource, installed []dpkgRecord, policies aptPolicies) {
	type release struct{ origin, name string }
	supplied := map[release]int{} // how many installed versions each release offers
	most := map[string]int{}      // the highest of those counts, by origin
	for _, r := range installed {
		for _, o := range policies.of(r).offers {
			if o.version == r.version {
				from := release{o.source.origin, o.source.release}
				supplied[from]++
				most[from.origin] = max(most[from.origin], supplied[from])
			}
		}
	}
	for _, s := range sources {
		if s.origin != "" && supplied[release{s.origin, s.release}] < most[s.origin] {
			s.regular = false
		}
	}
}

// simulateAptUpgrade sets upgradeArch in policies for each package that apt can update without removing a
// package or breaking a hold. It returns the new packages that those updates need.
func (p *Driver) simulateAptUpgrade(m *manager, policies aptPolicies) (added []api.PackageUpdate, err error) {
	// A pin can ask for a downgrade. That is no update, but apt would refuse the whole simulation.
	upgrade := slices.Concat(aptGet, includePhased, m.skipRecommended, []string{"--simulate", "--allow-downgrades", "--with-new-pkgs", "upgrade"})
	err = p.query(m, upgrade, " ", func(f []string) {
		u, ok := parseAptInstall(f)
		switch {
		case !ok:
		case u.Installed == "":
			added = append(added, u)
		default:
			policy := policies[f[1]]
			policy.upgradeArch = u.Arch
			policies[f[1]] = policy
		}
	})
	return added, err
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
	return u, true
}

// updates returns up to two available updates of the installed package r. The first is to the version that apt
// prefers. The second is to an even newer version in a regular source, which apt's priorities rule out.
func (policy aptPolicy) updates(r dpkgRecord) (updates []api.PackageUpdate) {
	preferred := r.version
	if isNewerDeb(policy.candidate, r.version) { // a pin can also ask for a downgrade
		preferred = policy.candidate
	}
	u := api.PackageUpdate{Name: r.name, Arch: cmp.Or(policy.upgradeArch, r.arch), Installed: r.version, Version: preferred}
	u.Security = policy.hasFix(r.version, preferred)
	switch {
	case r.isHalfInstalled(): // the half-installed version may itself be a security update
		isFix := slices.ContainsFunc(policy.offers, func(o aptOffer) bool { return o.source.security && o.version == r.version })
		u.Blocked = api.UpdateHalfInstalled
		u.Security = u.Security || isFix
	case r.isHeld():
		u.Blocked = api.UpdateHeld
	case policy.upgradeArch == "":
		u.Blocked = api.UpdateKeptBack
	}
	if preferred != r.version || r.isHalfInstalled() {
		updates = append(updates, u)
	}

	regular := aptPolicy{offers: slices.DeleteFunc(slices.Clone(policy.offers), func(o aptOffer) bool { return !o.source.regular })}
	if len(regular.offers) == 0 {
		return updates
	}
	newest := regular.offers[0].version // apt lists the newest version first
	if isNewerDeb(newest, preferred) {
		u.Version = newest
		u.Security = regular.hasFix(preferred, newest)
		u.Blocked = api.UpdateOutranked
		updates = append(updates, u)
	}
	return updates
}

// hasFix reports whether a security source offers a version in the range (from, to].
// Versions in between count, because a point release can supersede a security update and include its fix.
func (policy aptPolicy) hasFix(from, to string) bool {
	return slices.ContainsFunc(policy.offers, func(o aptOffer) bool {
		return o.source.security && isNewerDeb(o.version, from) && !isNewerDeb(o.version, to)
	})
}
