package scenario

import "time"

// addAccessFault adds a change or a fault of the credentials or addresses with which nodes reach the
// control plane.
func (g *generator) addAccessFault() {
	name := g.pickOne(g.active)
	switch n := g.rng.IntN(10); {
	case n < 2 && g.hasSecondAddress:
		g.addUnreachableAddress()
	case n < 5 && g.certificateTTL > 0:
		g.addExpiry(name)
	case n < 8:
		g.addRekey(name)
	default:
		g.addCARotation(name)
	}
}

// forever is longer than any generated scenario.
const forever = 10000 * time.Hour

// addUnreachableAddress blocks one of the control plane's two addresses. If that is for good, the fleet
// can converge only by failing over.
func (g *generator) addUnreachableAddress() {
	d := forever
	if g.rng.IntN(2) == 0 {
		d = g.faultDuration(time.Hour)
	}
	g.hasSecondAddress = d != forever
	g.addStep("unreachable %s %s", g.pickOne([]string{"1", "1", "2"}), formatDuration(d))
	g.addDisruption()
}

// addExpiry keeps a machine away for more than half of its certificate's life, or for more than all of it,
// or moves its clock by that much. Sometimes the machine must then rotate its key too.
func (g *generator) addExpiry(name string) {
	d := g.certificateTTL/2 + g.upTo(g.certificateTTL)
	if fault := g.pickOne([]string{"off", "partition", "shift_clock"}); fault == "shift_clock" {
		g.addStep("shift_clock %s %s%s", name, g.pickOne([]string{"", "-"}), formatDuration(d))
	} else {
		g.addStep("%s %s %s", fault, name, formatDuration(d))
	}
	g.ends = max(g.ends, g.now+d)
	if g.rng.IntN(2) == 0 {
		g.addRekey(name)
	}
}

// addRekey asks a machine to rotate its key, and usually interrupts the rotation.
func (g *generator) addRekey(name string) {
	if g.rng.IntN(2) == 0 {
		g.addStep("power_cut_saving %s %d", name, 1+g.rng.IntN(8)) // a rotation saves four times
	}
	if g.rng.IntN(2) == 0 {
		g.addStep("lose_credential %s %d", name, 1+g.rng.IntN(2))
	}
	g.addStep("command %s rekey", name)
	switch g.rng.IntN(6) {
	case 0:
		g.addLater(5*time.Second, "off %s 1m", name)
	case 1:
		g.addLater(5*time.Second, "kill 1m")
	case 2:
		g.addLater(time.Minute, "command %s rekey", name)
	}
}

// addCARotation rotates the CA, perhaps while a machine is away or rotates its key. The steps follow each
// other, so that no restore undoes them: a node cannot trust a control plane that has lost the only CA
// that the node has.
func (g *generator) addCARotation(name string) {
	switch g.rng.IntN(3) {
	case 0:
		g.addStep("%s %s %s", g.pickOne([]string{"off", "partition"}), name, formatDuration(g.faultDuration(3*time.Hour)))
	case 1:
		g.addRekey(name)
	}
	g.addStep("ca rotate")
	g.now += g.upTo([]time.Duration{time.Minute, time.Hour}[g.rng.IntN(2)])
	g.addStep("ca %s", g.pickOne([]string{"retire", "force_retire"}))
}
