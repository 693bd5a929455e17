package control

import (
	"context"
	"crypto/rand"
	"encoding/base64"

	"muster.internal/api"
)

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
	o, err := s.store.UpdateOperator(ctx, s.now(), s.by, name, c)
	if err == nil && c.Password != "" {
		s.removeFirstLogin(name)
	}
	return o, err
}

func (s session) RemoveOperator(ctx context.Context, name string) error {
	err := s.store.DeleteOperator(ctx, s.now(), s.by, name)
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
	if err := awaitTurn(ctx, s.knownHashing, who); err != nil {
		return err
	}
	defer s.knownHashing.Release(who)
	err := s.store.ReplacePassword(ctx, now, s.by, c)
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
