package host

import (
	"context"
	"net/http"
	"path/filepath"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/erase"
	"muster.internal/internal/host/erasejob"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/host/linux"
)

// newNetboot returns a client for the booter's endpoint at url.
func newNetboot(url string) erasejob.Netboot {
	// The client uses no proxy, because the booter identifies a machine by its source address.
	direct := &http.Client{Transport: &http.Transport{IdleConnTimeout: 90 * time.Second}}
	return erasejob.Netboot{HTTP: direct, URL: url, Interval: erasejob.DefaultInterval}
}

// rebootWhenAsked waits until a netbooted machine's node has left the fleet, and reboots the machine once
// its erasure is approved or a factory reset asks for a restart. It returns at once on other machines.
func (e *env) rebootWhenAsked(ctx context.Context) {
	args, _ := kernelArgs()
	if args.ModeURL() == "" {
		return
	}
	for {
		reason, err := newNetboot(args.ModeURL()).AwaitMode(ctx, &e.standing.HasLeft, e.standing.WhyEnroll)
		if err != nil {
			return
		}
		e.logf("rebooting, because %s", reason)
		if err := e.linuxMachine().Restart(); err != nil {
			e.logf("cannot reboot; will retry: %v", err)
		}
	}
}

// runErasure erases the disks of a machine that was booted for that purpose, and then powers it off. If no
// erasure is due, it reboots the machine instead. It opens no storage pool.
func runErasure(ctx context.Context, e *env, args agent.Args, f inventory.Facts) error {
	e.disableLocalBoot() // an interrupted erasure must not leave a disk that boots
	powerOff, err := newNetboot(args.ErasureURL()).Erase(ctx, initrdErasingMachine{e}, f.UUID, f.Serial)
	if err != nil {
		return ignoreIfCanceled(ctx, err)
	}
	if powerOff {
		e.logf("the erasure has ended; powering off")
		return linux.PowerOff()
	}
	e.logf("no erasure is due; restarting")
	return linux.Reboot()
}

// An initrdErasingMachine implements erasejob.Machine in the initrd.
type initrdErasingMachine struct{ e *env }

// Disks lists the disks without reading their contents, because a disk that is still erasing itself would
// block the read.
func (m initrdErasingMachine) Disks() ([]api.Disk, error) {
	machine := m.e.linuxMachine()
	return hardware.ReadAllDisks(machine.Sys, machine.Proc, machine.Dev)
}

func (m initrdErasingMachine) Pool() (*inventory.Pool, error) { return nil, nil }
func (m initrdErasingMachine) SendInventory(context.Context)  {}
func (m initrdErasingMachine) Log(text string)                { m.e.logf("%s", text) }

func (m initrdErasingMachine) Erase(ctx context.Context, req api.ErasureRequest, progress func(api.ErasureProgress)) (api.ErasureResult, error) {
	return erase.Run(ctx, filepath.Join(m.e.linuxMachine().Run, "erasures"), req, progress)
}
