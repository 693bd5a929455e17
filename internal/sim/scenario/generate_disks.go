package scenario

import "time"

// A generatedDisk is the generator's record of a disk.
type spindle struct {
	name, in string
	adopted  bool
	until    time.Duration // end of the operation in progress on this disk
}

func (g *generator) adoptDisk(d *spindle) {
	g.step("disk %s %s adopt", d.in, d.name)
	d.adopted = true
}

// idleDisk returns a random disk with no operation in progress, or nil.
func (g *generator) free() *spindle {
	var all []*spindle
	for _, d := range g.disks {
		if d.until < g.now {
			all = append(all, d)
		}
	}
	if len(all) == 0 {
		return nil
	}
	return all[g.dice.IntN(len(all))]
}

// addDiskAction adds a random operator action on a disk.
func (g *generator) disk() {
	d := g.free()
	switch {
	case d == nil:
	case !d.adopted:
		g.comes(d)
	default:
		g.leaves(d)
	}
}

// removeDisk removes a disk in one of several ways. Most removed disks are adopted
// again later.
func (g *generator) leaves(d *spindle) {
	switch g.dice.IntN(7) {
	case 0:
		g.step("disk %s %s remove", d.in, d.name)
		g.inAWhile(d, time.Hour, func() { g.step("disk %s %s keep", d.in, d.name) })
		return
	case 1, 2:
		g.step("disk %s %s remove", d.in, d.name)
	case 3:
		g.step("partition %s %s", d.in, spell(g.lasts(20*time.Hour)))
		g.inAWhile(d, time.Hour, func() { g.step("disk %s %s expunge", d.in, d.name) })
		d.adopted = false
		return
	case 4:
		g.step("disk %s %s expunge", d.in, d.name)
		if g.dice.IntN(3) == 0 && len(g.in) > enough && g.serves(d.in) {
			g.remove(d.in, "expunge")
		}
	case 5:
		g.elsewhere(d)
		return
	default:
		g.step("disk %s %s expunge", d.in, d.name)
	}
	d.adopted = false
	g.inAWhile(d, 10*time.Hour, func() { g.comes(d) })
}

func (g *generator) serves(name string) bool {
	for _, n := range g.in {
		if n == name {
			return true
		}
	}
	return false
}

func (g *generator) comes(d *spindle) {
	g.step("blank %s %s", d.in, d.name)
	g.adoptDisk(d)
}

// moveDisk moves a disk to another machine. It is pulled either before or after the
// operator expunges it.
func (g *generator) elsewhere(d *spindle) {
	pulled := g.dice.IntN(2) == 0
	if pulled {
		g.step("pull %s %s", d.in, d.name)
	}
	g.step("disk %s %s expunge", d.in, d.name)
	was := d.in
	g.inAWhile(d, 10*time.Hour, func() {
		if d.in = g.one(g.in); !pulled {
			g.step("pull %s %s", was, d.name)
		}
		g.step("plug %s %s", d.in, d.name)
		g.now += 5 * time.Minute
		g.comes(d)
	})
}

// pullDisk removes a disk temporarily.
func (g *generator) pull() {
	if d := g.free(); d != nil {
		g.step("pull %s %s", d.in, d.name)
		g.inAWhile(d, 5*time.Hour, func() { g.step("plug %s %s", d.in, d.name) })
	}
}

// scheduleDiskSteps adds steps at a random later time, and reserves the disk until
// then.
func (g *generator) inAWhile(d *spindle, within time.Duration, do func()) {
	at := g.now
	g.now += g.upTo(within)
	do()
	g.ends, d.until = max(g.ends, g.now), g.now
	g.now = at
}
