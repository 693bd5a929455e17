package scenario

import (
	"cmp"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/sim"
)

const day = 24 * time.Hour

// offerUpdates resets the machine's packages to versions that have security updates available.
func (m *machine) offerUpdates() {
	fresh := sim.NewPackages(true)
	m.node.Packages = cmp.Or(m.node.Packages, fresh)
	m.node.Packages.PackageList = fresh.PackageList
	m.expirePoll()
}

// patchNodes gives the named machines updates to install, and starts a patch rollout for them.
func (w *simulation) patchNodes(names []string, p api.Patch) error {
	r := api.PatchRequest{Patch: p, NodeIDs: w.nodeIDs(names)}
	for _, id := range r.NodeIDs {
		w.nodes[id].offerUpdates()
	}
	_, err := w.plane.as(operator).PatchNodes(w.ctx, r)
	return err
}

// installTime is how long installing updates takes. It is long enough for other operations to overlap
// with an installation.
const installTime = 30 * time.Second

// patch implements orderjob.Func. Like the real one, it has the agent apply its declaration after an
// installation, and report the machine's packages afterward.
func (m *machine) patch(i api.Order, d *resource.Declaration) api.OrderResult {
	if m.node.Packages == nil {
		m.offerUpdates()
	}
	if i.Stage == api.OrderInstall {
		if err := m.beginInstallation(); err != nil {
			return api.OrderResult{Error: err.Error()}
		}
		m.install()
	}
	m.w.invariants.noteActivity(m.w)
	result := m.node.Packages.Patch(i, d, "")
	if i.Stage != api.OrderInstall || d == nil {
		m.wake()
		return result
	}
	if _, err := m.orders.AwaitApply(); err != nil {
		return api.OrderResult{Error: err.Error()}
	}
	return result
}

func (m *machine) requestApplyAfterPatch() {
	m.trigger = agent.TriggerPatch
	m.wake()
}

// install checks that the machine is drained, and waits for as long as installing updates takes.
func (m *machine) install() {
	m.w.logf("%s installs updates", m.name)
	m.checkDrained("installs updates")
	m.installing = true
	defer func() { m.installing = false }() // deferred, because a simulated power cut makes Sleep panic
	m.w.must(m.kernel.Sleep(m.w.ctx, installTime))
}

func (s monitoredSession) TakeTrigger() (trigger string) {
	trigger, s.m.trigger = s.m.trigger, ""
	return cmp.Or(trigger, s.Session.TakeTrigger())
}

// checkDrained fails if the machine runs a module that a drain must stop. The given text describes what is
// happening to the machine, such as "installs updates", for the failure message.
func (m *machine) checkDrained(event string) {
	for _, p := range m.sortedProcesses() {
		if !m.w.versions[p.image].module.RunsWhileDrained() {
			m.w.fail("%s %s while it runs %s", m.name, event, p.name)
		}
	}
}

// setWindow sets a daily maintenance window that first opens now, and in which the nodes of rack r1 are
// patched. A length of zero removes the window.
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
	return w.changeBudget(api.BudgetChange{Windows: &windows, PatchSelector: &selector, Confirm: true})
}

// markDaily wakes the control plane at the given time, and at the same time on every later day. That
// is when a maintenance window opens or closes. The simulation runs the background loops of an idle
// control plane so rarely that they would otherwise miss the window.
func (w *simulation) markDaily(first time.Time) {
	w.scheduleAt(first, func() {
		if len(w.invariants.budget.Windows) > 0 {
			w.invariants.noteActivity(w)
			w.plane.markBusy()
		}
		w.markDaily(first.Add(day))
	})
}

// isWindowClosed reports whether a maintenance window is configured, and has been closed for longer
// than planLate, the time that the planner gets to react.
func (w *simulation) isWindowClosed() bool {
	for _, window := range w.invariants.budget.Windows {
		start, err := time.Parse("15:04", window.Start)
		w.must(err)
		// The window opens daily, so any opening before the start of the scenario can serve as the
		// reference.
		opened := time.Date(2026, 1, 1, start.Hour(), start.Minute(), 0, 0, time.UTC)
		sinceOpening := w.now.Sub(opened) % day
		if sinceOpening > window.Length()+planLate {
			return true
		}
	}
	return false
}

// checkRolloutNodes fails if a node is in two unfinished rollouts, or if a rollout drains a node
// while the maintenance window is closed.
func (w *simulation) checkRolloutNodes(target *api.Blueprint) {
	inRollout := map[string]bool{} // by node ID
	for _, r := range target.Rollouts {
		for _, n := range r.Nodes {
			if r.State.Ended() || n.Step.Finished() {
				continue
			}
			if inRollout[n.ID] {
				w.fail("%s is in two unfinished rollouts", n.ID)
			}
			inRollout[n.ID] = true
			needsWindow := n.Step == api.RebootDraining && r.FollowsWindows() && !n.Repair
			if needsWindow && w.isWindowClosed() && !w.recovering {
				w.fail("%s is draining for a rollout although the maintenance window is closed", n.ID)
			}
		}
	}
}
