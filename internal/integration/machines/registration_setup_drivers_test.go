package machines_test

import (
	"bytes"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
)

// TestMissingDriversAreReported checks that a controller without a driver shows in the
// inventory, in the setup plan, and in the refusal of a machine that seems to have no disks.
func TestMissingDriversAreReported(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	ctx := p.Context()
	p.AddBootImage()
	const want = "storage controller 1000:00a5 at 0000:3b:00.0 has no driver, so its disks are not listed"
	isWanted := func(s string) bool { return strings.Contains(s, want) }
	for n, hasDisks := range []bool{true, false} {
		m := p.NewBareMachine(n + 1)
		if !hasDisks {
			m.Disks = []api.Disk{}
		}
		m.ReportSighting()
		a := m.Announcement()
		a.Sysinfo = bytes.Replace(a.Sysinfo, []byte(`"Muster":{`),
			[]byte(`"Muster":{"revisions":{"without_driver":[{"kind":"storage","address":"0000:3b:00.0","part":"1000:00a5"}]},`), 1)
		_, err := p.Enroll.Announce(ctx, a)
		p.OK(err)
		p.OK(m.Survey())
		c, err := p.Admin.NodeInventory(ctx, m.UUID, 0)
		p.OK(err)
		if c.Source != api.SourceSurvey || !slices.ContainsFunc(c.Warnings, isWanted) {
			t.Errorf("inventory from %s warns %q", c.Source, c.Warnings)
		}
		plan, err := p.Admin.PlanSetup(ctx, m.UUID, api.SetupRequest{})
		if hasDisks && !slices.ContainsFunc(plan.Warnings, isWanted) || !hasDisks && (err == nil || !isWanted(err.Error())) {
			t.Errorf("with %d disks, the plan warns %q: %v", len(m.Disks), plan.Warnings, err)
		}
	}
}
