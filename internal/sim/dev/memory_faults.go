package dev

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/internal/sim"
)

// memoryFaultsFile has a line for each machine with a bad DIMM: its serial number, and "corrected" or "uncorrected".
const memoryFaultsFile = "memory-faults"

func (d *Dev) setMemoryFaults(text string) {
	complain := func(format string, args ...any) {
		d.emitEvent(Event{At: time.Now(), Stage: StageControl, Text: memoryFaultsFile + ": " + fmt.Sprintf(format, args...)})
	}
	faults := map[string]sim.MemoryFault{}
	for line := range strings.Lines(text) {
		switch f := strings.Fields(line); {
		case len(f) == 2 && slices.Contains([]sim.MemoryFault{sim.MemoryCorrected, sim.MemoryUncorrected}, sim.MemoryFault(f[1])):
			faults[f[0]] = sim.MemoryFault(f[1])
		case len(f) > 0:
			complain("ignoring %q; write a machine's serial number, then corrected or uncorrected", strings.TrimSpace(line))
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
