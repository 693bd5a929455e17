package control

import (
	"context"
	"crypto/rand"
	"encoding/base64"

	"muster.internal/api"
	"muster.internal/internal/control/ratelimit"
)

func (s session) Login(ctx context.Context, l api.Login) (api.Token, error) {
	now := s.now()
	// Limit failures per operator too, to stop an attacker with many addresses.
	// Addresses from which the operator has logged in before are exempt, so that an
	// attacker cannot lock the operator out.
	refund, known := func() {}, s.loginSources.Contains(l.Name, s.by.Source)
	if !known {
		f, err := s.operatorLimiter.Reserve(now, "operator "+l.Name, false)
		if err != nil {
			return api.Token{}, err
		}
		refund = f
	}
	// Attempts in flight count against the source address. At a known address they
	// count per operator, so that people who share an address cannot lock each other
	// out.
	from := ratelimit.SourcePrefix(s.by.Source)
	if known {
		from += " " + l.Name
	}
	refundSource, err := s.loginLimiter.Reserve(now, from, false)
	if err != nil {
		refund()
		return api.Token{}, err
	}
	// Password hashing is deliberately slow. Limit concurrency so that attackers cannot
	// occupy every CPU.
	select {
	case s.hashing <- struct{}{}:
		defer func() { <-s.hashing }()
	case <-ctx.Done():
		return api.Token{}, ctx.Err() // still counts as a failure: it occupied the queue
	}
	t, err := s.store.Login(ctx, now, s.by.Source, l)
	if !api.IsCode(err, api.CodeUnauthenticated) {
		refundSource()
		refund()
	}
	if err == nil {
		s.loginSources.Add(l.Name, s.by.Source)
	}
	return t, err
}

func (s session) CurrentOperator(ctx context.Context) (api.Operator, error) {
	return s.store.Operator(ctx, s.by.Operator)
}

func (s session) Logout(ctx context.Context) error { return s.store.Logout(ctx, s.now(), s.by) }

func (s session) Operators(ctx context.Context) ([]api.Operator, error) {
	return s.store.Operators(ctx)
}

func (s session) CreateOperator(ctx context.Context, n api.CreateOperatorRequest) (api.Operator, error) {
	return s.store.CreateOperator(ctx, s.now(), s.by, n)
}

func (s session) ChangeOperator(ctx context.Context, name string, c api.OperatorChange) (api.Operator, error) {
	o, err := s.store.ChangeOperator(ctx, s.now(), s.by, name, c)
	if err == nil && c.Password != "" {
		s.removeFirstLogin(name)
	}
	return o, err
}

func (s session) RemoveOperator(ctx context.Context, name string) error {
	err := s.store.RemoveOperator(ctx, s.now(), s.by, name)
	if err == nil {
		s.removeFirstLogin(name)
	}
	return err
}

// ChangePassword limits wrong passwords as Login does, so that a stolen token cannot be
// used to guess the password.
func (s session) ChangePassword(ctx context.Context, c api.PasswordChange) error {
	now, who := s.now(), "operator "+s.by.Operator
	if err := s.operatorLimiter.Check(now, who); err != nil {
		return err
	}
	select {
	case s.hashing <- struct{}{}:
		defer func() { <-s.hashing }()
	case <-ctx.Done():
		return ctx.Err()
	}
	err := s.store.ChangePassword(ctx, now, s.by, c)
	if err == nil {
		s.removeFirstLogin(s.by.Operator)
	}
	if api.IsCode(err, api.CodeForbidden) {
		s.operatorLimiter.RecordFailure(now, who)
	}
	return err
}

// newPassword returns a typeable password with 120 random bits.
func newPassword() (string, error) {
	b := make([]byte, 15)
	if _, err := rand.Read(b); err != nil {
		return "", err
	}
	return base64.RawURLEncoding.EncodeToString(b), nil
}
