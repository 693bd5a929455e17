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

func newNetboot(url string) erasejob.Netboot {
	// No proxy: the booter knows a machine by its address.
	direct := &http.Client{Transport: &http.Transport{IdleConnTimeout: 90 * time.Second}}
	return erasejob.Netboot{HTTP: direct, URL: url, Interval: erasejob.DefaultInterval}
}

// rebootWhenAsked reboots a netbooted machine whose node has left the fleet, once its erasure is approved
// or its reset has asked for a restart. It returns at once on other machines.
func (e *env) rebootWhenAsked(ctx context.Context) {
	args, _ := kernelArgs()
	for args.ModeURL() != "" {
		reason, err := newNetboot(args.ModeURL()).AwaitMode(ctx, e.standing.HasLeft.Load, e.standing.WhyEnroll)
		if err != nil {
			return
		}
		e.logf("rebooting, because %s", reason)
		if err := e.linuxMachine().Restart(); err != nil {
			e.logf("cannot reboot; will retry: %v", err)
		}
	}
}

// runErasure runs a machine that was booted to erase its disks. It opens no pool.
func runErasure(ctx context.Context, e *env, args agent.Args, f inventory.Facts) error {
	e.disableLocalBoot() // an interrupted erasure must not leave a disk that boots
	powerOff, err := newNetboot(args.ErasureURL()).Erase(ctx, leavingMachine{e}, f.UUID, f.Serial)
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

// A leavingMachine implements erasejob.Machine in the initrd.
type leavingMachine struct{ e *env }

// Disks does not read the disks, because one that is still erasing itself would block.
func (m leavingMachine) Disks() ([]api.Disk, error) {
	machine := m.e.linuxMachine()
	return hardware.ReadAllDisks(machine.Sys, machine.Proc, machine.Dev)
}

func (m leavingMachine) Pool() (*inventory.Pool, error) { return nil, nil }
func (m leavingMachine) SendInventory(context.Context)  {}
func (m leavingMachine) Log(text string)                { m.e.logf("%s", text) }

func (m leavingMachine) Erase(ctx context.Context, req api.ErasureRequest, progress func(api.ErasureProgress)) (api.ErasureResult, error) {
	return erase.Run(ctx, filepath.Join(m.e.linuxMachine().Run, "erasures"), req, progress)
}
