package scenario

import (
	"maps"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// Startup times of a process.
const (
	minStartupTime = 4 * time.Second // until it listens
	maxStartupTime = 10 * time.Second
	maxCatchUpTime = 2 * time.Minute // until it has caught up with the other replicas, if it holds data
)

// A process is one run of a placement's container. It is the truth against which the
// invariants are checked; muster learns of it only through probes.
type process struct {
	m                              *machine
	number                         int // unique in the simulation
	module, name, image, placement string
	disk                           string // ID of the disk that holds its data, if any

	listensAt, caughtUpAt time.Time
	crashed               bool
	hasExited             bool // it crashed after it had run for a while, which an apply notices too
	restarted             bool // this process replaces a serving process that muster stopped
	onFailingNode         bool // when this process started, a placement of another module had failed on the machine

	loaded   string    // the content of its configuration file when it last read that
	culprits []string  // the modules whose configuration files keep it from serving
	mendedAt time.Time // when culprits last became empty

	probedUp bool // the agent's last probe succeeded
	reported bool // the control plane has received the result of that successful probe
}

// startProcess starts, or restarts, the process of container c.
func (m *machine) startProcess(c *resource.Container) *process {
	w, env := m.w, c.Environment
	w.load.Starts++
	p := &process{
		m: m, number: w.load.Starts, name: c.Name, image: c.Image,
		module: env["MODULE"], placement: env["PLACEMENT"], disk: env["DISK"],
	}
	p.listensAt = w.now.Add(w.randomDuration(minStartupTime, maxStartupTime))
	p.caughtUpAt = p.listensAt
	if w.versions[p.image].module.HoldsData() {
		p.caughtUpAt = p.listensAt.Add(w.randomDuration(0, maxCatchUpTime))
	}
	p.onFailingNode = m.pullFailed
	for _, other := range m.processes {
		if other.hasFailed() && other.module != p.module {
			p.onFailingNode = true
		}
	}
	p.culprits = p.findCulprits()
	m.processes[p.placement] = p
	if d := defect(env["DEFECT"]); d != "" {
		lifetime, err := d.lifetime()
		w.must(err)
		if lifetime == 0 {
			p.crashed = true
		} else {
			w.scheduleAfter(lifetime, p.crash)
		}
	}
	return p
}

// crash ends the process. It stays down until its container is restarted.
func (p *process) crash() {
	if m := p.m; m.processes[p.placement] == p {
		m.w.logf("%s crashes on %s", p.name, m.name)
		m.injectFault(func() { p.crashed, p.hasExited = true, true })
	}
}

// hasCrashed reports whether the process of the container ref has crashed since its start.
func (m *machine) hasCrashed(ref resource.Ref) bool {
	c := runningContainer(m.node.Resources.Entries[ref])
	if c == nil {
		return false
	}
	p := m.processes[c.Environment["PLACEMENT"]]
	return p != nil && p.name == c.Name && p.hasExited
}

// problem returns why the process does not respond, or "".
func (p *process) problem() string {
	switch m := p.m; {
	case p.crashed, m.w.now.Before(p.listensAt):
		return "connection refused"
	case m.unhealthyUntil[p.module].After(m.w.now):
		return "injected failure"
	case len(p.culprits) > 0:
		return "invalid configuration"
	case p.isRefusedByPeer():
		return "refused by a peer"
	case p.disk != "" && !slices.ContainsFunc(m.installedDrives(), func(d *drive) bool { return d.filesystemID == p.disk }):
		return "I/O error"
	}
	return ""
}

// hasFailed reports whether the process does not respond, although it is no longer starting up.
func (p *process) hasFailed() bool {
	isStarting := !p.crashed && p.m.w.now.Before(p.listensAt)
	return !isStarting && p.problem() != ""
}

// isServing reports whether a client would get a correct response from the process.
func (p *process) isServing() bool {
	m := p.m
	if p.disk != "" && m.w.invariants.disks.tracked[p.disk].disk.Policy == api.DiskPolicyExpunged {
		return false
	}
	if !m.on || m.hasLeftFleet || m.isIsolated() {
		return false
	}
	return p.problem() == "" && !m.w.now.Before(p.caughtUpAt)
}

// sortedProcesses returns the machine's processes in a reproducible order.
func (m *machine) sortedProcesses() []*process {
	return slices.SortedFunc(maps.Values(m.processes), func(a, b *process) int { return a.number - b.number })
}

// processesOf returns the processes of a module on all machines in the fleet.
func (w *simulation) processesOf(module string) (all []*process) {
	for _, m := range w.machines {
		for _, p := range m.processes {
			if p.module == module && !m.hasLeftFleet {
				all = append(all, p)
			}
		}
	}
	return all
}
