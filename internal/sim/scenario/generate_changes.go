package scenario

import (
	"fmt"
	"strings"
	"time"
)

// FirstChangeSeed is the first seed whose scenario has dependent modules, clients, values and changes of
// several objects. Lower seeds have none of those, and spend all their steps on the other operations.
const FirstChangeSeed = 10001

// deployRelatedModules deploys some of the modules that use values or depend on each other.
func (g *generator) deployRelatedModules() {
	clients := []string{"restarter", "reloader", "reader"}
	sets := [][]string{
		{"app"}, {"front"}, {"certs", "trust", "site"}, {"common", "daemon"},
		{"backend", "pool", g.pickOne(clients), g.pickOne(clients)},
	}
	for _, set := range sets {
		if g.rng.IntN(3) == 0 {
			continue
		}
		for _, name := range set {
			if g.versions[name] == 0 {
				g.deployNextVersion(name, "")
			}
		}
	}
}

// nextVersion returns the word of the step "apply" for the next version of a module.
func (g *generator) nextVersion(module string, options ...string) string {
	g.versions[module]++
	return strings.Join(append([]string{module, fmt.Sprint(g.versions[module])}, options...), ",")
}

// addChange adds a random change of what placements run, or of where a client's replicas are.
func (g *generator) addChange() {
	if g.rng.IntN(4) == 0 {
		d := 20*time.Minute + g.faultDuration(3*time.Hour)
		g.addStep("%s %s %s", g.pickOne([]string{"off", "partition"}), g.pickOne(g.active), formatDuration(d))
		g.now += deathTime + g.upTo(10*time.Minute)
	}
	text := fmt.Sprint(g.pickOne([]string{"good", "good", badWord, string(poisons)}), len(g.s.Steps))
	switch name := g.pickOne(g.active); g.rng.IntN(10) {
	case 0, 1, 2:
		step := fmt.Sprintf("%s %s %s=", g.pickOne([]string{"value", "value", "label"}), name, settingName)
		g.addStep("%s%s", step, text)
		g.cleanups = append(g.cleanups, step+"corrected")
		g.addDecision()
	case 3:
		g.addStep("secret %s", text)
		g.cleanups = append(g.cleanups, "secret corrected")
		g.addDecision()
	case 4:
		g.deployNextVersion(g.pickOne([]string{"certs", "trust"}), poisons)
		g.addDecision()
	case 5: // new versions together with the labels that they use
		words := []string{g.nextVersion("app"), g.nextVersion("certs")}
		for _, name := range g.active[g.rng.IntN(len(g.active)):] {
			words = append(words, name+","+settingName+"="+text)
			g.cleanups = append(g.cleanups, "label "+name+" "+settingName+"=corrected")
		}
		g.addStep("apply %s", strings.Join(words, " "))
		g.addDecision()
	case 6: // a module's placement rule together with the labels that it selects
		options := []string{fmt.Sprintf("%s=g%d", groupLabel, len(g.s.Steps)), "broken"}
		words := []string{g.nextVersion("front", options[:1+g.rng.IntN(2)]...)}
		for _, name := range g.active {
			words = append(words, name+","+options[0])
		}
		g.addStep("apply %s", strings.Join(words, " "))
	case 7:
		g.addStep("apply %s %s", g.nextVersion("backend"), g.nextVersion("pool", fmt.Sprint("replicas=", 2+g.rng.IntN(3))))
	default: // one of several nodes is likely to have a replica
		for _, name := range g.active[g.rng.IntN(len(g.active)):] {
			g.addStep("node %s quiesce", name)
			g.now += g.upTo(10 * time.Minute)
			g.addStep("node %s resume", name)
		}
	}
}

// addDecision sometimes has the operator act on the rollout of a module that uses values.
func (g *generator) addDecision() {
	if g.rng.IntN(2) == 0 {
		within := []time.Duration{30 * time.Second, 20 * time.Minute}[g.rng.IntN(2)]
		module := g.pickOne([]string{"app", "certs", "trust", "common", "daemon"})
		g.addLater(within, "rollout %s %s", module, g.pickOne([]string{"undo", "undo", "resume", "pause"}))
	}
}
