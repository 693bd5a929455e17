package host

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/diskimage"
	"muster.internal/internal/host/efiboot"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/host/mdraid"
	"muster.internal/internal/host/storage"
	"muster.internal/internal/ondisk"
	"muster.internal/internal/sys/ctxtime"
)

const (
	// minStoragePollInterval is the least time between two polls for storage changes that cause no
	// device event, such as a pool that becomes degraded.
	minStoragePollInterval = api.MaxLinkWait / 2
	// deviceSettleTime lets the kernel finish adding a disk, and merges a burst of events.
	deviceSettleTime = time.Second
)

// A diskWatcher notices changes in the machine's disks, their health and its pool between the periodic
// inventories.
type diskWatcher struct {
	// The flag changed is set when the disks or the pool have changed. The flag newVerdict is set when a
	// disk's health check has a new result. The agent's main loop clears both.
	changed, newVerdict atomic.Bool

	checker  *hardware.DiskChecker
	requests chan struct{} // a signal makes the watcher check every disk's health now
	polls    chan struct{} // a signal makes it look for changes, and start the checks that are due
	polledAt time.Duration // time since boot of the last signal on polls
	// fileSystems holds the pool and the btrfs data disks, with their error counters as of the last inventory.
	fileSystems []*inventory.Pool
	dropped     int // the number of disks that the mirror had dropped, as of the last inventory
}

// pollIfDue makes the watcher look for changes, unless it did so recently. sinceBoot is the time since
// boot. The agent's main loop calls pollIfDue before each long poll of the control plane, because a
// separate timer would wake an idle agent more often.
func (w *diskWatcher) pollIfDue(sinceBoot time.Duration) {
	if sinceBoot-w.polledAt >= minStoragePollInterval {
		w.polledAt = sinceBoot
		notify(w.polls)
	}
}

// start watches the disks in the background until ctx is done, and calls wake after each change of
// the disks, and onVerdict for new results of health checks. dirs are the directories whose entries appear
// and disappear with devices.
func (w *diskWatcher) start(ctx context.Context, m *hardware.System, wake, onVerdict func(), dirs ...string) {
	events := make(chan struct{}, 1)
	hardware.WatchDevices(ctx, events, dirs...)
	w.requests = make(chan struct{}, 1)
	w.polls = make(chan struct{}, 1)
	w.checker = m.NewDiskChecker(func() {
		if !w.newVerdict.Swap(true) {
			onVerdict()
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
			if requested {
				// The results of a requested check are sent even if they are unchanged, to show their new age.
				go func() {
					wait()
					w.newVerdict.Store(true)
					wake()
				}()
			}
			if state != last {
				last = state
				w.changed.Store(true)
				wake()
			}
		}
	}()
}

// startScrubber runs the periodic scrubs of the pool and the btrfs data disks in the background, until
// stop is called.
func (n *linuxNode) startScrubber() (stop func()) {
	n.scrubber = &storage.Scrubber{
		Pools:     n.e.linuxMachine().PoolManager,
		StateDir:  n.dir,
		DataDisks: n.monitor.btrfsDisks,
		Now:       time.Now,
		Changed: func() {
			n.disks.changed.Store(true)
			n.monitor.updates.Wake()
		},
	}
	return runInBackground(n.ctx, n.scrubber.Run)
}

// watchMirror looks after the mirror that holds the root file system, until ctx is done. It reports each change
// of the mirror at once. It returns immediately on a machine without such a mirror.
func (n *linuxNode) watchMirror(ctx context.Context) {
	n.e.linuxMachine().WatchMirror(ctx, func(rebuilt bool) {
		if rebuilt {
			if err := renewMirrorBootEntry(n.e.linuxMachine().System); err != nil {
				n.e.logf("warning: cannot renew the mirror's UEFI boot entry: %v; check the boot order with efibootmgr", err)
			}
			n.monitor.requestApplyFor(agent.TriggerMonitor) // the apply completes the disk's replacement
		}
		n.disks.changed.Store(true)
		n.monitor.updates.Wake()
	})
}

// applyIfDiskHasReturned requests an apply if the pool p, which may be nil, has one more dropped disk than before.
// If that disk has been replaced, the apply retires it, so that the next boot cannot start its old system.
func (n *linuxNode) applyIfDiskHasReturned(p *inventory.Pool) {
	if p == nil {
		return
	}
	if len(p.Dropped) > n.disks.dropped {
		n.monitor.requestApplyFor(agent.TriggerMonitor)
	}
	n.disks.dropped = len(p.Dropped)
}

// renewMirrorBootEntry makes sure that the firmware has a boot entry that fits every disk of the mirror, and
// deletes muster's other entries. Some firmware ties an entry to one disk, or deletes it when that disk is gone.
func renewMirrorBootEntry(m *hardware.System) error {
	variables, err := efiboot.Open()
	if errors.Is(err, fs.ErrNotExist) {
		return nil // BIOS has no boot entries
	} else if err != nil {
		return err
	}
	array, err := mdraid.Root(m.Sys, m.Proc)
	if err != nil {
		return err
	}
	if array == nil {
		return errors.New("the root file system is not on an array")
	}
	esp, err := ondisk.Inspect(filepath.Join(m.Dev, array.Device), func(f *os.File) (diskimage.Partition, error) {
		return diskimage.FindESP(f)
	})
	if err != nil {
		return err
	}
	return variables.SetEntries(nil, efiboot.LoaderPath(efiboot.Partition(esp), defaultLoaders[runtime.GOARCH]))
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

// describeScrubs adds the scrub status of the data disks to a profile. It also remembers the error
// counters of those disks and of the pool, which are reported with the disks' health.
func (n *linuxNode) describeScrubs(profile *inventory.Profile, dataDisks map[string]*inventory.Pool) {
	n.disks.fileSystems = nil
	if profile.Pool != nil {
		n.disks.fileSystems = append(n.disks.fileSystems, profile.Pool)
	}
	profile.DiskScrubs = map[string]api.Scrub{}
	for mountPoint, status := range dataDisks {
		n.disks.fileSystems = append(n.disks.fileSystems, status)
		profile.DiskScrubs[mountPoint] = status.Scrub
	}
}

// verdicts returns the latest result of each disk's health check.
func (w *diskWatcher) verdicts(disks []api.HardwareDisk) (all []api.DiskVerdict) {
	for _, disk := range disks {
		v := w.checker.Verdict(disk.Disk)
		for _, fileSystem := range w.fileSystems {
			v.FileSystemErrors += fileSystem.ErrorsOn(disk.Disk).String()
		}
		all = append(all, v)
	}
	return all
}
