package host

import (
	"context"
	"errors"
	"fmt"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/burnjob"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/host/initrd"
	"muster.internal/internal/sys/ctxtime"
)

// burnInTools returns the tools of a node, which are installed on it.
func (e *env) burnInTools() *burnjob.Tools {
	m := e.linuxMachine()
	return &burnjob.Tools{
		Disks:  func() ([]api.Disk, error) { return hardware.ReadAllDisks(m.Sys, m.Proc, m.Dev) },
		Memory: func() (total, available int64) { return hardware.ReadMemory(m.Proc) },
	}
}

// A booter that serves a whole rack at once may turn a download away.
const toolsAttempts, toolsRetryDelay = 6, 20 * time.Second

// netbootBurnInTools returns the tools of a machine that awaits setup. They run from its image's root file
// system, because fio's libraries would make every boot load an initrd of up to twice the size.
func (e *env) netbootBurnInTools(args agent.Args) *burnjob.Tools {
	const root = "/burn-in"
	t := e.burnInTools()
	t.Load = func(ctx context.Context) (string, func(), error) {
		if args.ToolsSum == "" {
			return "", nil, errors.New("the machine did not boot an enrollment image that has stressapptest and fio; " +
				"build one without --initrd-only, and restart the machine")
		}
		for attempt := 1; ; attempt++ {
			unload, err := initrd.LoadRoot(ctx, args.FileURL(args.ToolsSum), args.ToolsSum, root)
			if err == nil {
				return root, unload, nil
			}
			if attempt == toolsAttempts || errors.Is(err, unix.ENOSPC) || ctxtime.Sleep(ctx, toolsRetryDelay) != nil {
				return "", nil, fmt.Errorf("cannot load the tools into memory: %w", err)
			}
		}
	}
	return t
}
