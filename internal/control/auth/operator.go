package auth

import (
	"context"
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
	otherAdminsQuery        = db.Define("operators/other-admins", `SELECT count(*) FROM operators WHERE role = 'admin' AND issuer = '' AND name <> $1`)
)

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
		if err := CheckSession(t); err != nil {
			return err
		}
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
	if len(n.Password) < api.MinPasswordBytes || len(n.Password) > api.MaxPasswordBytes {
		return nil, api.Invalid("password", "a password must be %d to %d bytes long", api.MinPasswordBytes, api.MaxPasswordBytes)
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
		if err := CheckSession(t); err != nil {
			return err
		}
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
