package auth

import (
	"context"
	"crypto/rand"
	"encoding/base64"
	"flag"
	"sync"
	"time"

	"golang.org/x/crypto/bcrypt"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// defaultPasswordCost is the bcrypt cost. One guess takes about 50 ms.
const defaultPasswordCost = 10

var passwordCost = defaultPasswordCost

// UseMinimumPasswordCost makes new password hashes fast to compute, which also weakens them. It
// is for TestMain, and panics outside a test binary.
func UseMinimumPasswordCost() {
	if flag.Lookup("test.run") == nil {
		panic("auth: UseMinimumPasswordCost called outside a test")
	}
	passwordCost = bcrypt.MinCost
}

// dummyPasswordHash returns the hash against which a login with an unknown name is checked. Such a
// login then takes as long as one with a wrong password, and does not reveal which names exist.
var dummyPasswordHash = sync.OnceValue(func() string {
	h, err := bcrypt.GenerateFromPassword([]byte("nobody"), passwordCost)
	if err != nil {
		panic(err) // bcrypt rejects only an invalid cost
	}
	return string(h)
})

// ResetPassword sets an operator's password and revokes their tokens.
func (s *Service) ResetPassword(ctx context.Context, now time.Time, by api.Caller, name, password string) error {
	if err := checkNotSSO(name); err != nil {
		return err
	}
	// Validate and hash the password. The role is only a placeholder that passes the validation.
	hash, err := checkOperator(api.CreateOperatorRequest{Name: name, Role: api.Viewer, Password: password})
	if err != nil {
		return err
	}
	return s.Write(ctx, "resetting a password", now, by, func(t *store.Tx) error {
		if _, _, found, err := findOperator(t, name); err != nil {
			return err
		} else if !found {
			return api.Problemf(api.CodeNotFound, "there is no operator %s", name)
		}
		if err := setPassword(t, name, hash); err != nil {
			return err
		}
		_, err := t.Audit("reset_password", "operator/"+name, nil)
		return err
	})
}

// setPassword stores the hash of an operator's new password, and revokes their tokens.
func setPassword(t *store.Tx, name string, hash []byte) error {
	if err := t.UpdateOne(setPasswordQuery, name, string(hash)); err != nil {
		return err
	}
	_, err := t.Exec(dropOperatorTokensQuery, name)
	return err
}

// ChangePassword changes the caller's own password. Like Login, it limits the rate of attempts with
// a wrong current password, so that a stolen token cannot be used to guess the password.
func (op Operations) ChangePassword(ctx context.Context, c api.PasswordChange) error {
	now, who := op.Now(), "operator "+op.by.Operator
	if err := op.operatorLimiter.Check(now, who); err != nil {
		return err
	}
	// Hashing a password is expensive, so wait in the queue that limits how many hashes run at once.
	if err := op.knownHashing.AwaitTurn(ctx, who); err != nil {
		return err
	}
	defer op.knownHashing.Release(who)
	err := op.ReplacePassword(ctx, now, op.by, c)
	if err == nil {
		op.cfg.PasswordChanged(op.by.Operator)
	}
	if api.IsCode(err, api.CodeForbidden) {
		op.operatorLimiter.RecordFailure(now, who)
	}
	return err
}

// ReplacePassword changes the caller's own password, given the old one, and revokes all
// their tokens.
func (s *Service) ReplacePassword(ctx context.Context, now time.Time, by api.Caller, c api.PasswordChange) error {
	if err := checkNotSSO(by.Operator); err != nil {
		return err
	}
	// Validate and hash the new password. The role is only a placeholder that passes the validation.
	newHash, err := checkOperator(api.CreateOperatorRequest{Name: by.Operator, Role: api.Viewer, Password: c.New})
	if api.IsCode(err, api.CodeInvalid) {
		return api.Invalid("new", "a password must be %d to %d bytes long", api.MinPasswordBytes, api.MaxPasswordBytes)
	}
	if err != nil {
		return err
	}
	// bcrypt is slow, so compare outside the write transaction, which then checks that the hash is unchanged.
	var oldHash string
	if err := s.Read(ctx, "changing a password", func(r *db.ReadTx) error {
		_, oldHash, _, err = findOperator(r, by.Operator)
		return err
	}); err != nil {
		return err
	}
	if bcrypt.CompareHashAndPassword([]byte(oldHash), []byte(c.Old)) != nil {
		return api.Problemf(api.CodeForbidden, "the old password is wrong; nothing was changed")
	}
	return s.Write(ctx, "changing a password", now, by, func(t *store.Tx) error {
		o, hash, err := requireOperator(t, by.Operator)
		if err != nil {
			return err
		}
		if hash != oldHash {
			return api.Problemf(api.CodeConflict, "the password of %s was changed in the meantime; log in again", o.Name)
		}
		if err := setPassword(t, o.Name, newHash); err != nil {
			return err
		}
		_, err = t.Audit("change_password", "operator/"+o.Name, nil)
		return err
	})
}

// NewPassword returns a typeable password with 120 random bits.
func NewPassword() (string, error) {
	b := make([]byte, 15)
	if _, err := rand.Read(b); err != nil {
		return "", err
	}
	return base64.RawURLEncoding.EncodeToString(b), nil
}
