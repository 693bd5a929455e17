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
	"muster.internal/internal/domain/backoff"
	"muster.internal/internal/sys/safego"
)

// Audit actions of muster's own account in a BMC.
const (
	actionRotateBMCPassword  = "rotate_bmc_password"
	actionBMCPasswordChanged = "bmc_password_changed"
)

const (
	// accountAttemptTimeout limits the calls to a BMC under one lease. If its replica crashes, they are due again
	// after accountLeaseTerm.
	accountAttemptTimeout = 50 * time.Second
	accountLeaseTerm      = time.Minute
	// The pause before the calls are repeated doubles between these bounds.
	minAccountRetry = 2 * time.Second
	maxAccountRetry = 2 * time.Minute
	// setupCheckInterval is how soon muster notices that a setup has ended without completing.
	setupCheckInterval  = 30 * time.Second
	maxAccountsPerLease = 50
)

var dueAccountsQuery = db.Define("bmc-accounts/due", store.SelectBMCAccounts+`
WHERE due_at IS NOT NULL AND due_at <= $1 ORDER BY due_at LIMIT $2`)

// errAccountChanged ends an attempt whose result no longer matters.
var errAccountChanged = errors.New("muster's account in the BMC was removed or changed meanwhile")

func (op Operations) RotateBMCPassword(ctx context.Context, machine string) (out api.MachinePower, err error) {
	err = op.Write(ctx, "rotating a BMC's password", op.Now(), op.by, func(t *store.Tx) error {
		p, err := findPowerTarget(t, machine)
		if err != nil {
			return err
		}
		if err := p.startRotation(t); err != nil {
			return err
		}
		out, err = findMachinePower(t, t.Now, p.id)
		return err
	})
	return out, err
}

func (p powerTarget) startRotation(t *store.Tx) error {
	a, err := p.findAccount(t, "rotate the BMC password of")
	if err != nil {
		return err
	}
	if a.IsChanging() && a.IsClaim {
		return api.Problemf(api.CodeConflict, "cannot rotate the BMC password of machine %s: its account has not been verified yet; "+
			"try again when muster machine power status %s shows the result", p.name, p.id)
	}
	if a.State == api.BMCAccountRotating {
		return nil // that rotation's password is as new as another would be
	}
	if _, err := t.Audit(actionRotateBMCPassword, store.PowerSubject(p.id), db.Detail{"username": a.Username}); err != nil {
		return err
	}
	a.IsClaim = p.bmc == nil
	if a.IsClaim {
		return askNode(t, a, "muster has never logged in with the account")
	}
	// The password must be a new one. A machine may know the newest stored password without being the one
	// behind this BMC, so muster never sets that over the network.
	if _, err := t.AddBMCPassword(a); err != nil {
		return err
	}
	a.MayAskNode = true
	return t.MoveBMCAccount(a, api.BMCAccountRotating)
}

// findAccount returns muster's own account in p's BMC. If there is none, the error says that the given
// operation is impossible.
func (p powerTarget) findAccount(from db.Querier, operation string) (*store.BMCAccount, error) {
	a, err := store.FindBMCAccount(from, p.id)
	if err != nil {
		return nil, err
	}
	hasOtherLogin := p.bmc != nil && !p.bmc.OwnAccount
	if a == nil || p.registered == nil || hasOtherLogin {
		return nil, api.Problemf(api.CodeConflict, "cannot %s machine %s: muster has no account of its own there, "+
			"because only an approved setup creates one; to use another account, run muster machine bmc confirm %s --username NAME",
			operation, p.name, p.id)
	}
	return a, p.checkFleetOwned(operation)
}

// describeAccount returns what the API shows of muster's own account, for a machine without a BMC record.
// It returns nil if no setup has tried to create an account.
func (p powerTarget) describeAccount(from db.Querier) (*api.BMCAccount, error) {
	if p.registered == nil {
		return nil, nil
	}
	a, err := store.FindBMCAccount(from, p.id)
	if err != nil {
		return nil, err
	}
	if a != nil {
		return &a.BMCAccount, nil
	}
	if plan := p.registered.Registration.DiskLayout; plan != nil && plan.BMC != nil && plan.BMC.Unavailable {
		return &api.BMCAccount{State: api.BMCAccountFailed, Error: "the setup created no account: " + plan.BMC.Reason}, nil
	}
	return nil, nil
}

// accountPasswords returns the bmc.Endpoint.Passwords for muster's own account in a machine's BMC. They are
// read for each login, so that a connection can outlast a rotation.
func (s *Service) accountPasswords(uuid string) func(context.Context) ([]string, error) {
	return func(ctx context.Context) ([]string, error) {
		a, err := db.Load(ctx, s.Read, "reading a BMC's passwords", func(r *db.ReadTx) (*store.BMCAccount, error) {
			return store.FindBMCAccount(r, uuid)
		})
		if err != nil {
			return nil, bmc.Temporary(err)
		}
		if a == nil {
			return nil, errAccountChanged
		}
		return s.BMCPasswords(a)
	}
}

// StuckAccounts returns muster's own accounts that have failed, or that wait for a node because no stored
// password works, by server UUID.
func (s *Service) StuckAccounts(ctx context.Context) (map[string]api.BMCAccount, error) {
	all, err := db.Load(ctx, s.Read, "listing BMC accounts", func(r *db.ReadTx) ([]*store.BMCAccount, error) {
		return store.FindBMCAccounts(r, store.AllBMCAccountsQuery)
	})
	if err != nil {
		return nil, err
	}
	stuck := map[string]api.BMCAccount{}
	for _, a := range all {
		if a.State == api.BMCAccountFailed || a.State == api.BMCAccountAwaitingNode {
			stuck[a.ServerUUID] = a.BMCAccount
		}
	}
	return stuck, nil
}

// AdvanceAccounts carries out the attempts that are due for muster's own accounts, each in its own goroutine.
func (s *Service) AdvanceAccounts(ctx context.Context, now time.Time) error {
	leased, err := s.leaseAccounts(ctx, now)
	for _, a := range leased {
		s.Tasks.Spawn(func() { s.advanceAccount(ctx, a) })
	}
	return err
}

// leaseAccounts returns the accounts whose BMCs must be called now, and postpones them for other replicas.
// It also ends the waits that are over.
func (s *Service) leaseAccounts(ctx context.Context, now time.Time) (leased []*store.BMCAccount, _ error) {
	first, err := db.Load(ctx, s.Read, "looking for due BMC accounts", func(r *db.ReadTx) ([]*store.BMCAccount, error) {
		return store.FindBMCAccounts(r, dueAccountsQuery, now, 1)
	})
	if err != nil {
		return nil, err
	}
	if len(first) == 0 {
		return nil, nil
	}
	err = s.Write(ctx, "leasing BMC accounts", now, api.SystemCaller, func(t *store.Tx) error {
		leased = nil
		due, err := store.FindBMCAccounts(t, dueAccountsQuery, t.Now, maxAccountsPerLease)
		if err != nil {
			return err
		}
		for _, a := range due {
			switch a.State {
			case api.BMCAccountCreating:
				err = followSetup(t, a)
			case api.BMCAccountAwaitingNode:
				err = t.FailBMCAccount(a, "the node did not set a new password in time; once it is connected, "+rotateAdvice(a))
			case api.BMCAccountFailed:
				err = failRemoval(t, a.ServerUUID, a, "the erasure did not report the removal of the account "+a.Username+
					", which an enrollment image of version 0.1.0 cannot remove")
			default:
				a.DueAt = new(t.Now.Add(accountLeaseTerm))
				leased = append(leased, a)
				err = t.PutBMCAccount(a)
			}
			if err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	return leased, nil
}

func rotateAdvice(a *store.BMCAccount) string { return "run muster machine bmc rotate " + a.ServerUUID }

// followSetup fails the creation of a if its setup has ended, and otherwise keeps waiting.
func followSetup(t *store.Tx, a *store.BMCAccount) error {
	m, err := store.FindMachine(t, a.ServerUUID)
	if err != nil {
		return err
	}
	if m.Registration.State != api.SettingUp {
		return t.FailBMCAccount(a, "the setup that was to create the account did not complete; approve the machine again")
	}
	a.DueAt = new(t.Now.Add(setupCheckInterval))
	return t.PutBMCAccount(a)
}

// advanceAccount carries out the attempt for which a was leased, and saves its result.
func (s *Service) advanceAccount(ctx context.Context, a *store.BMCAccount) {
	attemptCtx, cancelAttempt := context.WithTimeout(ctx, accountAttemptTimeout)
	defer cancelAttempt()
	failure := safego.Call(func() error {
		if a.IsClaim {
			return s.verifyClaim(attemptCtx, a)
		}
		return s.settlePassword(attemptCtx, a)
	})
	if failure == nil {
		return
	}
	saveCtx, cancelSave := withTimeToSave(ctx)
	defer cancelSave()
	err := s.updateAccount(saveCtx, a, func(t *store.Tx, a *store.BMCAccount) error { return saveFailure(t, a, failure) })
	if err != nil && !errors.Is(err, errAccountChanged) {
		s.Log.Warn("cannot save the result of a call to a BMC; the call is repeated when its lease expires",
			"machine", a.ServerUUID, "error", err)
	}
}

// updateAccount passes the stored record of a leased account to change, in a transaction.
func (s *Service) updateAccount(ctx context.Context, leased *store.BMCAccount, change func(*store.Tx, *store.BMCAccount) error) error {
	return s.Write(ctx, "saving a BMC account", s.Now(), api.SystemCaller, func(t *store.Tx) error {
		a, err := findSameAttempt(t, leased)
		if err != nil {
			return err
		}
		return change(t, a)
	})
}

// findSameAttempt returns the stored record of a leased account, or errAccountChanged if it has moved on.
func findSameAttempt(from db.Querier, leased *store.BMCAccount) (*store.BMCAccount, error) {
	a, err := store.FindBMCAccount(from, leased.ServerUUID)
	if err != nil {
		return nil, err
	}
	if a == nil || a.AttemptID != leased.AttemptID {
		return nil, errAccountChanged
	}
	return a, nil
}

// saveFailure decides what follows a failed call to the BMC: the node's help, a repetition, or nothing.
func saveFailure(t *store.Tx, a *store.BMCAccount, failure error) error {
	reason := describeBMCError(failure)
	isRefused := errors.Is(failure, bmc.ErrCredentials)
	if isRefused && a.MayAskNode {
		return askNode(t, a, "the BMC refuses the stored password")
	}
	isWrongBMC := errors.Is(failure, bmc.ErrWrongMachine) || errors.Is(failure, bmc.ErrUnsupported)
	isFinal := isRefused || isWrongBMC || errors.As(failure, new(finalError))
	if isFinal || !t.Now.Before(a.Deadline) {
		return t.FailBMCAccount(a, reason)
	}
	a.DueAt = new(t.Now.Add(backoff.Delay(minAccountRetry, maxAccountRetry, a.Failures)))
	a.Error = reason
	a.Failures++
	return t.PutBMCAccount(a)
}

// A finalError is a failure that a repetition would not change.
type finalError struct{ error }

func finalErrorf(format string, args ...any) error { return finalError{fmt.Errorf(format, args...)} }

// settlePassword finds out which password a trusted BMC has. In a rotation, it first sets the newest one.
//
// It needs no lock against power actions: each login accepts every stored password, so they work at any instant.
func (s *Service) settlePassword(ctx context.Context, a *store.BMCAccount) error {
	passwords, err := s.BMCPasswords(a)
	if err != nil {
		return finalError{err}
	}
	newest := passwords[0]
	controller, err := s.connectAccount(ctx, a)
	if err != nil {
		return err
	}
	defer controller.Close()
	working := controller.UsedPassword()
	if working != newest && a.State == api.BMCAccountRotating {
		if err := controller.SetPassword(ctx, newest); err != nil {
			return err
		}
		controller.Close() // a BMC allows few sessions
		again, err := s.connectAccount(ctx, a)
		if err != nil {
			return err
		}
		defer again.Close()
		if again.UsedPassword() != newest {
			return errors.New("the BMC accepted the new password, but still has the old one; check its password rules")
		}
		working = newest
	}
	// Only the check after a restore of the database is content with whichever password works.
	isCheck := a.State == api.BMCAccountVerifying && a.MayAskNode
	if working != newest && !isCheck {
		return finalErrorf("the node reported a new password, but the BMC still has the old one; %s", rotateAdvice(a))
	}
	return s.updateAccount(ctx, a, func(t *store.Tx, a *store.BMCAccount) error {
		if !isCheck {
			if _, err := t.Audit(actionBMCPasswordChanged, store.PowerSubject(a.ServerUUID), db.Detail{"username": a.Username}); err != nil {
				return err
			}
		}
		if err := t.DropOlderBMCPasswords(a, working); err != nil {
			return err
		}
		if err := t.MoveBMCAccount(a, api.BMCAccountReady); err != nil {
			return err
		}
		return pollSoon(t, a.ServerUUID)
	})
}

// connectAccount logs in to the trusted BMC of a leased account. The controller changes nothing once the
// account has moved on.
func (s *Service) connectAccount(ctx context.Context, a *store.BMCAccount) (bmc.Controller, error) {
	b, err := db.Load(ctx, s.Read, "reading a machine's BMC", func(r *db.ReadTx) (*store.BMC, error) {
		return store.FindBMC(r, a.ServerUUID)
	})
	if err != nil {
		return nil, err
	}
	if !b.Controllable() || !b.OwnAccount {
		return nil, finalError{errAccountChanged}
	}
	// While the node can help, log in like a poll, which leaves the last attempt to fencing.
	return s.connectBMC(ctx, b, bmcUse{isPoll: a.MayAskNode, beforeRequest: func(ctx context.Context) error {
		return s.Read(ctx, "checking a BMC account", func(r *db.ReadTx) error {
			_, err := findSameAttempt(r, a)
			return err
		})
	}})
}

// pollSoon ends the backoff of a BMC whose logins have begun to work again.
func pollSoon(t *store.Tx, uuid string) error {
	b, err := store.FindBMC(t, uuid)
	if err != nil {
		return err
	}
	if b == nil || b.Failures == 0 || b.Operation.IsPending() {
		return nil
	}
	b.DueAt = t.Now
	return t.PutBMC(b)
}
