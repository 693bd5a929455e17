package lifecycle

import (
	"encoding/json"
	"fmt"
	"slices"

	"muster.internal/api"
)

// Extend appends to a registration's history the state change made by its next audit
// entry. Audit entries are immutable and not all of them name a state, so the new state
// comes from the transition table. The entry decides only when the table allows
// several.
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
	return append(history, api.Period{State: to, Since: e.At, Event: event, By: e.Actor, Reason: detail.Reason, Seq: e.Seq}), nil
}

// MayExtend reports whether an audit entry of a registration can be part of its history.
func MayExtend(e api.AuditEntry) bool {
	return slices.ContainsFunc(append([]api.RegistrationState{none}, api.RegistrationStates...), func(from api.RegistrationState) bool {
		return len(nextStates(from, api.Event(e.Action))) > 0
	})
}

// nextStates returns the registration states that event e can lead to from the given
// state.
func nextStates(from api.RegistrationState, e api.Event) (to []api.RegistrationState) {
	for _, h := range table.handlers[e] {
		for _, r := range h.rows {
			if h.l.name == "registration" && !r.Stay && !r.Already && slices.Contains(r.From, string(from)) {
				to = append(to, api.RegistrationState(r.To))
			}
		}
	}
	return to
}
