package dev

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/sim"
	"muster.internal/internal/sys/ctxtime"
)

// The speeds of simulated parts, in bytes per second.
const (
	memorySpeed = 40e9
	ssdSpeed    = 520e6
	hddSpeed    = 240e6
)

// A burningMachine implements burnjob.Machine. Its tests take real time, and the results of the disk
// tests reflect the faults that diskFaultsFile lists.
type burningMachine struct{ m *machine }

func (b burningMachine) Prepare(context.Context) ([]api.Disk, func(), error) {
	disks, err := erasingMachine(b).Disks()
	return disks, func() {}, err
}

func (b burningMachine) TestMemory(ctx context.Context, duration time.Duration) api.BurnInCheck {
	ctxtime.Sleep(ctx, duration) // the burn-in job checks for itself whether ctx was canceled
	b.m.mu.Lock()
	defer b.m.mu.Unlock()
	size := int64(b.m.hw.MemoryMiB) << 20
	return api.BurnInCheck{
		State: api.BurnInPassed, Seconds: duration.Seconds(), Speed: memorySpeed, Bytes: size / 5 * 4, Size: size,
	}
}

func (b burningMachine) TestDisk(ctx context.Context, d api.Disk, duration time.Duration) api.BurnInCheck {
	ctxtime.Sleep(ctx, duration)
	b.m.mu.Lock()
	defer b.m.mu.Unlock()
	c := api.BurnInCheck{State: api.BurnInPassed, Seconds: duration.Seconds(), Speed: hddSpeed}
	if d.SSD {
		c.Speed = ssdSpeed
	}
	switch b.m.hw.Faults.Disks[d.Serial] {
	case sim.DiskFailing, sim.DiskRemoved:
		return api.BurnInCheck{State: api.BurnInFailed, Problem: "a read failed (input/output error)"}
	case sim.DiskSlow:
		c.Speed /= 4
	}
	c.Bytes = c.Speed * int64(c.Seconds)
	return c
}
