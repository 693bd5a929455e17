package controlplane_test

import (
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/sso"
	"muster.internal/internal/testbed"
)

// The tests against a real identity provider are in cmd/musterd.

func TestSSONotConfigured(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	if m, err := p.Anonymous.LoginMethods(t.Context()); err != nil || m.SSO != nil {
		t.Errorf("login methods: %+v, %v", m, err)
	}
	_, startErr := p.Anonymous.StartSSOLogin(t.Context(), api.StartSSORequest{Flow: api.SSODeviceFlow})
	_, finishErr := p.Anonymous.FinishSSOLogin(t.Context(), api.FinishSSORequest{})
	if !api.IsCode(startErr, api.CodeNotFound) || !api.IsCode(finishErr, api.CodeNotFound) {
		t.Errorf("start: %v; finish: %v", startErr, finishErr)
	}
}

func TestSSORateLimits(t *testing.T) {
	t.Parallel()
	now := time.Now()
	c, err := control.Open(t.Context(), control.Config{Dir: t.TempDir(), Now: func() time.Time { return now },
		SSO: sso.Config{Issuer: "https://" + testbed.Address(), ClientID: "muster", AdminGroups: []string{"ops"}}})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	for burst, call := range map[int]func(api.SSOService) error{
		30: func(s api.SSOService) error {
			_, err := s.StartSSOLogin(t.Context(), api.StartSSORequest{Flow: api.SSODeviceFlow})
			return err
		},
		60: func(s api.SSOService) error {
			_, err := s.FinishSSOLogin(t.Context(), api.FinishSSORequest{})
			return err
		},
	} {
		for i := range burst + 1 {
			if err := call(c.As(api.Caller{Source: "192.0.2.1"})); api.IsCode(err, api.CodeTooMany) != (i == burst) {
				t.Fatalf("call %d with a burst of %d: %v", i+1, burst, err)
			}
		}
		if err := call(c.As(api.Caller{Source: "192.0.2.2"})); api.IsCode(err, api.CodeTooMany) {
			t.Errorf("another address: %v", err)
		}
	}
}
