package scenario

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/power"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/sim"
)

// invariants tracks what actually runs where and checks it against the modules'
// guarantees.
type invariants struct {
	desired      map[string]*module.Module // by name: the latest version that an operator has deployed
	stable       map[string]bool           // by module: whether a version has been rolled out completely
	budget       api.Budget
	runs         map[string]map[string]int // by module and placement name: the number of machines running it
	faults       map[string]fault          // by placement ID: its latest fault
	lastActivity time.Time                 // time of the last change that could justify a new plan
	names        map[string]string         // by placement or rollout ID, for the transcript
	moving       map[string]bool           // the IDs of the placements that are moving in the latest target
	disks        diskInvariants
	safety       safetyInvariants
	outcomes     outcomeInvariants
}

// convergenceTime is the time allowed for the fleet to converge.
const convergenceTime = 3 * time.Hour

func newInvariants() invariants {
	return invariants{
		desired:      map[string]*module.Module{},
		stable:       map[string]bool{},
		budget:       api.DefaultBudget,
		runs:         map[string]map[string]int{},
		faults:       map[string]fault{},
		lastActivity: startTime,
		names:        map[string]string{},
		disks:        newDiskInvariants(),
		safety:       newSafetyInvariants(),
	}
}

// noteActivity records that something has just happened that justifies a new plan: a change, or the
// start or end of a fault.
func (b *invariants) noteActivity(w *simulation) { b.lastActivity = w.now }

// runningContainer returns the declaration of the entry's container, or nil unless the entry is a
// running container.
func runningContainer(entry sim.Entry) *resource.Container {
	if !entry.Running() || entry.From == nil {
		return nil
	}
	return entry.From.Container
}

// onChange checks each resource change that an agent makes. Any change to a running
// container restarts its process.
func (b *invariants) onChange(m *machine, was, is sim.Entry) {
	if !m.on || m.hasLeftFleet {
		return
	}
	b.noteActivity(m.w)
	disruptive := false
	var loaded string // by the process that stops
	if stopped := runningContainer(was); stopped != nil {
		b.addRunning(stopped, -1)
		// Compare the names too: after a restore of the database, another placement can have the same ID.
		if p := m.processes[stopped.Environment["PLACEMENT"]]; p != nil && p.name == stopped.Name {
			disruptive, loaded = b.checkStop(p), p.loaded
		}
	}
	if started := runningContainer(is); started != nil {
		b.addRunning(started, 1)
		p := m.startProcess(started)
		if was.Running() {
			m.w.logf("%s restarts on %s as %s", started.Name, m.name, p.image)
		}
		p.loaded = loaded
		p.loadConfig()
		p.restarted = disruptive
		if disruptive {
			b.checkRestarts(p)
		}
		b.checkCanary(p)
	}
}

// onPower updates the counts of running placements after a machine has gained or lost power, or has
// left the fleet. At power-on, it also starts the processes of the machine's existing containers.
func (b *invariants) onPower(m *machine) {
	shouldCount := m.on && !m.hasLeftFleet
	if m.counted == shouldCount {
		return
	}
	m.counted = shouldCount
	b.noteActivity(m.w)
	for _, ref := range slices.Sorted(maps.Keys(m.node.Resources.Entries)) {
		c := runningContainer(m.node.Resources.Entries[ref])
		if c == nil {
			continue
		}
		if m.counted {
			m.startProcess(c).loadConfig()
			b.addRunning(c, 1)
		} else {
			b.addRunning(c, -1)
		}
	}
}

// addRunning adds delta to the number of machines that run the placement of container c.
func (b *invariants) addRunning(c *resource.Container, delta int) {
	moduleName := c.Environment["MODULE"]
	if b.runs[moduleName] == nil {
		b.runs[moduleName] = map[string]int{}
	}
	counts := b.runs[moduleName]
	counts[c.Name] += delta
	if counts[c.Name] == 0 {
		delete(counts, c.Name)
	}
}

// omittedActions are the audit actions left out of transcripts.
var omittedActions = []string{"declare", "sign_certificate", "issue_token", "refresh", "label", "create_operator", "login"}

// onAuditEntry checks an audit entry and adds it to the transcript.
func (b *invariants) onAuditEntry(w *simulation, e api.AuditEntry) {
	expunges := strings.HasPrefix(e.Action, "expunge") && e.Action != power.ActionExpungedSeenOn
	if expunges && !strings.HasPrefix(e.Actor, "operator:") {
		w.fail("%s was expunged by %s, which is not an operator", e.Subject, e.Actor)
	}
	w.checkClaims(e)
	w.checkPermission(e)
	b.trackDrains(w, e)
	b.disks.onAuditEntry(w, e)
	if e.Action == "rollout_completed" {
		defer b.outcomes.checkCasualties(w)
	}
	about := w.replaceIDs(e.Subject)
	if e.Action == planning.ActionSetTarget {
		b.checkTarget(w)
		return
	}
	if id, ok := strings.CutPrefix(about, "placement/"); ok {
		about = cmp.Or(b.names[id], id)
	}
	if id, ok := strings.CutPrefix(about, "rollout/"); ok {
		about = cmp.Or(b.names[id], string(api.RolloutReboot))
	}
	if slices.Contains(omittedActions, e.Action) {
		return
	}
	if name, ok := strings.CutPrefix(e.Actor, "operator:"); ok {
		about += ", by " + name
	}
	w.logf("%s %s", e.Action, about)
}

// checkTarget checks the blueprint that has just become the control plane's target, that is, the state
// that the fleet should reach.
func (b *invariants) checkTarget(w *simulation) {
	w.load.Blueprints++
	if idle := w.now.Sub(b.lastActivity); idle > convergenceTime {
		w.fail("a blueprint was created although nothing has changed for %v", idle)
	}
	_, target, err := w.plane.observer.Planning.LoadTarget(w.ctx)
	w.must(err)
	if target == nil {
		return
	}
	w.checkStoredTarget(target)
	b.trackRollouts(w, target)
	b.outcomes.trackDeferred(w, target)
	w.checkData(target)
	w.checkRolloutNodes(target)
	b.checkNewMoves(w, target)
	for i := range target.Nodes {
		b.recordDecisions(w, target, &target.Nodes[i])
		for _, p := range target.Nodes[i].Placements {
			b.disks.checkPlacement(w, target.Nodes[i].ID, &p)
			b.names[p.ID] = p.Name + " on " + target.Nodes[i].Hostname
		}
	}
	for _, line := range blueprint.Lint(target) {
		w.fail("invalid target blueprint: %s", line)
	}
}

// checkStoredTarget fails if the target that was loaded from the database differs from the blueprint
// that the planner produced. A blueprint is stored as its differences from the previous blueprint, so the
// two would differ if the planner had modified the previous blueprint in memory.
func (w *simulation) checkStoredTarget(stored *api.Blueprint) {
	if w.plane.c == nil {
		return
	}
	if planned := w.plane.c.Core.CachedTarget.Load(); planned != nil && planned.ID == stored.ID {
		want, err := json.Marshal(planned)
		w.must(err)
		got, err := json.Marshal(stored)
		w.must(err)
		if !bytes.Equal(got, want) {
			w.fail("the stored target differs from the planned one:\n%s\n%s", got, want)
		}
	}
}

// runningContainers returns the sorted names and images of the machine's running
// containers.
func (m *machine) runningContainers() (all []string) {
	for ref, entry := range m.node.Resources.Entries {
		if c := runningContainer(entry); c != nil {
			all = append(all, fmt.Sprintf("%s (%s)", ref.Key(), c.Image))
		}
	}
	slices.Sort(all)
	return all
}

// runningImages returns the images of the machine's running containers.
func (m *machine) runningImages() (all []string) {
	for _, entry := range m.node.Resources.Entries {
		if c := runningContainer(entry); c != nil {
			all = append(all, c.Image)
		}
	}
	return all
}
