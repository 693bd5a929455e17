package fleet

import (
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/store"
)

func TestChangeAndRemoveOperator(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		const old, fresh = "correct horse battery", "another horse battery"
		must[bool](t)(s.Auth.CreateFirstOperator(ctx, startTime, "ada", old))
		login := func(name, password string) (string, error) {
			tok, err := s.Auth.LoginWithPassword(ctx, startTime, "", api.Login{Name: name, Password: password})
			return tok.Token, err
		}
		last := func(err error) {
			t.Helper()
			wantCode(t, err, api.CodeConflict)
			if !strings.Contains(err.Error(), "there is no other admin") {
				t.Error(err)
			}
		}
		last(s.Auth.DeleteOperator(ctx, startTime, ada, "ada"))
		_, err := s.Auth.UpdateOperator(ctx, startTime, ada, "ada", api.OperatorChange{Role: api.Viewer})
		last(err)

		must[api.Operator](t)(s.At(startTime, ada).CreateOperator(ctx, api.CreateOperatorRequest{Name: "vic", Role: api.Viewer, Password: old}))
		tok := must[string](t)(login("vic", old))
		if o := must[api.Operator](t)(s.Auth.UpdateOperator(ctx, startTime, ada, "vic", api.OperatorChange{Role: api.Admin})); o.Role != api.Admin {
			t.Errorf("changed: %+v", o)
		}
		if c := must[api.Caller](t)(s.Auth.VerifySecret(ctx, startTime, tok, "")); c.Role != api.Admin {
			t.Errorf("an existing token still has the old role: %+v", c)
		}
		must[api.Operator](t)(s.Auth.UpdateOperator(ctx, startTime, ada, "ada", api.OperatorChange{Role: api.Viewer})) // allowed now that there is another admin
		must[api.Operator](t)(s.Auth.UpdateOperator(ctx, startTime, ada, "vic", api.OperatorChange{Password: fresh}))
		_, err = s.Auth.VerifySecret(ctx, startTime, tok, "")
		wantCode(t, err, api.CodeUnauthenticated)
		_, err = login("vic", old)
		wantCode(t, err, api.CodeUnauthenticated)

		vic := api.Caller{Operator: "vic", Role: api.Admin}
		tok = must[string](t)(login("vic", fresh))
		wantCode(t, s.Auth.ReplacePassword(ctx, startTime, vic, api.PasswordChange{Old: old, New: old}), api.CodeForbidden)
		wantCode(t, s.Auth.ReplacePassword(ctx, startTime, vic, api.PasswordChange{Old: fresh, New: "short"}), api.CodeInvalid)
		must[api.Caller](t)(s.Auth.VerifySecret(ctx, startTime, tok, ""))
		if err := s.Auth.ReplacePassword(ctx, startTime, vic, api.PasswordChange{Old: fresh, New: old}); err != nil {
			t.Fatal(err)
		}
		_, err = s.Auth.VerifySecret(ctx, startTime, tok, "")
		wantCode(t, err, api.CodeUnauthenticated)
		last(s.Auth.DeleteOperator(ctx, startTime, ada, "vic"))
		tok = must[string](t)(login("ada", old))
		if err := s.Auth.DeleteOperator(ctx, startTime, vic, "ada"); err != nil {
			t.Fatal(err)
		}
		wantCode(t, s.Auth.DeleteOperator(ctx, startTime, vic, "ada"), api.CodeNotFound)
		_, err = s.Auth.VerifySecret(ctx, startTime, tok, "")
		wantCode(t, err, api.CodeUnauthenticated)
		_, err = s.Auth.UpdateOperator(ctx, startTime, vic, "ada", api.OperatorChange{Role: api.Admin})
		wantCode(t, err, api.CodeNotFound)
		_, err = s.Auth.UpdateOperator(ctx, startTime, vic, "vic", api.OperatorChange{})
		wantCode(t, err, api.CodeInvalid)
		checkStore(t, s)
	})
}

func TestOperators(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		for i := range 2 {
			created := must[bool](t)(s.Auth.CreateFirstOperator(ctx, startTime, "ada", "correct horse battery"))
			if created != (i == 0) {
				t.Fatalf("first operator, call %d: created %v", i+1, created)
			}
		}
		_, err := s.Auth.LoginWithPassword(ctx, startTime, "", api.Login{Name: "ada", Password: "wrong horse battery"})
		wantCode(t, err, api.CodeUnauthenticated)
		_, err = s.Auth.LoginWithPassword(ctx, startTime, "", api.Login{Name: "eve", Password: "correct horse battery"})
		wantCode(t, err, api.CodeUnauthenticated)
		tok := must[api.Token](t)(s.Auth.LoginWithPassword(ctx, startTime, "192.0.2.9", api.Login{Name: "ada", Password: "correct horse battery"}))
		want := ada
		want.TokenID, _ = store.ParseSecretID(store.TokenPrefix, tok.Token)
		if c := must[api.Caller](t)(s.Auth.VerifySecret(ctx, startTime, tok.Token, "192.0.2.9")); c != want {
			t.Fatalf("the token authenticates as %#v", c)
		}
		_, err = s.Auth.VerifySecret(ctx, tok.ExpiresAt, tok.Token, "")
		wantCode(t, err, api.CodeUnauthenticated)

		must[api.Operator](t)(s.At(startTime, ada).CreateOperator(ctx, api.CreateOperatorRequest{Name: "vic", Role: api.Viewer, Password: "only looking here"}))
		_, err = s.At(startTime, ada).CreateOperator(ctx, api.CreateOperatorRequest{Name: "vic", Role: api.Admin, Password: "only looking here"})
		wantCode(t, err, api.CodeConflict)
		if os := must[[]api.Operator](t)(s.Auth.Operators(ctx)); len(os) != 2 || os[1].Role != api.Viewer || !os[0].LastLogin.Equal(startTime) {
			t.Fatalf("operators: %+v", os)
		}
		checkStore(t, s)
	})
}

func TestResetPassword(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		must[api.Operator](t)(s.At(startTime, ada).CreateOperator(ctx, api.CreateOperatorRequest{Name: "vic", Role: api.Viewer, Password: "the first password"}))
		old := must[api.Token](t)(s.Auth.LoginWithPassword(ctx, startTime, "192.0.2.1", api.Login{Name: "vic", Password: "the first password"}))
		if err := s.Auth.ResetPassword(ctx, startTime, ada, "vic", "the second password"); err != nil {
			t.Fatal(err)
		}
		_, err := s.Auth.VerifySecret(ctx, startTime, old.Token, "")
		wantCode(t, err, api.CodeUnauthenticated)
		_, err = s.Auth.LoginWithPassword(ctx, startTime, "", api.Login{Name: "vic", Password: "the first password"})
		wantCode(t, err, api.CodeUnauthenticated)
		tok := must[api.Token](t)(s.Auth.LoginWithPassword(ctx, startTime, "", api.Login{Name: "vic", Password: "the second password"}))
		if tok.Role != api.Viewer {
			t.Errorf("role %s", tok.Role)
		}
		wantCode(t, s.Auth.ResetPassword(ctx, startTime, ada, "nobody", "the second password"), api.CodeNotFound)
		wantCode(t, s.Auth.ResetPassword(ctx, startTime, ada, "vic", "short"), api.CodeInvalid)
		checkStore(t, s)
	})
}
