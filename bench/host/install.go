//go:build linux

package main

import (
	"fmt"
	"io"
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

// measureInstall installs newPackages with apt-get and with the agent in turn, each time in a fresh root. It prints
// their CPU times, and adds the ratio of the medians to the goals.
func (w workload) measureInstall(out io.Writer, rounds int, all *measure.Goals) error {
	declaration := "resources:\n"
	for _, name := range newPackages {
		declaration += fmt.Sprintf("  - package: {name: %s, skip_recommended: true}\n", name)
	}
	file := filepath.Join(w.dir, "packages.yaml")
	if err := os.WriteFile(file, []byte(declaration), 0o600); err != nil {
		return err
	}
	apt := &tool{name: "apt-get", command: slices.Concat(strings.Fields("apt-get -qq -y --no-install-recommends install"), newPackages)}
	agent := &tool{name: "muster-host", command: []string{hostInRoot, "apply", file}}
	for range rounds {
		for _, t := range []*tool{apt, agent} {
			if err := w.inFreshRoot(t.installPackages); err != nil {
				return fmt.Errorf("%s: %w", t.name, err)
			}
		}
	}
	fmt.Fprintf(out, "installing %d packages, CPU s: apt-get %s, muster-host %s\n",
		len(newPackages), formatSpread(apt.cpu[first]), formatSpread(agent.cpu[first]))
	ratio := measure.Median(agent.cpu[first]) / measure.Median(apt.cpu[first])
	all.Add(ratio, maxInstallRatio, "Agent, installing %d packages: CPU / apt-get's", len(newPackages))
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
