package host

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	steprules "muster.internal/internal/domain/step"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/burnjob"
	"muster.internal/internal/host/stepjob"
)

// newStepRunner returns the runner of the operator's steps on a machine that awaits setup.
func (e *env) newStepRunner(ctx context.Context, args agent.Args, bootKey string, burnIn *burnjob.Runner) *stepjob.Runner {
	m := e.linuxMachine()
	programs := &stepjob.Programs{
		Load:       func(ctx context.Context) (string, func(), error) { return loadSteps(ctx, args, m.Run) },
		Dir:        steprules.Dir,
		OutputFile: filepath.Join(m.Run, "step.log"),
		ReadDisks:  m.Disks,
	}
	steps, err := readSteps(args)
	if err != nil {
		e.logf("offering no steps: %v", err)
	}
	log := func(text string) { e.logf("%s", text) }
	return stepjob.NewRunner(ctx, stepjob.Config{Machine: programs, Steps: steps, BootKey: bootKey, BurnIn: burnIn, Log: log})
}

// readSteps returns the steps of the running image. It returns none unless the machine was booted to enroll:
// in a node's boot, the agent reboots when a deadline passes, and starts the node when its pool appears.
func readSteps(args agent.Args) (steps []api.Step, err error) {
	if args.Mode != string(agent.RoleEnroll) {
		return nil, nil
	}
	text, err := os.ReadFile(steprules.ListFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	if err := json.Unmarshal(text, &steps); err != nil {
		return nil, fmt.Errorf("reading %s: %w", steprules.ListFile, err)
	}
	return steps, nil
}

// loadSteps loads the image's root file system, which has the programs of the steps, into memory. runDir is
// the agent's directory for files of this boot.
func loadSteps(ctx context.Context, args agent.Args, runDir string) (root string, unload func(), err error) {
	root = "/step"
	// A setup that was canceled may still be writing to the disks.
	lock, err := lockSetup(filepath.Join(runDir, lockFile))
	if err != nil {
		return "", nil, err
	}
	lock.Close()
	unix.Unmount(root, unix.MNT_DETACH) // frees the root of an agent that crashed; fails if there is none
	if unload, err = loadTools(ctx, args, root); err != nil {
		return "", nil, err
	}
	// The agent's /run holds the key to which a setup's secrets are sealed, so the programs get their own.
	if err := unix.Mount("tmpfs", root+"/run", "tmpfs", 0, "mode=0755"); err != nil {
		unload()
		return "", nil, fmt.Errorf("mounting %s/run: %w", root, err)
	}
	// Vendors' tools expect this directory, which a booted system would have.
	if err := os.Mkdir(root+"/run/lock", 0o755); err != nil {
		unload()
		return "", nil, err
	}
	return root, unload, nil
}
