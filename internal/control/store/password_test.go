package store

import (
	"testing"

	"muster.internal/api"
)

func TestResetPassword(t *testing.T) {
	engines(t, func(t *testing.T, s *Store) {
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
