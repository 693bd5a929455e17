package cli

import (
	"context"
	"fmt"
	"time"

	"muster.internal/api"
)

// slowDownStep is the increase of the polling interval that RFC 8628 prescribes.
const slowDownStep = 5 * time.Second

// loginWithSSO runs the device flow. It talks only to the control plane, which holds
// the client secret and ends the wait when the login expires.
func (a *app) loginWithSSO(ctx context.Context, f api.SSOService) (api.Token, error) {
	login, err := f.StartSSOLogin(ctx, api.StartSSORequest{Flow: api.SSODeviceFlow})
	if err != nil {
		return api.Token{}, err
	}
	fmt.Fprintf(a.stderr, "Open this page in a browser, and enter or confirm the code %s:\n\n  %s\n\nWaiting for approval...\n", sanitize(login.UserCode), sanitize(login.URL))
	interval := time.Duration(max(login.Interval, 1)) * time.Second
	for failures := 0; ; {
		select {
		case <-ctx.Done():
			return api.Token{}, ctx.Err()
		case <-time.After(interval):
		}
		result, err := f.FinishSSOLogin(ctx, api.FinishSSORequest{Handle: login.Handle})
		switch {
		case result.Token != nil:
			return *result.Token, nil
		case result.SlowDown, api.IsCode(err, api.CodeTooMany):
			interval += slowDownStep
		case err == nil:
			failures = 0
		case exitCode(err) == exitUnreachable && failures < maxSSOPollRetries:
			failures++
		case api.IsCode(err, api.CodeUnauthenticated):
			return api.Token{}, withHint(err, "muster login --sso")
		default:
			return api.Token{}, err
		}
	}
}

// maxSSOPollRetries lets a login outlast a restart of the control plane or the provider.
const maxSSOPollRetries = 3

// loginArguments returns the arguments with which an operator logs in again.
func loginArguments(operator string) string {
	if api.IsSSOOperator(operator) {
		return "--sso"
	}
	return "--name " + operator
}
