package console_test

import (
	"net/url"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/sim"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/testbed"
)

// setUp approves simulated machine n, and waits until it is a node that has reported its disks.
func (f *fleet) setUp(n int) api.MachineDetail {
	t, ctx := f.t, f.t.Context()
	m := f.waitForStatus(sim.Hardware(n).Serial, api.StatusAwaitingApproval)
	plan, err := f.admin.PlanSetup(ctx, m.ServerUUID, api.SetupRequest{})
	check(t, err)
	check(t, errorOf(f.admin.ApproveSetup(ctx, m.ServerUUID, api.SetupApproval{Plan: plan.Digest, Confirm: m.Serial})))
	m = f.waitForStatus(m.Serial, api.StatusInService)
	testbed.WaitFor(t, "the node's disks", func() bool { return errorOf(f.admin.PlanMachineErasure(ctx, m.NodeID, "")) == nil })
	return m
}

func TestRemoveAndForgetSeveral(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 233, dev.Config{Machines: 5})
	v, ctx := f.signIn(f.URL(), "ada", api.Admin), t.Context()
	one, two, disabled := f.setUp(1), f.setUp(2), f.setUp(4)
	waiting := api.StatusAwaitingApproval
	three, five := f.waitForStatus("SIM00003", waiting), f.waitForStatus("SIM00005", waiting)
	all := url.Values{"id": {one.ID, two.ID, three.ID, disabled.ID, five.ID}}.Encode()
	refused := func(path string, form url.Values, want string) {
		t.Helper()
		before := len(f.changesBy("ada"))
		if r := v.post(path, form); r.succeeded() || !strings.Contains(r.body, want) || len(f.changesBy("ada")) != before {
			t.Fatalf("want %q and no change:\n%s", want, textOf(r.root))
		}
	}

	var next []string
	question := v.get("/actions/machine-removal?" + all)
	for n := range question.root.Descendants() {
		if link, ok := attribute(n, "data-dialog"); ok {
			next = append(next, link)
		}
	}
	if len(next) != 2 || question.element("dialog-submit") != nil || !strings.Contains(question.body, "applies to 3 of them") {
		t.Fatalf("the question leads to %v:\n%s", next, textOf(question.root))
	}
	remove, forget := next[0], next[1]

	t.Log("the number confirms only the machines that were shown")
	shown := v.get(forget)
	refused(forget, shown.form("confirm", "5"), "not the number of machines")
	check(t, errorOf(f.admin.TransitionRegistration(ctx, disabled.ServerUUID, lifecycle.Disable)))
	check(t, f.admin.DeleteRegistration(ctx, five.ServerUUID, five.ServerUUID))
	serial := "confirm-" + disabled.ID
	refused(forget, shown.form("confirm", "2", serial, disabled.Serial), "no longer those that you saw")

	t.Log("a machine that still has a node needs its serial number")
	shown = v.get(forget)
	refused(forget, shown.form("confirm", "2"), "Type SIM00004")
	checkCommand(t, "registration-delete", equivalentCommand(shown))
	if r := v.post(forget, shown.form("confirm", "2", serial, disabled.Serial, "reason", "wrong rack")); !strings.Contains(r.body, "Deleted the registrations of 2 machines") {
		t.Fatal(textOf(r.root))
	}
	if n, err := f.admin.Node(ctx, disabled.NodeID); err != nil || n.State != api.NodeDecommissioned {
		t.Errorf("the forgotten node is %s: %v", n.State, err)
	}

	t.Log("erasing needs every serial number, and disks that were shown")
	serials := []string{"confirm", "2", "erase", "on", "confirm-" + one.ID, one.Serial, "confirm-" + two.ID, two.Serial}
	refused(remove, v.get(remove).form(serials...), "no longer those that you saw")
	shown = v.post(remove, v.get(remove).form("erase", "on", "preview", "true"))
	if got := textOf(shown.element("dialog-submit")); got != "Remove 2 machines and erase 7 disks" || !strings.Contains(shown.body, "SIM00002-5") {
		t.Errorf("the button says %q:\n%s", got, textOf(shown.root))
	}
	checkCommand(t, "node-remove", equivalentCommand(shown))
	refused(remove, shown.form(serials[:6]...), "Type SIM00002")
	refused(remove, shown.form(slices.Concat(serials[:7], []string{one.Serial})...), "Type SIM00002")
	if r := v.post(remove, shown.form(append(serials, "reason", "end of lease")...)); !strings.Contains(r.body, "Started to remove 2 machines") {
		t.Fatal(textOf(r.root))
	}
	for _, m := range []api.MachineDetail{one, two} {
		if n, err := f.admin.Node(ctx, m.NodeID); err != nil || n.Policy != api.PolicyGracefulRemove || n.Erasure == nil {
			t.Errorf("%s has the policy %s and the erasure %v: %v", m.Name, n.Policy, n.Erasure, err)
		} else if got := n.Erasure.Erasures[0].Reason; got != "end of lease" {
			t.Errorf("the certificates of %s will give the reason %q", m.Name, got)
		}
	}
}
