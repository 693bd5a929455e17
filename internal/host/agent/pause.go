package agent

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// This file is the part of Run that follows a pause of the node's configuration. The agent still accepts
// declarations and reports during a pause. apply_paused.go decides what an apply does then.

// TriggerPause means that a pause of the node's configuration has begun, changed or ended.
const TriggerPause = "pause"

// A Pause is the node's copy of the control plane's record of its pause. The zero value is no pause. It is
// stored apart from PersistedState, because local commands change it while the agent runs.
type Pause struct {
	Version api.PauseVersion `json:"version"`
	Since   Moment           `json:"since"`
	For     time.Duration    `json:"for"` // counted from Since; 0 if the pause was ended
	Reason  string           `json:"reason,omitempty"`
	By      string           `json:"by,omitempty"`
}

// Remaining returns the time until the pause ends. It is not positive if there is no pause.
func (p Pause) Remaining(now Moment) time.Duration {
	if p.Since.Boot == now.Boot {
		return p.For - (now.Up - p.Since.Up)
	}
	// Across boots the wall clock decides, because the uptime in a container is that of its host.
	if elapsed := now.Wall.Sub(p.Since.Wall); elapsed >= 0 {
		return p.For - elapsed
	}
	return p.For - now.Up // a clock that has gone backwards must not make the pause endless
}

// ChangedLocally returns the pause after an operator on the machine has set it to last for d from now, or
// has ended it with a d of 0. The control plane takes it over with the agent's next poll.
func (p Pause) ChangedLocally(now Moment, d time.Duration, reason string) Pause {
	// The time makes the number exceed the control plane's even if the node has lost its copy.
	p.Version.Local = max(p.Version.Local+1, now.Wall.Unix())
	p.Since, p.For = now, d
	if d > 0 {
		p.Reason, p.By = reason, api.PausedLocally
	}
	return p
}

// A PausedState is what the main loop must remember while the node's configuration is paused.
type PausedState struct {
	// Boot is the ID of the latest boot in which the workloads were started.
	Boot string `json:"boot"`
	// Confirm is the PendingConfirm of the changes that wait for the end of the pause. Reaching the
	// control plane proves nothing about a change that is not applied yet.
	Confirm *PendingConfirm `json:"confirm,omitempty"`
}

// followPause reads the node's pause, and begins or ends it. It must run before anything is applied or reverted.
func (n *node) followPause() {
	if n.loadError != "" {
		return
	}
	pause, err := n.Store.LoadPause()
	n.noteError(&n.pauseError, err, "cannot read whether the configuration is paused")
	if err == nil && pause.Version != n.pause.Version {
		n.pause = pause
		n.pollAt = 0 // tell the control plane
	}
	now := n.Clock.Moment()
	isPaused := n.pause.Remaining(now) > 0 && !n.state.Retiring
	wasPaused := n.state.Paused != nil
	switch {
	case isPaused:
		if !wasPaused {
			n.Log(fmt.Sprintf("the configuration is paused for %v: %s", n.pause.Remaining(now).Round(time.Second), n.pause.Reason))
		}
		if !wasPaused && n.isApplying {
			n.trigger = cmp.Or(n.trigger, TriggerPause) // cancel the jobs, which could overwrite an edit
		}
		if !wasPaused || n.state.PendingConfirm != nil {
			n.saveBestEffort(n.state.pausing(n.pause.Since.Boot))
		}
	case wasPaused:
		n.Log("the pause of the configuration has ended")
		n.saveBestEffort(n.state.resuming(now))
		n.trigger = cmp.Or(n.trigger, TriggerPause)
		n.awaitsFirstApply = true
		n.pollAt = 0
	}
}

// pausing returns h as it is during a pause that began in the given boot, with any confirmation set aside.
// It ends the trials, because a workload that an operator stops or breaks says nothing about the change.
func (h PersistedState) pausing(boot string) PersistedState {
	paused := *cmp.Or(h.Paused, &PausedState{Boot: boot})
	if pending := h.PendingConfirm; pending != nil {
		// A revert must return to the declaration from before the first change that was set aside.
		paused.Confirm = new(*cmp.Or(paused.Confirm, pending))
		paused.Confirm.Within = max(paused.Confirm.Within, pending.Within)
	}
	h.Paused, h.PendingConfirm = &paused, nil
	h.Trials = nil
	return h
}

// resuming returns h as it is after a pause. The changes that were set aside now await their confirmation.
func (h PersistedState) resuming(now Moment) PersistedState {
	h = h.pausing("")
	if pending := h.Paused.Confirm; pending != nil && !h.Retiring {
		h.PendingConfirm = &PendingConfirm{Before: pending.Before, Within: pending.Within, Since: now, Retry: pending.Retry}
	}
	h.Paused = nil
	return h
}

// receivePause saves the control plane's record of the node's pause. It ignores the record if an operator
// has changed the pause on the machine since the poll was sent.
func (n *node) receivePause(p api.LinkPause) {
	received := Pause{Version: p.PauseVersion, Since: n.Clock.Moment(), For: p.Remaining(), Reason: p.Reason, By: p.By}
	err := n.Store.UpdatePause(func(saved Pause) Pause {
		if saved.Version.Local > p.Local {
			return saved
		}
		return received
	})
	if err != nil {
		n.Log("cannot save the pause of the configuration: " + err.Error())
	}
	n.followPause()
}

// pauseForPoll returns what a poll says about the node's pause.
func (n *node) pauseForPoll() api.LinkPause {
	p := n.pause
	return api.NewLinkPause(p.Version, p.Remaining(n.Clock.Moment()), p.Reason, p.By)
}

// withPause returns d, marked as paused if the node's configuration is.
func (n *node) withPause(d *resource.Declaration) *resource.Declaration {
	h := n.state
	if h.Paused == nil {
		return d
	}
	d = new(*d)
	d.Pause = &resource.Pause{AfterBoot: h.Paused.Boot != n.Clock.Moment().Boot, Departed: h.Departed, NewKeys: h.newKeys()}
	return d
}

// A KeyChange says how the declared SSH keys of a user have changed.
type KeyChange struct {
	Added    []string `json:"added,omitempty"` // lines of authorized_keys
	LosesKey bool     `json:"loses_key,omitempty"`
}

// keyChangesAfter returns the value of KeyChanges once d has replaced the declaration in effect.
func (h PersistedState) keyChangesAfter(d *resource.Declaration) (changes map[string]KeyChange) {
	oldUsers := usersByName(h.Declaration)
	for name, user := range usersByName(d) {
		earlier, oldKeys := h.KeyChanges[name], oldUsers[name].SSHKeys
		change := KeyChange{LosesKey: earlier.LosesKey || resource.LosesKey(oldKeys, user.SSHKeys)}
		for _, line := range user.SSHKeys {
			if !resource.HasKey(oldKeys, line) || resource.HasKey(earlier.Added, line) {
				change.Added = append(change.Added, line)
			}
		}
		if !change.LosesKey && len(change.Added) == 0 {
			continue
		}
		if changes == nil {
			changes = map[string]KeyChange{}
		}
		changes[name] = change
	}
	return changes
}

// newKeys returns the value of resource.Pause.NewKeys.
func (h PersistedState) newKeys() map[string][]string {
	keys := map[string][]string{}
	for name, change := range h.KeyChanges {
		if change.LosesKey {
			keys[name] = change.Added
		}
	}
	return keys
}

// departedAfter returns the value of Departed once d has replaced the newest declaration.
func (h PersistedState) departedAfter(d *resource.Declaration) []resource.Ref {
	departed, newParts := slices.Clone(h.Departed), d.Split()
	for id, old := range h.Sent().Split() {
		if part := newParts[id]; part == nil || part.Moving {
			departed = append(departed, old.Resources...)
		}
	}
	declared := resourcesByRef(d)
	departed = slices.DeleteFunc(departed, func(ref resource.Ref) bool { return declared[ref] != nil })
	slices.Sort(departed)
	return slices.Compact(departed)
}

// noteApplied updates what a paused apply needs to know, after a complete apply with the report r.
func (n *node) noteApplied(r resource.Report) {
	h := n.state
	if h.Paused == nil && len(h.Departed)+len(h.KeyChanges) == 0 {
		return
	}
	if h.Paused == nil && r.Generation >= h.Newest {
		h.KeyChanges = nil
	}
	if h.Paused != nil {
		h.Paused = &PausedState{Boot: n.Clock.Moment().Boot, Confirm: h.Paused.Confirm}
	}
	remains := map[resource.Ref]bool{}
	for _, l := range r.Lines {
		remains[l.Ref] = !l.Released()
	}
	h.Departed = slices.DeleteFunc(slices.Clone(h.Departed), func(ref resource.Ref) bool { return !remains[ref] })
	n.saveBestEffort(h)
}
