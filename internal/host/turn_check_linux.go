package host

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"os/exec"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/turncheck"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/driver/packages"
	"muster.internal/internal/host/driver/systemd"
	"muster.internal/internal/host/tool"
)

// This file reads the facts that package turncheck judges, and finds what earlier updates have left behind.

// verifierTimeout limits each tool that verifies the configuration. findmnt can hang on a dead file server.
const verifierTimeout = time.Minute

// runVerifier runs a tool that exits with an error if it has findings, and returns those.
func runVerifier(ctx context.Context, command ...string) (findings string, _ error) {
	out := &tool.Tail{Limit: 1 << 20}
	err := tool.RunDetached(ctx, out, command, verifierTimeout, nil)
	if exit, hasExited := errors.AsType[*exec.ExitError](err); hasExited && exit.Exited() {
		err = nil
	}
	return out.String(), err
}

func checkFileSystems(ctx context.Context, c *turncheck.Check) {
	fstab, err := os.ReadFile("/etc/fstab")
	var findings string
	if err == nil {
		findings, err = runVerifier(ctx, "findmnt", "--verify")
	} else if errors.Is(err, fs.ErrNotExist) {
		err = nil
	}
	if err != nil {
		c.Unchecked(api.RequireFileSystems, "cannot verify /etc/fstab: %v", err)
		return
	}
	_, notInContainer := os.Stat("/run/systemd/container")
	c.FileSystems(string(fstab), findings, notInContainer == nil)
}

func checkServices(ctx context.Context, c *turncheck.Check) {
	survey := systemd.Survey(ctx, nil)
	if survey.Unchecked != "" {
		c.Unchecked(api.RequireServices, "%s", survey.Unchecked)
		return
	}
	services := turncheck.StartedAtBoot(survey)
	findings, err := runVerifier(ctx, append([]string{"systemd-analyze", "verify", "--man=no", "--"}, services...)...)
	if err != nil {
		c.Unchecked(api.RequireServices, "cannot verify its units: %v", err)
		return
	}
	c.Services(services, findings, func(service string) string {
		text, _ := runVerifier(ctx, "systemctl", "cat", "--", service) // without the text, the finding is doubtful
		return text
	})
}

// packageDriver returns a new driver for the machine's packages.
func (n *linuxNode) packageDriver() *packages.Driver {
	return packages.New().WithImage(api.ParseImageRef(n.image).Name)
}

// findLeftovers returns the node's old kernels and root file systems.
func (n *linuxNode) findLeftovers() api.Leftovers {
	w := &n.services
	if w.oldRoots == nil {
		w.oldRoots = new(n.findOldRoots())
	}
	return api.Leftovers{Kernels: w.oldKernels.Packages(n.packageDriver()), Roots: *w.oldRoots}
}

// findOldRoots returns the value of api.Leftovers.Roots. It returns none if it cannot tell.
func (n *linuxNode) findOldRoots() []string {
	cmdline, _ := os.ReadFile("/proc/cmdline")
	args, _ := agent.ParseArgs(string(cmdline))
	if n.image == "" || args.RootSum == "" {
		return nil
	}
	names, err := n.e.linuxMachine().LocalBoot.OldRoots(args.RootSum)
	if err != nil {
		n.Log("cannot list the root file systems of older images: " + err.Error())
		return nil
	}
	return slices.Clip(names[:min(len(names), api.MaxLeftovers)])
}
