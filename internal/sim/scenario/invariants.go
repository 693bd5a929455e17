package scenario

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/control/fleet/planning"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/sim"
)

// invariants tracks what actually runs where and checks it against the modules'
// guarantees.
type invariants struct {
	desired        map[string]*module.Module
	runs           map[string]map[string]int // by module and placement name: the number of machines running it
	reachedMinimum map[string]bool           // by module: whether it has ever reached its minimum replica count
	lastFault      time.Time                 // time of the last fault
	lastActivity   time.Time                 // time of the last change that could justify a new plan
	activeFaults   int                       // number of ongoing faults
	names          map[string]string         // by placement ID: its name and node, for the transcript
	disks          diskInvariants
}

// The time allowed for the planner to notice a fault, and for the fleet to converge.
const (
	faultDetectionTime = 45 * time.Minute
	convergenceTime    = 3 * time.Hour
)

func newInvariants() invariants {
	return invariants{desired: map[string]*module.Module{}, runs: map[string]map[string]int{}, reachedMinimum: map[string]bool{}, names: map[string]string{}, disks: newDiskInvariants(), lastFault: startTime, lastActivity: startTime}
}

// noteFault records that a fault began or ended. noteActivity records any change.
func (b *invariants) noteFault(w *simulation)    { b.lastFault = w.now; b.noteActivity(w) }
func (b *invariants) noteActivity(w *simulation) { b.lastActivity = w.now }

// runningPlacement returns the module and name of the placement that t runs, if any.
func runningPlacement(t sim.Entry) (of, name string, runs bool) {
	if !t.Running() || t.From == nil || t.From.Container == nil {
		return "", "", false
	}
	return t.From.Container.Environment["MODULE"], t.From.Container.Name, true
}

// onChange checks each resource change that an agent makes.
func (b *invariants) onChange(m *machine, was, is sim.Entry) {
	if !m.on || m.gone {
		return
	}
	b.noteActivity(m.w)
	before, name, ran := runningPlacement(was)
	of, now, runs := runningPlacement(is)
	if ran && runs && name == now && was.From.Container.Image == is.From.Container.Image {
		return // not restarted
	}
	if runs {
		m.onStart(is) // first, so that a restarting replica does not count as serving
	}
	if ran {
		b.addRunning(m.w, before, name, -1)
		b.checkAvailability(m, before, name)
	}
	if runs {
		b.addRunning(m.w, of, now, 1)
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
	b.noteFault(m.w)
	for _, ref := range slices.Sorted(maps.Keys(m.node.Resources.Entries)) {
		t := m.node.Resources.Entries[ref]
		if of, name, runs := runningPlacement(t); runs {
			if m.on {
				m.onStart(t)
			}
			b.addRunning(m.w, of, name, by)
		}
	}
}

// addRunning adjusts the count of a running placement and checks that the module does
// not exceed its replica limit.
func (b *invariants) addRunning(w *simulation, of, name string, by int) {
	if b.runs[of] == nil {
		b.runs[of] = map[string]int{}
	}
	if b.runs[of][name] += by; b.runs[of][name] == 0 {
		delete(b.runs[of], name)
	}
	m := b.desired[of]
	if m == nil || by < 0 {
		return
	}
	if len(b.runs[of]) >= m.Minimum() {
		b.reachedMinimum[of] = true
	}
	if m.Surges() || m.Place.Replicas == 0 {
		return
	}
	if n := b.runs[of][name]; n > 1 {
		w.fail("%s runs on %d machines at once, want at most one", name, n)
	}
	if n := len(b.runs[of]); n > m.Place.Replicas {
		w.fail("%d replicas of %s are running, want at most %d", n, of, m.Place.Replicas)
	}
}

// checkAvailability fails if an agent stops a replica and leaves fewer than the
// minimum. It is skipped after a recent fault, which the planner may not have noticed
// yet.
func (b *invariants) checkAvailability(m *machine, of, name string) {
	want := b.desired[of]
	if want == nil || !m.acting || !b.reachedMinimum[of] || b.activeFaults > 0 || m.w.now.Sub(b.lastFault) < faultDetectionTime {
		return
	}
	n := len(b.runs[of])
	if want.Health != nil {
		n = m.w.countServing(of)
	}
	if n < want.Minimum() {
		m.w.fail("%s was stopped on %s, leaving %d replicas of %s, want at least %d", name, m.name, n, of, want.Minimum())
	}
}

// omittedActions are the audit actions left out of transcripts.
var omittedActions = []string{"declare", "sign_certificate", "issue_token", "refresh", "label", "create_operator", "login"}

// onAuditEntry checks an audit entry and adds it to the transcript.
func (b *invariants) onAuditEntry(w *simulation, e api.AuditEntry) {
	if strings.HasPrefix(e.Action, "expunge") && !strings.HasPrefix(e.Actor, "operator:") {
		w.fail("%s was expunged by %s, which is not an operator", e.Subject, e.Actor)
	}
	w.checkClaims(e)
	b.disks.onAuditEntry(w, e)
	about := w.replaceIDs(e.Subject)
	if e.Action == planning.ActionSetTarget {
		b.checkTarget(w)
		about = fmt.Sprint(w.load.Blueprints)
	}
	if id, of := strings.CutPrefix(about, "placement/"); of {
		about = cmp.Or(b.names[id], id)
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
	_, target, err := w.plane.anchor.Target(w.ctx)
	w.must(err)
	if target == nil {
		return
	}
	for i := range target.Nodes {
		for _, p := range target.Nodes[i].Placements {
			b.disks.checkPlacement(w, target.Nodes[i].ID, &p)
			b.names[p.ID] = p.Name + " on " + target.Nodes[i].Hostname
		}
	}
	for _, line := range blueprint.Lint(target) {
		w.fail("invalid target blueprint: %s", line)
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
