package approval

import (
	"fmt"
	"testing"

	"muster.internal/api"
)

func TestMachinesWithOtherRequirementsFormTheirOwnGroup(t *testing.T) {
	var entries []Entry
	for i := range 3 {
		p := api.SetupPlan{Install: new(api.ImageInstall), Requirements: api.NewRequirements()}
		p.Requirements.Get(api.RequireNetwork).Checked()
		if i == 2 {
			p.Requirements.Get(api.RequireNetwork).AddFault("no address")
		}
		entries = append(entries, newEntry(api.MachineView{}, api.SetupRequest{}, p))
	}
	groups := group(entries)
	const want = "[{requirements met none} {requirements not met network}] [network: not met: no address]"
	if got := fmt.Sprint(groups[len(groups)-1].Facts, groups[len(groups)-1].Warnings); got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
