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
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/work"
)

// A version is a deployed version of a catalog module.
type version struct {
	module *module.Module
	defect defect
	// confined is set if the version fails so early that its rollout must not get beyond the canary
	// placements.
	confined bool
	// drained has the IDs of the placements of this version that a drain stopped while the module had
	// no fully rolled-out version to fall back on.
	drained []string
}

func imageOf(name string, version int64) string { return fmt.Sprintf("%s:%d", name, version) }

// imageIn returns the container image of a module version in blueprint b. That is usually
// NAME:VERSION. But after a restore of the database, muster may add a copy of a version in order to
// revoke keys again. The copy has a new number, and keeps the image of the original.
func imageIn(b *api.Blueprint, name string, version int64) string {
	for _, m := range b.Modules {
		if m.Name != name || m.Version != version {
			continue
		}
		for _, r := range m.Resources {
			if r.Container != nil {
				return r.Container.Image
			}
		}
	}
	return imageOf(name, version)
}

// deployModule has the operator add a version of a catalog module, with the defect d if that is not
// empty.
func (w *simulation) deployModule(name string, number int, d defect) error {
	m, err := catalogModule(name, number, d)
	if err != nil {
		return err
	}
	if name == "pinned" {
		m.Place.Pinned = []string{w.pinned}
	}
	w.ensureSecret(name)
	if _, err = w.plane.as(operator).AddModule(w.ctx, api.AddModuleRequest{Module: *m, Confirm: []string{m.Name}}); err != nil {
		return err
	}
	w.noteDeployed(m, d)
	return nil
}

// ensureSecret sets the secret if the module uses it and it has no value yet.
func (w *simulation) ensureSecret(module string) {
	if catalog[module].usesSecret() && w.secret == "" {
		w.must(w.setSecret("initial"))
	}
}

// noteDeployed records that m has become the desired version of its module.
func (w *simulation) noteDeployed(m *module.Module, d defect) {
	name := m.Name
	// The first version of a replicated module has no canary. Its replicas start together, because
	// they may need each other.
	hasCanary := m.Place.Replicas == 0 || w.invariants.stable[name]
	lifetime, _ := d.lifetime() // Parse has validated the defect
	failsEarly := d != "" && d != poisons && lifetime < time.Duration(w.invariants.budget.MinHealthySeconds)*time.Second
	w.versions[imageOf(name, m.Version)] = &version{module: m, defect: d, confined: failsEarly && hasCanary}
	w.invariants.desired[name] = m
}

func (w *simulation) removeModule(name string) error {
	if err := w.plane.as(operator).RemoveModule(w.ctx, name, name); err != nil {
		return err
	}
	delete(w.invariants.desired, name)
	delete(w.invariants.stable, name)
	w.invariants.safety.removed[name] = true
	return nil
}

func (w *simulation) setSecret(value string) error {
	if _, err := w.plane.as(operator).SetSecret(w.ctx, secretName, api.SecretValue{Value: value}); err != nil {
		return err
	}
	w.secret = value
	return nil
}

// changeBudget has the operator change the disruption budget, and makes the invariants check the new
// budget.
func (w *simulation) changeBudget(change api.BudgetChange) error {
	budget, err := w.plane.as(operator).SetBudget(w.ctx, change)
	if err != nil {
		return err
	}
	w.invariants.budget = budget
	return nil
}

// nodeIDs returns the node IDs of the named machines. It skips machines that are unknown or not enrolled.
func (w *simulation) nodeIDs(names []string) (ids []string) {
	for _, name := range names {
		if m := w.names[name]; m != nil && m.nodeID != "" {
			ids = append(ids, m.nodeID)
		}
	}
	return ids
}

func (w *simulation) rebootNodes(names []string) error {
	_, err := w.plane.as(operator).RebootNodes(w.ctx, api.RebootRequest{NodeIDs: w.nodeIDs(names)})
	return err
}

// rolloutName returns the word by which steps refer to a rollout. That is its ID if its module has several.
func rolloutName(r api.Rollout, target *api.Blueprint) string {
	if slices.ContainsFunc(target.Rollouts, func(o api.Rollout) bool { return o.Kind == api.RolloutInputs && o.Module == r.Module }) {
		return r.ID
	}
	return cmp.Or(r.Module, string(r.Kind))
}

// controlRollouts applies an action to the rollout of a module, or to all active reboots.
func (w *simulation) controlRollouts(name, action string) error {
	if name != string(api.RolloutReboot) {
		return w.controlRollout(name, action)
	}
	all, err := api.All(w.ctx, w.plane.as(operator).Rollouts, api.RolloutFilter{Active: true})
	if err != nil {
		return err
	}
	var firstErr error
	for _, r := range all {
		if r.Kind == api.RolloutReboot {
			err := w.controlRollout(r.ID, action)
			firstErr = cmp.Or(firstErr, err)
		}
	}
	return firstErr
}

// controlRollout pauses, resumes, forces or undoes a rollout.
func (w *simulation) controlRollout(ref, action string) (err error) {
	switch s := w.plane.as(operator); action {
	case "pause":
		_, err = s.PauseRollout(w.ctx, ref, api.RolloutRequest{})
	case "undo":
		if ref == "access" {
			w.invariants.safety.undone = true
		}
		err = acceptImpacts(func(confirm []string) error {
			_, err := s.UndoRollout(w.ctx, ref, api.RolloutRequest{Confirm: confirm})
			return err
		})
	case "resume", "force":
		err = acceptImpacts(func(confirm []string) error {
			request := api.ResumeRolloutRequest{Force: action == "force", Reason: "scenario step", Confirm: confirm}
			_, err := s.ResumeRollout(w.ctx, ref, request)
			return err
		})
	default:
		err = fmt.Errorf("unknown rollout action %q", action)
	}
	return err
}

// acceptImpacts makes an operator's request by calling send, at first with an empty list. If the
// control plane refuses because the request would harm some modules, acceptImpacts calls send again
// with the names of those modules, which confirms that the operator accepts the harm.
func acceptImpacts(send func(confirm []string) error) error {
	err := send(nil)
	var confirm []string
	for _, i := range api.ImpactsOf(err) {
		confirm = append(confirm, i.Module)
	}
	if confirm == nil {
		return err
	}
	return send(confirm)
}

// sendCommand sends a command to the machine's agent, whatever its impact.
func (w *simulation) sendCommand(m *machine, kind api.CommandKind) error {
	s := w.plane.as(operator)
	if kind == api.CommandRebootDrained {
		_, err := s.RebootNodes(w.ctx, api.RebootRequest{NodeIDs: []string{m.nodeID}})
		return err
	}
	if kind != api.CommandReboot {
		_, err := s.SendCommand(w.ctx, m.nodeID, kind)
		return err
	}
	err := acceptImpacts(func(confirm []string) error {
		_, err := s.ForceReboot(w.ctx, api.ForceRebootRequest{NodeIDs: []string{m.nodeID}, Confirm: confirm})
		return err
	})
	if err != nil {
		return err
	}
	m.forcedReboot = true
	return nil
}

// trackRollouts notes which modules have a version to fall back on, and which versions an
// operator has forced.
func (b *invariants) trackRollouts(w *simulation, target *api.Blueprint) {
	for _, r := range target.Rollouts {
		if r.Kind == api.RolloutInputs {
			b.names[r.ID] = r.Module + ":" + strings.Join(r.Inputs, ",")
		}
		if r.Kind != api.RolloutModule {
			continue
		}
		b.names[r.ID] = imageOf(r.Module, r.To.Version)
		v := w.versions[b.names[r.ID]]
		if v == nil {
			continue
		}
		if r.State == api.RolloutCompleted && b.desired[r.Module] != nil {
			b.stable[r.Module] = true
		}
		if r.Forced {
			v.confined = false
		}
	}
}

// repairRollouts makes at most maxRepairs rounds of repairs, and runs the simulation for repairTime
// after each.
const (
	maxRepairs = 3
	repairTime = 2 * time.Hour
)

// repairRollouts does what an operator must do before the fleet can converge: it corrects
// the defective versions that are still desired, resumes paused, halted and reverted rollouts,
// retries undone inputs and reverted removals, abandons reboots that the budget can never allow, gives up files that
// cannot be removed, and releases data that was left behind.
func (w *simulation) repairRollouts() {
	for range maxRepairs {
		if len(w.failures) > 0 || w.plane.c == nil {
			return
		}
		_, target, err := w.plane.observer.Planning.LoadTarget(w.ctx)
		w.must(err)
		if target == nil {
			return
		}
		steps := w.findRepairSteps(target)
		released := false
		for _, d := range blueprint.LeftBehind(target.Nodes...) { // unreleased data can block a removal
			w.invariants.noteActivity(w)
			result, err := w.plane.as(operator).ReleaseData(w.ctx, d.Module, api.ReleaseDataRequest{})
			if err == nil && len(result.Released) > 0 {
				released = true
			}
		}
		if len(steps) == 0 && !released {
			return
		}
		for _, step := range steps {
			w.scheduleAfter(0, func() { w.playStep(Step{Words: strings.Fields(step)}) })
		}
		w.run(w.now.Add(repairTime))
	}
}

// findRepairSteps returns the scenario steps with which an operator would unblock the rollouts and
// nodes that cannot make progress by themselves.
func (w *simulation) findRepairSteps(target *api.Blueprint) (steps []string) {
	for _, r := range target.Rollouts {
		isOnHold := r.State == api.RolloutPaused || r.State == api.RolloutHalted
		switch v := w.versions[imageOf(r.Module, r.To.Version)]; {
		case r.Kind == api.RolloutOwn: // a jammed file fails it for good; see checkOwnFileReleased
		case v != nil && v.defect != "":
			steps = append(steps, fmt.Sprintf("deploy %s %d", r.Module, w.newestVersion(r.Module)+1))
		case r.State == api.RolloutStalled && slices.ContainsFunc(r.Nodes, w.isIndispensable):
			steps = append(steps, "rollout reboot undo")
		case isOnHold || r.WithholdsInputs() || w.wasReverted(r.Module):
			steps = append(steps, "rollout "+rolloutName(r, target)+" resume")
		}
	}
	report, _ := w.plane.c.Planning.LastPlan()
	for _, l := range report.Waits {
		changeWasReverted := l.Attention == api.AttentionApplyFailed && l.Reason == api.PlanChangeReverted
		diskReleaseFailed := l.Attention == api.AttentionPlanWaiting
		if changeWasReverted || diskReleaseFailed {
			steps = append(steps, "command "+w.nodes[l.Node].name+" report_now")
		}
	}
	for _, m := range w.machines {
		if !m.hasLeftFleet && m.awaitsGivingUp() {
			steps = append(steps, "give_up "+m.name)
		}
	}
	if len(steps) > 0 {
		return steps
	}
	// No rollout is halted, so a failed installation is one that outlasted an undo.
	for _, m := range w.machines {
		n, err := w.plane.observer.Nodes.LoadNode(w.ctx, m.nodeID) // it fails for a machine without a node
		if err == nil && slices.ContainsFunc(n.Commands, work.IsFailedInstallation) {
			steps = append(steps, "node "+m.name+" resume")
		}
	}
	return steps
}

// wasReverted reports whether a node has reverted a change to the module. A node does that even for a
// sound version, if a fault disconnects the node before it can confirm the change.
func (w *simulation) wasReverted(module string) bool {
	report, _ := w.plane.c.Planning.LastPlan()
	return slices.ContainsFunc(report.Waits, func(l api.PlanLine) bool {
		return l.Module == module && l.Reason == api.PlanChangeReverted
	})
}

// isIndispensable reports whether a node still waits for its reboot, but the budget can never allow
// it: some module that runs on the node has fewer than its minimum of placements on the other nodes.
func (w *simulation) isIndispensable(n api.RolloutNode) bool {
	m := w.nodes[n.ID]
	return !n.Step.Finished() && slices.ContainsFunc(m.sortedProcesses(), func(p *process) bool {
		others := slices.DeleteFunc(w.processesOf(p.module), func(o *process) bool { return o.m == m })
		return len(others) < w.versions[p.image].module.Minimum()
	})
}

func (w *simulation) newestVersion(name string) (newest int64) {
	for _, v := range w.versions {
		if v.module.Name == name {
			newest = max(newest, v.module.Version)
		}
	}
	return newest
}

// checkRolloutsConverged fails unless every rollout has completed, and every process runs
// the desired version with the current secret.
func (w *simulation) checkRolloutsConverged(target *api.Blueprint, report api.PlanReport) {
	for _, r := range target.Rollouts {
		if r.Kind == api.RolloutOwn && r.State == api.RolloutHalted {
			continue // the operator's own resources may fail, and block nothing else
		}
		refused := slices.ContainsFunc(report.Refused, func(l api.PlanLine) bool { return l.Module == r.Module })
		isStuck := !r.State.Ended() && !refused && len(r.Deferred) == 0
		if r.State == api.RolloutHalted || isStuck {
			w.fail("the %s is %s: %s", r.Title(), r.State, r.Reason)
		}
		if refused || r.Kind != api.RolloutModule {
			continue
		}
		for _, p := range w.processesOf(r.Module) {
			if want := imageIn(target, r.Module, r.To.Version); p.image != want && p.m.drain == nil {
				w.fail("%s on %s runs %s, want %s", p.name, p.m.name, p.image, want)
			}
			if catalog[p.module].usesSecret() && !strings.HasSuffix(p.config(), w.secret) {
				w.fail("%s on %s does not have the current secret", p.name, p.m.name)
			}
		}
	}
}

// moduleNames returns the sorted names of the modules from which the generator picks at random. It
// leaves out "shard", because the invariants do not expect a removal to wait for an evacuation, and
// the modules that read the DNS zone or the overlay's peer list. It also leaves out "pinned",
// wholeDiskModule and missingModule, and the related modules, which have their own generator steps.
func moduleNames() []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(catalog)), func(name string) bool {
		hasOwnSteps := catalog[name].isRelated || slices.Contains([]string{"pinned", wholeDiskModule, missingModule}, name)
		return hasOwnSteps || name == "shard" || sharedSets[name] != ""
	})
}
