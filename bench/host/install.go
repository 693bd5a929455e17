//go:build linux

package main

import (
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"muster.internal/bench/measure"
)

// newPackages are small packages that the base root lacks.
var newPackages = strings.Fields("tree jq htop rsync curl wget less nano tmux strace lsof unzip zip bc file pv ncdu tcpdump socat psmisc")

// maxInstallRatio limits the agent's CPU time for installing newPackages, as a multiple of apt-get's.
const maxInstallRatio = 1.5

// prepareInstallers writes the configuration with which each tool installs newPackages, and returns the tools.
func (w workload) prepareInstallers() ([]*tool, error) {
	declaration := "resources:\n"
	for _, name := range newPackages {
		declaration += fmt.Sprintf("  - package: {name: %s, skip_recommended: true}\n", name)
	}
	const playbook = "- {hosts: all, gather_facts: false, tasks: [apt: {name: [%s], install_recommends: false}]}\n"
	const manifest = "package { ['%s']: ensure => installed, install_options => ['--no-install-recommends'] }\n"
	at := func(name string) string { return filepath.Join(w.dir, name) }
	for name, text := range map[string]string{
		"packages.yaml": declaration,
		"playbook.yaml": fmt.Sprintf(playbook, strings.Join(newPackages, ", ")),
		"packages.pp":   fmt.Sprintf(manifest, strings.Join(newPackages, "', '")),
	} {
		if err := os.WriteFile(at(name), []byte(text), 0o600); err != nil {
			return nil, err
		}
	}
	ansible := strings.Fields("ansible-playbook -i localhost, -c local -e ansible_python_interpreter=/usr/bin/python3")
	return []*tool{
		{name: "muster-host", command: []string{hostInRoot, "apply", at("packages.yaml")}},
		{name: "apt-get", command: slices.Concat(strings.Fields("apt-get -qq -y --no-install-recommends install"), newPackages)},
		{name: "Ansible", command: append(ansible, at("playbook.yaml"))},
		{name: "Puppet", command: []string{"puppet", "apply", at("packages.pp")}},
	}, nil
}

// measureInstall installs newPackages with each tool in turn, each time in a fresh root. It prints their times, and
// adds the medians to the goals.
func (w workload) measureInstall(out io.Writer, rounds int, all *measure.Goals) error {
	tools, err := w.prepareInstallers()
	if err != nil {
		return err
	}
	for range rounds {
		for _, t := range tools {
			if err := w.inFreshRoot(t.installPackages); err != nil {
				return fmt.Errorf("%s: %w", t.name, err)
			}
		}
	}
	for _, t := range tools {
		fmt.Fprintf(out, "installing %d packages with %s: %s s, CPU %s s\n",
			len(newPackages), t.name, formatSpread(t.wall[first]), formatSpread(t.cpu[first]))
		all.Add(measure.Median(t.wall[first]), math.Inf(1), "Installing %d packages with %s: seconds", len(newPackages), t.name)
	}
	agent, apt := tools[0], tools[1]
	all.Add(measure.Median(agent.cpu[first])/measure.Median(apt.cpu[first]), maxInstallRatio, "The same: CPU of muster-host / apt-get's")
	return nil
}

// installPackages measures one run of the tool, and verifies that it has installed newPackages.
func (t *tool) installPackages(root freshRoot) error {
	if err := t.measurePhase(root, first); err != nil {
		return err
	}
	query := slices.Concat([]string{"dpkg-query", "--show", "--showformat=${db:Status-Abbrev}"}, newPackages)
	states, err := root.command(query...).Output()
	if err != nil {
		return fmt.Errorf("cannot list the installed packages: %w", err)
	}
	if installed := strings.Count(string(states), "ii"); installed != len(newPackages) {
		return fmt.Errorf("it installed only %d of %d packages", installed, len(newPackages))
	}
	return nil
}
