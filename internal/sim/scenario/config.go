package scenario

import (
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// This file has what processes make of their configuration files.

// badWord, in a process's own file, keeps the process from serving. The word of the defect poisons does
// that to the processes on the same machine that depend on the file's module.
const badWord = "bad"

// config returns the current content of the process's configuration file.
func (p *process) config() string {
	file := p.m.node.Resources.Entries[resource.NewRef(resource.KindFile, catalog[p.module].configPath(p.name))].From
	if file == nil {
		return ""
	}
	return file.File.Content
}

// configOwner returns the module whose rollouts change the process's configuration file.
func (p *process) configOwner() string {
	first := catalog[p.module].sharesWith
	if slices.ContainsFunc(p.m.sortedProcesses(), func(other *process) bool { return other.module == first }) {
		return first
	}
	return p.module
}

// findCulprits returns the modules whose configuration files keep the process from serving.
func (p *process) findCulprits() (modules []string) {
	if catalog[p.module].checksConfig && strings.Contains(p.config(), badWord) {
		modules = append(modules, p.configOwner())
	}
	for _, name := range p.m.w.versions[p.image].module.After {
		for ref, entry := range p.m.node.Resources.Entries {
			isConfig := ref.Kind() == resource.KindFile && strings.HasPrefix(ref.Key(), "/etc/"+name+"-")
			if isConfig && entry.From != nil && strings.Contains(entry.From.File.Content, string(poisons)) {
				modules = append(modules, name)
			}
		}
	}
	return modules
}

// onConfigChange lets the machine's processes react after the agent has changed the resource ref.
func (m *machine) onConfigChange(ref resource.Ref) {
	for _, p := range m.sortedProcesses() {
		e := catalog[p.module]
		isReloaded := ref == resource.NewRef(resource.KindService, p.name+".service")
		// The agent cannot notice that a restart or reload has silently done nothing.
		followsFile := !e.restarts && !e.reloads || m.failedSilently
		if isReloaded || followsFile {
			p.loadConfig()
		}
		culprits := p.findCulprits()
		if slices.Equal(culprits, p.culprits) {
			continue
		}
		if len(p.culprits) == 0 {
			m.w.logf("%s on %s fails because of %s", p.name, m.name, culprits[0])
			m.w.invariants.outcomes.noteCasualty(p, culprits[0])
		} else if len(culprits) == 0 {
			m.w.logf("%s on %s works again", p.name, m.name)
			p.mendedAt = m.w.now
		}
		m.injectFault(func() { p.culprits = culprits })
	}
}

// loadConfig makes the process read its configuration file.
func (p *process) loadConfig() {
	previous := p.loaded
	p.loaded = p.config()
	if p.loaded == previous {
		return
	}
	p.checkNewLists(previous)
	if catalog[p.module].admitsPeers {
		for _, m := range p.m.w.machines {
			m.startProbing()
		}
	}
}

// listedAddresses returns the addresses that a configuration file has in its word MODULE=ADDRESSES.
func listedAddresses(config, module string) []string {
	return strings.Split(parseLabels(strings.Fields(config))[module], ",")
}

// isRefusedByPeer reports whether another replica of a module that admits only its known peers has
// yet to load the address of p.
func (p *process) isRefusedByPeer() bool {
	if !catalog[p.module].admitsPeers {
		return false
	}
	return slices.ContainsFunc(p.m.w.processesOf(p.module), func(peer *process) bool {
		return peer != p && !slices.Contains(listedAddresses(peer.loaded, p.module), p.m.node.Address)
	})
}

// checkConfigsConverged fails unless every process on m can work with its configuration, and every
// client has loaded the address of each replica that serves.
func (m *machine) checkConfigsConverged() {
	for _, p := range m.sortedProcesses() {
		if len(p.culprits) > 0 {
			m.w.fail("%s on %s still fails because of %s", p.name, m.name, p.culprits[0])
		}
		for _, name := range p.backends() {
			for _, replica := range m.w.servingProcessesOf(name) {
				if !slices.Contains(listedAddresses(p.loaded, name), replica.m.node.Address) {
					m.w.fail("%s on %s never got the address of %s", p.name, m.name, replica.name)
				}
			}
		}
	}
}
