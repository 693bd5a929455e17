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
	"muster.internal/internal/control/task"
	"muster.internal/internal/domain/clock"
	"muster.internal/internal/sys/ctxtime"
)

var (
	bmcExistsQuery   = db.Define("bmcs/exists", `SELECT 1 FROM bmcs WHERE bmc_id = $1`)
	refusalsQuery    = db.Define("bmc-refusals/get", `SELECT refusals, proven, outdated, refused_at FROM bmc_refusals WHERE account = $1`)
	putRefusalsQuery = db.Define("bmc-refusals/put", `
INSERT INTO bmc_refusals (account, refusals, proven, outdated, refused_at) VALUES ($1, $2, $3, $4, $5)
ON CONFLICT (account) DO UPDATE SET refusals = $2, proven = $3, outdated = $4, refused_at = $5`)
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
	// outdated is set if that password has used up all attempts of an earlier window.
	outdated bool
	lastAt   time.Time
}

// refusalRetention covers the window after the last refusal, and the next one, which needs refusals.outdated.
const refusalRetention = 2 * bmc.LockoutWindow

// findNameRefusals returns what still counts of the refusals under one name of an account.
func findNameRefusals(from db.Querier, now time.Time, name string) (r refusals, _ error) {
	if _, err := from.Get(refusalsQuery, []any{name}, &r.count, &r.proven, &r.outdated, &r.lastAt); err != nil {
		return r, err
	}
	switch age := clock.Since(r.lastAt, now); {
	case age >= refusalRetention:
		return refusals{}, nil
	case age >= bmc.LockoutWindow:
		return refusals{outdated: r.outdated || r.proven >= bmc.MaxRefusedLogins}, nil
	}
	return r, nil
}

// countRefusal adds a refusal under one name of an account.
func countRefusal(t *store.Tx, name string, proven bool) error {
	r, err := findNameRefusals(t, t.Now, name)
	if err != nil {
		return err
	}
	if proven {
		r.proven++
	}
	_, err = t.Exec(putRefusalsQuery, name, int64(r.count+1), int64(r.proven), r.outdated, t.Now)
	return err
}

// clearRefusals starts the count of an account anew.
func clearRefusals(t *store.Tx, names []string) error {
	for _, name := range names {
		if _, err := t.Exec(clearRefusalsQuery, name); err != nil {
			return err
		}
	}
	return nil
}

// findRefusals returns the highest count among the names of an account.
func findRefusals(from db.Querier, now time.Time, names []string) (most refusals, _ error) {
	outdated := false
	for _, name := range names {
		r, err := findNameRefusals(from, now, name)
		if err != nil {
			return most, err
		}
		if r.count > most.count {
			most = r
		}
		outdated = outdated || r.outdated
	}
	most.outdated = outdated
	return most, nil
}

// end returns when the count starts anew, for a message.
func (r refusals) end() string { return r.lastAt.Add(bmc.LockoutWindow).UTC().Format(time.RFC3339) }

// A loginRecord is the bmc.LoginRecord of one connection. Confirmations, polls, actions and consoles on all
// replicas, and for all machines that use the account, share its count, so that together they cannot lock it.
// The count starts at zero after an accepted login, or bmc.LockoutWindow without a refusal.
//
// Polls and health checks get only the first attempt, so that they never use up the one that a fence needs. If only
// other passwords were refused, a fence keeps an attempt beyond the limit, so no typing error stops it.
// Once the stored password is outdated, it gets one attempt in each window, which leaves the other to a confirmation.
type loginRecord struct {
	s       *Service
	account []string   // see accountNames
	bmc     *store.BMC // nil during a confirmation
	isPoll  bool
	isFence bool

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
	now := l.s.Now()
	age := max(now.Sub(l.seen.lastAt), 0)
	onlyOthersRefused := proven && l.seen.proven == 0
	hasSpareAttempt := l.isFence && onlyOthersRefused
	switch {
	case !exists: // its password may be outdated
		return false, errors.New("the BMC was removed or confirmed again meanwhile")
	case l.seen.count == 0:
		return false, nil
	case l.seen.count >= bmc.MaxRefusedLogins && !hasSpareAttempt:
		return false, fmt.Errorf("%w, so muster does not log in before %s, to keep the account from being locked%s",
			bmc.ErrCredentials, l.seen.end(), l.describeRemedy())
	case l.bmc != nil && l.seen.outdated && l.seen.proven > 0:
		return false, fmt.Errorf("%w, so until %s muster keeps the last attempt for a new password; run muster machine bmc confirm %s",
			bmc.ErrCredentials, l.seen.end(), l.bmc.MachineID())
	case l.isPoll:
		return false, fmt.Errorf("%w, so until %s muster keeps the last attempt for an action or a fence; "+
			"to end that, run muster machine bmc confirm %s", bmc.ErrCredentials, l.seen.end(), l.bmc.MachineID())
	case !proven || onlyOthersRefused: // there is no sign that the BMC is starting
		return false, nil
	case age < bmc.LoginPause && !l.paused:
		for end := now.Add(bmc.LoginPause - age); l.s.Now().Before(end); {
			if err := ctxtime.Sleep(ctx, task.Tick); err != nil {
				return false, err
			}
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
		return "; a fence still uses the stored password"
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
	if accepted && l.seen.count == 0 && !l.seen.outdated {
		return nil
	}
	if accepted && l.bmc == nil && l.seen.proven > 0 {
		// Polls would send the refused password again, so the count stays until SaveVerifiedBMC replaces that password.
		return nil
	}
	ctx, cancel := withTimeToSave(ctx)
	defer cancel()
	return l.s.Write(ctx, "saving a BMC's login", l.s.Now(), api.SystemCaller, func(t *store.Tx) (err error) {
		if _, err := t.Exec(expireRefusalsQuery, t.Now.Add(-refusalRetention), clock.Horizon(t.Now, 0)); err != nil {
			return err
		}
		if accepted {
			l.seen = refusals{}
			return clearRefusals(t, l.account)
		}
		for _, name := range l.account {
			if err := countRefusal(t, name, l.proven); err != nil {
				return err
			}
		}
		l.seen, err = findRefusals(t, t.Now, l.account)
		return err
	})
}
