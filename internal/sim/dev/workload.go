package dev

import (
	"fmt"
	"strconv"

	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
)

// Simulated services and containers start at once and are healthy, with two exceptions
// that let users try a failure.
const (
	// missingPath is the health check path for which every service returns 404.
	missingPath = "/missing"
	// memoryVariable is the environment variable that sets how much memory a container
	// allocates when it starts. The container exits if the machine has less memory.
	memoryVariable = "MEMORY_MIB"
)

// startContainer simulates starting c. It returns an error if c's MEMORY_MIB variable asks for more
// memory than the machine has.
func (m *machine) startContainer(c *resource.Container) error {
	if want, err := strconv.ParseInt(c.Environment[memoryVariable], 10, 64); err == nil && want > m.hw.MemoryMiB {
		return fmt.Errorf("container %s stopped (exit 1): cannot allocate %s=%d: the machine has %d MiB",
			c.Name, memoryVariable, want, m.hw.MemoryMiB)
	}
	return nil
}

// probeWorkload simulates the health probe of one placement. A failure has the same text as on a real
// node.
func (m *machine) probeWorkload(t agent.Target) agent.Probe {
	checked := agent.Probe{Healthy: true, CaughtUp: true}
	states := map[resource.Ref]agent.RunState{}
	if t.Path == missingPath {
		checked = agent.Probe{Reason: fmt.Sprintf("GET %s on port %d returned 404", t.Path, t.Port)}
	}
	for _, ref := range t.Running {
		entry := m.node.Resources.Entries[ref]
		if entry.Running() {
			continue
		}
		problem := fmt.Sprintf("%s %s is not running", ref.Kind(), ref.Key())
		if r := entry.From; r != nil && r.Container != nil {
			if err := m.startContainer(r.Container); err != nil {
				problem = err.Error()
			}
		}
		checked = agent.Probe{Reason: fmt.Sprintf("connection refused on port %d", t.Port)}
		states[ref] = agent.RunState{Problem: problem}
	}
	return t.Judge(checked, states)
}
