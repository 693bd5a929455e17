package api_test

import (
	"errors"
	"fmt"
	"testing"

	"muster.internal/api"
)

func TestProblems(t *testing.T) {
	conflict := api.Problemf(api.CodeConflict, "cannot delete %s: it is approved", "M")
	conflict.State, conflict.Allowed = "approved", []string{"disable", "factory-reset"}
	for _, c := range []struct {
		p      *api.Problem
		status int
		want   string
	}{
		{api.Problemf(api.CodeNotFound, "no machine has the UUID %s", "u"), 404, "no machine has the UUID u"},
		{api.Invalid("mac", "%q is not a MAC address", "x"), 400, `the request is not valid; mac: "x" is not a MAC address`},
		{conflict, 409, "cannot delete M: it is approved (allowed now: disable, factory-reset)"},
		{&api.Problem{Title: "too large"}, 0, "too large"},
	} {
		if c.p.Status != c.status || c.p.Error() != c.want {
			t.Errorf("%d %q, want %d %q", c.p.Status, c.p.Error(), c.status, c.want)
		}
	}
	for _, code := range []api.Code{api.CodeInvalid, api.CodeUnauthenticated, api.CodeForbidden, api.CodeNotFound, api.CodeNotAllowed,
		api.CodeConflict, api.CodeTooLarge, api.CodeTooMany, api.CodeInternal, api.CodeUnavailable} {
		p := api.Problemf(code, "x")
		if p.Status < 400 || p.Title == "" || !api.IsCode(fmt.Errorf("deeper: %w", p), code) {
			t.Errorf("%s: %+v", code, p)
		}
	}
	if api.IsCode(errors.New("x"), api.CodeInternal) || api.IsCode(nil, api.CodeInternal) {
		t.Error("IsCode matched an error that is not a Problem")
	}
}

func TestPlanMembers(t *testing.T) {
	d := func(path string) api.Disk { return api.Disk{Path: path} }
	p := api.SetupPlan{
		VDevs:  []api.VDev{{Type: "mirror", Disks: []api.Disk{d("a"), d("b")}}, {Disks: []api.Disk{d("c")}}},
		Spares: []api.Disk{d("d")}, Logs: []api.Disk{d("e")}, Cache: []api.Disk{d("f")},
		Unused: []api.UnusedDisk{{Disk: d("g")}},
	}
	var got string
	for _, m := range p.Members() {
		got += m.Path
	}
	if got != "abcdef" {
		t.Errorf("members %q, want exactly the disks that are written to", got)
	}
}
