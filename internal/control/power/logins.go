package power

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/bmc"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/sys/ctxtime"
)

var (
	bmcExistsQuery    = db.Define("bmcs/exists", `SELECT 1 FROM bmcs WHERE bmc_id = $1`)
	refusalsQuery     = db.Define("bmc-refusals/get", `SELECT refusals, proven, refused_at FROM bmc_refusals WHERE account = $1`)
	countRefusalQuery = db.Define("bmc-refusals/count", `
INSERT INTO bmc_refusals (account, refusals, proven, refused_at) VALUES ($1, 1, $2, $3)
ON CONFLICT (account) DO UPDATE SET refusals = bmc_refusals.refusals + 1, proven = bmc_refusals.proven + $2, refused_at = $3`)
	clearRefusalsQuery  = db.Define("bmc-refusals/clear", `DELETE FROM bmc_refusals WHERE account = $1`)
	expireRefusalsQuery = db.Define("bmc-refusals/expire", `DELETE FROM bmc_refusals WHERE refused_at <= $1 OR refused_at > $2`)
)

// accountNames returns the names under which a user's refused logins are counted, one for each spelling of the
// BMC's address. Redfish and IPMI share the account, so their default ports are left out.
func accountNames(username string, addresses ...string) (names []string) {
	for _, address := range addresses {
		host, port, _ := api.SplitBMCAddress(address) // it was validated
		if port == "443" || port == "623" {
			port = ""
		}
		names = append(names, strings.ToLower(username+"@"+net.JoinHostPort(host, port)))
	}
	return slices.Compact(names)
}

// refusals are the logins that an account has refused in a row.
type refusals struct {
	count  int
	proven int // those of a password that had worked before
	lastAt time.Time
}

// findRefusals returns the highest count among the names of an account.
func findRefusals(from db.Querier, now time.Time, names []string) (most refusals, _ error) {
	for _, name := range names {
		var r refusals
		var micros int64
		if _, err := from.Get(refusalsQuery, []any{name}, &r.count, &r.proven, &micros); err != nil {
			return most, err
		}
		r.lastAt = db.FromMicros(micros)
		age := now.Sub(r.lastAt)
		counts := age < bmc.LockoutWindow && age >= -store.MaxClockSkew
		if counts && r.count > most.count {
			most = r
		}
	}
	return most, nil
}

// end returns when the count starts anew, for a message.
func (r refusals) end() string { return r.lastAt.Add(bmc.LockoutWindow).UTC().Format(time.RFC3339) }

// A loginRecord is the bmc.LoginRecord of one connection. Confirmations, polls, actions and consoles on all
// replicas, and for all machines that use the account, share its count, so that together they cannot lock it.
// The count starts at zero after an accepted login, or bmc.LockoutWindow without a refusal.
//
// Polls and health checks get only the first attempt, so that they never use up the one that a fence needs. If only
// other passwords were refused, the stored one keeps an attempt beyond the limit, so no typing error stops a fence.
type loginRecord struct {
	s       *Service
	account []string   // see accountNames
	bmc     *store.BMC // nil during a confirmation
	isPoll  bool

	seen   refusals // as Check last read them, and Save has changed them
	proven bool     // as Check was last told
	paused bool     // since the last refusal
	sent   bool     // the login that Check was last asked about was answered
}

// A loginQueue names the logins that take turns on one replica. Polls have their own, so that no fence waits for one.
type loginQueue struct {
	account string
	isPoll  bool
}

func (l *loginRecord) Lock(ctx context.Context) (unlock func(), _ error) {
	stored, _ := l.s.loginTurns.LoadOrStore(loginQueue{l.account[0], l.isPoll}, make(chan struct{}, 1))
	turn := stored.(chan struct{})
	select {
	case turn <- struct{}{}:
		return func() { <-turn }, nil
	case <-ctx.Done():
		return nil, fmt.Errorf("waiting for another login to the same BMC: %w", ctx.Err())
	}
}

func (l *loginRecord) Check(ctx context.Context, proven bool) (justRefused bool, _ error) {
	l.proven, l.sent = proven, false
	exists := true
	if err := l.s.Snapshot(ctx, "reading a BMC's refused logins", func(r *db.ReadTx) (err error) {
		if l.bmc != nil {
			if exists, err = r.Get(bmcExistsQuery, []any{l.bmc.ID}, new(int)); err != nil {
				return err
			}
		}
		l.seen, err = findRefusals(r, l.s.Now(), l.account)
		return err
	}); err != nil {
		return false, bmc.Temporary(err)
	}
	age := max(l.s.Now().Sub(l.seen.lastAt), 0)
	hasSpareAttempt := proven && l.seen.proven == 0
	switch {
	case !exists: // its password may be outdated
		return false, errors.New("the BMC was removed or confirmed again meanwhile")
	case l.seen.count == 0:
		return false, nil
	case l.seen.count >= bmc.MaxRefusedLogins && (l.isPoll || !hasSpareAttempt):
		return false, fmt.Errorf("%w, so muster does not log in before %s, to keep the account from being locked%s",
			bmc.ErrCredentials, l.seen.end(), l.describeRemedy())
	case l.isPoll:
		return false, fmt.Errorf("%w, so until %s muster keeps the last attempt for an action or a fence; "+
			"to end that, run muster machine bmc confirm %s", bmc.ErrCredentials, l.seen.end(), l.bmc.MachineID())
	case !proven || hasSpareAttempt: // there is no sign that the BMC is starting
		return false, nil
	case age < bmc.LoginPause && !l.paused:
		if err := ctxtime.Sleep(ctx, bmc.LoginPause-age); err != nil {
			return false, err
		}
		l.paused = true
		return l.Check(ctx, proven)
	}
	return age < bmc.StartTime, nil
}

// describeRemedy ends the message about an account that has no attempt left.
func (l *loginRecord) describeRemedy() string {
	switch {
	case l.bmc == nil:
		return "; confirm the BMC again then"
	case l.seen.proven == 0:
		return "; power actions and fences still use the stored password"
	}
	return "; then run muster machine bmc confirm " + l.bmc.MachineID()
}

// describeAttemptsLeft tells an admin whose confirmation was refused how many more muster would send.
func (l *loginRecord) describeAttemptsLeft() string {
	if left := bmc.MaxRefusedLogins - l.seen.count; left > 0 {
		return fmt.Sprintf("%s left before muster pauses for %.0f minutes, to keep the account from being locked",
			api.Count(left, "attempt"), bmc.LockoutWindow.Minutes())
	}
	return fmt.Sprintf("no attempt is left until %s, to keep the account from being locked", l.seen.end())
}

func (l *loginRecord) Save(ctx context.Context, accepted bool) error {
	l.paused, l.sent = false, true
	if accepted && l.seen.count == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), savePowerTimeout)
	defer cancel()
	return l.s.Write(ctx, "saving a BMC's login", l.s.Now(), api.SystemCaller, func(t *store.Tx) (err error) {
		if _, err := t.Exec(expireRefusalsQuery, db.Micros(t.Now.Add(-bmc.LockoutWindow)), db.Micros(t.Now.Add(store.MaxClockSkew))); err != nil {
			return err
		}
		for _, name := range l.account {
			switch {
			case accepted:
				_, err = t.Exec(clearRefusalsQuery, name)
			case l.proven:
				_, err = t.Exec(countRefusalQuery, name, int64(1), db.Micros(t.Now))
			default:
				_, err = t.Exec(countRefusalQuery, name, int64(0), db.Micros(t.Now))
			}
			if err != nil {
				return err
			}
		}
		l.seen, err = findRefusals(t, t.Now, l.account)
		return err
	})
}
