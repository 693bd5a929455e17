package host

import (
	"context"
	"sync/atomic"
	"time"

	"muster.internal/internal/host/linux"
	"muster.internal/internal/sys/ctxtime"
)

const (
	// storagePollInterval bounds the delay for changes that create or remove no device.
	storagePollInterval = time.Minute
	// deviceSettleTime lets the kernel finish adding a disk, and merges a burst of events.
	deviceSettleTime = time.Second
)

// A diskWatcher notices changes of the machine's disks and pool between two inventories.
type diskWatcher struct {
	changed atomic.Bool // since the last inventory
}

// start watches in the background until ctx is done, and calls wake after each change. The
// entries of dirs are the devices.
func (w *diskWatcher) start(ctx context.Context, m *linux.Machine, wake func(), dirs ...string) {
	events := make(chan struct{}, 1)
	linux.WatchDevices(ctx, events, dirs...)
	_, last := m.StorageState()
	go func() {
		for {
			select {
			case <-time.After(storagePollInterval):
			case <-events:
				ctxtime.Sleep(ctx, deviceSettleTime)
			case <-ctx.Done():
				return
			}
			if _, state := m.StorageState(); state != last {
				last = state
				w.changed.Store(true)
				wake()
			}
		}
	}()
}
