package power

import (
	"context"
	"errors"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/clock"
)

var (
	addSerialQuery = db.Define("serial/add", `
INSERT INTO serial_sessions (session_id, target_id, opened_by, token_id, expires_at, received) VALUES ($1, $2, $3, $4, $5, 0)`)
	getSerialQuery      = db.Define("serial/get", `SELECT opened_by, token_id, received, input FROM serial_sessions WHERE session_id = $1`)
	serialOfTargetQuery = db.Define("serial/of-target", `SELECT session_id, opened_by FROM serial_sessions WHERE target_id = $1`)
	countSerialQuery    = db.Define("serial/count", `SELECT count(*) FROM serial_sessions`)
	putSerialQuery      = db.Define("serial/put-input", `UPDATE serial_sessions SET received = $2, input = $3 WHERE session_id = $1`)
	extendSerialQuery   = db.Define("serial/extend", `UPDATE serial_sessions SET expires_at = $2 WHERE session_id = $1`)
	dropSerialQuery     = db.Define("serial/drop", `DELETE FROM serial_sessions WHERE session_id = $1`)
	expireSerialQuery   = db.Define("serial/expire", `DELETE FROM serial_sessions WHERE expires_at <= $1 OR expires_at > $2`)
)

// Audit actions of the serial console.
const (
	ActionOpenSerialConsole  = "open_serial_console"
	ActionCloseSerialConsole = "close_serial_console"
)

const (
	// serialLease is how long a session outlives a replica that crashed while serving it.
	serialLease = time.Minute
	// maxSerialSessions limits the open serial consoles of all replicas together.
	maxSerialSessions = 64
	// maxSerialBacklog limits the input that waits for a BMC, which takes one byte at a time.
	maxSerialBacklog = 16 * api.MaxSerialInput
)

// A SerialSession is an open serial console.
type SerialSession struct {
	ID       string
	Target   string     // the ID of the machine's BMC or, for a virtual machine, of its placement
	Title    string     // names the target in messages, as in "machine web1"
	Subject  string     // the subject of its audit entries
	BMC      *store.BMC // nil for a virtual machine
	TookOver bool       // it has replaced another operator's session
}

// serialRow is a row of serial_sessions.
type serialRow struct {
	openedBy, tokenID string
	received          int64  // the bytes of input received since the session was opened
	sealed            []byte // the part of the input that has not been typed into the console yet, encrypted
}

// serialOwner returns the label with which a session's input is encrypted, so that it cannot be decrypted
// for another session.
func serialOwner(id string) string { return "serial input " + id }

func findSerialRow(from db.Querier, id string) (row serialRow, err error) {
	found, err := from.Get(getSerialQuery, []any{id}, &row.openedBy, &row.tokenID, &row.received, &row.sealed)
	if err != nil {
		return row, err
	}
	if !found {
		return row, api.Problemf(api.CodeGone, "the serial console session has ended, or another operator took it over; "+
			"see muster audit ls --search %s", ActionOpenSerialConsole)
	}
	return row, nil
}

// openSerialInput decrypts the input that waits to be typed into the session with the given ID.
func (s *Service) openSerialInput(id string, row serialRow) ([]byte, error) {
	if len(row.sealed) == 0 {
		return nil, nil
	}
	return s.Vault.Open(row.sealed, serialOwner(id))
}

// OpenSerialSession reserves a machine's console and audits that. The caller must call
// CloseSerialSession.
func (s *Service) OpenSerialSession(
	ctx context.Context, now time.Time, by api.Caller, machine string, r api.SerialConsoleRequest,
) (session SerialSession, err error) {
	if session.ID, err = s.RandomHex(16); err != nil {
		return session, err
	}
	err = s.Write(ctx, "opening a serial console", now, by, func(t *store.Tx) error {
		p, err := findPowerTarget(t, machine)
		if err != nil {
			return err
		}
		if err := p.checkControllable(t); err != nil {
			return err
		}
		session.BMC, session.Target = p.bmc, p.bmc.ID
		session.Title = "machine " + p.name
		session.Subject = store.PowerSubject(p.id)
		return session.Reserve(t, r, db.Detail{"address": p.bmc.Address})
	})
	return session, err
}

// Reserve stores the session for the transaction's caller, and audits that with the given detail. A console
// has one session at a time, so an existing session is a conflict unless r.TakeOver is set.
func (session *SerialSession) Reserve(t *store.Tx, r api.SerialConsoleRequest, detail db.Detail) (err error) {
	// Delete the sessions whose lease has expired, or ends so late that a wrong clock must have written it.
	if _, err := t.Exec(expireSerialQuery, t.Now, clock.Horizon(t.Now, serialLease)); err != nil {
		return err
	}
	var other, holder string
	if session.TookOver, err = t.Get(serialOfTargetQuery, []any{session.Target}, &other, &holder); err != nil {
		return err
	}
	if session.TookOver {
		if !r.TakeOver {
			return api.Problemf(api.CodeConflict, "cannot open the serial console of %s: %s has it open; ask them, or take it over (--take-over)",
				session.Title, holder)
		}
		detail["taken_from"] = holder
		if err := t.UpdateOne(dropSerialQuery, other); err != nil {
			return err
		}
	}
	var open int
	if _, err := t.Get(countSerialQuery, nil, &open); err != nil {
		return err
	}
	if open >= maxSerialSessions {
		return api.Problemf(api.CodeConflict, "cannot open the serial console of %s: %d serial consoles are open, which is the limit; close one",
			session.Title, open)
	}
	if _, err := t.Exec(addSerialQuery, session.ID, session.Target, t.Caller.String(), t.Caller.TokenID, t.Now.Add(serialLease)); err != nil {
		return err
	}
	_, err = t.Audit(ActionOpenSerialConsole, session.Subject, detail)
	return err
}

// CloseSerialSession frees a console, even if ctx has ended. The last argument is the error with which the
// session ended. If context.Cause(ctx) or that error is an api.Problem, the audit entry gives the problem
// as the reason for closing.
func (s *Service) CloseSerialSession(ctx context.Context, by api.Caller, session SerialSession, result error) {
	reason := "the operator disconnected"
	var p *api.Problem
	if errors.As(context.Cause(ctx), &p) || errors.As(result, &p) {
		reason = p.Error()
	}
	err := s.Write(context.WithoutCancel(ctx), "closing a serial console", s.Now(), by, func(t *store.Tx) error {
		if _, err := t.Exec(dropSerialQuery, session.ID); err != nil {
			return err
		}
		_, err := t.Audit(ActionCloseSerialConsole, session.Subject, db.Detail{"reason": reason})
		return err
	})
	if err != nil {
		s.Log.Warn("cannot close a serial console session; it will expire", "subject", session.Subject, "error", err)
	}
}

// SendSerialInput queues input for the replica that serves a session.
func (op Operations) SendSerialInput(ctx context.Context, id string, in api.SerialInput) error {
	if err := core.CheckText("id", id); err != nil {
		return err
	}
	defer op.Watcher.Wake(serialSubject(id))
	if len(in.Data) == 0 || len(in.Data) > api.MaxSerialInput || in.Offset < 0 {
		return api.Invalid("data", "must have 1 to %d bytes, at an offset that is not negative", api.MaxSerialInput)
	}
	return op.Write(ctx, "saving serial console input", op.Now(), op.by, func(t *store.Tx) error {
		t.LastSeenOnly = true // console input does not count as a change of the fleet
		row, err := findSerialRow(t, id)
		switch {
		case err != nil:
			return err
		case row.openedBy != op.by.String() || row.tokenID != op.by.TokenID:
			return api.Problemf(api.CodeForbidden, "cannot type into the serial console session: another login opened it")
		case in.Offset <= row.received-int64(len(in.Data)):
			return nil // all of this input was received before, so the request is a retry
		case in.Offset != row.received:
			return api.Problemf(api.CodeConflict, "cannot type at offset %d: the serial console session has received %d bytes", in.Offset, row.received)
		}
		waiting, err := op.openSerialInput(id, row)
		if err != nil {
			return err
		}
		if len(waiting)+len(in.Data) > maxSerialBacklog {
			return api.Problemf(api.CodeTooLarge, "cannot type into the serial console session: %d bytes are still waiting "+
				"to be typed, and the limit is %d; paste less at a time", len(waiting), maxSerialBacklog)
		}
		sealed, err := t.Seal(append(waiting, in.Data...), serialOwner(id))
		if err != nil {
			return err
		}
		return t.UpdateOne(putSerialQuery, id, row.received+int64(len(in.Data)), sealed)
	})
}

// checkSerialBMC returns a problem if the BMC of a session may no longer be used.
func (s *Service) checkSerialBMC(ctx context.Context, session SerialSession) error {
	return s.Read(ctx, "reading a serial console's BMC", func(r *db.ReadTx) error {
		bmcs, err := store.FindBMCs(r, bmcByIDQuery, session.Target)
		if err != nil {
			return err
		}
		if len(bmcs) > 0 && bmcs[0].Controllable() {
			return nil
		}
		return api.Problemf(api.CodeGone, "the serial console session has ended: the BMC of %s was removed or replaced, "+
			"or the machine is now shared", session.Title)
	})
}

// SerialInputAfter returns the next input to type into a session's console. The last argument is the
// total number of bytes that the caller has typed so far, and those bytes are deleted from the database. The
// returned input stays stored until a later call counts it as typed. So no keystroke is lost if the input is
// passed on to an agent, for a virtual machine's console, and fails to arrive.
func (s *Service) SerialInputAfter(ctx context.Context, id string, typed int64) (input []byte, err error) {
	var done int64 // how much of the stored input has been typed
	read := func(from db.Querier) (row serialRow, err error) {
		if row, err = findSerialRow(from, id); err != nil {
			return row, err
		}
		stored, err := s.openSerialInput(id, row)
		if err != nil {
			return row, err
		}
		size := int64(len(stored))
		offset := row.received - size // the position of stored within all input of the session
		done = min(max(max(typed, 0)-offset, 0), size)
		input = stored[done:]
		return row, nil
	}
	err = s.Read(ctx, "reading serial console input", func(r *db.ReadTx) error {
		_, err := read(r)
		return err
	})
	if err != nil {
		return nil, err
	}
	if done > 0 { // delete the typed bytes, reading again because more input may have arrived
		err = s.Write(ctx, "taking serial console input", s.Now(), api.SystemCaller, func(t *store.Tx) error {
			t.LastSeenOnly = true
			row, err := read(t)
			if err != nil {
				return err
			}
			var remaining []byte
			if len(input) > 0 {
				if remaining, err = t.Seal(input, serialOwner(id)); err != nil {
					return err
				}
			}
			return t.UpdateOne(putSerialQuery, id, row.received, remaining)
		})
	}
	return input[:min(len(input), api.MaxSerialInput)], err
}

// KeepSerialSession returns a function for the replica that serves a session to call every few seconds.
// The function renews the session's lease, and returns a problem once the session must end.
func (s *Service) KeepSerialSession(id string) func(context.Context) error {
	renewedAt, lastInputAt := s.Now(), s.Now()
	var received int64
	return func(ctx context.Context) error {
		var row serialRow
		err := s.Read(ctx, "reading a serial console session", func(r *db.ReadTx) (err error) {
			row, err = findSerialRow(r, id)
			return err
		})
		if err != nil {
			return err
		}
		now := s.Now()
		if row.received > received {
			lastInputAt, received = now, row.received
		}
		switch {
		case now.Sub(lastInputAt) >= api.SerialIdleTimeout:
			return api.Problemf(api.CodeGone, "the serial console session has ended after an hour without input; open it again")
		case now.Sub(renewedAt) < serialKeepalive:
			return nil
		}
		renewedAt = now
		return s.Write(ctx, "renewing a serial console session", now, api.SystemCaller, func(t *store.Tx) error {
			t.LastSeenOnly = true
			_, err := t.Exec(extendSerialQuery, id, now.Add(serialLease))
			return err
		})
	}
}
