package authcmd

import (
	"context"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/display"
)

// slowDownStep is the increase of the polling interval that RFC 8628 prescribes.
const slowDownStep = 5 * time.Second

// loginWithSSO runs the device flow. It talks only to the control plane, which holds
// the client secret and ends the wait when the login expires.
func loginWithSSO(ctx context.Context, a *cmdutil.App, f api.SSOService) (api.Token, error) {
	login, err := f.StartSSOLogin(ctx, api.StartSSORequest{Flow: api.SSODeviceFlow})
	if err != nil {
		return api.Token{}, err
	}
	fmt.Fprintf(a.Stderr, "Open this page in a browser, and enter or confirm the code %s:\n\n  %s\n\nWaiting for approval...\n", display.Clean(login.UserCode), display.Clean(login.URL))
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
		case cmdutil.ExitCode(err) == cmdutil.ExitUnreachable && failures < maxSSOPollRetries:
			failures++
		case api.IsCode(err, api.CodeUnauthenticated):
			return api.Token{}, cmdutil.WithHint(err, "muster login --sso")
		default:
			return api.Token{}, err
		}
	}
}

// maxSSOPollRetries lets a login outlast a restart of the control plane or the provider.
const maxSSOPollRetries = 3
