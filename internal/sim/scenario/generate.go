package scenario

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"time"
)

// A generator produces random operator actions and faults. It tracks only its own
// steps, not the simulated fleet, and keeps enough machines in service to place every
// replica.
type generator struct {
	rng      *rand.Rand
	s        Scenario
	now      time.Duration
	racks    map[string]string // each machine's rack label, such as "rack=r1"
	active   []string          // machines in service
	removed  []string          // machines that were removed
	versions map[string]int    // the newest deployed version, by module
	pins     int               // the newest version of the module "pinned"
	disks    []*generatedDisk
	ends     time.Duration // when the last temporary fault ends
	cleanups []string      // steps that addCleanups adds at the end of the scenario

	certificateTTL   time.Duration // zero unless the scenario shortens the lifetime of certificates
	hasSecondAddress bool          // the control plane has two addresses, and no step has blocked either for good
}

// minMachines is the number of machines needed to spread all replicas over the racks.
const minMachines = 4

// Generate returns the scenario for a seed: a few days of operations and faults on a
// small fleet, followed by a quiet period.
func Generate(seed uint64) Scenario {
	g := &generator{
		rng: rand.New(rand.NewPCG(seed, 1)), s: Scenario{Seed: seed},
		racks: map[string]string{}, versions: map[string]int{},
	}

	if g.rng.IntN(2) == 0 {
		g.certificateTTL = time.Duration(6+g.rng.IntN(12)) * time.Hour
		g.addStep("certificates %s", formatDuration(g.certificateTTL))
	}
	if g.rng.IntN(2) == 0 {
		g.hasSecondAddress = true
		g.addStep("second_address")
	}

	// Build a fleet with some modules, machines and adopted disks.
	if g.rng.IntN(3) == 0 {
		g.addStep("budget %d", 2+g.rng.IntN(2))
	}
	hasChanges := seed >= FirstChangeSeed
	odds := 2 // one in this many modules is deployed
	if hasChanges {
		g.deployRelatedModules()
		odds = 5
	}
	for _, m := range moduleNames() {
		if g.rng.IntN(odds) == 0 || m == "time" && g.rng.IntN(2) == 0 {
			g.deployNextVersion(m, "")
		}
	}
	for n := range 5 + g.rng.IntN(4) {
		name := fmt.Sprintf("n%d", n+1)
		g.racks[name] = fmt.Sprintf("rack=r%d", n%3+1)
		g.now += g.upTo(10 * time.Minute)
		g.addStep("adopt %s %s", name, g.racks[name])
		g.active = append(g.active, name)
		for i := range 2 {
			g.disks = append(g.disks, &generatedDisk{name: fmt.Sprintf("%s.%d", name, i), in: name})
		}
	}
	if g.rng.IntN(2) == 0 {
		g.pin()
	}
	if g.rng.IntN(3) == 0 {
		g.addStep("deploy ceph-vm 1")
	}
	g.now += 10 * time.Minute // time for the agents to report their disks
	for _, d := range g.disks {
		if g.rng.IntN(2) == 0 {
			g.adoptDisk(d)
		}
	}

	// Add random operations and faults. Half of them follow the previous one within three minutes,
	// so that the two are likely to overlap.
	maxGaps := []time.Duration{30 * time.Second, 3 * time.Minute, 5 * time.Hour, 5 * time.Hour}
	for range 10 + g.rng.IntN(16) {
		g.now += g.upTo(maxGaps[g.rng.IntN(len(maxGaps))])
		switch n := g.rng.IntN(29); {
		case hasChanges && g.rng.IntN(2) == 0:
			g.addChange()
		case n < 5:
			g.addFault()
		case n < 10:
			g.addOperatorAction()
		case n < 15:
			g.addDisruption()
		case n < 19:
			g.addHazard()
		case n < 24:
			g.addRequest()
		case n < 28:
			g.addAccessFault()
		default:
			g.addRestore()
		}
	}

	// End the faults, and leave the fleet time to converge.
	g.now += g.upTo(time.Hour)
	g.addStep("net") // without arguments, this step ends all network faults
	g.addCleanups()
	slices.SortStableFunc(g.s.Steps, func(a, b Step) int { return int(a.At - b.At) })
	g.s.Until = max(g.now, g.ends) + 9*time.Hour
	return g.s
}

// upTo returns a random whole number of seconds, from one second to d.
func (g *generator) upTo(d time.Duration) time.Duration {
	return time.Duration(g.rng.Int64N(int64(d/time.Second))+1) * time.Second
}

func (g *generator) addStep(format string, args ...any) {
	g.s.Steps = append(g.s.Steps, Step{g.now, strings.Fields(fmt.Sprintf(format, args...))})
}

func (g *generator) pickOne(all []string) string { return all[g.rng.IntN(len(all))] }

// faultDuration returns a random duration for a fault and extends the scenario to cover
// it.
func (g *generator) faultDuration(most time.Duration) time.Duration {
	d := g.upTo(most)
	g.ends = max(g.ends, g.now+d)
	return d
}

func (g *generator) deployNextVersion(module string, d defect) {
	g.versions[module]++
	g.addStep("deploy %s %d %s", module, g.versions[module], d)
}

// pickModule returns a random module, usually one that has been deployed.
func (g *generator) pickModule() string {
	if len(g.versions) == 0 || g.rng.IntN(8) == 0 {
		return g.pickOne(moduleNames())
	}
	return g.pickOne(slices.Sorted(maps.Keys(g.versions)))
}

// addDisruption adds a random change that stops or restarts placements, and that muster must
// therefore carry out within the disruption budget.
func (g *generator) addDisruption() {
	switch m := g.pickModule(); g.rng.IntN(12) {
	case 0, 1:
		g.deployNextVersion(m, "")
	case 2, 3, 4:
		g.deployNextVersion(m, defect(g.pickOne([]string{"broken", "broken", "crash=12s", "crash=40s", "crash=5m"})))
		if g.rng.IntN(2) == 0 {
			g.now += g.upTo(20 * time.Minute)
			g.deployNextVersion(m, "")
		}
	case 5:
		g.addStep("secret s%d", len(g.s.Steps))
	case 6, 7:
		g.deployNextVersion(m, "")
		g.now += g.upTo(time.Minute)
		g.addStep("rollout %s %s", m, g.pickOne([]string{"pause", "pause", "undo", "force"}))
		g.addLater(3*time.Hour, "rollout %s %s", m, g.pickOne([]string{"resume", "resume", "undo"}))
	case 8, 9:
		g.addStep("reboot %s", strings.Join(g.active[g.rng.IntN(len(g.active)):], " "))
		if g.rng.IntN(3) == 0 {
			g.addLater(5*time.Minute, "rollout reboot %s", g.pickOne([]string{"pause", "undo"}))
		}
	default: // drain or remove several nodes at once
		var names []string
		shuffled := g.rng.Perm(len(g.active))
		count := 2 + g.rng.IntN(2)
		for _, i := range shuffled[:count] {
			names = append(names, g.active[i])
		}
		for _, name := range names {
			if len(g.active) > minMachines && g.rng.IntN(4) == 0 {
				g.removeNode(name, "graceful_remove")
				continue
			}
			g.addStep("node %s quiesce", name)
			g.addLater(2*time.Hour, "node %s resume", name)
		}
	}
}

// addOperatorAction adds a random operator action.
func (g *generator) addOperatorAction() {
	name := g.pickOne(g.active)
	switch n := g.rng.IntN(20); {
	case n < 3:
		g.deployNextVersion(g.pickModule(), "")
	case n == 3:
		if m := g.pickModule(); g.versions[m] > 0 && m != "time" {
			g.addStep("undeploy %s", m)
		}
	case n == 4:
		g.addStep("label %s zone=z%d", name, g.rng.IntN(3))
	case n == 5:
		g.addStep("duplicate_uuid %s", name)
	case n == 6:
		g.addStep("node %s no_provision", name)
		g.addLater(20*time.Hour, "node %s resume", name)
	case n == 7 && len(g.active) > minMachines:
		g.addStep("node %s %s", name, g.pickOne([]string{"quiesce", "force_quiesce"}))
		g.deactivate(name)
		g.addLater(2*time.Hour, "node %s resume", name)
	case n < 10 && len(g.active) > minMachines:
		g.removeNode(name, g.pickOne([]string{"graceful_remove", "expunge"}))
	case n == 12:
		g.addStep("command %s %s", name, g.pickOne([]string{"report_now", "rekey", "reboot", "reboot_drained"}))
	case n == 13:
		g.addStep("claim %s %s", name, formatDuration(g.faultDuration(8*time.Hour)))
	case n > 13:
		g.addDiskAction()
	case len(g.removed) > 0:
		name = g.removed[0]
		g.removed = g.removed[1:]
		g.addStep("readd %s %s", name, g.racks[name])
		g.active = append(g.active, name)
	}
}

// addLater adds a step at a random time within the given duration.
func (g *generator) addLater(within time.Duration, format string, args ...any) {
	before := g.now
	g.now += g.upTo(within)
	g.ends = max(g.ends, g.now)
	g.addStep(format, args...)
	g.now = before
}

// deactivate stops counting a machine as in service, so that no further steps pick it.
func (g *generator) deactivate(name string) {
	g.active = slices.DeleteFunc(g.active, func(other string) bool { return other == name })
}

// removeNode adds a step that removes a node with the event graceful_remove or expunge.
func (g *generator) removeNode(name, event string) {
	g.addStep("node %s %s", name, event)
	for _, d := range g.disks {
		if d.in == name {
			d.adopted = false
		}
	}
	g.deactivate(name)
	g.removed = append(g.removed, name)
}

// addFault adds a random fault.
func (g *generator) addFault() {
	name := g.pickOne(g.active)
	switch g.rng.IntN(17) {
	case 0, 1:
		loss, duplicate := g.rng.IntN(4), g.rng.IntN(4)
		maxDelay := []int{2, 40}[g.rng.IntN(2)]
		g.addStep("net loss=0.%d duplicate=0.%d delay=%ds", loss, duplicate, 1+g.rng.IntN(maxDelay))
		g.addLater(time.Hour, "net")
	case 2:
		// A disruption begins before muster has noticed that a node is off, or while that node recovers.
		g.addStep("off %s 1m", name)
		g.now += g.upTo(4 * time.Minute)
		g.addDisruption()
	case 3:
		g.addStep("off %s %s", name, formatDuration(g.faultDuration(5*time.Hour)))
	case 4:
		g.addStep("power_cut %s %d", name, 1+g.rng.IntN(6))
	case 5:
		g.addStep("fail_silently %s %d", name, 1+g.rng.IntN(4))
	case 6:
		g.addStep("shift_clock %s %s", name, g.pickOne([]string{"-3h", "26h", "40s", "-40s"}))
	case 7:
		g.addStep("partition %s %s", name, formatDuration(g.faultDuration(60*time.Hour)))
	case 8:
		g.addStep("%s %s", g.pickOne([]string{"kill", "kill_on_commit"}), formatDuration(g.faultDuration(20*time.Minute)))
	case 9:
		g.addStep("unhealthy %s %s %s", name, g.pickModule(), formatDuration(g.faultDuration(2*time.Hour)))
	case 10:
		g.addStep("off all %s", formatDuration(g.faultDuration(2*time.Hour)))
	case 11:
		g.pullDisk()
	case 12:
		g.addStep("slow %s %ds %s", name, 5+g.rng.IntN(60), formatDuration(g.faultDuration(time.Hour)))
	case 13:
		g.addStep("lose_state %s", name)
	case 14:
		g.addStep("duplicate_nic %s", name)
	case 15, 16:
		g.addStep("stall %s %s", name, g.pickOne([]string{"20s", "1m", "5m", "1h"}))
		g.addDisruption()
	}
}
