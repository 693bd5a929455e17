package console_test

import (
	"context"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/testbed"
)

// unansweredPermit gives no answer to the machines that ask for one kind of permit.
type unansweredPermit struct {
	api.BooterService
	permit api.SetupPermit
}

func (s unansweredPermit) PermitSetup(ctx context.Context, uuid string, r api.SetupPermitRequest) error {
	if r.Permit == s.permit {
		return api.Problemf(api.CodeUnavailable, "no answer")
	}
	return s.BooterService.PermitSetup(ctx, uuid, r)
}

func TestCancelSetupSaysWhenItIsTooLate(t *testing.T) {
	t.Parallel()
	intercept := func(s api.BooterService) api.BooterService { return unansweredPermit{s, api.PermitReboot} }
	f := startFleet(t, 123, dev.Config{Machines: 1, Intercept: intercept})
	v := f.signIn(f.URL(), "alice", api.Admin)
	m := f.waitForStatus("SIM00001", api.StatusAwaitingApproval)
	approve := "/actions/approve-setup?id=" + m.ID
	if r := v.post(approve, v.get(approve).form("confirm", "SIM00001")); !r.succeeded() {
		t.Fatal(textOf(r.root))
	}
	testbed.WaitFor(t, "the setup tab to show the wait", func() bool {
		return strings.Contains(textOf(v.get("/machines/"+m.ID+"/setup").root), "Waiting for permission to reboot")
	})

	const want = "their contents may be lost"
	cancel := "/actions/cancel-setup?id=" + m.ID
	dialog := v.get(cancel)
	if text := textOf(dialog.root); !strings.Contains(text, want) {
		t.Errorf("the dialog does not say %q:\n%s", want, text)
	}
	text := textOf(v.post(cancel, dialog.form()).root)
	if !strings.Contains(text, "Too late to save the disks") || !strings.Contains(text, want) {
		t.Errorf("the result does not say that it is too late, and %q:\n%s", want, text)
	}
}
