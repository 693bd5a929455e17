package packages

import (
	"os"
	"path/filepath"
	"slices"
	"strings"

	"muster.internal/api"
)

// This file finds out whether the distribution's own automatic updates install packages.

// timerFiles returns three glob patterns for the systemd timer with this name. They match the link that
// enables the timer, the file that shows that it is running, and the unit files of the timer and its service.
func timerFiles(name string) []string {
	return []string{
		"*/systemd/system/*.wants/" + name + ".timer",
		"run/systemd/units/invocation:" + name + ".timer",
		"*/systemd/system/" + name + ".*",
	}
}

// isTimerOn reports whether a timer is enabled or running, and neither it nor its service is masked.
func (p *Driver) isTimerOn(name string) bool {
	patterns := timerFiles(name)
	enabled, running, units := p.glob(patterns[0]), p.glob(patterns[1]), p.glob(patterns[2])
	isMasked := slices.ContainsFunc(units, func(path string) bool {
		target, _ := os.Readlink(path)
		return target == os.DevNull
	})
	return len(enabled)+len(running) > 0 && !isMasked
}

// findUnattendedUpgrades sets s.AutomaticUpdates if Debian's unattended-upgrades is installed and enabled.
func (p *Driver) findUnattendedUpgrades(m *manager, s *api.Software) {
	hasPackage := slices.ContainsFunc(s.Packages, func(k api.InstalledPackage) bool { return k.Name == api.UnattendedUpgrades })
	isInstalled := hasPackage || len(p.glob("usr/bin/unattended-upgrade")) > 0
	if !isInstalled || !p.isTimerOn("apt-daily-upgrade") {
		return
	}
	// These are the settings and defaults of apt.systemd.daily. An interval can have a unit, or be "always".
	settings := map[string]string{"ENABLE": "1", "INTERVAL": "0"}
	command := []string{"apt-config", "shell", "ENABLE", "APT::Periodic::Enable", "INTERVAL", "APT::Periodic::Unattended-Upgrade"}
	// apt-config prints a line such as ENABLE='1' for each of these options that is set.
	err := p.query(m, command, "=", func(f []string) { settings[f[0]] = strings.Trim(f[len(f)-1], "'") })
	if err != nil {
		s.Unchecked = append(s.Unchecked, "automatic updates: "+err.Error())
		return
	}
	if settings["ENABLE"] != "0" && settings["INTERVAL"] != "0" {
		s.AutomaticUpdates = api.UnattendedUpgrades
	}
}

// findDnfAutomatic sets s.AutomaticUpdates if dnf-automatic installs updates. It does so if the timer
// dnf-automatic-install starts it, or if apply_updates is set in its configuration. Otherwise it only
// downloads them.
func (p *Driver) findDnfAutomatic(s *api.Software) {
	const applies pattern = `(?mi)^apply_updates\s*=\s*(yes|true|on|1)\s*$`
	configuration, _ := os.ReadFile(filepath.Join(p.root, "etc/dnf/automatic.conf"))
	followsConfiguration := p.isTimerOn("dnf-automatic") || p.isTimerOn("dnf5-automatic")
	if p.isTimerOn("dnf-automatic-install") || followsConfiguration && applies.matches(string(configuration)) {
		s.AutomaticUpdates = api.DnfAutomatic
	}
}
