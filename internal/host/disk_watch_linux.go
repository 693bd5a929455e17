package host

import (
	"context"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/sys/ctxtime"
)

const (
	// minStoragePollInterval spaces the searches for changes that create or remove no device.
	minStoragePollInterval = api.MaxLinkWait / 2
	// deviceSettleTime lets the kernel finish adding a disk, and merges a burst of events.
	deviceSettleTime = time.Second
)

// A diskWatcher notices changes of the machine's disks, their health and its pool between two
// inventories.
type diskWatcher struct {
	// changed and newVerdict are set by a change, and cleared by the main loop.
	changed, newVerdict atomic.Bool

	checker  *hardware.DiskChecker
	requests chan struct{} // to check every disk now
	polls    chan struct{} // to look for changes, and start the checks that are due
	polledAt time.Duration
}

// pollIfDue is called by the main loop before each long poll. A timer would wake an idle agent
// once more.
func (w *diskWatcher) pollIfDue(up time.Duration) {
	if up-w.polledAt >= minStoragePollInterval {
		w.polledAt = up
		notify(w.polls)
	}
}

// start watches in the background until ctx is done, and calls wake after each change. The
// entries of dirs are the devices.
func (w *diskWatcher) start(ctx context.Context, m *hardware.System, wake func(), dirs ...string) {
	events := make(chan struct{}, 1)
	hardware.WatchDevices(ctx, events, dirs...)
	w.requests, w.polls = make(chan struct{}, 1), make(chan struct{}, 1)
	w.checker = m.NewDiskChecker(func() {
		if !w.newVerdict.Swap(true) {
			wake()
		}
	})
	disks, last := m.StorageState()
	w.checker.Start(ctx, disks, false)
	go func() {
		for {
			requested := false
			select {
			case <-w.polls:
			case <-events:
				ctxtime.Sleep(ctx, deviceSettleTime)
			case <-w.requests:
				requested = true
			case <-ctx.Done():
				return
			}
			disks, state := m.StorageState()
			wait := w.checker.Start(ctx, disks, requested)
			if requested { // even a verdict that has not changed is younger afterward
				go func() { wait(); w.newVerdict.Store(true); wake() }()
			}
			if state != last {
				last = state
				w.changed.Store(true)
				wake()
			}
		}
	}()
}

// verdicts returns the last verdicts on the disks, and a digest of them without their ages.
// perishable reports whether one of them came from a drive.
func (w *diskWatcher) verdicts(disks []api.HardwareDisk) (all []api.DiskVerdict, d digest, perishable bool) {
	var ageless []api.DiskVerdict
	for _, disk := range disks {
		v := w.checker.Verdict(disk.Disk)
		all = append(all, v)
		v.AgeSeconds, perishable = 0, perishable || v.Condition == api.DiskHealthy || v.Condition == api.DiskFailing
		ageless = append(ageless, v)
	}
	return all, digestOf(ageless), perishable
}
