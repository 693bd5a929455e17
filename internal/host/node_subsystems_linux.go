package host

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/bmcaccount"
	"muster.internal/internal/host/burnjob"
	"muster.internal/internal/host/driver"
	"muster.internal/internal/host/driver/packages"
	"muster.internal/internal/host/erasejob"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/host/linux"
	"muster.internal/internal/host/logstream"
	"muster.internal/internal/host/nodeclient"
	"muster.internal/internal/host/orderjob"
	"muster.internal/internal/host/quorumpeer"
	"muster.internal/internal/host/storage"
	"muster.internal/internal/host/vm"
	"muster.internal/internal/sys/stall"
)

// subsystems holds the parts of a node that work concurrently with the agent's main loop.
type subsystems struct {
	monitor    *monitor
	disks      diskWatcher
	scrubber   *storage.Scrubber
	neighbors  *hardware.NeighborWatcher
	meter      hardware.LoadMeter
	logs       *logstream.Server
	efiUpdater efiUpdater
	packages   packages.Watcher
	orders     *orderjob.Runner
	workers    *workers
	jobs       agent.Jobs
	changing   atomic.Value // the resource.Ref of a job that a reboot must not interrupt, as of the last turn of an apply

	quorum    *quorumpeer.Peer
	quorumDir quorumpeer.Dir

	erasures *erasejob.Runner
	// inventoryRequests carries the requests of finished erasures for a new inventory. The main loop closes
	// each request's channel once it has tried to send the inventory.
	inventoryRequests chan chan struct{}
}

// startPackageWatcher is replaced in tests, which must not refresh the package lists of the machine that
// runs them.
var startPackageWatcher = (*packages.Watcher).Start

// runInBackground calls the given function in a new goroutine. The returned function cancels the goroutine's
// context and waits for the goroutine to end.
func runInBackground(ctx context.Context, run func(context.Context)) (stop func()) {
	return nodeclient.SystemClock{}.Go(ctx, run)
}

// storageStopTimeout is how long an agent that is stopping waits for a subsystem that uses disks.
const storageStopTimeout = 30 * time.Second

// stopWithinLimit is nodeclient.Background for a subsystem that may be waiting for a disk that hangs. Its
// work survives a power cut, so it can also be abandoned.
func stopWithinLimit(name string, stop func()) nodeclient.Subsystem {
	return nodeclient.Background(func() { _ = stall.Do(storageStopTimeout, name, stop) })
}

// startSubsystems starts the parts of the agent that run beside its main loop. The client tells them of each
// apply and poll in the order of the result, and stops them in the reverse order.
func (n *linuxNode) startSubsystems() []nodeclient.Subsystem {
	ctx, m := n.ctx, n.e.linuxMachine()
	n.inventoryRequests = make(chan chan struct{}, api.MaxOpenErasures)
	n.erasures = erasejob.NewRunner(ctx, erasingMachine{n}, erasejob.DefaultInterval)
	m.IsErasing = n.erasures.IsErasing
	n.orders = orderjob.NewRunner(ctx, orderjob.Config{
		Clock: n.clock().SystemClock, System: n, Patch: n.patch, Log: n.Log,
		RequestApply: func() { n.monitor.requestApplyFor(agent.TriggerPatch) },
		Wake:         func() { n.monitor.updates.Wake() },
	})
	n.logs = logstream.NewServer(ctx, driver.LogSources)
	n.logs.Secrets = &n.e.secrets
	n.logs.Console = vm.Console
	n.logs.Causes = driver.FailedRequirements
	n.monitor = newMonitor(n.boot, monitoredMachine{
		runStates: func(ctx context.Context, refs []resource.Ref) map[resource.Ref]agent.RunState {
			return driver.RunStates(ctx, refs, n.monitor.guests, m.DataDisks)
		},
		diskPresence: m.DataDisks.DiskPresence, address: linux.Address, isUpdated: n.Updated,
	})
	n.monitor.runCommand = n.runModuleCommand
	n.workers = &workers{e: n.e, dir: n.dir, log: n.Log, wake: func() { n.monitor.requestApplyFor(agent.TriggerJob) }}
	n.jobs.Workers = n.workers
	all := []nodeclient.Subsystem{
		n.startQuorum(),
		nodeclient.Background(runInBackground(ctx, n.watchDiskKeys)),
		nodeclient.Background(runInBackground(ctx, n.watchPause)),
		nodeclient.Background(n.startGuests()),
		nodeclient.Background(n.monitor.run(ctx)),
		nodeclient.Background(n.monitor.tasks.start(ctx)),
		nodeclient.Background(n.monitor.warnings.start(ctx, n.logs)),
		stopWithinLimit("the scrub", n.startScrubber()),
		stopWithinLimit("the mirror", runInBackground(ctx, n.watchMirror)),
		stopWithinLimit("the update of the EFI partitions", n.stopEFIUpdater),
		nodeclient.BurnIn(burnjob.NewRunner(ctx, n.e.burnInTools(), n.Log)),
		nodeclient.Erasures(n.erasures),
		nodeclient.Orders(n.orders),
		nodeclient.BMCPasswords(bmcaccount.Local, n.Log),
		nodeclient.Background(n.jobs.Close),
		monitoring{node: n},
		machineStatus{node: n},
	}

	// These watchers end with ctx. The real /sys/block sends no inotify events. It is watched because in a
	// container an ordinary directory may replace it, which does send them.
	n.disks.start(ctx, m.System, n.monitor.updates.Wake, n.wakeUnlessReturning, m.Dev, "/sys/block")
	n.neighbors = m.WatchNeighbors(ctx)
	startPackageWatcher(&n.packages, ctx, api.ParseImageRef(n.image).Name, n.wakeUnlessReturning)
	return all
}

// wakeUnlessReturning wakes the main loop for the result of a slow check. Right after a start without
// changes, the result waits for the end of the first poll, so that the node returns with one request.
func (n *linuxNode) wakeUnlessReturning() {
	if !n.contact.IsReturning() {
		n.monitor.updates.Wake()
	}
}

// monitoring is the subsystem that keeps the monitor and the inventory in step with the applied declaration.
type monitoring struct {
	nodeclient.NoHooks
	node *linuxNode
}

func (s monitoring) BeginApply(d *resource.Declaration, trigger string) func(resource.Report, error) {
	n, dataDisks := s.node, s.node.e.linuxMachine().DataDisks
	availableBefore := dataDisks.DiskAvailability(declaredDisks(d))
	n.monitor.beginApply()
	return func(r resource.Report, _ error) {
		n.changing.Store(n.jobs.Changing(agent.Uninterruptible...))
		n.monitor.setDeclaration(d, r)
		n.monitor.tasks.setDeclaration(d, trigger)
		n.monitor.warnings.setDeclaration(d)
		n.services = serviceWatch{declared: agent.DeclaredUnits(d)}
		n.reportDiskKeys(d)
		// The monitor notices only what changes from now on, so a disk that came or went during the apply
		// needs another apply.
		if availableBefore != dataDisks.DiskAvailability(declaredDisks(d)) {
			n.monitor.requestApplyFor(agent.TriggerMonitor)
		}
		if slices.ContainsFunc(d.Resources, func(r resource.Resource) bool { return r.IsPoolMembership() }) {
			n.inventory.makeDue() // the pool may have changed
		}
	}
}

func (s monitoring) AfterPoll(_ context.Context, p *nodeclient.Poll) {
	if !p.Request.Busy { // the answer to a keepalive does not say whether the declaration is the newest
		s.node.monitor.tasks.polled(p.Response, p.Err)
	}
}

// machineStatus is the subsystem that adds the machine's load and image to each poll, and keeps the boot
// policy's SSH keys on a machine that runs an image.
type machineStatus struct {
	nodeclient.NoHooks
	node *linuxNode
}

func (s machineStatus) BeforePoll(p *nodeclient.Poll) {
	p.Request.Image = s.node.image
	p.Request.Load = s.node.meter.Measure()
	if s.node.image != "" {
		p.Request.SSHKeysDigest = api.SSHKeysDigest(s.node.e.linuxMachine().SSHKeys())
	}
}

// AfterPoll installs changed keys. After a failure, the SSHKeysDigest in the next poll still differs from
// that of the policy's keys, so the control plane sends them again.
func (s machineStatus) AfterPoll(_ context.Context, p *nodeclient.Poll) {
	keys := p.Response.SSHKeys
	if keys == nil {
		return
	}
	if err := s.node.e.linuxMachine().SetSSHKeys(api.AuthorizedKeys(*keys)); err != nil {
		s.node.Log(err.Error())
		return
	}
	s.node.Log("the boot policy now has " + api.Count(len(*keys), "SSH key"))
}
