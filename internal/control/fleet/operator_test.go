package fleet

import (
	"strings"
	"testing"

	"muster.internal/api"
)

func TestOperatorsChange(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		const old, fresh = "correct horse battery", "another horse battery"
		must[bool](t)(s.FirstOperator(ctx, start, "ada", old))
		login := func(name, password string) (string, error) {
			tok, err := s.Login(ctx, start, "", api.Login{Name: name, Password: password})
			return tok.Token, err
		}
		last := func(err error) {
			t.Helper()
			wantCode(t, err, api.CodeConflict)
			if !strings.Contains(err.Error(), "there is no other admin") {
				t.Error(err)
			}
		}
		last(s.RemoveOperator(ctx, start, ada, "ada"))
		_, err := s.ChangeOperator(ctx, start, ada, "ada", api.OperatorChange{Role: api.Viewer})
		last(err)

		must[api.Operator](t)(s.CreateOperator(ctx, start, ada, api.CreateOperatorRequest{Name: "vic", Role: api.Viewer, Password: old}))
		tok := must[string](t)(login("vic", old))
		if o := must[api.Operator](t)(s.ChangeOperator(ctx, start, ada, "vic", api.OperatorChange{Role: api.Admin})); o.Role != api.Admin {
			t.Errorf("changed: %+v", o)
		}
		if c := must[api.Caller](t)(s.Authenticate(ctx, start, tok, "")); c.Role != api.Admin {
			t.Errorf("an existing token still has the old role: %+v", c)
		}
		must[api.Operator](t)(s.ChangeOperator(ctx, start, ada, "ada", api.OperatorChange{Role: api.Viewer})) // allowed now that there is another admin
		must[api.Operator](t)(s.ChangeOperator(ctx, start, ada, "vic", api.OperatorChange{Password: fresh}))
		_, err = s.Authenticate(ctx, start, tok, "")
		wantCode(t, err, api.CodeUnauthenticated)
		_, err = login("vic", old)
		wantCode(t, err, api.CodeUnauthenticated)

		vic := api.Caller{Operator: "vic", Role: api.Admin}
		tok = must[string](t)(login("vic", fresh))
		wantCode(t, s.ChangePassword(ctx, start, vic, api.PasswordChange{Old: old, New: old}), api.CodeForbidden)
		wantCode(t, s.ChangePassword(ctx, start, vic, api.PasswordChange{Old: fresh, New: "short"}), api.CodeInvalid)
		must[api.Caller](t)(s.Authenticate(ctx, start, tok, ""))
		if err := s.ChangePassword(ctx, start, vic, api.PasswordChange{Old: fresh, New: old}); err != nil {
			t.Fatal(err)
		}
		_, err = s.Authenticate(ctx, start, tok, "")
		wantCode(t, err, api.CodeUnauthenticated)
		last(s.RemoveOperator(ctx, start, ada, "vic"))
		tok = must[string](t)(login("ada", old))
		if err := s.RemoveOperator(ctx, start, vic, "ada"); err != nil {
			t.Fatal(err)
		}
		wantCode(t, s.RemoveOperator(ctx, start, vic, "ada"), api.CodeNotFound)
		_, err = s.Authenticate(ctx, start, tok, "")
		wantCode(t, err, api.CodeUnauthenticated)
		_, err = s.ChangeOperator(ctx, start, vic, "ada", api.OperatorChange{Role: api.Admin})
		wantCode(t, err, api.CodeNotFound)
		_, err = s.ChangeOperator(ctx, start, vic, "vic", api.OperatorChange{})
		wantCode(t, err, api.CodeInvalid)
		healthy(t, s)
	})
}

func TestOperators(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		for i := range 2 {
			made := must[bool](t)(s.FirstOperator(ctx, start, "ada", "correct horse battery"))
			if made != (i == 0) {
				t.Fatalf("first operator, call %d: created %v", i+1, made)
			}
		}
		_, err := s.Login(ctx, start, "", api.Login{Name: "ada", Password: "wrong horse battery"})
		wantCode(t, err, api.CodeUnauthenticated)
		_, err = s.Login(ctx, start, "", api.Login{Name: "eve", Password: "correct horse battery"})
		wantCode(t, err, api.CodeUnauthenticated)
		tok := must[api.Token](t)(s.Login(ctx, start, "192.0.2.9", api.Login{Name: "ada", Password: "correct horse battery"}))
		if c := must[api.Caller](t)(s.Authenticate(ctx, start, tok.Token, "192.0.2.9")); c != ada {
			t.Fatalf("the token authenticates as %+v", c)
		}
		_, err = s.Authenticate(ctx, tok.ExpiresAt, tok.Token, "")
		wantCode(t, err, api.CodeUnauthenticated)

		must[api.Operator](t)(s.CreateOperator(ctx, start, ada, api.CreateOperatorRequest{Name: "vic", Role: api.Viewer, Password: "only looking here"}))
		_, err = s.CreateOperator(ctx, start, ada, api.CreateOperatorRequest{Name: "vic", Role: api.Admin, Password: "only looking here"})
		wantCode(t, err, api.CodeConflict)
		if os := must[[]api.Operator](t)(s.Operators(ctx)); len(os) != 2 || os[1].Role != api.Viewer || !os[0].LastLogin.Equal(start) {
			t.Fatalf("operators: %+v", os)
		}
		healthy(t, s)
	})
}

func TestResetPassword(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		must[api.Operator](t)(s.CreateOperator(ctx, start, ada, api.CreateOperatorRequest{Name: "vic", Role: api.Viewer, Password: "the first password"}))
		old := must[api.Token](t)(s.Login(ctx, start, "192.0.2.1", api.Login{Name: "vic", Password: "the first password"}))
		if err := s.ResetPassword(ctx, start, ada, "vic", "the second password"); err != nil {
			t.Fatal(err)
		}
		_, err := s.Authenticate(ctx, start, old.Token, "")
		wantCode(t, err, api.CodeUnauthenticated)
		_, err = s.Login(ctx, start, "", api.Login{Name: "vic", Password: "the first password"})
		wantCode(t, err, api.CodeUnauthenticated)
		tok := must[api.Token](t)(s.Login(ctx, start, "", api.Login{Name: "vic", Password: "the second password"}))
		if tok.Role != api.Viewer {
			t.Errorf("role %s", tok.Role)
		}
		wantCode(t, s.ResetPassword(ctx, start, ada, "nobody", "the second password"), api.CodeNotFound)
		wantCode(t, s.ResetPassword(ctx, start, ada, "vic", "short"), api.CodeInvalid)
		healthy(t, s)
	})
}
