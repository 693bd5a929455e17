package booter

import (
	"sync"
	"time"

	"muster.internal/internal/domain/boot"
	"muster.internal/internal/proto/dhcp"
)

// A watch wraps boot.Watch, the boot loop detector, with a mutex, so that the DHCP, TFTP and
// HTTP servers can share it. The methods are documented on boot.Watch.
type watch struct {
	mu sync.Mutex
	w  *boot.Watch
}

func newWatch() *watch { return &watch{w: boot.NewWatch()} }

func (w *watch) Requested(d *boot.Decision, now time.Time) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.w.Requested(d, now)
}

func (w *watch) Fetched(m dhcp.MAC, s boot.Stage) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.w.Fetched(m, s)
}

func (w *watch) Served(d *boot.Decision, xid uint32, now time.Time) boot.Loop {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.w.Served(d, xid, now)
}

func (w *watch) Loop(m dhcp.MAC, mode boot.Mode, image string, now time.Time) boot.Loop {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.w.Loop(m, mode, image, now)
}

func (w *watch) All(now time.Time) map[dhcp.MAC]boot.Loop {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.w.All(now)
}
