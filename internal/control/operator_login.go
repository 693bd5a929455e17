package control

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/ratelimit"
)

// Login exchanges a password for a token, and limits wrong passwords.
func (s session) Login(ctx context.Context, l api.Login) (api.Token, error) {
	turn, err := s.reserveLogin(ctx, l)
	if err != nil {
		return api.Token{}, err
	}
	if turn.wait > 0 {
		select {
		case <-time.After(turn.wait):
		case <-ctx.Done():
			turn.refund() // nothing was guessed
			return api.Token{}, ctx.Err()
		}
	}
	if err := awaitTurn(ctx, turn.hashing, turn.key); err != nil {
		return api.Token{}, err // still counts as a failure: it occupied the queue
	}
	defer turn.hashing.Release(turn.key)
	t, err := s.store.LoginWithPassword(ctx, s.now(), s.by.Source, l)
	switch wrong := api.IsCode(err, api.CodeUnauthenticated); {
	case wrong && turn.wait > 0:
		p := api.Problemf(api.CodeTooMany, "name or password is wrong, and there were too many failed attempts "+
			"(the limit for each source is %s); wait before retrying", loginRate.Describe())
		p.RetryAfter = int(loginRate.Interval / time.Second)
		return api.Token{}, p
	case !wrong:
		turn.refund()
	}
	if err == nil {
		s.loginSources.Add(l.Name, s.by.Source)
	}
	return t, err
}

// A loginTurn is a login attempt that has been counted as a failure in advance.
type loginTurn struct {
	key     string // whose failures are counted
	wait    time.Duration
	hashing *ratelimit.Queue
	refund  func()
}

// reserveLogin chooses the limits of a login. The more is known about the client, the fewer
// others can use up its attempts.
func (s session) reserveLogin(ctx context.Context, l api.Login) (turn loginTurn, err error) {
	knownDevice, err := s.store.IsKnownDevice(ctx, l.Name, l.Device)
	if err != nil {
		return turn, err
	}
	now, refundOperator := s.now(), func() {}
	turn.key, turn.hashing = ratelimit.SourcePrefix(s.by.Source), s.knownHashing
	switch {
	case knownDevice:
		turn.key = "device " + l.Device
	case s.loginSources.Contains(l.Name, s.by.Source):
		turn.key += " " + l.Name
	default:
		// Limit failures per operator too, to stop an attacker with many addresses.
		if refundOperator, err = s.operatorLimiter.Reserve(now, "operator "+l.Name, false); err != nil {
			return turn, err
		}
		turn.hashing = s.hashing
	}
	maxWait := ratelimit.MaxLoginWait
	if s.cfg.Now != nil { // a simulated clock does not advance while a request waits
		maxWait = 0
	}
	var refundKey func()
	if turn.wait, refundKey, err = s.loginLimiter.ReserveTurn(now, turn.key, maxWait); err != nil {
		refundOperator()
		return turn, err
	}
	turn.refund = func() { refundOperator(); refundKey() }
	return turn, nil
}
