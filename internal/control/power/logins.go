package power

import (
	"context"
	"errors"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/bmc"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/sys/ctxtime"
)

var (
	refusalsQuery     = db.Define("bmcs/refusals", `SELECT refusals, refused_at FROM bmcs WHERE bmc_id = $1`)
	countRefusalQuery = db.Define("bmcs/count-refusal", `
UPDATE bmcs SET refusals = CASE WHEN refused_at > $3 THEN refusals + 1 ELSE 1 END, refused_at = $2 WHERE account = $1`)
	clearRefusalsQuery = db.Define("bmcs/clear-refusals", `UPDATE bmcs SET refusals = 0 WHERE account = $1`)
)

// A loginRecord is the bmc.LoginRecord of one connection. Polls, actions and consoles on all replicas,
// and for all machines that use the account, share its count, so that together they cannot lock it. The count starts
// at zero after an accepted login, a new confirmation, or bmc.LockoutWindow without a refusal.
//
// Polls and health checks get only the first attempt, so that they never use up the one that a fence needs.
type loginRecord struct {
	s        *Service
	bmc      *store.BMC
	isPoll   bool
	refusals int  // as Check last read it
	paused   bool // since the last refusal
}

// A loginQueue names the logins that take turns on one replica. Polls have their own, so that no fence waits for one.
type loginQueue struct {
	account string
	isPoll  bool
}

func (l *loginRecord) Lock(ctx context.Context) (unlock func(), _ error) {
	stored, _ := l.s.loginTurns.LoadOrStore(loginQueue{l.bmc.Account(), l.isPoll}, make(chan struct{}, 1))
	turn := stored.(chan struct{})
	select {
	case turn <- struct{}{}:
		return func() { <-turn }, nil
	case <-ctx.Done():
		return nil, fmt.Errorf("waiting for another login to the same BMC: %w", ctx.Err())
	}
}

func (l *loginRecord) Check(ctx context.Context) (justRefused bool, _ error) {
	var micros int64
	var exists bool
	if err := l.s.Read(ctx, "reading a BMC's refused logins", func(r *db.ReadTx) (err error) {
		exists, err = r.Get(refusalsQuery, []any{l.bmc.ID}, &l.refusals, &micros)
		return err
	}); err != nil {
		return false, bmc.Temporary(err)
	}
	at := db.FromMicros(micros)
	age, until := max(l.s.Now().Sub(at), 0), at.Add(bmc.LockoutWindow).UTC().Format(time.RFC3339)
	switch {
	case !exists: // its password may be outdated, and a refusal could not be counted
		return false, errors.New("the BMC was removed or confirmed again meanwhile")
	case l.refusals == 0 || age >= bmc.LockoutWindow:
		return false, nil
	case l.refusals >= bmc.MaxRefusedLogins:
		return false, fmt.Errorf("%w, so muster does not log in before %s, to keep the account from being locked; "+
			"run muster machine bmc confirm %s", bmc.ErrCredentials, until, l.bmc.MachineID())
	case l.isPoll:
		return false, fmt.Errorf("%w, so until %s muster keeps the last attempt for an action or a fence; "+
			"to end that, run muster machine bmc confirm %s", bmc.ErrCredentials, until, l.bmc.MachineID())
	case age < bmc.LoginPause && !l.paused:
		if err := ctxtime.Sleep(ctx, bmc.LoginPause-age); err != nil {
			return false, err
		}
		l.paused = true
		return l.Check(ctx)
	}
	return age < bmc.StartTime, nil
}

func (l *loginRecord) Save(ctx context.Context, accepted bool) error {
	if l.paused = false; accepted && l.refusals == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), savePowerTimeout)
	defer cancel()
	return l.s.Write(ctx, "saving a BMC's login", l.s.Now(), api.SystemCaller, func(t *store.Tx) (err error) {
		if accepted {
			_, err = t.Exec(clearRefusalsQuery, l.bmc.Account())
		} else {
			_, err = t.Exec(countRefusalQuery, l.bmc.Account(), db.Micros(t.Now), db.Micros(t.Now.Add(-bmc.LockoutWindow)))
		}
		return err
	})
}
