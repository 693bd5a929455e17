package sim

import (
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/agent"
)

// Packages simulates a node's installed packages, and the updates that its package repository
// offers. Both lists are sorted by name.
type Packages struct {
	api.PackageList
	needsReboot bool
	patch       api.OrderResult // the updates that were selected for the latest patch rollout
	rollout     string          // the ID of that rollout
}

const simulatedRebootReason = "updates were installed since the last boot"

// NewPackages returns a small Debian system. Its package repository offers an update of tzdata and,
// if securityUpdates is set, security updates of OpenSSL and sudo.
func NewPackages(securityUpdates bool) *Packages {
	p := new(Packages)
	for _, k := range []struct{ name, source, version, update string }{
		{name: "apt", version: "3.0.3"},
		{name: "bash", version: "5.2.37-2"},
		{name: "libc6", source: "glibc", version: "2.41-12"},
		{name: "libssl3t64", source: "openssl", version: "3.5.1-1", update: "3.5.1-1+deb13u1"},
		{name: "openssh-server", source: "openssh", version: "1:10.0p1-7"},
		{name: "openssl", version: "3.5.1-1", update: "3.5.1-1+deb13u1"},
		{name: "sudo", version: "1.9.16p2-2", update: "1.9.16p2-3"},
		{name: "systemd", version: "257.8-1~deb13u2"},
		{name: "tzdata", version: "2025b-4", update: "2025b-4+deb13u1"},
	} {
		p.Packages = append(p.Packages, api.InstalledPackage{Name: k.name, Arch: "amd64", Version: k.version, Source: k.source})
		isSecurity := k.name != "tzdata"
		if k.update != "" && (securityUpdates || !isSecurity) {
			p.Updates = append(p.Updates, api.PackageUpdate{
				Name: k.name, Arch: "amd64", Installed: k.version, Version: k.update, Security: isSecurity,
			})
		}
	}
	return p
}

// Update installs an update that the package repository offers. The node then needs a reboot.
func (p *Packages) Update(name, version string) error {
	i := slices.IndexFunc(p.Updates, func(u api.PackageUpdate) bool { return u.Name == name && u.Version == version })
	if i < 0 {
		return fmt.Errorf("the mirror does not offer %s %s", name, version)
	}
	if cause := p.Updates[i].Blocked; cause != "" {
		return fmt.Errorf("the update of %s is blocked: %s", name, cause)
	}
	// Change copies of both lists, because earlier reports and running loops may still refer to the
	// old ones.
	p.Updates = slices.Concat(p.Updates[:i], p.Updates[i+1:])
	p.Packages = slices.Clone(p.Packages)
	installed := slices.IndexFunc(p.Packages, func(k api.InstalledPackage) bool { return k.Name == name })
	p.Packages[installed].Version = version
	p.needsReboot = true
	return nil
}

// Collect returns the software report that an agent with the given system profile would send at the
// given moment.
func (p *Packages) Collect(system inventory.Profile, at agent.Moment) api.Software {
	s := api.Software{PackageList: p.PackageList, SoftwareSummary: api.SoftwareSummary{
		OS: system.OS, OSVersion: system.OSVersion, Arch: system.Arch, Kernel: system.Kernel, Manager: system.PackageManager,
		BootID: at.Boot, UpdatesChecked: true, SecuritySource: true, RefreshedAt: at.Wall.UTC().Truncate(time.Hour),
	}}
	if p.needsReboot {
		s.RebootReasons = []string{simulatedRebootReason}
	}
	s.Summarize()
	return s
}
