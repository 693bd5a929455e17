package console_test

import (
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/testbed"
)

func TestReinstall(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 237, dev.Config{Machines: 1})
	v, ctx, m := f.signIn(f.URL(), "ada", api.Admin), t.Context(), f.setUp(1)
	labels := api.LabelChange{Set: map[string]string{"rack": "r1", "zone": "dmz"}}
	check(t, errorOf(f.admin.ChangeMachines(ctx, api.MachineChange{IDs: []string{m.NodeID}, Labels: labels, Note: new("on loan")})))
	awaitText := func(path, want string) {
		t.Helper()
		testbed.WaitFor(t, want+" in "+path, func() bool { return strings.Contains(textOf(v.get(path).root), want) })
	}
	awaitText("/machines?search=reinstall", "use a factory reset")

	reset := "/actions/factory-reset?id=" + m.ID
	awaitText(reset, "the labels rack=r1 zone=dmz; its note")
	awaitText(reset, "through its agent")
	if r := v.post(reset, v.get(reset).form("confirm", m.Serial, "restart", "on")); !r.succeeded() {
		t.Fatal(textOf(r.root))
	}
	testbed.WaitForSuccess(t, "the survey after the restart", func() error {
		return errorOf(f.admin.PlanSetup(ctx, m.ServerUUID, api.SetupRequest{Rebuild: true}))
	})
	approve := "/actions/approve-setup?id=" + m.ID
	awaitText(approve, `to reinstall it, tick "Replace this machine's existing pool`)
	shown := textOf(v.post(approve, v.get(approve).form("rebuild", "on", "drop_labels", "zone")).root)
	if !strings.Contains(shown, "rack=r1") || !strings.Contains(shown, "on loan") || strings.Contains(shown, "zone=dmz") {
		t.Errorf("the plan should offer the rack and the note:\n%s", shown)
	}
}
