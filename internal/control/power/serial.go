package power

import (
	"cmp"
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var (
	addSerialQuery    = db.Define("serial/add", `INSERT INTO serial_sessions (session_id, bmc_id, opened_by, token_id, expires_at, received) VALUES ($1, $2, $3, $4, $5, 0)`)
	getSerialQuery    = db.Define("serial/get", `SELECT bmc_id, opened_by, token_id, received, input FROM serial_sessions WHERE session_id = $1`)
	serialOfBMCQuery  = db.Define("serial/of-bmc", `SELECT session_id, opened_by FROM serial_sessions WHERE bmc_id = $1`)
	countSerialQuery  = db.Define("serial/count", `SELECT count(*) FROM serial_sessions`)
	putSerialQuery    = db.Define("serial/put-input", `UPDATE serial_sessions SET received = $2, input = $3 WHERE session_id = $1`)
	renewSerialQuery  = db.Define("serial/renew", `UPDATE serial_sessions SET input = NULL, expires_at = $2 WHERE session_id = $1`)
	dropSerialQuery   = db.Define("serial/drop", `DELETE FROM serial_sessions WHERE session_id = $1`)
	expireSerialQuery = db.Define("serial/expire", `DELETE FROM serial_sessions WHERE expires_at <= $1 OR expires_at > $2`)
)

// Audit actions of the serial console.
const (
	ActionOpenSerialConsole  = "open_serial_console"
	ActionCloseSerialConsole = "close_serial_console"
)

const (
	// serialLease is how long a session outlives a replica that crashed while serving it.
	serialLease = time.Minute
	// maxSerialSessions applies to all replicas together.
	maxSerialSessions = 64
	// maxSerialBacklog limits the input that waits for a BMC, which takes one byte at a time.
	maxSerialBacklog = 16 * api.MaxSerialInput
)

// A SerialSession is an open serial console.
type SerialSession struct {
	ID       string
	BMC      *store.BMC
	TookOver bool
}

// serialRow is a row of serial_sessions.
type serialRow struct {
	bmcID, openedBy, tokenID string
	received                 int64
	sealed                   []byte
}

func serialOwner(id string) string { return "serial input " + id }

func findSerialRow(from db.Querier, id string) (row serialRow, err error) {
	found, err := from.Get(getSerialQuery, []any{id}, &row.bmcID, &row.openedBy, &row.tokenID, &row.received, &row.sealed)
	if err == nil && !found {
		err = api.Problemf(api.CodeGone, "the serial console session has ended, or another operator took it over; see muster audit ls --kind power.%s", ActionOpenSerialConsole)
	}
	return row, err
}

func (s *Service) openSerialInput(id string, row serialRow) ([]byte, error) {
	if len(row.sealed) == 0 {
		return nil, nil
	}
	return s.Vault.Open(row.sealed, serialOwner(id))
}

// OpenSerialSession reserves a machine's console and audits that. The caller must call
// closeSerialSession.
func (s *Service) OpenSerialSession(ctx context.Context, now time.Time, by api.Caller, machine string, r api.SerialConsoleRequest) (session SerialSession, err error) {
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
		if _, err := t.Exec(expireSerialQuery, db.Micros(t.Now), db.Micros(store.RetryHorizon(t.Now, serialLease))); err != nil {
			return err
		}
		session.BMC = p.bmc
		detail := db.Detail{"address": p.bmc.Address}
		var other, holder string
		if session.TookOver, err = t.Get(serialOfBMCQuery, []any{p.bmc.ID}, &other, &holder); err != nil {
			return err
		}
		if session.TookOver {
			if !r.TakeOver {
				return api.Problemf(api.CodeConflict, "cannot open the serial console of machine %s: %s has it open; ask them, or take it over (--take-over)", p.name, holder)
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
			return api.Problemf(api.CodeConflict, "cannot open the serial console of machine %s: %d serial consoles are open, which is the limit; close one", p.name, open)
		}
		if _, err := t.Exec(addSerialQuery, session.ID, p.bmc.ID, by.String(), by.TokenID, db.Micros(t.Now.Add(serialLease))); err != nil {
			return err
		}
		_, err = t.Audit(ActionOpenSerialConsole, store.PowerSubject(p.id), detail)
		return err
	})
	return session, err
}

// closeSerialSession frees a console and audits why.
func (s *Service) closeSerialSession(ctx context.Context, now time.Time, by api.Caller, session SerialSession, reason string) error {
	return s.Write(ctx, "closing a serial console", now, by, func(t *store.Tx) error {
		if _, err := t.Exec(dropSerialQuery, session.ID); err != nil {
			return err
		}
		_, err := t.Audit(ActionCloseSerialConsole, store.PowerSubject(session.BMC.MachineID()), db.Detail{"reason": reason})
		return err
	})
}

// PutSerialInput queues input for the replica that serves a session.
func (s *Service) PutSerialInput(ctx context.Context, now time.Time, by api.Caller, id string, in api.SerialInput) error {
	if len(in.Data) == 0 || len(in.Data) > api.MaxSerialInput || in.Offset < 0 {
		return api.Invalid("data", "must have 1 to %d bytes, at an offset that is not negative", api.MaxSerialInput)
	}
	return s.Write(ctx, "saving serial console input", now, by, func(t *store.Tx) error {
		t.LastSeenOnly = true
		row, err := findSerialRow(t, id)
		switch {
		case err != nil:
			return err
		case row.openedBy != by.String() || row.tokenID != by.TokenID:
			return api.Problemf(api.CodeForbidden, "cannot type into the serial console session: another login opened it")
		case in.Offset <= row.received-int64(len(in.Data)):
			return nil // a repeated request
		case in.Offset != row.received:
			return api.Problemf(api.CodeConflict, "cannot type at offset %d: the serial console session has received %d bytes", in.Offset, row.received)
		}
		waiting, err := s.openSerialInput(id, row)
		if err != nil {
			return err
		}
		if len(waiting)+len(in.Data) > maxSerialBacklog {
			return api.Problemf(api.CodeTooLarge, "cannot type into the serial console session: %d bytes are still waiting "+
				"for the BMC, and the limit is %d; paste less at a time", len(waiting), maxSerialBacklog)
		}
		sealed, err := t.Seal(append(waiting, in.Data...), serialOwner(id))
		if err != nil {
			return err
		}
		return t.UpdateOne(putSerialQuery, id, row.received+int64(len(in.Data)), sealed)
	})
}

// checkSerialSession reports whether input is waiting. It returns a problem if the session
// was taken over, or its BMC may no longer be used.
func (s *Service) checkSerialSession(ctx context.Context, session SerialSession) (hasInput bool, err error) {
	err = s.Snapshot(ctx, "reading a serial console session", func(r *db.ReadTx) error {
		row, err := findSerialRow(r, session.ID)
		if err != nil {
			return err
		}
		hasInput = len(row.sealed) > 0
		bmcs, err := store.FindBMCs(r, bmcByIDQuery, row.bmcID)
		if err != nil || len(bmcs) == 0 || !bmcs[0].Controllable() {
			return cmp.Or[error](err, api.Problemf(api.CodeGone, "the serial console session has ended: the BMC of machine %s was removed or replaced, or the machine is now shared", session.BMC.Name()))
		}
		return nil
	})
	return hasInput, err
}

// takeSerialInput removes and returns a session's waiting input, and renews its lease.
func (s *Service) takeSerialInput(ctx context.Context, now time.Time, id string) (input []byte, err error) {
	err = s.Write(ctx, "taking serial console input", now, api.SystemCaller, func(t *store.Tx) error {
		t.LastSeenOnly = true
		row, err := findSerialRow(t, id)
		if err != nil {
			return err
		}
		if input, err = s.openSerialInput(id, row); err != nil {
			return err
		}
		return t.UpdateOne(renewSerialQuery, id, db.Micros(t.Now.Add(serialLease)))
	})
	return input, err
}
