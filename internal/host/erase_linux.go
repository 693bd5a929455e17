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

// inventoryWait is how long a finished erasure waits for the main loop to send a new inventory before it
// reports its result. The main loop may be busy with an apply.
const inventoryWait = 30 * time.Second

// An erasingMachine implements erasejob.Machine on a running node. Its methods run concurrently with the
// agent's main loop, so they use only those fields of the node that never change.
type erasingMachine struct{ node *linuxNode }

func (m erasingMachine) Disks() ([]api.Disk, error)     { return m.node.e.linuxMachine().ScanDisks() }
func (m erasingMachine) Pool() (*inventory.Pool, error) { return m.node.e.linuxMachine().Pool() }
func (m erasingMachine) Log(text string)                { m.node.e.logf("%s", text) }

func (m erasingMachine) Erase(ctx context.Context, req api.ErasureRequest, progress func(api.ErasureProgress)) (api.ErasureResult, error) {
	dir := filepath.Join(m.node.dir, "erasures")
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return api.ErasureResult{}, err
	}
	return erase.Run(ctx, dir, req, progress)
}

// SendInventory asks the agent's main loop to send the hardware inventory to the control plane. It returns
// once the loop has tried, or after inventoryWait.
func (m erasingMachine) SendInventory(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, inventoryWait)
	defer cancel()
	sent := make(chan struct{})
	select {
	case m.node.inventoryRequests <- sent:
	case <-ctx.Done():
		return
	}
	m.node.monitor.updates.Wake() // interrupts the main loop's long poll
	select {
	case <-sent:
	case <-ctx.Done():
	}
}
