package host

import (
	"context"
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/burnjob"
	"muster.internal/internal/host/driver"
	"muster.internal/internal/host/driver/packages"
	"muster.internal/internal/host/erasejob"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/host/logstream"
	"muster.internal/internal/host/nodeclient"
	"muster.internal/internal/host/patchjob"
	"muster.internal/internal/host/quorumpeer"
	"muster.internal/internal/host/storage"
	"muster.internal/internal/host/vm"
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
	patches    *patchjob.Runner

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

// startSubsystems starts the parts of the agent that run beside its main loop. The client tells them of each
// apply and poll in the order of the result, and stops them in the reverse order.
func (l *link) startSubsystems() []nodeclient.Subsystem {
	ctx, m := l.ctx, l.e.linuxMachine()
	l.inventoryRequests = make(chan chan struct{}, api.MaxOpenErasures)
	l.erasures = erasejob.NewRunner(ctx, erasingMachine{l}, erasejob.DefaultInterval)
	m.IsErasing = l.erasures.IsErasing
	l.patches = patchjob.NewRunner(ctx, nodeclient.SystemClock{}, l.patch, l.Log)
	l.logs = logstream.NewServer(ctx, driver.LogSources)
	l.logs.Console = vm.Console
	l.monitor = newMonitor(l.boot, m.DataDisks.DiskPresence)
	l.monitor.runCommand = l.runModuleCommand
	all := []nodeclient.Subsystem{
		l.startQuorum(),
		nodeclient.Background(runInBackground(ctx, l.watchDiskKeys)),
		nodeclient.Background(l.startGuests()),
		nodeclient.Background(l.monitor.run(ctx)),
		nodeclient.Background(l.monitor.tasks.start(ctx)),
		nodeclient.Background(l.monitor.warnings.start(ctx, l.logs)),
		nodeclient.Background(l.startScrubber()),
		nodeclient.Background(l.stopEFIUpdater),
		nodeclient.BurnIn(burnjob.NewRunner(ctx, l.e.burnInTools(), l.Log)),
		nodeclient.Erasures(l.erasures),
		nodeclient.Patches(l.patches),
		monitoring{l: l},
		machineStatus{l: l},
	}

	// These watchers end with ctx. The real /sys/block sends no inotify events. It is watched because in a
	// container an ordinary directory may replace it, which does send them.
	l.disks.start(ctx, m.System, l.monitor.updates.Wake, l.wakeUnlessReturning, m.Dev, "/sys/block")
	l.neighbors = m.WatchNeighbors(ctx)
	startPackageWatcher(&l.packages, ctx, api.ParseImageRef(l.image).Name, l.wakeUnlessReturning)
	return all
}

// wakeUnlessReturning wakes the main loop for the result of a slow check. Right after a start without
// changes, the result waits for the end of the first poll, so that the node returns with one request.
func (l *link) wakeUnlessReturning() {
	if !l.contact.IsReturning() {
		l.monitor.updates.Wake()
	}
}

// monitoring is the subsystem that keeps the monitor and the inventory in step with the applied declaration.
type monitoring struct {
	nodeclient.NoHooks
	l *link
}

func (s monitoring) BeginApply(d *resource.Declaration, trigger string) func(resource.Report, error) {
	l, dataDisks := s.l, s.l.e.linuxMachine().DataDisks
	availableBefore := dataDisks.DiskAvailability(declaredDisks(d))
	return func(r resource.Report, _ error) {
		l.monitor.setDeclaration(d, r)
		l.monitor.tasks.setDeclaration(d, trigger)
		l.monitor.warnings.setDeclaration(d)
		l.services = serviceWatch{declared: agent.DeclaredUnits(d)}
		l.reportDiskKeys(d)
		// The monitor notices only what changes from now on, so a disk that came or went during the apply
		// needs another apply.
		if availableBefore != dataDisks.DiskAvailability(declaredDisks(d)) {
			l.monitor.requestApplyFor(agent.TriggerDisk)
		}
		if slices.ContainsFunc(d.Resources, func(r resource.Resource) bool { return r.IsPoolMembership() }) {
			l.inventory.makeDue() // the pool may have changed
		}
	}
}

func (s monitoring) AfterPoll(_ context.Context, p *nodeclient.Poll) {
	if !p.Request.Busy { // the answer to a keepalive does not say whether the declaration is the newest
		s.l.monitor.tasks.polled(p.Response, p.Err)
	}
}

// machineStatus is the subsystem that adds the machine's load and image to each poll, and keeps the boot
// policy's SSH keys on a machine that runs an image.
type machineStatus struct {
	nodeclient.NoHooks
	l *link
}

func (s machineStatus) BeforePoll(p *nodeclient.Poll) {
	p.Request.Image = s.l.image
	p.Request.Load = s.l.meter.Measure()
	if s.l.image != "" {
		p.Request.SSHKeysDigest = api.SSHKeysDigest(s.l.e.linuxMachine().SSHKeys())
	}
}

// AfterPoll installs changed keys. After a failure, the SSHKeysDigest in the next poll still differs from
// that of the policy's keys, so the control plane sends them again.
func (s machineStatus) AfterPoll(_ context.Context, p *nodeclient.Poll) {
	keys := p.Response.SSHKeys
	if keys == nil {
		return
	}
	if err := s.l.e.linuxMachine().SetSSHKeys(api.AuthorizedKeys(*keys)); err != nil {
		s.l.Log(err.Error())
		return
	}
	s.l.Log("the boot policy now has " + api.Count(len(*keys), "SSH key"))
}
