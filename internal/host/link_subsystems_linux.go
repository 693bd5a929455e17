package host

import (
	"context"
	"sync"

	"muster.internal/api"
	"muster.internal/internal/host/burnjob"
	"muster.internal/internal/host/driver"
	"muster.internal/internal/host/driver/packages"
	"muster.internal/internal/host/erasejob"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/host/logstream"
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
	burnIn     *burnjob.Runner

	quorum    *quorumpeer.Peer
	quorumDir quorumpeer.Dir

	erasures *erasejob.Runner
	// inventoryRequests carries the requests of finished erasures for a new inventory. Describe closes
	// each request's channel once it has tried to send the inventory.
	inventoryRequests chan chan struct{}
}

// startPackageWatcher is replaced in tests, which must not refresh the package lists of the machine that
// runs them.
var startPackageWatcher = (*packages.Watcher).Start

// runInBackground calls the given function in a new goroutine. The returned function cancels the goroutine's
// context and waits for the goroutine to end.
func runInBackground(ctx context.Context, run func(context.Context)) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	running.Go(func() { run(ctx) })
	return func() {
		cancel()
		running.Wait()
	}
}

// startSubsystems starts the parts of the agent that run beside its main loop. The returned function stops
// them, and closes the agent's connections to the control plane.
func (l *link) startSubsystems() (stop func()) {
	ctx, m := l.ctx, l.e.linuxMachine()
	l.inventoryRequests = make(chan chan struct{}, api.MaxOpenErasures)
	l.erasures = erasejob.NewRunner(ctx, erasingMachine{l}, erasejob.DefaultInterval)
	l.patches = patchjob.NewRunner(ctx, l.patch, l.Log)
	l.burnIn = burnjob.NewRunner(ctx, l.e.burnInTools(), l.Log)
	m.IsErasing = l.erasures.IsErasing
	l.monitor = newMonitor(l.boot, m.DataDisks.DiskPresence)
	stopQuorum := l.startQuorum()
	m.DataDisks.Keys = diskKeys{l.quorum}
	stopGuests := l.startGuests()
	l.monitor.runCommand = l.runModuleCommand
	stopMonitor := l.monitor.run(ctx)
	// Watch for disks that appear or disappear. The real /sys/block sends no inotify events. It is watched
	// because in a container an ordinary directory may replace it, which does send them.
	l.disks.start(ctx, m.System, func() { notify(l.monitor.updates) }, m.Dev, "/sys/block")
	stopScrubber := l.startScrubber()
	l.neighbors = m.WatchNeighbors(ctx)
	startPackageWatcher(&l.packages, ctx, api.ParseImageRef(l.image).Name, func() { notify(l.monitor.updates) })
	stopTasks := l.monitor.tasks.start(ctx)
	l.logs = logstream.NewServer(ctx, driver.LogSources)
	l.logs.Console = vm.Console
	stopWarnings := l.monitor.warnings.start(ctx, l.logs)
	return func() {
		stopWarnings()
		l.stopEFIUpdater()
		l.burnIn.Stop()
		l.erasures.Close()
		stopScrubber()
		l.logs.Close()
		l.disconnect()
		l.keyClient.Close()
		stopTasks()
		stopMonitor()
		stopGuests()
		stopQuorum()
	}
}
