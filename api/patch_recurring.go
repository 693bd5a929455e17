package api

import (
	"errors"
	"time"
)

// TypeUnconfirmedPatch is the type of the CodeConflict problem that refuses a BudgetChange which
// would start recurring patching and does not set Confirm.
const TypeUnconfirmedPatch = "urn:muster:problem:unconfirmed-patch"

// RecurringPatchWarning is what an operator should know before confirming a RecurringPatch.
const RecurringPatchWarning = "nobody is asked before a window's patch, and installed updates cannot be undone"

const windowLayout = "Mon 2006-01-02 15:04 Z07:00"

// A RecurringPatch describes the automatic installation of security updates in every maintenance
// window, which a BudgetChange would turn on.
type RecurringPatch struct {
	Selector string `json:"selector"`
	NoReboot bool   `json:"no_reboot,omitempty"`
	// NodeIDs lists the nodes that match Selector now. The selector is evaluated again for each
	// maintenance window.
	NodeIDs []string `json:"node_ids,omitempty"`
	// Now is set if the first rollout is due at once. Otherwise it is due at NextWindow.
	Now        bool      `json:"now,omitempty"`
	NextWindow time.Time `json:"next_window"`
}

// Action describes p, in words that complete "Would ...".
func (p RecurringPatch) Action() string {
	return p.schedule() + ", on the nodes that match " + p.Selector + " (" + Count(len(p.NodeIDs), "node") + " at present)"
}

// schedule describes what p does in each maintenance window, and from when, as a verb phrase.
func (p RecurringPatch) schedule() string {
	action := "install security updates and reboot"
	if p.NoReboot {
		action = "install security updates without a reboot"
	}
	start := p.NextWindow.Format(windowLayout)
	if p.Now {
		start = "now"
	}
	return action + " in each maintenance window, beginning " + start
}

// UnconfirmedPatch returns the error for a BudgetChange that would turn on the recurring patching p
// but does not set Confirm.
func UnconfirmedPatch(p RecurringPatch) *Problem {
	refusal := Problemf(CodeConflict, `nothing was changed: this would %s; to proceed, repeat the request with "confirm"`, p.Action())
	refusal.Type, refusal.Patch = TypeUnconfirmedPatch, &p
	return refusal
}

// RecurringPatchOf returns the RecurringPatch in an error made by UnconfirmedPatch, or nil for any
// other error.
func RecurringPatchOf(err error) *RecurringPatch {
	if p, ok := errors.AsType[*Problem](err); ok {
		return p.Patch
	}
	return nil
}

// A MissedPatch is a maintenance window that has passed without its recurring patch.
type MissedPatch struct {
	Window time.Time `json:"window"` // when the window opened
	Cause  string    `json:"cause"`
	// Rollout is the ID of the patch rollout, if one started but did not reach all its nodes.
	Rollout string `json:"rollout_id,omitempty"`
}

func (m MissedPatch) String() string {
	return "the maintenance window of " + m.Window.Format(windowLayout) + " went without its patch: " + m.Cause
}
