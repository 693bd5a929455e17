package bmcaccount

import (
	"context"
	"sync/atomic"
	"time"

	"muster.internal/api"
)

// readingWait is how long a caller waits for a reading. A working BMC usually needs less.
const readingWait = time.Second

// A Watcher follows the settings of a BMC for a caller that asks periodically. A slow or hung BMC delays the caller
// only for a moment; the caller then gets the previous result, and the reading goes on in the background. A Watcher
// is safe for concurrent use.
type Watcher struct {
	BMC BMC

	address     atomic.Value // a string
	description atomic.Pointer[api.HostBMC]
	isReading   atomic.Bool
}

// Address returns the BMC's address as in api.HostBMC, or "".
func (w *Watcher) Address() string {
	w.read(func() { w.address.Store(w.BMC.Address(context.Background())) })
	address, _ := w.address.Load().(string) // empty until the first reading has ended
	return address
}

// Describe is like BMC.Describe. A BMC's driver or lease may come late, its address may change, and an operator may
// fix what the plan has reported. When a reading has found such a change, Describe sends on changed if that has room.
//
// Only the first call waits for its reading, so that no setup is planned without the account of a slow BMC.
func (w *Watcher) Describe(changed chan<- struct{}) *api.HostBMC {
	if w.description.Load() == nil {
		w.description.Store(w.BMC.Describe(context.Background()))
		return w.description.Load()
	}
	w.read(func() {
		known, found := w.description.Load(), w.BMC.Describe(context.Background())
		isPassingFailure := known.IsUsable() && found.Problem != "" // if it lasts, the setup reports it
		if isPassingFailure || *found == *known {
			return
		}
		w.description.Store(found)
		select {
		case changed <- struct{}{}:
		default:
		}
	})
	return w.description.Load()
}

// read runs a reading in the background, unless another has not ended, and waits for it for at most readingWait.
func (w *Watcher) read(reading func()) {
	if !w.isReading.CompareAndSwap(false, true) {
		return
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		defer w.isReading.Store(false)
		reading()
	}()
	select {
	case <-done:
	case <-time.After(readingWait):
	}
}
