package scenario

import (
	"slices"
	"time"
)

// A generatedDisk is the generator's record of a disk.
type generatedDisk struct {
	name    string
	in      string // name of the machine in which the disk is installed
	adopted bool
	until   time.Duration // end of the operation in progress on this disk
}

func (g *generator) adoptDisk(d *generatedDisk) {
	g.addStep("disk %s %s adopt", d.in, d.name)
	d.adopted = true
}

// idleDisk returns a random disk with no operation in progress, or nil.
func (g *generator) idleDisk() *generatedDisk {
	var all []*generatedDisk
	for _, d := range g.disks {
		if d.until < g.now {
			all = append(all, d)
		}
	}
	if len(all) == 0 {
		return nil
	}
	return all[g.rng.IntN(len(all))]
}

// addDiskAction adds a random operator action on a disk.
func (g *generator) addDiskAction() {
	d := g.idleDisk()
	switch {
	case d == nil:
	case !d.adopted:
		g.blankAndAdopt(d)
	default:
		g.removeDisk(d)
	}
}

// removeDisk adds steps that take a disk out of service in one of several ways, chosen at random. In
// most cases it also adds steps that adopt the disk again later.
func (g *generator) removeDisk(d *generatedDisk) {
	switch g.rng.IntN(7) {
	case 0:
		g.addStep("disk %s %s remove", d.in, d.name)
		g.scheduleDiskSteps(d, time.Hour, func() { g.addStep("disk %s %s keep", d.in, d.name) })
		return
	case 1, 2:
		g.addStep("disk %s %s remove", d.in, d.name)
	case 3:
		g.addStep("partition %s %s", d.in, formatDuration(g.faultDuration(20*time.Hour)))
		g.scheduleDiskSteps(d, time.Hour, func() { g.addStep("disk %s %s expunge", d.in, d.name) })
		d.adopted = false
		return
	case 4:
		g.addStep("disk %s %s expunge", d.in, d.name)
		if g.rng.IntN(3) == 0 && len(g.active) > minMachines && slices.Contains(g.active, d.in) {
			g.removeNode(d.in, "expunge")
		}
	case 5:
		g.moveDisk(d)
		return
	default:
		g.addStep("disk %s %s expunge", d.in, d.name)
	}
	d.adopted = false
	g.scheduleDiskSteps(d, 10*time.Hour, func() { g.blankAndAdopt(d) })
}

func (g *generator) blankAndAdopt(d *generatedDisk) {
	g.addStep("blank %s %s", d.in, d.name)
	g.adoptDisk(d)
}

// moveDisk adds steps that move a disk to a random machine. The disk is unplugged either before or
// after the operator expunges it.
func (g *generator) moveDisk(d *generatedDisk) {
	pulled := g.rng.IntN(2) == 0
	if pulled {
		g.addStep("pull %s %s", d.in, d.name)
	}
	g.addStep("disk %s %s expunge", d.in, d.name)
	oldMachine := d.in
	g.scheduleDiskSteps(d, 10*time.Hour, func() {
		d.in = g.pickOne(g.active)
		if !pulled {
			g.addStep("pull %s %s", oldMachine, d.name)
		}
		g.addStep("plug %s %s", d.in, d.name)
		g.now += 5 * time.Minute
		g.blankAndAdopt(d)
	})
}

// pullDisk adds steps that unplug a random idle disk and plug it in again later.
func (g *generator) pullDisk() {
	if d := g.idleDisk(); d != nil {
		g.addStep("pull %s %s", d.in, d.name)
		g.scheduleDiskSteps(d, 5*time.Hour, func() { g.addStep("plug %s %s", d.in, d.name) })
	}
}

// scheduleDiskSteps calls addSteps with the generator's time moved ahead by a random duration, which
// maxDelay limits. No other operation picks disk d until the last of the added steps.
func (g *generator) scheduleDiskSteps(d *generatedDisk, maxDelay time.Duration, addSteps func()) {
	before := g.now
	g.now += g.upTo(maxDelay)
	addSteps()
	d.until = g.now
	g.ends = max(g.ends, g.now)
	g.now = before
}
