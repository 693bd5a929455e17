package dev

import (
	"context"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/sim"
	"muster.internal/internal/sys/ctxtime"
)

// Each line of these files has a serial number and a fault.
const (
	diskFaultsFile   = "disk-faults"   // that of a disk, and one of sim.DiskFaults
	memoryFaultsFile = "memory-faults" // that of a machine, and one of sim.MemoryFaults
)

const faultsInterval = 250 * time.Millisecond

// followFaults gives the machines the faults that a file lists for a kind of part, until ctx is done.
// take removes those of one machine from the map, with machine.mu held.
func followFaults[F ~string](
	ctx context.Context, d *Dev, file, part string, known []F, take func(*machine, map[string]F),
) {
	complain := func(format string, args ...any) {
		d.emitEvent(Event{At: time.Now(), Stage: StageControl, Text: file + ": " + fmt.Sprintf(format, args...)})
	}
	applied, last := "", ""
	for ctxtime.Sleep(ctx, faultsInterval) == nil {
		text, _ := os.ReadFile(filepath.Join(d.cfg.Dir, file))
		settled := string(text) == last // a file that is being rewritten is empty for a moment
		if last = string(text); !settled || last == applied {
			continue
		}
		applied = last
		faults := map[string]F{}
		for line := range strings.Lines(applied) {
			switch f := strings.Fields(line); {
			case len(f) == 2 && slices.Contains(known, F(f[1])):
				faults[f[0]] = F(f[1])
			case len(f) > 0:
				complain("ignoring %q; write a %s's serial number, then one of %s",
					strings.TrimSpace(line), part, api.JoinList(known))
			}
		}
		for _, m := range d.machines {
			m.mu.Lock()
			take(m, faults)
			m.mu.Unlock()
		}
		for serial := range faults {
			complain("no %s has the serial number %q; see muster %[1]s ls", part, serial)
		}
	}
}

func (m *machine) takeMemoryFault(all map[string]sim.MemoryFault) {
	if fault := all[m.hw.Serial]; fault != m.hw.Faults.Memory {
		m.hw.Faults.Memory = fault
		m.noteNewFaults()
	}
	delete(all, m.hw.Serial)
}

func (m *machine) takeDiskFaults(all map[string]sim.DiskFault) {
	own := map[string]sim.DiskFault{}
	for _, d := range m.hw.Disks {
		if fault, found := all[d.Serial]; found {
			own[d.Serial] = fault
			delete(all, d.Serial)
		}
	}
	if !maps.Equal(own, m.hw.Faults.Disks) {
		m.hw.Faults.Disks = own
		m.noteNewFaults()
	}
}

// noteNewFaults makes the agent report its hardware at once. The caller holds m.mu.
func (m *machine) noteNewFaults() {
	if m.faultsChanged, m.hardwareSentAt = true, (time.Time{}); m.interruptPoll != nil {
		m.interruptPoll()
	}
}

// isHardwareDue reports whether the agent must send the inventory. The caller holds m.mu.
func (m *machine) isHardwareDue() bool {
	return time.Since(m.hardwareSentAt) >= api.DiskVerdictInterval
}

// untilDiskFault returns a context that also ends when the faults of the machine's disks change.
func (m *machine) untilDiskFault(ctx context.Context) (context.Context, context.CancelFunc) {
	m.mu.Lock()
	defer m.mu.Unlock()
	ctx, cancel := context.WithCancel(ctx)
	if m.interruptPoll = cancel; m.faultsChanged {
		cancel()
	}
	return ctx, cancel
}
