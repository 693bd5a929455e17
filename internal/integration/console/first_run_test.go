package console_test

import (
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/testbed"
)

// TestFirstMachine follows a site from its first visit to the removal of its only machine.
func TestFirstMachine(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 197, dev.Config{Machines: 1})
	v := f.signIn(f.URL(), "alice", api.Admin)
	m := f.waitForStatus("SIM00001", api.StatusAwaitingApproval)
	wantText := func(r response, texts ...string) {
		t.Helper()
		for _, text := range texts {
			if got := textOf(r.root); !strings.Contains(got, text) {
				t.Errorf("%s lacks %q:\n%s", r.Request.URL, text, got)
			}
		}
	}
	preview := func(path string, fields ...string) response {
		return v.post(path, v.get(path).form(append(fields, "preview", "true")...))
	}

	t.Log("the overview names the next step")
	policy, err := f.admin.BootPolicy(t.Context())
	check(t, err)
	policy.Seq = 0
	incomplete := policy
	incomplete.EnrollmentImage = nil
	check(t, errorOf(f.admin.SetBootPolicy(t.Context(), incomplete)))
	wantText(v.get("/"), "muster init INTERFACE", "Next: add an enrollment image", "Choose the image", "Add the boot network: done")
	check(t, errorOf(f.admin.SetBootPolicy(t.Context(), policy)))
	testbed.WaitFor(t, "the booter to report", func() bool { return strings.Contains(v.get("/").body, "Next: approve it") })
	if strings.Contains(f.signIn(f.URL(), "dave", api.Viewer).get("/").body, "Get started") {
		t.Error("a viewer is told what to do")
	}
	plan, err := f.admin.PlanSetup(t.Context(), m.ServerUUID, api.SetupRequest{})
	check(t, err)
	check(t, errorOf(f.admin.ApproveSetup(t.Context(), m.ServerUUID, api.SetupApproval{Plan: plan.Digest, Confirm: m.Serial})))
	m = f.waitForStatus("SIM00001", api.StatusInService)
	// After a slow build of the fleet's snapshot, the overview lags behind a machine's own page.
	testbed.WaitFor(t, "the overview to show the node", func() bool { return strings.Contains(textOf(v.get("/").root), "Next: configure it") })

	t.Log("input is checked before it is submitted")
	if r := v.get("/actions/module-add-shipped"); r.form().Get("name") != "" || strings.Contains(r.body, "notice danger") {
		t.Errorf("the dialog opens with a choice or an error:\n%s", textOf(r.root))
	}
	const add, definition = "/actions/module-add", "module: web\nplace: {replicas: 1}\nresources:\n- service: {name: web}\n"
	if got := textOf(preview(add, "definition", definition+"colour: red").element("help-definition")); !strings.Contains(got, "colour") {
		t.Errorf("an unknown field yields %q", got)
	}
	wantText(preview("/actions/operator-create", "selector", "team=stroage"), "node matches team=stroage")
	label := "/actions/node-label?id=" + m.ID
	for _, c := range []struct {
		labels, typing string
		invalid        bool
	}{{"rack", "labels", false}, {"rack", "", true}, {"", "", false}, {"b@d=1", "", true}} {
		r := preview(label, "labels", c.labels, "typing", c.typing)
		if got := strings.Contains(r.body, "aria-invalid") || textOf(r.element("dialog-error")) != ""; got != c.invalid {
			t.Errorf("%+v:\n%s", c, textOf(r.root))
		}
	}
	if r := v.post(add, preview(add, "definition", definition).form()); !r.succeeded() {
		t.Fatal(textOf(r.root))
	}
	testbed.WaitFor(t, "the advice to end", func() bool { return !strings.Contains(v.get("/").body, "Get started") })

	images := textOf(v.get("/actions/node-reboot?id=" + m.ID).element("field-image"))
	if !strings.Contains(images, m.Image) || strings.Contains(images, "smartos") || strings.Contains(images, "cloud") {
		t.Errorf("a reboot offers the images %s", images)
	}

	t.Log("pages accept names")
	var placements []api.PlacementRecord
	testbed.WaitFor(t, "a placement", func() bool {
		placements, _ = api.All(t.Context(), f.admin.Placements, api.PlacementFilter{})
		return len(placements) > 0
	})
	wantText(v.get("/placements/"+placements[0].Name+"/logs"), "Version 1 of web")
	wantText(v.get("/disks/SIM00001-1"), "/dev/")
	wantText(v.get("/images/"+m.Image), "1 of 1 machine")

	t.Log("a search finds a note, and the export has the chosen columns")
	check(t, errorOf(f.admin.ChangeMachines(t.Context(), api.MachineChange{IDs: []string{m.NodeID}, Note: new("=borrowed")})))
	if got, want := v.get("/machines.csv?search=borrowed+SIM00001-1&columns=note").body, "name,serial,note\n"+m.Name+",SIM00001,'=borrowed\n"; got != want {
		t.Errorf("the export is %q, want %q", got, want)
	}
	testbed.WaitFor(t, "the node's OS and load", func() bool {
		m, _ := f.admin.MachineView(t.Context(), m.ID)
		return m.OS != "" && m.Load != nil
	})

	t.Log("the removal dialog only leads to other dialogs")
	ask := v.get("/actions/machine-removal?id=" + m.ID)
	var offered []string
	for n := range ask.root.Descendants() {
		if link, ok := attribute(n, "data-dialog"); ok {
			path, _, _ := strings.Cut(link, "?")
			offered = append(offered, strings.TrimPrefix(path, "/actions/"))
			if next := v.get(link); next.element("dialog-back") == nil || next.form().Has("erase") {
				t.Errorf("%s has no way back, or erases by default", link)
			}
		}
	}
	want := []string{"node-remove", "node-retire", "node-expunge", "factory-reset", "registration-disable"}
	if !slices.Equal(offered, want) || ask.element("dialog-submit") != nil {
		t.Errorf("it offers %v, want %v and nothing to submit", offered, want)
	}
	for action, button := range map[string]string{"node-remove": "Remove the machine and erase 2 disks", "node-expunge": "Expunge the machine and erase 2 disks"} {
		path := "/actions/" + action + "?id=" + m.ID
		if got := textOf(preview(path, "erase", "on").element("dialog-submit")); got != button {
			t.Errorf("the button says %q, want %q", got, button)
		}
		// The disks were not shown, so they cannot be approved.
		wantText(v.post(path, v.get(path).form("erase", "on", "reason", "test", "confirm", "SIM00001")), "no longer those that you saw")
	}
}
