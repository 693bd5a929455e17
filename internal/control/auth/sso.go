package auth

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"regexp"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/ratelimit"
	"muster.internal/internal/control/sso"
	"muster.internal/internal/control/store"
)

var (
	operatorBySubjectQuery = db.Define("operators/get-by-subject", `
SELECT name, role, selector FROM operators WHERE issuer = $1 AND subject = $2 AND issuer <> ''`)
	insertSSOOperatorQuery = db.Define("operators/add-sso", `
INSERT INTO operators (name, role, password_hash, created_at, issuer, subject, selector) VALUES ($1, $2, '', $3, $4, $5, $6)`)
)

// An SSOUser is a person whom the identity provider has authenticated.
type SSOUser struct {
	Issuer, Subject string // together they identify the person
	// Username is only for display, and identifies nobody, because the person may be able to choose it.
	Username string
	// Role is empty if none of the person's groups has a role.
	Role     api.Role
	Selector string // limits the person to the matching nodes (see api.NodeLimit); "" for no limit
}

// LoginSSO issues a token to a user of the identity provider. It creates the operator at
// the first login. Every later login updates the operator's role and selector, which also affects
// existing tokens. A user without a role is refused, and their operator is removed.
func (s *Service) LoginSSO(ctx context.Context, now time.Time, source string, u SSOUser) (api.Token, error) {
	ctx = db.WithPriority(ctx) // logins must work even while the database's ordinary readers are busy
	// The audit log names the caller, so the name is needed before the transaction starts.
	var name string
	var exists bool
	err := s.Read(ctx, "logging in", func(r *db.ReadTx) (err error) {
		var o api.Operator
		o, exists, err = resolveSSOOperator(r, u)
		name = o.Name
		return err
	})
	if err != nil {
		return api.Token{}, err
	}
	refusal := api.Problemf(api.CodeForbidden, "cannot log in as %s: the account is in no group that has a role in muster; "+
		"ask an administrator to add it to one at the identity provider", ssoUsername(u))
	if u.Role == "" && !exists {
		return api.Token{}, refusal
	}
	var tok api.Token
	err = s.Write(ctx, "logging in", now, api.Caller{Operator: name, Role: u.Role, Source: source}, func(t *store.Tx) error {
		o, exists, err := resolveSSOOperator(t, u)
		if err != nil {
			return err
		}
		switch {
		case o.Name != name:
			return api.Problemf(api.CodeConflict, "operator %s was changed in the meantime; log in again", name)
		case u.Role == "" && !exists:
			return refusal
		case u.Role == "":
			// The removal must be committed, so the login is refused only after the transaction.
			_, err := s.deleteOperator(t, name, api.RemoveOperatorRequest{}, db.Detail{"role": o.Role, "reason": "in no group that has a role"})
			return err
		case !exists:
			err = addSSOOperator(t, name, u)
		default:
			err = changeOperator(t, o, api.Operator{Role: u.Role, Selector: u.Selector}, false)
		}
		if err != nil {
			return err
		}
		tok, err = s.issueToken(t, name, u.Role)
		return err
	})
	if err != nil {
		return tok, err
	}
	if u.Role == "" {
		return tok, refusal
	}
	return tok, nil
}

// resolveSSOOperator returns the name, role and selector of the operator that belongs to u. If no
// such operator exists, it returns an unused name for a new one. An operator is not renamed when the
// username changes, so that the audit log stays searchable.
func resolveSSOOperator(r db.Querier, u SSOUser) (o api.Operator, exists bool, err error) {
	exists, err = r.Get(operatorBySubjectQuery, []any{u.Issuer, u.Subject}, &o.Name, &o.Role, &o.Selector)
	if err != nil {
		return o, exists, err
	}
	if exists {
		return o, true, nil
	}
	o.Name = api.SSOOperatorPrefix + ssoUsername(u)
	_, _, taken, err := findOperator(r, o.Name)
	if taken {
		// No username contains a tilde, so nobody can occupy this name in advance.
		sum := sha256.Sum256([]byte(u.Issuer + " " + u.Subject))
		o.Name += fmt.Sprintf("~%x", sum[:5])
	}
	return o, false, err
}

var notInUsername = regexp.MustCompile(`[^A-Za-z0-9._@-]+`)

// ssoUsername returns u's name with underscores in place of characters that could imitate another
// name. It is cut to 49 bytes, so that with the prefix and suffix that resolveSSOOperator adds it fits
// the 64 bytes of an operator name.
func ssoUsername(u SSOUser) string {
	return fmt.Sprintf("%.49s", notInUsername.ReplaceAllString(u.Username, "_"))
}

func addSSOOperator(t *store.Tx, name string, u SSOUser) error {
	if _, err := t.Exec(insertSSOOperatorQuery, name, string(u.Role), t.Now, u.Issuer, u.Subject, u.Selector); err != nil {
		return err
	}
	_, err := t.Audit("create_operator", "operator/"+name, withSelector(db.Detail{"role": u.Role, "issuer": u.Issuer, "subject": u.Subject}, u.Selector))
	return err
}

// checkNotSSO rejects a change to an operator whom the identity provider manages.
func checkNotSSO(name string) error {
	if !api.IsSSOOperator(name) {
		return nil
	}
	return api.Problemf(api.CodeConflict, "cannot change operator %.64s: it logs in with single sign-on; "+
		"change its password or groups at the identity provider", name)
}

// OpenSSO sets up single sign-on, if it is configured.
func (s *Service) OpenSSO() (err error) {
	if s.cfg.SSO.IsZero() {
		return nil
	}
	if s.sso, err = sso.New(s.cfg.SSO, s.loginKeys, s.Now); err != nil {
		return fmt.Errorf("cannot set up single sign-on: %w", err)
	}
	return nil
}

// loginKeys returns the keys that encrypt the state of unfinished single sign-on logins.
func (s *Service) loginKeys() (keys [][]byte) {
	for _, k := range s.Vault.LookupKeys(s.Now()) {
		keys = append(keys, k.Login)
	}
	return keys
}

// CheckSSO logs whether the identity provider responds, so that a mistake in its
// configuration shows before the first login.
func (s *Service) CheckSSO(ctx context.Context) {
	if s.sso == nil {
		return
	}
	if err := s.sso.Check(ctx); err == nil {
		s.Log.Info("single sign-on is ready", "issuer", s.cfg.SSO.Issuer, "redirect_uri", s.ssoRedirectURL())
	} else if ctx.Err() == nil {
		s.Log.Warn("cannot reach the identity provider; will retry at each login", "issuer", s.cfg.SSO.Issuer, "error", err)
	}
}

// ssoRedirectURL returns the URL to which the identity provider sends the browser back. It depends
// only on the configuration, so that no caller can direct an authorization code elsewhere.
func (s *Service) ssoRedirectURL() string { return s.BrowserURL() + api.SSOCallbackPath }

func (s *Service) LoginMethods(context.Context) (m api.LoginMethods, _ error) {
	if s.sso != nil {
		m.SSO = &api.SSOMethod{Issuer: s.cfg.SSO.Issuer, ConsoleURL: s.BrowserURL()}
	}
	return m, nil
}

// admitSSOCall returns an error if single sign-on is not configured or the caller's address has
// made more calls than limiter allows. Successful calls count too, because each call may cause a
// request to the identity provider.
func (op Operations) admitSSOCall(limiter *ratelimit.FailureLimiter) error {
	if op.sso == nil {
		return api.Problemf(api.CodeNotFound, "single sign-on is not configured; log in with a password, or start musterd with --oidc-issuer")
	}
	// Discard the function that would take a successful call off the count.
	_, err := limiter.Reserve(op.Now(), op.by.Source, false)
	return err
}

func (op Operations) StartSSOLogin(ctx context.Context, r api.StartSSORequest) (api.SSOLogin, error) {
	if err := op.admitSSOCall(op.ssoStartLimiter); err != nil {
		return api.SSOLogin{}, err
	}
	return op.sso.Start(ctx, r.Flow, op.ssoRedirectURL())
}

func (op Operations) FinishSSOLogin(ctx context.Context, r api.FinishSSORequest) (api.SSOResult, error) {
	if err := op.admitSSOCall(op.ssoFinishLimiter); err != nil {
		return api.SSOResult{}, err
	}
	id, err := op.sso.Finish(ctx, r)
	switch {
	case errors.Is(err, sso.ErrSlowDown):
		return api.SSOResult{SlowDown: true}, nil
	case errors.Is(err, sso.ErrPending):
		return api.SSOResult{}, nil // a result without a token tells the client to poll again
	case err != nil:
		return api.SSOResult{}, err
	}
	if id.Role == "" {
		op.Log.Warn("refused a login: none of the groups has a role",
			"username", fmt.Sprintf("%.64s", id.Username),
			"subject", id.Subject,
			"groups", fmt.Sprintf("%.1000s", fmt.Sprint(id.Groups)))
	}
	user := SSOUser{Issuer: id.Issuer, Subject: id.Subject, Username: id.Username, Role: id.Role, Selector: id.Selector}
	t, err := op.LoginSSO(ctx, op.Now(), op.by.Source, user)
	if err != nil {
		return api.SSOResult{}, err
	}
	return api.SSOResult{Token: &t}, nil
}
