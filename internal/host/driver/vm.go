package driver

import (
	"context"
	"fmt"
	"io"
	"slices"
	"time"

	"muster.internal/api/resource"
	"muster.internal/internal/host/download"
	"muster.internal/internal/host/vm"
)

var diskImageLimits = download.Limits{Bytes: 64 << 30, Idle: download.DefaultLimits.Idle, Total: time.Hour}

// NewGuestHost returns the manager of this machine's virtual machines, for an agent with the given state directory.
func NewGuestHost(stateDir string) *vm.Host {
	return vm.NewHost(stateDir, func(ctx context.Context, w io.Writer, url, hash string) error {
		return download.Verified(ctx, w, url, hash, diskImageLimits)
	})
}

// A vmDriver adapts vm.Host to the operations of a driver. It looks up what vm.Host needs to know about a
// virtual machine in the declaration that is being applied.
type vmDriver struct {
	*vm.Host
	ctx         context.Context
	declaration *resource.Declaration
}

func (d *vmDriver) put(r *resource.Resource) error {
	placement := ""
	for _, w := range d.declaration.Workloads {
		if slices.Contains(w.Resources, r.Ref()) {
			placement = w.ID
		}
	}
	return d.Put(d.ctx, r.VM, placement)
}

func (d *vmDriver) restart(name string) error {
	r := d.declaration.Find(resource.NewRef(resource.KindVM, name))
	if r == nil || r.VM == nil {
		return fmt.Errorf("cannot restart the guest %s: it is not declared", name)
	}
	return d.Restart(d.ctx, r.VM)
}

func (d *vmDriver) pause(name string) error {
	if state, err := d.Read(name); err == nil && state == nil {
		return nil // the virtual machine does not exist, and Halt would create a state file for it
	}
	return d.Halt(name)
}
