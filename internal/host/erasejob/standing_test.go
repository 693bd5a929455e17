package erasejob

import (
	"errors"
	"testing"

	"muster.internal/api"
)

func TestWhyEnroll(t *testing.T) {
	rejected, restart := api.Problemf(api.CodeUnauthenticated, "revoked"), api.Problemf(api.CodeUnauthenticated, "reset")
	restart.Type = api.TypeRestart
	for _, c := range []struct {
		name                 string
		answers              []error
		netbooted, installed string
	}{
		{"reset alone", []error{nil, rejected}, "", ""},
		{"reset with a restart", []error{nil, restart, errors.New("no route")}, EnrollRequested, EnrollRequested},
		{"enrolled again, and reset alone", []error{nil, restart, nil, rejected}, "", ""},
		{"started after the reset", []error{restart}, "", EnrollMissed},
	} {
		var s Standing
		for _, err := range c.answers {
			s.Note(err)
		}
		if s.WhyEnroll() != c.netbooted || s.WhyEnrollInstalled() != c.installed {
			t.Errorf("%s: got %q and %q, want %q and %q", c.name, s.WhyEnroll(), s.WhyEnrollInstalled(), c.netbooted, c.installed)
		}
	}
}
