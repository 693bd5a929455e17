package registration

import (
	"context"
	"crypto/hmac"
	"errors"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// permitEvents holds the lifecycle event for each permit that a machine can ask for.
var permitEvents = map[api.SetupPermit]api.Event{api.PermitWrite: lifecycle.PermitWrite, api.PermitReboot: lifecycle.PermitReboot}

// PermitSetup allows a machine's setup to take a step that cannot be undone, unless the setup has ended. A
// cancellation changes the same row, so it either prevents the permission or learns of it.
func (op Operations) PermitSetup(ctx context.Context, serverUUID string, q api.SetupPermitRequest) error {
	uuid, err := core.ParseMachineUUID(serverUUID)
	if err != nil {
		return err
	}
	e, known := permitEvents[q.Permit]
	if !known {
		return api.Invalid("permit", "must be %s or %s", api.PermitWrite, api.PermitReboot)
	}
	return op.Write(ctx, "permitting a step of a setup", op.Now(), op.by, func(t *store.Tx) error {
		m, err := loadRegistered(t, uuid)
		if err != nil {
			return err
		}
		// The attempt's number cannot identify the approval, because it is used again after the machine
		// was forgotten or the database was restored.
		r := m.Registration
		hasTicket := r.ProofHash != "" && hmac.Equal([]byte(q.Ticket), []byte(r.ProofHash))
		next, changed, err := m.Transition(e, lifecycle.Facts{Attempt: hasTicket && q.MAC == r.AnnouncedMAC})
		if err != nil {
			return err
		}
		if !changed {
			return nil // the machine did not receive the first answer
		}
		seq, err := t.Audit(string(e), store.RegistrationSubject(m.UUID), db.Detail{"operation_id": r.OperationID, "setup_attempt": r.SetupAttempt})
		if err != nil {
			return err
		}
		return t.SaveMachine(m, next, seq)
	})
}

// canAsk reports whether a machine can ask for permission during its setup. That takes an agent that
// asks, and a booter that passes the question on.
func canAsk(t *store.Tx, m *store.Machine, booterCapability int) (bool, error) {
	if m.Registration.SetupKey == "" || booterCapability < api.SetupPermitCapability {
		return false, nil // a machine without a key gets the script for SmartOS
	}
	var sysinfo string
	if _, err := t.Get(store.SysinfoQuery, []any{m.UUID}, &sysinfo); err != nil {
		return false, err
	}
	facts, _ := inventory.Parse([]byte(sysinfo)) // without a sysinfo, the capability is 0
	return facts.Capability >= api.SetupPermitCapability, nil
}

// cancelSetup ends a machine's setup for an operator. The registration that it returns still has the
// setup's permit, which tells the caller whether the cancellation came in time.
func cancelSetup(t *store.Tx, m *store.Machine) (api.Registration, error) {
	before := m.Registration.Registration
	reason := "the setup was canceled by an operator before it wrote to any disk"
	if unstoppable := explain.UnstoppableSetup(before); unstoppable != "" {
		reason = "the setup was canceled by an operator, but " + unstoppable
	}
	err := t.EndWithReason(m, lifecycle.CancelSetup, lifecycle.Facts{}, reason)
	if p, isRefused := errors.AsType[*api.Problem](err); isRefused && before.State == api.Approved {
		cause := "its setup has already finished"
		if before.SetupAttempt == 0 {
			cause = "it has enrolled without a setup"
		}
		p.Detail = "cannot cancel the setup of machine " + m.UUID + ": " + cause + "; to take it out of the fleet, run muster machine remove " + m.UUID
		return before, p
	}
	after := m.Registration.Registration
	after.SetupPermit = before.SetupPermit
	return after, err
}
