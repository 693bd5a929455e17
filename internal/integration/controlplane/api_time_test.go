package controlplane_test

import (
	"net/url"
	"testing"

	. "muster.internal/internal/control/controltest"
)

// Go parses these times but cannot write them, so storing one would be an internal error.
func TestUnencodableTimesAreRefused(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	login, err := p.Anonymous.Login(t.Context(), p.FirstLogin)
	p.OK(err)
	for _, at := range []string{"2026-01-01T00:00:00+24:00", "9999-12-31T23:59:59-01:00", "0000-01-01T00:00:00+01:00"} {
		status, problem := p.RawRequest("POST", "/v1/booter/traces", p.BooterKey(), `{"booter": "b1", "traces": [{"booter": "b1", "mac": "52:54:00:00:00:01", "at": "`+at+`", "steps": []}]}`)
		if status != 400 || len(problem.Errors) != 1 || problem.Errors[0].Field != "traces[0].at" {
			t.Errorf("%s in a body: %d %+v", at, status, problem)
		}
		status, problem = p.RawRequest("GET", "/v1/nodes/n/logs?since="+url.QueryEscape(at), login.Token, "")
		if status != 400 || len(problem.Errors) != 1 || problem.Errors[0].Field != "since" {
			t.Errorf("%s in a query: %d %+v", at, status, problem)
		}
	}
}
