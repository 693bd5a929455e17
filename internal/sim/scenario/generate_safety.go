package scenario

import "time"

// pin deploys the next version of the module "pinned", which has a single placement, on a random machine.
func (g *generator) pin() {
	g.pins++
	g.addStep("pin %s %d", g.pickOne(g.active), g.pins)
}

// addHazard adds a step that could provoke the control plane into running a single-placement module
// on two nodes at once, or into restoring a revoked key.
func (g *generator) addHazard() {
	switch name := g.pickOne(g.active); g.rng.IntN(8) {
	case 0, 1:
		g.pin()
	case 2: // the module "solo" runs only in rack r1, so this label can force it to move
		g.addStep("label %s rack=r2", name)
		g.addLater(time.Hour, "label %s %s", name, g.racks[name])
	case 3:
		g.addStep("node %s quiesce", name)
		g.addLater(20*time.Minute, "node %s resume", name)
	case 4:
		g.deployNextVersion("access", defect(g.pickOne([]string{"", "", string(cutsOff)})))
	case 5:
		g.addStep("key revoke")
	case 6:
		g.addStep("lie %s", name)
	case 7:
		// A partitioned machine is expunged and later powered off. It may start again after its
		// workloads were replaced, and while it still cannot learn of the expunge.
		if len(g.active) > minMachines {
			g.addStep("partition %s %s", name, formatDuration(manualFenceDelay+time.Hour))
			g.removeNode(name, "expunge")
			g.addLater(manualFenceDelay, "off %s %s", name, formatDuration(manualFenceDelay))
		}
	}
}

// addRestore adds a backup, some changes, and a restore that loses them.
func (g *generator) addRestore() {
	g.addStep("key create")
	g.addStep("backup")
	for range 1 + g.rng.IntN(4) {
		g.now += g.upTo(10 * time.Minute)
		g.addHazard()
	}
	g.now += g.upTo(10 * time.Minute)
	if g.rng.IntN(3) == 0 {
		g.addStep("partition %s %s", g.pickOne(g.active), formatDuration(g.faultDuration(time.Hour)))
	}
	g.addStep("restore")
	g.now += reviewTime + g.upTo(time.Hour)
}
