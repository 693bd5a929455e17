package host

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/host/storage"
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
	counted  []*inventory.Pool // the file systems that count errors, as last described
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

// startScrubber scrubs in the background until stop is called.
func (l *link) startScrubber() (stop func()) {
	l.scrubber = &storage.Scrubber{
		Pools: l.e.linuxMachine().PoolManager, StateDir: l.dir, DataDisks: l.monitor.btrfsDisks, Now: time.Now,
		Changed: func() { l.disks.changed.Store(true); notify(l.monitor.updates) },
	}
	ctx, cancel := context.WithCancel(l.ctx)
	var running sync.WaitGroup
	running.Go(func() { l.scrubber.Run(ctx) })
	return func() { cancel(); running.Wait() }
}

// btrfsDisks returns the mount points of the declared disks that have a btrfs file system.
func (m *monitor) btrfsDisks() (paths []string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, d := range m.disks {
		if d.Filesystem == "btrfs" {
			paths = append(paths, d.Path)
		}
	}
	return paths
}

// describeScrubs adds the scrubs of the data disks to a profile, and keeps their error counters and
// the pool's for the verdicts.
func (l *link) describeScrubs(is *inventory.Profile) {
	l.disks.counted, is.DiskScrubs = nil, map[string]api.Scrub{}
	if is.Pool != nil {
		l.disks.counted = append(l.disks.counted, is.Pool)
	}
	for at, p := range l.scrubber.DataDiskStatus() {
		l.disks.counted, is.DiskScrubs[at] = append(l.disks.counted, p), p.Scrub
	}
}

// verdicts returns the last verdicts on the disks, and a digest of them without their ages.
// perishable reports whether one of them came from a drive.
func (w *diskWatcher) verdicts(disks []api.HardwareDisk) (all []api.DiskVerdict, d digest, perishable bool) {
	var ageless []api.DiskVerdict
	for _, disk := range disks {
		v := w.checker.Verdict(disk.Disk)
		for _, p := range w.counted {
			v.FileSystemErrors += p.ErrorsOn(disk.Disk).String()
		}
		all = append(all, v)
		v.AgeSeconds, perishable = 0, perishable || v.Condition != api.DiskUnknown && v.Condition != api.DiskPending
		ageless = append(ageless, v)
	}
	return all, digestOf(ageless), perishable
}
