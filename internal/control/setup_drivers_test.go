package control_test

import (
	"bytes"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
)

// TestMissingDriversAreReported checks that a controller without a driver shows in the
// inventory, in the setup plan, and in the refusal of a machine that seems to have no disks.
func TestMissingDriversAreReported(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	ctx := p.Context()
	p.addBootImage()
	const want = "storage controller 1000:00a5 at 0000:3b:00.0 has no driver, so its disks are not listed"
	isWanted := func(s string) bool { return strings.Contains(s, want) }
	for n, hasDisks := range []bool{true, false} {
		m := p.newBareMachine(n + 1)
		if !hasDisks {
			m.disks = []api.Disk{}
		}
		m.reportSighting()
		a := m.announcement()
		a.Sysinfo = bytes.Replace(a.Sysinfo, []byte(`"Muster":{`),
			[]byte(`"Muster":{"revisions":{"without_driver":[{"kind":"storage","address":"0000:3b:00.0","part":"1000:00a5"}]},`), 1)
		_, err := p.enroll.Announce(ctx, a)
		p.ok(err)
		p.ok(m.survey())
		c, err := p.admin.NodeInventory(ctx, m.uuid, 0)
		p.ok(err)
		if c.Source != api.SourceSurvey || !slices.ContainsFunc(c.Warnings, isWanted) {
			t.Errorf("inventory from %s warns %q", c.Source, c.Warnings)
		}
		plan, err := p.admin.PlanSetup(ctx, m.uuid, api.SetupRequest{})
		if hasDisks && !slices.ContainsFunc(plan.Warnings, isWanted) || !hasDisks && (err == nil || !isWanted(err.Error())) {
			t.Errorf("with %d disks, the plan warns %q: %v", len(m.disks), plan.Warnings, err)
		}
	}
}
