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

var (
	insertOperatorQuery = db.Define("operators/add", `
INSERT INTO operators (name, role, password_hash, created_at, selector) VALUES ($1, $2, $3, $4, $5)`)
	operatorByNameQuery = db.Define("operators/get", `
SELECT password_hash, name, role, selector, created_at, last_login
FROM operators
WHERE name = $1`)
	listOperatorsQuery = db.Define("operators/list", `
SELECT name, role, selector, created_at, last_login
FROM operators
ORDER BY name`)
	operatorCountQuery = db.Define("operators/count", `SELECT count(*) FROM operators`)
	operatorLoginQuery = db.Define("operators/login", `UPDATE operators SET last_login = $2 WHERE name = $1`)

	addTokenQuery = db.Define("tokens/add", `
INSERT INTO tokens (id, operator, secret_hash, created_at, expires_at) VALUES ($1, $2, $3, $4, $5)`)
	tokenByIDQuery = db.Define("tokens/get", `
SELECT t.secret_hash, t.expires_at, o.name AS operator, o.role, o.selector
FROM tokens t
JOIN operators o ON o.name = t.operator
WHERE t.id = $1`)
	dropTokenQuery          = db.Define("tokens/drop", `DELETE FROM tokens WHERE id = $1`)
	setPasswordQuery        = db.Define("operators/password", `UPDATE operators SET password_hash = $2 WHERE name = $1`)
	dropOperatorTokensQuery = db.Define("tokens/drop-of", `DELETE FROM tokens WHERE operator = $1`)
	setOperatorQuery        = db.Define("operators/set", `UPDATE operators SET role = $2, selector = $3 WHERE name = $1`)
	dropOperatorQuery       = db.Define("operators/drop", `DELETE FROM operators WHERE name = $1`)
	otherAdminsQuery        = db.Define("operators/other-admins", `SELECT count(*) FROM operators WHERE role = 'admin' AND issuer = '' AND name <> $1`)
)

// tokenTTL is the lifetime of an operator token.
const tokenTTL = 12 * time.Hour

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

// CreateFirstOperator creates an admin if no operator exists yet, and reports whether it did.
func (s *Service) CreateFirstOperator(ctx context.Context, now time.Time, name, password string) (created bool, err error) {
	n := api.CreateOperatorRequest{Name: name, Role: api.Admin, Password: password}
	hash, err := checkOperator(n)
	if err != nil {
		return false, err
	}
	err = s.Write(ctx, "creating the first operator", now, api.SystemCaller, func(t *store.Tx) error {
		var count int64
		if _, err := t.Get(operatorCountQuery, nil, &count); err != nil {
			return err
		}
		created = count == 0
		if !created {
			return nil
		}
		return addOperator(t, n, hash)
	})
	if err != nil {
		return false, err
	}
	return created, nil
}

// CreateOperator creates an operator account.
func (op Operations) CreateOperator(ctx context.Context, n api.CreateOperatorRequest) (api.Operator, error) {
	hash, err := checkOperator(n)
	if err != nil {
		return api.Operator{}, err
	}
	var o api.Operator
	err = op.Write(ctx, "creating an operator", op.Now(), op.by, func(t *store.Tx) error {
		o = api.Operator{Name: n.Name, Role: n.Role, Selector: n.Selector, CreatedAt: t.Now}
		if _, _, found, err := findOperator(t, n.Name); err != nil {
			return err
		} else if found {
			return api.Problemf(api.CodeConflict, "operator %s already exists; choose another name", n.Name)
		}
		return addOperator(t, n, hash)
	})
	return o, err
}

// checkOperator validates an operator's name, role, selector and password, and returns the password's hash.
func checkOperator(n api.CreateOperatorRequest) ([]byte, error) {
	if !api.ValidStamp(n.Name) {
		return nil, api.Invalid("name", "a name must be 1 to 64 letters, digits, dots, hyphens or underscores")
	}
	if err := checkAccess(n.Role, n.Selector); err != nil {
		return nil, err
	}
	if len(n.Password) < 12 || len(n.Password) > 72 {
		return nil, api.Invalid("password", "a password must be 12 to 72 bytes long")
	}
	return bcrypt.GenerateFromPassword([]byte(n.Password), passwordCost)
}

// checkAccess returns a CodeInvalid problem unless role and selector are valid and may be combined.
// An empty selector gives access to all nodes.
func checkAccess(role api.Role, selector string) error {
	if err := api.OneOf("role", role, api.Roles); err != nil {
		return err
	}
	if selector == "" {
		return nil
	}
	if role == api.Admin {
		return api.Invalid("selector", "an admin cannot be limited to %.70q; remove the selector, or choose the role maintainer or viewer", selector)
	}
	_, err := api.ParseNodeLimit(selector)
	return err
}

// withSelector adds an operator's selector to the detail of an audit entry, unless the selector is empty.
func withSelector(d db.Detail, selector string) db.Detail {
	if selector != "" {
		d["selector"] = selector
	}
	return d
}

// changeOperator changes an operator's role and selector from those in prev to those in next, and
// audits the change. newPassword says that the caller has also stored a new password.
//
// Every replica flushes its authentication cache when it sees the audit entry. The entry contains both
// the role and the selector if either changed, because the recovery after a restore from a backup
// repeats the change from the entry, and sets both at once.
func changeOperator(t *store.Tx, prev, next api.Operator, newPassword bool) error {
	d := db.Detail{"password": newPassword}
	if next.Role != prev.Role || next.Selector != prev.Selector {
		if err := t.UpdateOne(setOperatorQuery, prev.Name, string(next.Role), next.Selector); err != nil {
			return err
		}
		withNewRole := api.Caller{Operator: prev.Name, Role: next.Role}
		if !withNewRole.May(api.ActKeyManage) {
			if err := revokeBooterTokens(t, prev.Name); err != nil {
				return err
			}
		}
		d["from"], d["to"] = prev.Role, next.Role
		d = withSelector(d, next.Selector)
	} else if !newPassword {
		return nil
	}
	_, err := t.Audit("change_operator", "operator/"+prev.Name, d)
	return err
}

func addOperator(t *store.Tx, n api.CreateOperatorRequest, hash []byte) error {
	if _, err := t.Exec(insertOperatorQuery, n.Name, string(n.Role), string(hash), t.Now, n.Selector); err != nil {
		return err
	}
	_, err := t.Audit("create_operator", "operator/"+n.Name, withSelector(db.Detail{"role": n.Role}, n.Selector))
	return err
}

// Operators returns all operators, sorted by name.
func (s *Service) Operators(ctx context.Context) ([]api.Operator, error) {
	return db.OrEmpty(db.QueryRows[api.Operator](ctx, s.DB, "listing operators", listOperatorsQuery))
}

func (op Operations) CurrentOperator(ctx context.Context) (api.Operator, error) {
	return op.operator(ctx, op.by.Operator)
}

// operator returns one operator, or CodeNotFound.
func (s *Service) operator(ctx context.Context, name string) (o api.Operator, err error) {
	err = s.Read(ctx, "reading an operator", func(r *db.ReadTx) error {
		o, _, err = requireOperator(r, name)
		return err
	})
	return o, err
}

func findOperator(r db.Querier, name string) (o api.Operator, hash string, found bool, err error) {
	found, err = r.Get(operatorByNameQuery, []any{name}, &hash, db.Fields(&o))
	return o, hash, found, err
}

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

// requireOperator returns an operator and their password hash, or CodeNotFound.
func requireOperator(r db.Querier, name string) (api.Operator, string, error) {
	o, hash, found, err := findOperator(r, name)
	if err != nil {
		return o, hash, err
	}
	if !found {
		return o, hash, api.Problemf(api.CodeNotFound, "there is no operator %.64q", name)
	}
	return o, hash, nil
}

// checkNotLastAdmin refuses to remove or demote o if that would leave no admin with a password.
// Such an admin is needed while the identity provider is down. action completes the message
// "operator NAME cannot be ...".
func checkNotLastAdmin(t *store.Tx, o api.Operator, action string) error {
	if o.Role != api.Admin || api.IsSSOOperator(o.Name) {
		return nil
	}
	var others int64
	if _, err := t.Get(otherAdminsQuery, []any{o.Name}, &others); err != nil {
		return err
	}
	if others > 0 {
		return nil
	}
	return api.Problemf(api.CodeConflict, "operator %s cannot be %s: there is no other admin with a password; create another admin first", o.Name, action)
}

// ChangeOperator changes an operator's role, selector or password. A password change revokes
// their tokens; the other changes apply to existing tokens.
func (op Operations) ChangeOperator(ctx context.Context, name string, c api.OperatorChange) (api.Operator, error) {
	var o api.Operator
	if err := checkNotSSO(name); err != nil {
		return o, err
	}
	if c.Role == "" && c.Selector == nil && c.Password == "" {
		return o, api.Invalid("role", "nothing to change: give a role, a selector or a password")
	}
	// checkOperator validates a whole operator, so valid placeholders stand in for unchanged values.
	check := api.CreateOperatorRequest{Name: name, Role: c.Role, Password: c.Password}
	if c.Role == "" {
		check.Role = api.Viewer
	}
	if c.Password == "" {
		check.Password = "not changed at all"
	}
	newHash, err := checkOperator(check)
	if err != nil {
		return o, err
	}
	err = op.Write(ctx, "changing an operator", op.Now(), op.by, func(t *store.Tx) error {
		prev, _, err := requireOperator(t, name)
		if err != nil {
			return err
		}
		o = prev
		if c.Role != "" {
			o.Role = c.Role
		}
		if c.Selector != nil {
			o.Selector = *c.Selector
		}
		if err := checkAccess(o.Role, o.Selector); err != nil {
			return err
		}
		if o.Role != prev.Role {
			if err := checkNotLastAdmin(t, prev, "made a "+string(o.Role)); err != nil {
				return err
			}
		}
		if c.Password != "" {
			if err := setPassword(t, name, newHash); err != nil {
				return err
			}
		}
		return changeOperator(t, prev, o, c.Password != "")
	})
	if err != nil {
		return o, err
	}
	if c.Password != "" {
		op.cfg.PasswordChanged(name)
	}
	return o, nil
}

// RemoveOperator deletes an operator and revokes their tokens immediately.
func (op Operations) RemoveOperator(ctx context.Context, name string) error {
	err := op.Write(ctx, "removing an operator", op.Now(), op.by, func(t *store.Tx) error {
		o, _, err := requireOperator(t, name)
		if err != nil {
			return err
		}
		if err := checkNotLastAdmin(t, o, "removed"); err != nil {
			return err
		}
		return deleteOperator(t, name, db.Detail{"role": o.Role})
	})
	if err != nil {
		return err
	}
	op.cfg.PasswordChanged(name)
	return nil
}

func deleteOperator(t *store.Tx, name string, detail db.Detail) error {
	if _, err := t.Exec(dropOperatorTokensQuery, name); err != nil {
		return err
	}
	if err := revokeBooterTokens(t, name); err != nil {
		return err
	}
	if err := t.UpdateOne(dropOperatorQuery, name); err != nil {
		return err
	}
	_, err := t.Audit("remove_operator", "operator/"+name, detail)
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
		return api.Invalid("new", "a password must be 12 to 72 bytes long")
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
