package scenario

import (
	"slices"
	"strings"
	"time"
)

// addRequest adds a random operator request, together with a fault or another request that could keep it
// from finishing.
func (g *generator) addRequest() {
	switch name := g.pickOne(g.active); g.rng.IntN(18) {
	case 0, 1:
		patched := g.active[slices.Index(g.active, name):]
		g.addStep("%s %s", g.pickOne([]string{"patch", "patch_no_reboot"}), strings.Join(patched, " "))
		g.addLater(3*time.Minute, g.pickOne([]string{"command %s reboot", "command %s reboot_drained", "reboot %s"}), name)
	case 2:
		g.addStep("reboot %s", name)
		g.addStep("rollout reboot pause")
		g.addWindow()
	case 3: // an external scheduler's use of the node delays the reboot's drain, perhaps until the maintenance window closes
		g.addStep("claim %s %s", name, formatDuration(g.faultDuration(3*time.Hour)))
		g.addWindow()
		g.addStep("reboot %s", name)
	case 4:
		g.deployNextVersion("access", cutsOff)
		g.addLater(time.Hour, "command %s report_now", name)
	case 5:
		g.addJammedFile(name)
	case 6:
		g.addOwnDisk()
	case 7:
		if len(g.active) > minMachines {
			g.addStep("node %s no_provision", name)
			g.deactivate(name)
			g.deployNextVersion(g.pickOne([]string{"access", "time"}), "")
		}
	case 8:
		g.deployNextVersion(wholeDiskModule, "")
		g.addLater(time.Hour, "undeploy %s", wholeDiskModule)
	case 9:
		g.addStep("deploy %s %d", missingModule, len(g.s.Steps))
		g.now += g.upTo(5 * time.Minute)
		g.addStep("node %s quiesce", name)
		g.addLater(time.Hour, "node %s resume", name)
		g.addLater(time.Hour, "undeploy %s", missingModule)
		g.cleanups = append(g.cleanups, "undeploy "+missingModule)
	case 10, 11:
		g.addPowerCuts(name)
	case 12, 13:
		g.addWrongClock()
	default:
		g.addWithdrawnOrder(name)
	}
}

// addWithdrawnOrder starts a patch or a reboot that meets a fault, and calls it off at some point.
func (g *generator) addWithdrawnOrder(name string) {
	g.addStep(g.pickOne([]string{"lock %s 1m", "lock %s 30m", "fail_reboot %s 1", "lose_permission %s 1"}), name)
	g.addStep(g.pickOne([]string{"patch %s", "reboot %s"}), name)
	g.now += g.upTo(2 * time.Minute)
	if g.rng.IntN(2) == 0 {
		g.addStep("node %s resume", name)
		g.now += g.upTo(time.Hour)
	}
	g.addStep("rollout reboot undo")
}

// addPowerCuts starts a patch or a reboot of a machine, and requests three power cuts of that machine
// in quick succession.
func (g *generator) addPowerCuts(name string) {
	g.addStep(g.pickOne([]string{"patch %s", "patch %s", "reboot %s", "command %s reboot_drained"}), name)
	for range 3 {
		g.now += g.upTo(30 * time.Second)
		g.addStep("power %s %s", name, g.pickOne([]string{"cycle", "cycle", "off", "cycle now", "off now"}))
	}
	g.addLater(time.Hour, "power %s on", name)
	g.cleanups = append(g.cleanups, "power "+name+" on")
}

// addWrongClock gives the control plane a wrong clock, starts a disruption, and corrects the clock later.
// Sometimes an operator confirms the wrong clock in between.
func (g *generator) addWrongClock() {
	g.addStep("clock %s", g.pickOne([]string{"-2", "1", "40", "400"}))
	g.now += g.upTo(5 * time.Minute)
	g.addDisruption()
	if g.rng.IntN(3) == 0 {
		g.addStep("confirm_clock")
	}
	correctedWithin := []time.Duration{2 * time.Minute, 3 * time.Hour}[g.rng.IntN(2)]
	g.addLater(correctedWithin, "clock 0")
}

// addWindow adds a short daily maintenance window, and removes it later.
func (g *generator) addWindow() {
	g.addStep("window %dm", 2+g.rng.IntN(60))
	g.addLater(30*time.Hour, "window 0s")
	g.cleanups = append(g.cleanups, "window 0s")
}

// addJammedFile declares a file on a machine, makes the file unwritable or unreadable, and undeclares
// it, so that the agent cannot remove it. An operator later tells the agent to stop managing the file.
func (g *generator) addJammedFile(name string) {
	if g.rng.IntN(2) == 0 {
		g.addStep("jam %s write", name)
	}
	g.addStep("declare %s file", name)
	g.now += g.upTo(10 * time.Minute)
	g.addStep("jam %s %s", name, g.pickOne([]string{"read", "write"}))
	g.addStep("declare %s nothing", name)
	g.addLater(time.Hour, "give_up %s", name)
	g.cleanups = append(g.cleanups, "declare "+name+" nothing")
}

// addOwnDisk mounts a disk with a resource declared directly on its node, not by a module, and later
// expunges the disk.
func (g *generator) addOwnDisk() {
	d := g.idleDisk()
	if d == nil {
		return
	}
	if !d.adopted {
		g.blankAndAdopt(d)
	}
	g.addStep("declare %s %s", d.in, d.name)
	g.scheduleDiskSteps(d, time.Hour, func() { g.addStep("disk %s %s expunge", d.in, d.name) })
	d.adopted = false
	g.cleanups = append(g.cleanups, "declare "+d.in+" nothing")
}

// addCleanups adds the steps in g.cleanups, which end the conditions that would keep the fleet from
// converging. They come after all other steps, because a later restore of the database could undo
// them.
func (g *generator) addCleanups() {
	if len(g.cleanups) == 0 {
		return
	}
	g.now = max(g.now, g.ends) + time.Hour
	for _, step := range g.cleanups {
		g.addStep("%s", step)
	}
}
