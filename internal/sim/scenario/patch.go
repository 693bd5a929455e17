package scenario

import (
	"cmp"
	"time"

	"muster.internal/api"
	"muster.internal/internal/sim"
)

// callPatch reports the result of a patch instruction.
const callPatch = "patch"

const day = 24 * time.Hour

// offerUpdates makes the machine's packages lack security updates.
func (m *machine) offerUpdates() {
	fresh := sim.NewPackages(true)
	m.node.Packages = cmp.Or(m.node.Packages, fresh)
	m.node.Packages.PackageList = fresh.PackageList
	m.expirePoll()
}

// patchNodes starts a patch of the named machines, which have updates to install.
func (w *simulation) patchNodes(names []string, p api.Patch) error {
	r := api.PatchRequest{Patch: p, NodeIDs: w.nodeIDs(names)}
	for _, id := range r.NodeIDs {
		w.nodes[id].offerUpdates()
	}
	_, err := w.plane.as(operator).PatchNodes(w.ctx, r)
	return err
}

// installTime is long enough for other work to meet an installation, and too short for the node to
// count as silent, although its agent does not poll meanwhile.
const installTime = 30 * time.Second

// Next also sends the machine's time, and carries out a patch instruction.
func (s monitoredSession) Next(poll api.LinkPoll) (api.LinkResponse, error) {
	poll.Time = s.Moment().Wall
	a, err := s.Session.Next(poll)
	if err != nil {
		return a, err
	}
	if a.Patch == nil {
		return a, nil
	}
	m := s.m
	if m.node.Packages == nil {
		m.offerUpdates()
	}
	if a.Patch.Stage == api.PatchInstall {
		m.install()
	}
	m.w.invariants.noteActivity(m.w)
	result := m.node.Packages.Patch(*a.Patch, nil, "")
	result.ID = a.Patch.ID
	return a, transport{m}.Call(callPatch, result, nil)
}

// install lets the time of an installation pass.
func (m *machine) install() {
	m.w.logf("%s installs updates", m.name)
	m.checkDrained("installs updates")
	m.installing = true
	defer func() { m.installing = false }() // a power cut ends the wait with a panic
	m.wait(request{sleep: installTime})
}

// checkDrained fails if the machine runs more than host configuration during the event.
func (m *machine) checkDrained(event string) {
	for _, p := range m.sortedProcesses() {
		if !m.w.versions[p.image].module.RunsWhileDrained() {
			m.w.fail("%s %s while it runs %s", m.name, event, p.name)
		}
	}
}

// setWindow opens a maintenance window now, and at this time of every day, in which the nodes of
// rack r1 are patched. A length of zero removes it.
func (w *simulation) setWindow(length time.Duration) error {
	windows, selector := api.MaintenanceWindows{}, ""
	opens := w.now.Truncate(time.Minute)
	if length > 0 {
		var err error
		windows, err = api.ParseMaintenanceWindows("mon-sun " + opens.Format("15:04 ") + length.String() + " UTC")
		w.must(err)
		selector = "rack=r1"
		w.markDaily(opens.Add(length))
		w.markDaily(opens.Add(day))
		for _, m := range w.machines {
			m.offerUpdates()
		}
	}
	b, err := w.plane.as(operator).SetBudget(w.ctx, api.BudgetChange{Windows: &windows, PatchSelector: &selector, Confirm: true})
	if err == nil {
		w.invariants.budget = b
	}
	return err
}

// markDaily counts the opening or closing of a window as a change, which the slow loops of an idle
// control plane would miss.
func (w *simulation) markDaily(first time.Time) {
	w.scheduleAt(first, func() {
		if len(w.invariants.budget.Windows) > 0 {
			w.invariants.noteActivity(w)
			w.plane.markBusy()
		}
		w.markDaily(first.Add(day))
	})
}

// isWindowClosed reports whether there is a window, and it has been closed for longer than a plan takes.
func (w *simulation) isWindowClosed() bool {
	for _, window := range w.invariants.budget.Windows {
		start, err := time.Parse("15:04", window.Start)
		w.must(err)
		opened := time.Date(2026, 1, 1, start.Hour(), start.Minute(), 0, 0, time.UTC)
		if w.now.Sub(opened)%day > window.Length()+planLate {
			return true
		}
	}
	return false
}

// checkTurns fails if a node is in two unfinished rollouts, or a running rollout drains one outside the window.
func (w *simulation) checkTurns(target *api.Blueprint) {
	held := map[string]bool{}
	for _, r := range target.Rollouts {
		for _, n := range r.Nodes {
			if r.State.Ended() || n.Step.Finished() {
				continue
			}
			if held[n.ID] {
				w.fail("%s is in two unfinished rollouts", n.ID)
			}
			held[n.ID] = true
			needsWindow := n.Step == api.RebootDraining && r.FollowsWindows() && !n.Repair
			if needsWindow && w.isWindowClosed() && !w.recovering {
				w.fail("%s is draining for a rollout although the maintenance window is closed", n.ID)
			}
		}
	}
}
