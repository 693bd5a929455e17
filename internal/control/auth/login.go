package auth

import (
	"context"
	"time"

	"golang.org/x/crypto/bcrypt"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/ratelimit"
	"muster.internal/internal/control/store"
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

// tokenTTL is the lifetime of an operator token.
const tokenTTL = 12 * time.Hour

// A WrongPasswordError is a failed login of an operator that exists. Only the name of an existing
// operator may be recorded, because an unknown name could be a password typed into the wrong field.
type WrongPasswordError struct {
	error
	Operator string
}

func (e *WrongPasswordError) Unwrap() error { return e.error }

// LoginWithPassword exchanges a password for a token. An unknown name and a wrong password return
// the same error and take the same time.
func (s *Service) LoginWithPassword(ctx context.Context, now time.Time, source string, l api.Login) (api.Token, error) {
	var o api.Operator
	hash := dummyPasswordHash()
	err := s.Read(ctx, "logging in", func(r *db.ReadTx) error {
		stored, storedHash, found, err := findOperator(r, l.Name)
		if found && !api.IsSSOOperator(stored.Name) {
			o, hash = stored, storedHash
		}
		return err
	})
	if err != nil {
		return api.Token{}, err
	}
	isWrong := bcrypt.CompareHashAndPassword([]byte(hash), []byte(l.Password)) != nil
	refusal := api.Problemf(api.CodeUnauthenticated, "name or password is wrong")
	switch {
	case o.Name == "":
		return api.Token{}, refusal
	case isWrong:
		return api.Token{}, &WrongPasswordError{refusal, o.Name}
	}
	by := api.Caller{Operator: o.Name, Role: o.Role, Source: source}
	var tok api.Token
	err = s.Write(ctx, "logging in", now, by, func(t *store.Tx) error {
		tok, err = s.issueToken(t, o.Name, o.Role)
		return err
	})
	if err != nil {
		return tok, err
	}
	tok.Device = newDeviceToken(hash, tok.Token)
	return tok, nil
}

// issueToken creates a token for an authenticated operator and records the login.
func (s *Service) issueToken(t *store.Tx, name string, role api.Role) (api.Token, error) {
	id, err := s.NewID()
	if err != nil {
		return api.Token{}, err
	}
	secret, hash, err := s.NewSecret(api.TokenPrefix, id)
	if err != nil {
		return api.Token{}, err
	}
	now := s.CredentialTime(t.Now)
	tok := api.Token{Token: secret, Operator: name, Role: role, ExpiresAt: now.Add(tokenTTL)}
	if _, err := t.Exec(addTokenQuery, id, name, hash, now, tok.ExpiresAt); err != nil {
		return api.Token{}, err
	}
	if _, err := t.Exec(operatorLoginQuery, name, t.Now); err != nil {
		return api.Token{}, err
	}
	_, err = t.Audit("login", "operator/"+name, db.Detail{"token": id, "expires_at": tok.ExpiresAt})
	return tok, err
}

// Logout revokes the token that authenticated the caller.
func (op Operations) Logout(ctx context.Context) error {
	return op.Write(ctx, "logging out", op.Now(), op.by, func(t *store.Tx) error {
		if _, err := t.Exec(dropTokenQuery, op.by.TokenID); err != nil {
			return err
		}
		_, err := t.Audit("logout", "operator/"+op.by.Operator, db.Detail{"token": op.by.TokenID})
		return err
	})
}

// authenticateToken returns the operator who holds a login token, and when the token expires.
func (s *Service) authenticateToken(ctx context.Context, now time.Time, id, secret, source string) (c api.Caller, until *time.Time, err error) {
	err = s.Read(ctx, "authenticating", func(r *db.ReadTx) error {
		var hash []byte
		var expires time.Time
		caller := api.Caller{TokenID: id, Source: source}
		found, err := r.Get(tokenByIDQuery, []any{id}, &hash, &expires, db.Fields(&caller))
		if err != nil {
			return err
		}
		if !store.ConstantTimeEqual(hash, store.HashSecret(secret)) || !found || !s.CredentialTime(now).Before(expires) {
			return Unauthenticated()
		}
		c, until = caller, &expires
		return nil
	})
	return c, until, err
}
