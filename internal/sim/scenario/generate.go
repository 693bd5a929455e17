package scenario

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"
)

// A generator produces random operator actions and faults. It tracks only its own
// steps, not the simulated fleet, and keeps enough machines in service to place every
// replica.
type generator struct {
	dice  *rand.Rand
	s     Scenario
	now   time.Duration
	racks map[string]string
	in    []string // machines in service
	left  []string // machines that were removed
	wants map[string]int
	disks []*spindle
	ends  time.Duration // when the last temporary fault ends
}

// minMachines is the number of machines needed to spread all replicas over the racks.
const enough = 4

// Generate returns the scenario for a seed: a few days of operations and faults on a
// small fleet, followed by a quiet period.
func Generate(seed uint64) Scenario {
	g := &generator{dice: rand.New(rand.NewPCG(seed, 1)), s: Scenario{Seed: seed}, racks: map[string]string{}, wants: map[string]int{}}
	for _, m := range []string{"time", "db", "web", "one", "agent", "volume", "vault"} {
		if g.dice.IntN(5) > 0 {
			g.want(m)
		}
	}
	for n := range 5 + g.dice.IntN(4) {
		name := fmt.Sprintf("n%d", n+1)
		g.racks[name] = fmt.Sprintf("rack=r%d", n%3+1)
		g.now += g.upTo(10 * time.Minute)
		g.step("adopt %s %s", name, g.racks[name])
		g.in = append(g.in, name)
		for i := range 2 {
			g.disks = append(g.disks, &spindle{name: fmt.Sprintf("%s.%d", name, i), in: name})
		}
	}
	g.now += 10 * time.Minute // time for the agents to report their disks
	for _, d := range g.disks {
		if g.dice.IntN(2) == 0 {
			g.adoptDisk(d)
		}
	}
	for range 10 + g.dice.IntN(16) {
		g.now += g.upTo(5 * time.Hour)
		if g.dice.IntN(2) == 0 {
			g.fault()
		} else {
			g.operator()
		}
	}
	g.now += g.upTo(time.Hour)
	g.step("net")
	slices.SortStableFunc(g.s.Steps, func(a, b Step) int { return int(a.At - b.At) })
	g.s.Until = max(g.now, g.ends) + 9*time.Hour
	return g.s
}

func (g *generator) upTo(d time.Duration) time.Duration {
	return time.Duration(g.dice.Int64N(int64(d/time.Second))+1) * time.Second
}

func (g *generator) step(format string, args ...any) {
	g.s.Steps = append(g.s.Steps, Step{g.now, strings.Fields(fmt.Sprintf(format, args...))})
}

func (g *generator) one(all []string) string { return all[g.dice.IntN(len(all))] }

// faultDuration returns a random duration for a fault and extends the scenario to cover
// it.
func (g *generator) lasts(most time.Duration) time.Duration {
	d := g.upTo(most)
	g.ends = max(g.ends, g.now+d)
	return d
}

func (g *generator) want(module string) {
	g.wants[module]++
	g.step("deploy %s %d", module, g.wants[module])
}

// addOperatorAction adds a random operator action.
func (g *generator) operator() {
	name := g.one(g.in)
	switch n := g.dice.IntN(20); {
	case n < 3:
		g.want(g.one([]string{"time", "db", "web", "one", "agent", "volume", "vault"}))
	case n == 3:
		if m := g.one([]string{"web", "one", "agent", "volume", "vault"}); g.wants[m] > 0 {
			g.step("undeploy %s", m)
		}
	case n == 4:
		g.step("label %s zone=z%d", name, g.dice.IntN(3))
	case n == 5:
		g.step("duplicate_uuid %s", name)
	case n == 6:
		g.step("node %s no_provision", name)
		g.later(20*time.Hour, "node %s resume", name)
	case n == 7 && len(g.in) > enough:
		g.step("node %s quiesce", name)
		g.in = slices.DeleteFunc(g.in, func(o string) bool { return o == name })
		g.later(20*time.Hour, "node %s resume", name)
	case n < 10 && len(g.in) > enough:
		g.remove(name, g.one([]string{"graceful_remove", "expunge"}))
	case n == 12:
		g.step("command %s %s", name, g.one([]string{"report_now", "rekey", "reboot", "reboot_drained"}))
	case n == 13:
		g.step("claim %s %s", name, spell(g.lasts(8*time.Hour)))
	case n > 13:
		g.disk()
	case len(g.left) > 0:
		name = g.left[0]
		g.left = g.left[1:]
		g.step("readd %s %s", name, g.racks[name])
		g.in = append(g.in, name)
	}
}

// addLater adds a step at a random time within the given duration.
func (g *generator) later(within time.Duration, format string, args ...any) {
	at := g.now
	g.now += g.upTo(within)
	g.ends = max(g.ends, g.now)
	g.step(format, args...)
	g.now = at
}

func (g *generator) remove(name, event string) {
	g.step("node %s %s", name, event)
	for _, d := range g.disks {
		d.adopted = d.adopted && d.in != name
	}
	g.in = slices.DeleteFunc(g.in, func(o string) bool { return o == name })
	g.left = append(g.left, name)
}

// addFault adds a random fault.
func (g *generator) fault() {
	name := g.one(g.in)
	switch g.dice.IntN(15) {
	case 0, 1:
		g.step("net loss=0.%d duplicate=0.%d delay=%ds", g.dice.IntN(4), g.dice.IntN(4), 1+g.dice.IntN(40))
	case 2:
		g.step("net")
	case 3:
		g.step("off %s %s", name, spell(g.lasts(5*time.Hour)))
	case 4:
		g.step("power_cut %s %d", name, 1+g.dice.IntN(6))
	case 5:
		g.step("fail_silently %s %d", name, 1+g.dice.IntN(4))
	case 6:
		g.step("shift_clock %s %s", name, g.one([]string{"-3h", "26h", "40s", "-40s"}))
	case 7:
		g.step("partition %s %s", name, spell(g.lasts(60*time.Hour)))
	case 8:
		g.step("%s %s", g.one([]string{"kill", "kill_on_commit"}), spell(g.lasts(20*time.Minute)))
	case 9:
		g.step("unhealthy %s db %s", name, spell(g.lasts(2*time.Hour)))
	case 10:
		g.step("off all %s", spell(g.lasts(2*time.Hour)))
	case 11:
		g.pull()
	case 12:
		g.step("slow %s %ds %s", name, 5+g.dice.IntN(60), spell(g.lasts(10*time.Hour)))
	case 13:
		g.step("lose_state %s", name)
	case 14:
		g.step("duplicate_nic %s", name)
	}
}
