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

// diskFaultsFile has a line for each faulty disk: its serial number, and "failing", "removed" or "slow".
const diskFaultsFile = "disk-faults"

const diskFaultsInterval = 250 * time.Millisecond

// followDiskFaults keeps the machines' disks as diskFaultsFile says, until ctx is done.
func (d *Dev) followDiskFaults(ctx context.Context) {
	applied, last := "", ""
	for ctxtime.Sleep(ctx, diskFaultsInterval) == nil {
		text, _ := os.ReadFile(filepath.Join(d.cfg.Dir, diskFaultsFile))
		settled := string(text) == last // a file that is being rewritten is empty for a moment
		if last = string(text); settled && last != applied {
			applied = last
			d.setDiskFaults(applied)
		}
	}
}

func (d *Dev) setDiskFaults(text string) {
	complain := func(format string, args ...any) {
		d.emitEvent(Event{At: time.Now(), Stage: StageControl, Text: diskFaultsFile + ": " + fmt.Sprintf(format, args...)})
	}
	faults := map[string]sim.DiskFault{}
	for line := range strings.Lines(text) {
		switch f := strings.Fields(line); {
		case len(f) == 2 && slices.Contains([]sim.DiskFault{sim.DiskFailing, sim.DiskRemoved, sim.DiskSlow}, sim.DiskFault(f[1])):
			faults[f[0]] = sim.DiskFault(f[1])
		case len(f) > 0:
			complain("ignoring %q; write a disk's serial number, then failing, removed or slow", strings.TrimSpace(line))
		}
	}
	for _, m := range d.machines {
		m.takeDiskFaults(faults)
	}
	for serial := range faults {
		complain("no machine has a disk with the serial number %q; see muster disk ls", serial)
	}
}

// takeDiskFaults moves the faults of the machine's disks from all to the machine.
func (m *machine) takeDiskFaults(all map[string]sim.DiskFault) {
	m.mu.Lock()
	defer m.mu.Unlock()
	own := map[string]sim.DiskFault{}
	for _, d := range m.hw.Disks {
		if fault, found := all[d.Serial]; found {
			own[d.Serial] = fault
			delete(all, d.Serial)
		}
	}
	if !maps.Equal(own, m.hw.Faults.Disks) {
		m.hw.Faults.Disks, m.faultsChanged, m.hardwareSentAt = own, true, time.Time{}
		if m.interruptPoll != nil {
			m.interruptPoll()
		}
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
