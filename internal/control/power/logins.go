package power

import (
	"context"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/bmc"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var (
	refusalsQuery     = db.Define("bmcs/refusals", `SELECT refusals, refused_at FROM bmcs WHERE bmc_id = $1`)
	countRefusalQuery = db.Define("bmcs/count-refusal",
		`UPDATE bmcs SET refusals = refusals + 1, refused_at = $2 WHERE bmc_id = $1`)
	clearRefusalsQuery = db.Define("bmcs/clear-refusals", `UPDATE bmcs SET refusals = 0 WHERE bmc_id = $1`)
)

// A loginRecord is the bmc.LoginRecord of one connection. Polls, actions and consoles on all replicas
// share its count, so that together they cannot lock the account. A new confirmation starts at zero.
type loginRecord struct {
	s        *Service
	bmc      *store.BMC
	refusals int // as Check last read it
}

func (l *loginRecord) Check(ctx context.Context) error {
	var at int64
	if err := l.s.Read(ctx, "reading a BMC's refused logins", func(r *db.ReadTx) error {
		_, err := r.Get(refusalsQuery, []any{l.bmc.ID}, &l.refusals, &at)
		return err
	}); err != nil {
		return bmc.Temporary(err)
	}
	next := db.FromMicros(at).Add(bmc.LockoutWindow)
	if l.refusals >= bmc.MaxRefusedLogins && l.s.Now().Before(next) {
		return fmt.Errorf("%w, so muster does not log in before %s, to keep the account from being locked; "+
			"run muster machine bmc confirm %s", bmc.ErrCredentials, next.UTC().Format(time.RFC3339), l.bmc.MachineID())
	}
	return nil
}

func (l *loginRecord) Save(ctx context.Context, accepted bool) error {
	if accepted && l.refusals == 0 {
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
