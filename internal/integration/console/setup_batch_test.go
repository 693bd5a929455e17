package console_test

import (
	"fmt"
	"net/url"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/sim"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/testbed"
)

// A bulk action covers every page of a filter, but only the machines that its dialog showed.
func TestApproveAllPagesOfAFilter(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 168, dev.Config{Machines: 4})
	rack := func(serials ...string) {
		var rows []api.ExpectedRow
		for _, serial := range serials {
			rows = append(rows, api.ExpectedRow{Serial: serial, Rack: "r1"})
		}
		check(t, errorOf(f.admin.ImportMachines(t.Context(), api.MachineImport{Rows: rows})))
	}
	var serials []string
	for n := range 60 { // they fill the first page
		serials = append(serials, fmt.Sprint("AWAY", n))
	}
	for n := 1; n <= 4; n++ {
		f.waitForStatus(sim.Hardware(n).Serial, api.StatusAwaitingApproval)
	}
	rack(append(serials, "SIM00001", "SIM00002", "SIM00003")...)
	v := f.signIn(f.URL(), "ada", api.Admin)
	const list = "/machines?selector=rack%3Dr1"
	testbed.WaitFor(t, "the import", func() bool { return strings.Contains(v.get(list).body, "50 of 63 machines") })
	action := "/actions/approve-setup?list=" + url.QueryEscape(list)
	opened := v.get(action)

	rack("SIM00004")
	testbed.WaitFor(t, "the next import", func() bool { return strings.Contains(v.get(list).body, "50 of 64 machines") })
	shown := v.post(action, opened.form("preview", "true", "hostname", "r1-n{01}", "labels", "role=web"))
	for _, want := range []string{"60 of the 63 selected machines will be skipped", "1 machine has data", "r1-n03", "Group 2"} {
		if !strings.Contains(shown.body, want) {
			t.Errorf("the review lacks %q:\n%s", want, textOf(shown.root))
		}
	}
	withData := "confirm-" + sim.Hardware(3).UUID
	for serial, want := range map[string]string{"": "install 2 machines", "SIM0": "install 2 machines", "SIM00003": "install 3 machines"} {
		r := v.post(action, shown.form("preview", "true", withData, serial))
		if got := textOf(r.element("dialog-submit")); !strings.Contains(got, want) {
			t.Errorf("with the serial number %q, the button says %q", serial, got)
		}
	}
	for _, wrong := range [][]string{{"confirm", "3"}, {"confirm", "2", withData, "SIM00001"}, {"confirm", "2", "layout", "single"}} {
		if v.post(action, shown.form(wrong...)).succeeded() || len(f.changesBy("ada")) > 0 {
			t.Fatalf("%v was accepted", wrong)
		}
	}
	if done := v.post(action, shown.form("confirm", "2")); !done.succeeded() || !strings.Contains(done.body, "SIM00003: its serial number was not typed") {
		t.Fatalf("the approval failed:\n%s", textOf(done.root))
	}
	if m := f.waitForStatus("SIM00002", api.StatusInService); m.Name != "r1-n02" || m.Labels["role"] != "web" {
		t.Errorf("the node is named %s, with labels %v", m.Name, m.Labels)
	}
	if changes := f.changesBy("ada"); len(changes) != 2 {
		t.Errorf("changes: %v, want two approvals", changes)
	}
	for _, other := range []string{"/nowhere", "/audit", "%zz", "/machines/../machines"} {
		if r := v.get("/actions/node-drain?list=" + url.QueryEscape(other)); !strings.Contains(r.body, "does not come from a list") {
			t.Errorf("the list %s: %s", other, textOf(r.root))
		}
	}
}

func TestRebuildInABatch(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 234, dev.Config{Machines: 2, Hardware: func(n int) *sim.Machine {
		m := sim.Hardware(n)
		if n == 1 {
			m.Pools = []sim.Pool{{Kind: api.Btrfs, Name: api.PoolName, GUID: "77", Stamp: m.UUID,
				Members: []string{m.Disks[0].Identity(), m.Disks[1].Identity()}}}
		}
		return m
	}})
	v, waiting := f.signIn(f.URL(), "ada", api.Admin), api.StatusAwaitingApproval
	used, empty := f.waitForStatus("SIM00001", waiting), f.waitForStatus("SIM00002", waiting)

	single := "/actions/approve-setup?id=" + used.ID
	r := v.post(single, v.get(single).form("rebuild", "on", "exclude", "SIM00001-2", "preview", "true"))
	if text := textOf(r.element("dialog-details")); !strings.Contains(text, "Everything on 2 disks") || strings.Contains(text, "Untouched") {
		t.Errorf("the excluded half of the old pool seems to survive:\n%s", text)
	}

	batch := single + "&id=" + empty.ID
	opened := v.get(batch)
	if !strings.Contains(opened.body, "1 machine cannot be approved") || opened.element("field-rebuild") == nil {
		t.Fatalf("a rebuild is not offered, or is the default:\n%s", textOf(opened.root))
	}
	shown := v.post(batch, opened.form("rebuild", "on", "preview", "true"))
	if !strings.Contains(shown.body, "1 machine has data") || !strings.Contains(equivalentCommand(shown), "--rebuild") {
		t.Errorf("the old pool does not count as data:\n%s", textOf(shown.root))
	}
	if r := v.post(batch, shown.form("confirm", "1", "confirm-"+used.ServerUUID, used.Serial)); !r.succeeded() {
		t.Fatal(textOf(r.root))
	}
	f.waitForStatus(used.Serial, api.StatusInService)
}
