package control

import (
	"context"
	"errors"
	"fmt"

	"muster.internal/api"
	"muster.internal/internal/control/auth"
	"muster.internal/internal/control/ratelimit"
	"muster.internal/internal/control/sso"
)

// openSSO sets up single sign-on, if it is configured.
func (c *Control) openSSO() (err error) {
	if c.cfg.SSO.IsZero() {
		return nil
	}
	if c.sso, err = sso.New(c.cfg.SSO, c.loginKeys, c.now); err != nil {
		return fmt.Errorf("cannot set up single sign-on: %w", err)
	}
	return nil
}

func (c *Control) loginKeys() (keys [][]byte) {
	for _, k := range c.store.Vault.LookupKeys(c.now()) {
		keys = append(keys, k.Login)
	}
	return keys
}

// checkSSO logs whether the identity provider responds, so that a mistake in its
// configuration shows before the first login.
func (c *Control) checkSSO(ctx context.Context) {
	if c.sso == nil {
		return
	}
	if err := c.sso.Check(ctx); err == nil {
		c.log.Info("single sign-on is ready", "issuer", c.cfg.SSO.Issuer, "redirect_uri", c.ssoRedirectURL())
	} else if ctx.Err() == nil {
		c.log.Warn("cannot reach the identity provider; will retry at each login", "issuer", c.cfg.SSO.Issuer, "error", err)
	}
}

// ssoRedirectURL comes from the configuration only, so that no caller can direct an
// authorization code elsewhere.
func (c *Control) ssoRedirectURL() string { return c.browserURL() + api.SSOCallbackPath }

func (s session) LoginMethods(context.Context) (m api.LoginMethods, _ error) {
	if s.sso != nil {
		m.SSO = &api.SSOMethod{Issuer: s.cfg.SSO.Issuer, ConsoleURL: s.browserURL()}
	}
	return m, nil
}

// admitSSOCall counts every call against the limit, because each may cause a request to
// the identity provider.
func (s session) admitSSOCall(limiter *ratelimit.FailureLimiter) error {
	if s.sso == nil {
		return api.Problemf(api.CodeNotFound, "single sign-on is not configured; log in with a password, or start musterd with --oidc-issuer")
	}
	_, err := limiter.Reserve(s.now(), s.by.Source, false)
	return err
}

func (s session) StartSSOLogin(ctx context.Context, r api.StartSSORequest) (api.SSOLogin, error) {
	if err := s.admitSSOCall(s.ssoStartLimiter); err != nil {
		return api.SSOLogin{}, err
	}
	return s.sso.Start(ctx, r.Flow, s.ssoRedirectURL())
}

func (s session) FinishSSOLogin(ctx context.Context, r api.FinishSSORequest) (api.SSOResult, error) {
	if err := s.admitSSOCall(s.ssoFinishLimiter); err != nil {
		return api.SSOResult{}, err
	}
	id, err := s.sso.Finish(ctx, r)
	if slowDown := errors.Is(err, sso.ErrSlowDown); slowDown || errors.Is(err, sso.ErrPending) {
		return api.SSOResult{SlowDown: slowDown}, nil
	}
	if err != nil {
		return api.SSOResult{}, err
	}
	if id.Role == "" {
		s.log.Warn("refused a login: none of the groups has a role", "username", fmt.Sprintf("%.64s", id.Username), "subject", id.Subject, "groups", fmt.Sprintf("%.1000s", fmt.Sprint(id.Groups)))
	}
	t, err := s.store.LoginSSO(ctx, s.now(), s.by.Source, auth.SSOUser{Issuer: id.Issuer, Subject: id.Subject, Username: id.Username, Role: id.Role})
	if err != nil {
		return api.SSOResult{}, err
	}
	return api.SSOResult{Token: &t}, nil
}
