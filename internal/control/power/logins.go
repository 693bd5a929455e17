package power

import (
	"context"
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
	countRefusalQuery = db.Define("bmcs/count-refusal",
		`UPDATE bmcs SET refusals = refusals + 1, refused_at = $2 WHERE bmc_id = $1`)
	clearRefusalsQuery = db.Define("bmcs/clear-refusals", `UPDATE bmcs SET refusals = 0 WHERE bmc_id = $1`)
)

// A loginReserve is how long after a refused login a caller leaves the last attempt to those that a person
// or a fence waits for. Otherwise a BMC that refuses the right password for a moment would use up both attempts.
type loginReserve time.Duration

const (
	forPerson      loginReserve = 0
	forPoll                     = loginReserve(powerPollInterval)
	forHealthCheck              = loginReserve(bmc.LockoutWindow) // it could coincide with a poll
)

// A loginRecord is the bmc.LoginRecord of one connection. Polls, actions and consoles on all replicas
// share its count, so that together they cannot lock the account. A new confirmation starts at zero.
type loginRecord struct {
	s        *Service
	bmc      *store.BMC
	reserve  loginReserve
	refusals int  // as Check last read it
	paused   bool // since the last refusal, by Check or by the retry policy
}

func (l *loginRecord) Check(ctx context.Context) error {
	var micros int64
	if err := l.s.Read(ctx, "reading a BMC's refused logins", func(r *db.ReadTx) error {
		_, err := r.Get(refusalsQuery, []any{l.bmc.ID}, &l.refusals, &micros)
		return err
	}); err != nil {
		return bmc.Temporary(err)
	}
	at := db.FromMicros(micros)
	switch age := max(l.s.Now().Sub(at), 0); {
	case l.refusals == 0:
	case l.refusals >= bmc.MaxRefusedLogins && age < bmc.LockoutWindow:
		return fmt.Errorf("%w, so muster does not log in before %s, to keep the account from being locked; "+
			"run muster machine bmc confirm %s",
			bmc.ErrCredentials, at.Add(bmc.LockoutWindow).UTC().Format(time.RFC3339), l.bmc.MachineID())
	case age < time.Duration(l.reserve):
		return fmt.Errorf("%w; muster tries once more, and if they have changed, run muster machine bmc confirm %s",
			bmc.ErrCredentials, l.bmc.MachineID())
	case age < bmc.LoginPause && !l.paused:
		if err := ctxtime.Sleep(ctx, bmc.LoginPause-age); err != nil {
			return err
		}
		l.paused = true
		return l.Check(ctx)
	}
	return nil
}

func (l *loginRecord) Save(ctx context.Context, accepted bool) error {
	if l.paused = !accepted; accepted && l.refusals == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), savePowerTimeout)
	defer cancel()
	return l.s.Write(ctx, "saving a BMC's login", l.s.Now(), api.SystemCaller, func(t *store.Tx) (err error) {
		if accepted {
			_, err = t.Exec(clearRefusalsQuery, l.bmc.ID)
		} else {
			_, err = t.Exec(countRefusalQuery, l.bmc.ID, db.Micros(t.Now))
		}
		return err
	})
}
