package lifecycle

import (
	"encoding/json"
	"fmt"
	"slices"

	"muster.internal/api"
)

// Extend returns a registration's history with the state change of its next audit entry, e, appended.
// The history stays as it is if e changes no state. Not every audit entry names the new state, so
// that state comes from the transition table. The field "to" in the entry's detail is used only to
// choose among the states that the table allows.
func Extend(history []api.Period, e api.AuditEntry) ([]api.Period, error) {
	from := none
	if len(history) > 0 {
		from = history[len(history)-1].State
	}
	event := api.Event(e.Action)
	candidates := nextStates(from, event)
	if len(candidates) == 0 {
		return history, nil
	}
	var detail struct {
		To     api.RegistrationState
		Reason string
	}
	if err := json.Unmarshal(e.Detail, &detail); err != nil {
		return history, fmt.Errorf("audit entry %d: %w", e.Seq, err)
	}
	to := candidates[0]
	if slices.Contains(candidates, detail.To) {
		to = detail.To
	}
	if to == from {
		return history, nil
	}
	if len(history) > 0 {
		history[len(history)-1].Until = &e.At
	}
	period := api.Period{State: to, Since: e.At, Event: event, By: e.Actor, Reason: detail.Reason, Seq: e.Seq}
	return append(history, period), nil
}

// MayExtend reports whether an audit entry of a registration records an event that can change
// the registration's state, so that Extend might add it to the registration's history.
func MayExtend(e api.AuditEntry) bool {
	states := append([]api.RegistrationState{none}, api.RegistrationStates...)
	return slices.ContainsFunc(states, func(from api.RegistrationState) bool {
		return len(nextStates(from, api.Event(e.Action))) > 0
	})
}

// nextStates returns the registration states that event e can lead to from the given
// state.
func nextStates(from api.RegistrationState, e api.Event) (to []api.RegistrationState) {
	for _, h := range table.handlers[e] {
		for _, r := range h.rows {
			if h.l.name == "registration" && r.setsState() && slices.Contains(r.From, string(from)) {
				to = append(to, api.RegistrationState(r.To))
			}
		}
	}
	return to
}
