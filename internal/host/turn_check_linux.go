package host

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"runtime"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/turncheck"
	"muster.internal/internal/host/driver/packages"
	"muster.internal/internal/host/driver/systemd"
	"muster.internal/internal/host/tool"
	"muster.internal/internal/sys/diskspace"
)

// This file reads the facts that package turncheck judges, and finds what earlier updates have left behind.

// CheckBoot implements orderjob.System.
func (n *linuxNode) CheckBoot(ctx context.Context, o api.Order, c *turncheck.Check) {
	if root := n.findNewRoot(o); root != nil {
		n.checkRoomForRoot(c, *root, len(n.findNamedRoots(o)))
		c.Unchecked(api.RequireFileSystems, "the new image brings its own /etc/fstab")
		c.Unchecked(api.RequireServices, "the new image brings its own programs")
		return
	}
	checkFileSystems(ctx, c)
	driver := n.packageDriver()
	if o.Patches && o.Stage == api.OrderPrepare && driver.IsUnfinished() {
		c.Unchecked(api.RequireKernel, "the patch first completes an interrupted run of dpkg")
		c.Unchecked(api.RequireServices, "the patch first completes an interrupted run of dpkg")
		return
	}
	if n.image == "" { // the control plane checks that a booter or the node's disks supply the kernel of an image
		driver.CheckKernel(c)
	}
	checkServices(ctx, c)
}

// checkRoomForRoot adds to c whether a root file system fits on the pool, once the given number of old ones are gone.
func (n *linuxNode) checkRoomForRoot(c *turncheck.Check, root api.RootArchive, removed int) {
	machine := n.e.linuxMachine()
	space, err := diskspace.Measure(machine.VarDir())
	room := turncheck.Room{Dir: "/" + api.PoolName, Free: space.Free, Err: err}
	if present, _ := machine.RootNames(); !slices.Contains(present, root.Name) { // after an error, it counts as absent
		room = turncheck.RoomForRoot(room, root.Size, removed)
	}
	c.Room(room)
}

// verifierTimeout limits each tool that verifies the configuration. findmnt can hang on a dead file server.
const verifierTimeout = time.Minute

// runVerifier runs a tool and returns its output. The tool also fails if it has findings.
func runVerifier(ctx context.Context, command ...string) (string, error) {
	out := &tool.Tail{Limit: 1 << 20}
	err := tool.RunDetached(ctx, out, command, verifierTimeout, nil)
	return out.String(), tool.WithOutput(err, out.String())
}

func checkFileSystems(ctx context.Context, c *turncheck.Check) {
	fstab, err := os.ReadFile("/etc/fstab")
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		c.Unchecked(api.RequireFileSystems, "%v", err)
		return
	}
	var findings string
	var failure error
	if len(fstab) > 0 {
		findings, failure = runVerifier(ctx, "findmnt", "--verify")
	}
	_, err = os.Stat("/run/systemd/container")
	inContainer := err == nil
	c.FileSystems(string(fstab), findings, inContainer)
	c.ToolFailed(api.RequireFileSystems, "findmnt --verify", failure)
}

func checkServices(ctx context.Context, c *turncheck.Check) {
	survey := systemd.Survey(ctx, nil)
	if survey.Unchecked != "" {
		c.Unchecked(api.RequireServices, "%s", survey.Unchecked)
		return
	}
	services := turncheck.StartedAtBoot(survey)
	if len(services) == 0 {
		c.Services(nil, "", nil)
		return
	}
	readUnit := func(service string) string {
		text, _ := runVerifier(ctx, "systemctl", "cat", "--", service) // without the text, the finding is doubtful
		return text
	}
	findings, err := runVerifier(ctx, append([]string{"systemd-analyze", "verify", "--man=no", "--"}, services...)...)
	c.Services(services, findings, readUnit)
	c.ToolFailed(api.RequireServices, "systemd-analyze verify", err)

	isMissing := func(path string) bool { return isMissingPath(ctx, path) }
	shown, err := runVerifier(ctx, append([]string{"systemctl", "show", "--property", turncheck.PathProperties, "--"}, services...)...)
	c.ServicePaths(shown, isMissing, readUnit)
	c.ToolFailed(api.RequireServices, "systemctl show", err)
}

// isMissingPath reports whether a path certainly does not exist. It runs a program, because the path may be on a
// dead file server, where a system call would hang.
func isMissingPath(ctx context.Context, path string) bool {
	out, _ := runVerifier(ctx, "stat", "-L", "--", path) // the exit status is the same for every cause
	return strings.Contains(out, "No such file or directory")
}

// packageDriver returns a new driver for the machine's packages.
func (n *linuxNode) packageDriver() *packages.Driver {
	return packages.New().WithImage(api.ParseImageRef(n.image).Name)
}

// findLeftovers returns the node's old kernels and root file systems.
func (n *linuxNode) findLeftovers() api.Leftovers {
	w := &n.services
	if !w.hasOldRoots && n.oldRoots.reader.isIdle() {
		w.hasOldRoots = true
		n.oldRoots.reader.start(errandPatience, n.findOldRoots, n.monitor.updates.Wake)
		n.oldRoots.update()
	}
	return api.Leftovers{Kernels: w.oldKernels.Packages(n.packageDriver()), Roots: n.oldRoots.names}
}

// An oldRootList holds the latest result of findOldRoots, which reads the pool.
type oldRootList struct {
	reader errand[[]string]
	names  []string
}

// update takes over the result of a reading that has ended, and reports whether there was one.
func (l *oldRootList) update() bool {
	names, hasEnded := l.reader.take()
	if hasEnded {
		l.names = names
	}
	return hasEnded
}

// runningRoot returns the name of the root file system that the machine has booted, or "" if it is not of an image.
func runningRoot() string {
	args, _ := kernelArgs()
	return args.RootSum
}

// findOldRoots returns the value of api.Leftovers.Roots. It returns none if it cannot tell.
func (n *linuxNode) findOldRoots() []string {
	running := runningRoot()
	if n.image == "" || running == "" {
		return nil
	}
	names, err := n.e.linuxMachine().LocalBoot.OldRoots(running)
	if err != nil {
		n.Log("cannot list the root file systems of older images: " + err.Error())
		return nil
	}
	return slices.Clip(names[:min(len(names), api.MaxLeftovers)])
}

// findNewRoot returns the archive of the root file system that the reboot of o boots, or nil if that is the running one.
func (n *linuxNode) findNewRoot(o api.Order) *api.RootArchive {
	i := slices.IndexFunc(o.Roots, func(a api.RootArchive) bool { return a.Arch == runtime.GOARCH })
	if i < 0 || n.image == "" || o.Roots[i].Name == runningRoot() {
		return nil
	}
	return &o.Roots[i]
}

// findNamedRoots returns the old root file systems that o names for removal, and does not boot.
func (n *linuxNode) findNamedRoots(o api.Order) []string {
	if len(o.Remove.Roots) == 0 {
		return nil
	}
	return slices.DeleteFunc(n.findOldRoots(), func(name string) bool {
		isBooted := slices.ContainsFunc(o.Roots, func(a api.RootArchive) bool { return a.Name == name })
		return isBooted || !slices.Contains(o.Remove.Roots, name)
	})
}

// RemoveOldRoots implements orderjob.System.
func (n *linuxNode) RemoveOldRoots(o api.Order) error {
	for _, name := range n.findNamedRoots(o) {
		if err := n.e.linuxMachine().RemoveRoot(name); err != nil {
			return err
		}
		n.Log("removed the root file system " + name + " of an older image")
	}
	return nil
}
