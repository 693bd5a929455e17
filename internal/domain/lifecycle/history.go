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
	was := none
	if len(history) > 0 {
		was = history[len(history)-1].State
	}
	could := leads(was, api.Event(e.Action))
	if len(could) == 0 {
		return history, nil
	}
	var said struct {
		To     api.RegistrationState
		Reason string
	}
	if err := json.Unmarshal(e.Detail, &said); err != nil {
		return history, fmt.Errorf("audit entry %d: %w", e.Seq, err)
	}
	is := could[0]
	if slices.Contains(could, said.To) {
		is = said.To
	} else if slices.Contains(could, api.Pending) {
		is = api.Pending // the entry predates auto-approve windows
	}
	if is == was {
		return history, nil
	}
	if len(history) > 0 {
		history[len(history)-1].Until = &e.At
	}
	return append(history, api.Period{State: is, Since: e.At, Event: api.Event(e.Action), By: e.Actor, Reason: said.Reason, Seq: e.Seq}), nil
}

// nextStates returns the registration states that event e can lead to from the given
// state.
func leads(from api.RegistrationState, e api.Event) (to []api.RegistrationState) {
	for _, h := range table.hearing[e] {
		for _, r := range h.rows {
			if h.l.name == "registration" && !r.Stay && !r.Already && slices.Contains(r.From, string(from)) {
				to = append(to, api.RegistrationState(r.To))
			}
		}
	}
	return to
}
