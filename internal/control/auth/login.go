package auth

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/ratelimit"
)

// Login exchanges a password for a token. It limits the rate of attempts with a wrong password.
func (op Operations) Login(ctx context.Context, l api.Login) (api.Token, error) {
	ctx = db.WithPriority(ctx)
	turn, err := op.reserveLogin(ctx, l)
	if err != nil {
		return api.Token{}, err
	}
	if turn.wait > 0 {
		select {
		case <-time.After(turn.wait):
		case <-ctx.Done():
			turn.refund() // the password was never checked
			return api.Token{}, ctx.Err()
		}
	}
	if err := turn.hashing.AwaitTurn(ctx, turn.key); err != nil {
		return api.Token{}, err // no refund, because the attempt occupied the queue
	}
	defer turn.hashing.Release(turn.key)
	t, err := op.LoginWithPassword(ctx, op.Now(), op.by.Source, l)
	isWrong := api.IsCode(err, api.CodeUnauthenticated)
	switch {
	case isWrong && turn.wait > 0: // the attempt was delayed, so the client is over its limit
		p := api.Problemf(api.CodeTooMany, "name or password is wrong, and there were too many failed attempts "+
			"(the limit for each source is %s); wait before retrying", loginRate.Describe())
		p.RetryAfter = int(loginRate.Interval / time.Second)
		return api.Token{}, p
	case !isWrong:
		turn.refund()
	}
	if err != nil {
		return t, err
	}
	op.loginSources.Add(l.Name, op.by.Source) // gives this address a limit of its own; see reserveLogin
	return t, nil
}

// A loginTurn is a login attempt that has been counted against the rate limits for failed logins
// before its password is checked.
type loginTurn struct {
	key     string           // identifies the client whose failures are counted
	wait    time.Duration    // delay before the password may be checked
	hashing *ratelimit.Queue // queue in which the check waits for a CPU
	refund  func()           // undoes the counting, for an attempt that was not a wrong guess
}

// reserveLogin counts a login attempt against the rate limits for failed logins, before the password
// is checked. A device or an address from which the operator has logged in before has a limit of its
// own, so attackers elsewhere cannot use up its attempts. Such clients also wait for the password
// check in a queue separate from that of unknown clients.
func (op Operations) reserveLogin(ctx context.Context, l api.Login) (turn loginTurn, err error) {
	knownDevice, err := op.isKnownDevice(ctx, l.Name, l.Device)
	if err != nil {
		return turn, err
	}
	now := op.Now()
	refundOperator := func() {}
	turn.key = ratelimit.SourcePrefix(op.by.Source)
	turn.hashing = op.knownHashing
	switch {
	case knownDevice:
		turn.key = "device " + l.Device
	case op.loginSources.Contains(l.Name, op.by.Source):
		turn.key += " " + l.Name
	default:
		// Limit failures per operator too, to stop an attacker with many addresses.
		if refundOperator, err = op.operatorLimiter.Reserve(now, "operator "+l.Name, false); err != nil {
			return turn, err
		}
		turn.hashing = op.hashing
	}
	maxWait := ratelimit.MaxLoginWait
	if op.Clock.Simulated() { // a simulated clock does not advance while a request waits
		maxWait = 0
	}
	var refundKey func()
	if turn.wait, refundKey, err = op.loginLimiter.ReserveTurn(now, turn.key, maxWait); err != nil {
		refundOperator()
		return turn, err
	}
	turn.refund = func() { refundOperator(); refundKey() }
	return turn, nil
}
