package agent

import (
	"fmt"
	"slices"
	"time"

	"muster.internal/api/resource"
)

// Reaching the control plane confirms only that a change has not cut the node off. A changed part that
// asks for confirmation therefore stays on trial for its whole period, and is reverted if one of its
// workloads dies. A trial outlasts later declarations and a restart of the agent. It ends with a reboot,
// after which a workload can be down for other reasons.

// trialGrace is how long after the end of a trial a death may be noticed, and still count. The monitor
// takes a reading at the end, which needs a moment.
const trialGrace = 3 * time.Second

// A PartTrial is the confirm period of one changed part.
type PartTrial struct {
	Part   string        `json:"part"`
	Digest string        `json:"digest"` // of the part's changed content
	Since  Moment        `json:"since"`
	Within time.Duration `json:"within"`
	// Workloads lists the part's workloads that ran once the change was applied.
	Workloads []resource.Ref `json:"workloads"`
	// Before holds only this part, as it was before the change.
	Before *resource.Declaration `json:"before"`
}

func confirmPeriod(p resource.Part) time.Duration {
	return (&resource.Declaration{Confirm: p.Confirm}).ConfirmTimeout()
}

// covers reports whether the given time since boot is within the trial.
func (t PartTrial) covers(at time.Duration) bool {
	return t.Since.Up < at && at <= t.Since.Up+t.Within+trialGrace
}

// withTrials returns h with a trial for each unconfirmed change that asks for confirmation. r is the report
// of the apply that made those changes.
func (h PersistedState) withTrials(r resource.Report, now Moment) PersistedState {
	lines := linesByRef(r)
	for _, c := range h.unconfirmed() {
		part := c.part()
		if c.after == nil || part.Confirm == "" {
			continue
		}
		trial := PartTrial{Part: part.ID, Digest: c.after.Digest(h.Declaration.Values), Since: now, Within: confirmPeriod(part)}
		for _, declared := range c.after.All {
			if declared.KeepsRunning() && isAsDeclared(lines[declared.Ref()].Outcome) {
				trial.Workloads = append(trial.Workloads, declared.Ref())
			}
		}
		if len(trial.Workloads) == 0 {
			continue
		}
		ids := []string{part.ID}
		reverted := h.Declaration.Reverting(h.PendingConfirm.Before, ids)
		trial.Before = new(resource.Declaration).Reverting(reverted, ids) // leaves out the other parts
		h = h.withoutTrials(func(t PartTrial) bool { return t.Part == part.ID })
		h.Trials = append(h.Trials, trial)
	}
	return h
}

// withoutTrials returns h without the trials for which hasEnded returns true.
func (h PersistedState) withoutTrials(hasEnded func(PartTrial) bool) PersistedState {
	h.Trials = slices.DeleteFunc(slices.Clone(h.Trials), hasEnded)
	return h
}

// revertingDead returns h with the parts on trial reverted in which a workload has died, and those reverts.
// It also ends the trials that are over, or whose part has changed again.
func (h PersistedState) revertingDead(deaths map[resource.Ref]Death, now Moment) (_ PersistedState, all []resource.Revert) {
	parts, values := h.Declaration.Split(), h.Declaration.Values
	h = h.withoutTrials(func(t PartTrial) bool { return t.Since.Boot != now.Boot || parts[t.Part].Digest(values) != t.Digest })
	for _, t := range h.Trials {
		i := slices.IndexFunc(t.Workloads, func(ref resource.Ref) bool { return t.covers(deaths[ref].At) })
		if i < 0 {
			continue
		}
		dead, ids := t.Workloads[i], []string{t.Part}
		reason := fmt.Sprintf("%s died within %v of applying it: %.900s", dead, t.Within, deaths[dead].Reason)
		revert := resource.Revert{Part: t.Part, Module: parts[t.Part].Module, Reason: reason}
		if pending := h.PendingConfirm; pending != nil && pending.Before != nil {
			// A later revert for a lost connection must not bring this change back.
			h.PendingConfirm = new(*pending)
			h.PendingConfirm.Before = pending.Before.Reverting(t.Before, ids)
		}
		h = h.revertingTo(h.Declaration.Reverting(t.Before, ids), []resource.Revert{revert})
		h = h.withoutTrials(func(other PartTrial) bool { return other.Part == t.Part })
		all = append(all, revert)
	}
	return h.withoutTrials(func(t PartTrial) bool { return now.Up > t.Since.Up+t.Within+trialGrace }), all
}

// revertDead reverts the parts on trial in which a workload has died. It runs after each apply, which
// the monitor requests for such a death.
func (n *node) revertDead() {
	if len(n.state.Trials) == 0 {
		return
	}
	next, reverts := n.state.revertingDead(n.Applier.Deaths(), n.Clock.Moment())
	if len(reverts) == 0 {
		n.saveBestEffort(next)
		return
	}
	n.applyRevert(next, reverts)
	if n.report != nil {
		n.report.Outcome = resource.OutcomeFailed
	}
}
