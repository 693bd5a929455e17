package host

import (
	"context"
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/host/busclient"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sys/ctxtime"
	"muster.internal/internal/sys/stall"
)

const (
	// setupDiskTimeout is how long a disk of a setup may have requests without completing any. It allows for the
	// kernel to reset the drive and try again.
	setupDiskTimeout  = 2 * time.Minute
	setupDiskInterval = 5 * time.Second
)

// watchSetupDisks returns a context for the script in m. If that is a setup and one of its disks hangs, the
// context ends with a cause that names the disk and wraps stall.ErrNoAnswer. The setup's own process cannot be
// left to report that, because it cannot exit while it waits for the disk.
func watchSetupDisks(ctx context.Context, system *hardware.System, m busclient.Message) (_ context.Context, stop func()) {
	ctx, end := context.WithCancelCause(ctx)
	if order, err := setup.ParseOrder(m.Env); err == nil { // otherwise it is no setup, or one that fails by itself
		go func() { end(awaitHangingDisk(ctx, system, order.Plan.Members())) }()
	}
	return ctx, func() { end(nil) }
}

// awaitHangingDisk returns an error once one of the planned disks hangs, or nil when ctx ends. It opens no disk.
func awaitHangingDisk(ctx context.Context, system *hardware.System, planned []api.Disk) error {
	type reading struct {
		completed string
		since     time.Time
	}
	waiting := map[string]reading{} // the disks with outstanding requests, by path
	for ctxtime.Sleep(ctx, setupDiskInterval) == nil {
		attached, _ := hardware.ReadDisks(system.Sys, system.Proc, system.Dev) // the setup reports the error
		for _, d := range attached {
			completed, isBusy := hardware.CompletedRequests(system.Sys, d)
			isPlanned := slices.ContainsFunc(planned, func(p api.Disk) bool { return p.Matches(d) })
			switch last := waiting[d.Path]; {
			case !isPlanned || !isBusy:
				delete(waiting, d.Path)
			case completed != last.completed:
				waiting[d.Path] = reading{completed, time.Now()}
			case time.Since(last.since) >= setupDiskTimeout:
				return fmt.Errorf("the disk %s (%s) %w: it has completed no request for %v; replace or pull it, and restart the machine",
					d.Path, d.Describe(), stall.ErrNoAnswer, setupDiskTimeout)
			}
		}
	}
	return nil
}
