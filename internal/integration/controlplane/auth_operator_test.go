package controlplane_test

import (
	"strings"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/store"
)

func TestChangeAndRemoveOperator(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		const old, fresh = "correct horse battery", "another horse battery"
		Must[bool](t)(s.Auth.CreateFirstOperator(ctx, StartTime, "ada", old))
		login := func(name, password string) (string, error) {
			tok, err := s.Auth.LoginWithPassword(ctx, StartTime, "", api.Login{Name: name, Password: password})
			return tok.Token, err
		}
		last := func(err error) {
			t.Helper()
			WantCode(t, err, api.CodeConflict)
			if !strings.Contains(err.Error(), "there is no other admin") {
				t.Error(err)
			}
		}
		last(ErrorOf(s.Auth.As(Ada).RemoveOperator(ctx, "ada", api.RemoveOperatorRequest{})))
		_, err := s.Auth.As(Ada).ChangeOperator(ctx, "ada", api.OperatorChange{Role: api.Viewer})
		last(err)

		Must[api.Operator](t)(s.At(StartTime, Ada).CreateOperator(ctx, api.CreateOperatorRequest{Name: "vic", Role: api.Viewer, Password: old}))
		tok := Must[string](t)(login("vic", old))
		if o := Must[api.Operator](t)(s.Auth.As(Ada).ChangeOperator(ctx, "vic", api.OperatorChange{Role: api.Admin})); o.Role != api.Admin {
			t.Errorf("changed: %+v", o)
		}
		if c := Must[api.Caller](t)(s.CallerOf(ctx, StartTime, tok, "")); c.Role != api.Admin {
			t.Errorf("an existing token still has the old role: %+v", c)
		}
		Must[api.Operator](t)(s.Auth.As(Ada).ChangeOperator(ctx, "ada", api.OperatorChange{Role: api.Viewer})) // allowed now that there is another admin
		Must[api.Operator](t)(s.Auth.As(Ada).ChangeOperator(ctx, "vic", api.OperatorChange{Password: fresh}))
		_, err = s.CallerOf(ctx, StartTime, tok, "")
		WantCode(t, err, api.CodeUnauthenticated)
		_, err = login("vic", old)
		WantCode(t, err, api.CodeUnauthenticated)

		vic := api.Caller{Operator: "vic", Role: api.Admin}
		tok = Must[string](t)(login("vic", fresh))
		WantCode(t, s.Auth.ReplacePassword(ctx, StartTime, vic, api.PasswordChange{Old: old, New: old}), api.CodeForbidden)
		WantCode(t, s.Auth.ReplacePassword(ctx, StartTime, vic, api.PasswordChange{Old: fresh, New: "short"}), api.CodeInvalid)
		Must[api.Caller](t)(s.CallerOf(ctx, StartTime, tok, ""))
		if err := s.Auth.ReplacePassword(ctx, StartTime, vic, api.PasswordChange{Old: fresh, New: old}); err != nil {
			t.Fatal(err)
		}
		_, err = s.CallerOf(ctx, StartTime, tok, "")
		WantCode(t, err, api.CodeUnauthenticated)
		last(ErrorOf(s.Auth.As(Ada).RemoveOperator(ctx, "vic", api.RemoveOperatorRequest{})))
		tok = Must[string](t)(login("ada", old))
		if _, err := s.Auth.As(vic).RemoveOperator(ctx, "ada", api.RemoveOperatorRequest{}); err != nil {
			t.Fatal(err)
		}
		WantCode(t, ErrorOf(s.Auth.As(vic).RemoveOperator(ctx, "ada", api.RemoveOperatorRequest{})), api.CodeNotFound)
		_, err = s.CallerOf(ctx, StartTime, tok, "")
		WantCode(t, err, api.CodeUnauthenticated)
		_, err = s.Auth.As(vic).ChangeOperator(ctx, "ada", api.OperatorChange{Role: api.Admin})
		WantCode(t, err, api.CodeNotFound)
		_, err = s.Auth.As(vic).ChangeOperator(ctx, "vic", api.OperatorChange{})
		WantCode(t, err, api.CodeInvalid)
		CheckStore(t, s)
	})
}

func TestOperators(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		for i := range 2 {
			created := Must[bool](t)(s.Auth.CreateFirstOperator(ctx, StartTime, "ada", "correct horse battery"))
			if created != (i == 0) {
				t.Fatalf("first operator, call %d: created %v", i+1, created)
			}
		}
		_, err := s.Auth.LoginWithPassword(ctx, StartTime, "", api.Login{Name: "ada", Password: "wrong horse battery"})
		WantCode(t, err, api.CodeUnauthenticated)
		_, err = s.Auth.LoginWithPassword(ctx, StartTime, "", api.Login{Name: "eve", Password: "correct horse battery"})
		WantCode(t, err, api.CodeUnauthenticated)
		tok := Must[api.Token](t)(s.Auth.LoginWithPassword(ctx, StartTime, "192.0.2.9", api.Login{Name: "ada", Password: "correct horse battery"}))
		want := Ada
		want.TokenID, _ = store.ParseSecretID(api.TokenPrefix, tok.Token)
		if c := Must[api.Caller](t)(s.CallerOf(ctx, StartTime, tok.Token, "192.0.2.9")); c != want {
			t.Fatalf("the token authenticates as %#v", c)
		}
		_, err = s.CallerOf(ctx, tok.ExpiresAt, tok.Token, "")
		WantCode(t, err, api.CodeUnauthenticated)

		Must[api.Operator](t)(s.At(StartTime, Ada).CreateOperator(ctx, api.CreateOperatorRequest{Name: "vic", Role: api.Viewer, Password: "only looking here"}))
		_, err = s.At(StartTime, Ada).CreateOperator(ctx, api.CreateOperatorRequest{Name: "vic", Role: api.Admin, Password: "only looking here"})
		WantCode(t, err, api.CodeConflict)
		if os := Must[[]api.Operator](t)(s.Auth.Operators(ctx)); len(os) != 2 || os[1].Role != api.Viewer || !os[0].LastLogin.Equal(StartTime) {
			t.Fatalf("operators: %+v", os)
		}
		CheckStore(t, s)
	})
}

func TestResetPassword(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		Must[api.Operator](t)(s.At(StartTime, Ada).CreateOperator(ctx, api.CreateOperatorRequest{Name: "vic", Role: api.Viewer, Password: "the first password"}))
		old := Must[api.Token](t)(s.Auth.LoginWithPassword(ctx, StartTime, "192.0.2.1", api.Login{Name: "vic", Password: "the first password"}))
		if err := s.Auth.ResetPassword(ctx, StartTime, Ada, "vic", "the second password"); err != nil {
			t.Fatal(err)
		}
		_, err := s.CallerOf(ctx, StartTime, old.Token, "")
		WantCode(t, err, api.CodeUnauthenticated)
		_, err = s.Auth.LoginWithPassword(ctx, StartTime, "", api.Login{Name: "vic", Password: "the first password"})
		WantCode(t, err, api.CodeUnauthenticated)
		tok := Must[api.Token](t)(s.Auth.LoginWithPassword(ctx, StartTime, "", api.Login{Name: "vic", Password: "the second password"}))
		if tok.Role != api.Viewer {
			t.Errorf("role %s", tok.Role)
		}
		WantCode(t, s.Auth.ResetPassword(ctx, StartTime, Ada, "nobody", "the second password"), api.CodeNotFound)
		WantCode(t, s.Auth.ResetPassword(ctx, StartTime, Ada, "vic", "short"), api.CodeInvalid)
		CheckStore(t, s)
	})
}
