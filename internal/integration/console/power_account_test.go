package console_test

import (
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/testbed"
)

func TestApprovalDialogCanDeclineTheBMCAccount(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 146, dev.Config{Machines: 1, HostInterface: true})
	v, m := f.signIn(f.URL(), "alice", api.Admin), f.waitForStatus("SIM00001", api.StatusAwaitingApproval)
	approve := "/actions/approve-setup?id=" + m.ID
	testbed.WaitFor(t, "the plan to name the account", func() bool {
		return strings.Contains(textOf(v.get(approve).root), "creates an account at "+f.IPMI(1).Address().String())
	})
	// The choice changes the plan, so the dialog shows the new one instead of approving it.
	got := textOf(v.post(approve, v.get(approve).form("no_bmc_account", "on")).root)
	for _, want := range []string{"no account: it was declined", "--no-bmc-account"} {
		if !strings.Contains(got, want) {
			t.Errorf("the dialog lacks %q:\n%s", want, got)
		}
	}
}
