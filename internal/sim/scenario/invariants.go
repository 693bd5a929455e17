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
	desired      map[string]*module.Module
	stable       map[string]bool // by module: whether a version has been rolled out completely
	budget       api.Budget
	runs         map[string]map[string]int // by module and placement name: the number of machines running it
	faults       map[string]fault          // by placement ID: its latest fault
	lastActivity time.Time                 // time of the last change that could justify a new plan
	names        map[string]string         // by placement or rollout ID, for the transcript
	disks        diskInvariants
	safety       safetyInvariants
}

// convergenceTime is the time allowed for the fleet to converge.
const convergenceTime = 3 * time.Hour

func newInvariants() invariants {
	return invariants{desired: map[string]*module.Module{}, stable: map[string]bool{}, budget: api.DefaultBudget, runs: map[string]map[string]int{}, faults: map[string]fault{},
		names: map[string]string{}, disks: newDiskInvariants(), safety: newSafetyInvariants(), lastActivity: startTime}
}

// noteActivity records a change, or the start or end of a fault.
func (b *invariants) noteActivity(w *simulation) { b.lastActivity = w.now }

// runningPlacement returns the module and name of the placement that t runs, if any.
func runningPlacement(t sim.Entry) (of, name string, runs bool) {
	if !t.Running() || t.From == nil || t.From.Container == nil {
		return "", "", false
	}
	return t.From.Container.Environment["MODULE"], t.From.Container.Name, true
}

// onChange checks each resource change that an agent makes. Any change to a running
// container restarts its process.
func (b *invariants) onChange(m *machine, was, is sim.Entry) {
	if !m.on || m.gone {
		return
	}
	b.noteActivity(m.w)
	disruptive := false
	if of, name, ran := runningPlacement(was); ran {
		b.addRunning(of, name, -1)
		// A restored database can give the placement's ID to another, whose process then has the entry.
		if p := m.processes[was.From.Container.Environment["PLACEMENT"]]; p != nil && p.name == name {
			disruptive = b.checkStop(p)
		}
	}
	if of, name, runs := runningPlacement(is); runs {
		b.addRunning(of, name, 1)
		p := m.startProcess(is.From.Container)
		if was.Running() {
			m.w.logf("%s restarts on %s as %s", name, m.name, p.image)
		}
		if p.restarted = disruptive; disruptive {
			b.checkRestarts(p)
		}
		b.checkCanary(p)
	}
}

// onPower updates the running counts when a machine gains or loses power.
func (b *invariants) onPower(m *machine) {
	by := -1
	if m.on && !m.gone {
		by = 1
	}
	if by == -1 && !m.counted || by == 1 && m.counted {
		return
	}
	m.counted = by == 1
	b.noteActivity(m.w)
	for _, ref := range slices.Sorted(maps.Keys(m.node.Resources.Entries)) {
		t := m.node.Resources.Entries[ref]
		if of, name, runs := runningPlacement(t); runs {
			if m.counted {
				m.startProcess(t.From.Container)
			}
			b.addRunning(of, name, by)
		}
	}
}

// addRunning adjusts the count of a running placement.
func (b *invariants) addRunning(of, name string, by int) {
	if b.runs[of] == nil {
		b.runs[of] = map[string]int{}
	}
	if b.runs[of][name] += by; b.runs[of][name] == 0 {
		delete(b.runs[of], name)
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
	b.trackDrains(w, e)
	b.disks.onAuditEntry(w, e)
	about := w.replaceIDs(e.Subject)
	if e.Action == planning.ActionSetTarget {
		b.checkTarget(w)
		return
	}
	if id, of := strings.CutPrefix(about, "placement/"); of {
		about = cmp.Or(b.names[id], id)
	}
	if id, of := strings.CutPrefix(about, "rollout/"); of {
		about = cmp.Or(b.names[id], string(api.RolloutReboot))
	}
	if slices.Contains(omittedActions, e.Action) {
		return
	}
	if by, of := strings.CutPrefix(e.Actor, "operator:"); of {
		about += ", by " + by
	}
	w.logf("%s %s", e.Action, about)
}

// checkTarget checks a new target blueprint.
func (b *invariants) checkTarget(w *simulation) {
	w.load.Blueprints++
	if rest := w.now.Sub(b.lastActivity); rest > convergenceTime {
		w.fail("a blueprint was created although nothing has changed for %v", rest)
	}
	_, target, err := w.plane.anchor.Planning.LoadTarget(w.ctx)
	w.must(err)
	if target == nil {
		return
	}
	w.checkStoredTarget(target)
	b.trackRollouts(w, target)
	w.checkData(target)
	w.checkTurns(target)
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

// checkStoredTarget compares the target in the database with the one that was planned. They would
// differ if the planner had modified a parent, because only the changes to that are stored.
func (w *simulation) checkStoredTarget(stored *api.Blueprint) {
	if w.plane.c == nil {
		return
	}
	if planned := w.plane.c.Core.CachedTarget.Load(); planned != nil && planned.ID == stored.ID {
		want, err := json.Marshal(planned)
		w.must(err)
		got, err := json.Marshal(stored)
		if w.must(err); !bytes.Equal(got, want) {
			w.fail("the stored target differs from the planned one:\n%s\n%s", got, want)
		}
	}
}

// runningContainers returns the sorted names and images of the machine's running
// containers.
func (m *machine) runningContainers() (all []string) {
	for ref, t := range m.node.Resources.Entries {
		if ref.Kind() == resource.KindContainer && t.Running() && t.From != nil {
			all = append(all, fmt.Sprintf("%s (%s)", ref.Key(), t.From.Container.Image))
		}
	}
	slices.Sort(all)
	return all
}

// runningImages returns the images of the machine's running containers.
func (m *machine) runningImages() (all []string) {
	for ref, t := range m.node.Resources.Entries {
		if ref.Kind() == resource.KindContainer && t.Running() && t.From != nil {
			all = append(all, t.From.Container.Image)
		}
	}
	return all
}
