package scenario

import "time"

// pin moves the pinned singleton to a random machine.
func (g *generator) pin() {
	g.pins++
	g.addStep("pin %s %d", g.pickOne(g.active), g.pins)
}

// addHazard adds a step that could make a singleton run twice, or bring back revoked access.
func (g *generator) addHazard() {
	switch name := g.pickOne(g.active); g.rng.IntN(8) {
	case 0, 1:
		g.pin()
	case 2: // solo needs the rack r1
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
		if len(g.active) > minMachines { // a machine that was off returns, cut off, after it was replaced
			g.addStep("partition %s %s", name, formatDuration(operatorPatience+time.Hour))
			g.removeNode(name, "expunge")
			g.addLater(operatorPatience, "off %s %s", name, formatDuration(operatorPatience))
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
