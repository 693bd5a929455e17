package host

import (
	"context"
	"os"
	"path/filepath"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/erase"
)

// inventoryWait is how long the result of an erasure waits for the main loop, which may be busy
// with an apply, to send the inventory.
const inventoryWait = 30 * time.Second

// An erasingMachine implements erasejob.Machine. It runs beside the main loop, so it uses only
// the fields of the link that never change.
type erasingMachine struct{ l *link }

func (m erasingMachine) Disks() ([]api.Disk, error)     { return m.l.e.linuxMachine().ScanDisks() }
func (m erasingMachine) Pool() (*inventory.Pool, error) { return m.l.e.linuxMachine().Pool() }
func (m erasingMachine) Log(text string)                { m.l.e.logf("%s", text) }

func (m erasingMachine) Erase(ctx context.Context, req api.ErasureRequest, progress func(api.ErasureProgress)) (api.ErasureResult, error) {
	dir := filepath.Join(m.l.dir, "erasures")
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return api.ErasureResult{}, err
	}
	return erase.Run(ctx, dir, req, progress)
}

func (m erasingMachine) SendInventory(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, inventoryWait)
	defer cancel()
	sent := make(chan struct{})
	select {
	case m.l.inventoryRequests <- sent:
	case <-ctx.Done():
		return
	}
	notify(m.l.monitor.updates) // interrupts the poll
	select {
	case <-sent:
	case <-ctx.Done():
	}
}

// Describe sends the inventory if it is due, or if an erasure has changed a disk.
func (l *link) Describe() error {
	for len(l.inventoryRequests) > 0 {
		defer close(<-l.inventoryRequests)
		l.reporting.describedAt = 0
	}
	if err := l.describeIfDue(); err != nil {
		return err
	}
	return l.sendSoftware()
}
