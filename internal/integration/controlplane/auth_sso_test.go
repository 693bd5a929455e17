package controlplane_test

import (
	"regexp"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/auth"
	. "muster.internal/internal/control/controltest"
)

func TestSSOOperators(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		const password = "correct horse battery"
		Must[bool](t)(s.Auth.CreateFirstOperator(ctx, StartTime, "ada", password))
		local := api.Caller{Operator: "ada", Role: api.Admin}
		for _, c := range []struct{ issuer, subject, username, want string }{
			{"https://a", "1", "ada", `sso:ada`},
			{"https://a", "1", "renamed", `sso:ada`},
			{"https://a", "2", "ada", `sso:ada~[0-9a-f]{10}`},
			{"https://b", "1", "ada", `sso:ada~[0-9a-f]{10}`},
			{"https://a", "3", "\u0430da ~/\x1b[0m", `sso:_da_0m`},
			{"https://a", "4", strings.Repeat("x", 300), `sso:x{49}`},
			{"https://a", "5", strings.Repeat("x", 301), `sso:x{49}~[0-9a-f]{10}`},
		} {
			tok := Must[api.Token](t)(s.Auth.LoginSSO(ctx, StartTime, "", auth.SSOUser{Issuer: c.issuer, Subject: c.subject, Username: c.username, Role: api.Admin}))
			if !regexp.MustCompile("^" + c.want + "$").MatchString(tok.Operator) {
				t.Errorf("%s of %s is %q, want %s", c.subject, c.issuer, tok.Operator, c.want)
			}
		}
		_, err := s.Auth.LoginSSO(ctx, StartTime, "", auth.SSOUser{Issuer: "https://a", Subject: "6", Username: "ada"})
		WantCode(t, err, api.CodeForbidden)
		if all := Must[[]api.Operator](t)(s.Auth.Operators(ctx)); len(all) != 7 {
			t.Errorf("got %d operators, want 1 with a password and 6 without: %+v", len(all), all)
		}

		// No password works, including that of the dummy hash, and none can be set.
		for _, guess := range []string{"", "nobody", password} {
			_, err = s.Auth.LoginWithPassword(ctx, StartTime, "", api.Login{Name: "sso:ada", Password: guess})
			WantCode(t, err, api.CodeUnauthenticated)
		}
		_, err = s.Auth.As(local).ChangeOperator(ctx, "sso:ada", api.OperatorChange{Password: password})
		WantCode(t, err, api.CodeConflict)
		WantCode(t, s.Auth.ResetPassword(ctx, StartTime, local, "sso:ada", password), api.CodeConflict)
		WantCode(t, s.Auth.ReplacePassword(ctx, StartTime, api.Caller{Operator: "sso:ada"}, api.PasswordChange{New: password}), api.CodeConflict)
		_, err = s.At(StartTime, local).CreateOperator(ctx, api.CreateOperatorRequest{Name: "sso:eve", Role: api.Admin, Password: password})
		WantCode(t, err, api.CodeInvalid)

		// The provider's admins do not replace the last admin with a password.
		WantCode(t, ErrorOf(s.Auth.As(local).RemoveOperator(ctx, "ada", api.RemoveOperatorRequest{})), api.CodeConflict)
		if _, err := s.Auth.As(local).RemoveOperator(ctx, "sso:ada", api.RemoveOperatorRequest{}); err != nil {
			t.Error(err)
		}
	})
}
