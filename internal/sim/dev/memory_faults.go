package dev

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/sim"
)

// memoryFaultsFile has a line for each machine with a bad DIMM: its serial number, and one of sim.MemoryFaults.
const memoryFaultsFile = "memory-faults"

func (d *Dev) setMemoryFaults(text string) {
	complain := func(format string, args ...any) {
		d.emitEvent(Event{At: time.Now(), Stage: StageControl, Text: memoryFaultsFile + ": " + fmt.Sprintf(format, args...)})
	}
	faults := map[string]sim.MemoryFault{}
	for line := range strings.Lines(text) {
		switch f := strings.Fields(line); {
		case len(f) == 2 && slices.Contains(sim.MemoryFaults, sim.MemoryFault(f[1])):
			faults[f[0]] = sim.MemoryFault(f[1])
		case len(f) > 0:
			complain("ignoring %q; write a machine's serial number, then one of %s",
				strings.TrimSpace(line), api.JoinList(sim.MemoryFaults))
		}
	}
	for _, m := range d.machines {
		m.mu.Lock()
		if fault := faults[m.hw.Serial]; fault != m.hw.Faults.Memory {
			m.hw.Faults.Memory = fault
			m.noteNewFaults()
		}
		delete(faults, m.hw.Serial)
		m.mu.Unlock()
	}
	for serial := range faults {
		complain("no machine has the serial number %q; see muster machine ls", serial)
	}
}
